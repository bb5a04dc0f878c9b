"""Scans run one at a time and in turn by keyspace, and small reads pass them. Each scan here takes one slice."""

import asyncio

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import SLICE_SECONDS
from kvstore.operations import Count, Get, ReadChanges, Scan
from kvstore.server.config.node import ReadMode
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import LINEARIZABLE, Results
from tests.server.multiraft.reads import read
from tests.server.replica.world import FIRST_MORE, World, simulated

SCAN = Scan(0, b"", b"")
REPLAY = ReadChanges(0, b"", [(b"", 0)], b"")


async def slow_scans(world, monkeypatch):
    """The node, and a list that grows by (shard, operation type) as it executes reads."""
    (node,) = world.nodes.values()
    await world.until(lambda: all(one.leads for one in node.multiraft.core.replicas.values()))
    await node.put(b"k", b"v")
    await node.get(b"k")
    executed, real = [], ShardState.read

    def recording(state, version, operations, *rest):
        executed.extend((state.group, type(one)) for one in operations)
        return real(state, version, operations, *rest)

    monkeypatch.setattr(ShardState, "read", recording)
    scans = lambda: sum(kind is not Get for _, kind in executed)  # noqa: E731
    for owner in node.environment.clock, node.environment.long_work:
        monkeypatch.setattr(owner, "perf", lambda: 1.01 * SLICE_SECONDS * scans())
    return node, executed


@pytest.mark.parametrize(
    ("mode", "staleness_ms"), [(ReadMode.INDEX, LINEARIZABLE), (ReadMode.LEASE, LINEARIZABLE), (ReadMode.INDEX, 60_000)]
)
def test_small_reads_and_short_frames_pass_a_long_frame(mode, staleness_ms, monkeypatch):
    @simulated
    async def scenario():
        async with World(nodes=1, read_mode=mode) as world:
            node, executed = await slow_scans(world, monkeypatch)
            long = read(node, Get(0, b"k"), *[Count(0, b"", b"")] * 200, Get(0, b"none"), staleness_ms=staleness_ms)
            short, get = read(node, SCAN), node.get(b"k")
            assert (await get).results[0].value == b"v"
            assert len((await short).results[0].items) == 1
            assert len(executed) < 20
            first, *counts, last = (await long).results
            assert (first.value, [one.count for one in counts], last) == (b"v", [1] * 200, None)
            assert (node.replica.bulk_reads.cost, node.environment.work.bulk_reading) == (0, {})

    scenario()


@simulated
async def test_keyspaces_take_turns(monkeypatch):
    async with World(nodes=1, more=1) as world:
        node, executed = await slow_scans(world, monkeypatch)
        busy = [read(node, SCAN) for _ in range(100)]
        quiet = [read(node, SCAN, shard=FIRST_MORE) for _ in range(10)]
        await asyncio.gather(*quiet)
        assert len(executed) < 30
        assert all(isinstance(answer, Results) for answer in await asyncio.gather(*busy))


@simulated
async def test_scans_beyond_the_window_are_shed_and_gets_are_not(monkeypatch):
    async with World(nodes=1) as world:
        node, _ = await slow_scans(world, monkeypatch)
        *scans, get = await asyncio.gather(*[read(node, SCAN) for _ in range(400)], node.get(b"k"))
        assert {getattr(answer, "code", None) for answer in scans} == {None, Code.OVERLOADED}
        assert isinstance(get, Results)
        assert node.environment.metrics.keyspace_shed[node.replica.state.descriptor.keyspace] > 0


@pytest.mark.parametrize(("flood", "other"), [(SCAN, REPLAY), (REPLAY, SCAN)], ids=["scans", "replays"])
def test_scans_and_replays_do_not_take_each_others_room(flood, other, monkeypatch):
    @simulated
    async def scenario():
        async with World(nodes=1) as world:
            node, _ = await slow_scans(world, monkeypatch)
            for _ in range(2):  # the first round must return all of its room
                first, *_, last, passed = await asyncio.gather(*[read(node, one) for one in [*[flood] * 400, other]])
                assert (type(first), last.code, type(passed)) == (Results, Code.OVERLOADED, Results)

    scenario()


@pytest.mark.parametrize("event", ["frozen", "stopped"])
def test_a_waiting_scan_is_refused_once_its_shard_cannot_serve(event, monkeypatch):
    @simulated
    async def scenario():
        async with World(nodes=1) as world:
            node, executed = await slow_scans(world, monkeypatch)
            scans = read(node, *[SCAN] * 50, staleness_ms=60_000)
            begun = len(executed)
            if event == "frozen":
                node.replica.state.merging = object()
            else:
                node.replica.stop("for the test")
            refused = await scans
            node.replica.state.merging = None
            assert (refused.code, len(executed), node.replica.bulk_reads.cost) == (Code.UNAVAILABLE, begun, 0)

    scenario()

"""A read of the past goes through later history within one request, so that bulk writes cannot outrun it."""

import pytest

from kvstore.base.limits import MIB
from kvstore.operations import Get, GetAt, Put
from kvstore.operations.etcd import Range
from kvstore.operations.snapshots import ScanAt
from kvstore.server.config.node import ReadMode
from kvstore.server.replica import bulk_reads
from kvstore.server.replica.environment import KeyspaceSettings
from kvstore.server.state.history import Settings
from tests.server.multiraft.reads import read
from tests.server.replica.world import World, simulated


async def with_history(world, monkeypatch, *, etcd=False):
    """The leader and a revision that is followed by 20 parts of history. The key `a` changes in the last."""
    monkeypatch.setattr("kvstore.server.state.history_reads.READ_BYTES_MAX", 1)
    leader = await world.leader()
    leader.environment.keyspace_settings = KeyspaceSettings(default=Settings(1, 60_000, MIB, etcd, etcd))
    (revision,) = (await leader.mutate(Put(0, b"a", b"old"))).results
    for _ in range(19):
        await leader.put(b"z", b"v")
    await leader.put(b"a", b"new")
    return leader, revision


@pytest.mark.parametrize("limit", [1, 1_000])
@simulated
async def test_a_scan_finishes_in_one_request(monkeypatch, limit):
    async with World(nodes=1) as world:
        leader, revision = await with_history(world, monkeypatch)
        (page,) = (await read(leader, ScanAt(0, b"", b"", limit, revision=revision))).results
        assert [item.value for item in page.items] == [b"old"]
        assert leader.replica.bulk_reads.cost == 0


@pytest.mark.parametrize("mode", ReadMode)
@simulated
async def test_gets_finish_in_one_request(monkeypatch, mode):
    async with World(read_mode=mode) as world:
        leader, revision = await with_history(world, monkeypatch)
        answer = await read(leader, *[GetAt(0, key, revision) for key in (b"z", b"a", b"never")])
        assert [found and found.value for found in answer.results] == [None, b"old", None]


@pytest.mark.parametrize("end", [b"a\0", b""])
@simulated
async def test_an_etcd_range_finishes_in_one_request(monkeypatch, end):
    async with World(nodes=1) as world:
        leader, revision = await with_history(world, monkeypatch, etcd=True)
        (ranged,) = (await read(leader, Range(0, b"a", end, revision=revision))).results
        assert [item.value for item in ranged.items] == [b"old"]


@simulated
async def test_an_unfinished_read_returns_at_the_bound_or_beside_a_current_read(monkeypatch):
    async with World(nodes=1) as world:
        leader, revision = await with_history(world, monkeypatch)
        scan = ScanAt(0, b"", b"", revision=revision)
        current, unfinished = (await read(leader, Get(0, b"a"), scan)).results
        assert (current.value, unfinished) == (b"new", None)
        monkeypatch.setattr(bulk_reads, "REPEATS_MAX", 3)
        assert (await read(leader, scan)).results == [None]
        (reached,) = (await read(leader, GetAt(0, b"a", revision))).results
        assert revision + 1 < reached < revision + 20

"""Snapshot transfers with concurrent activity on the sender or the receiver.

The stream is throttled to last several seconds of virtual time, during which the test triggers other events.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.server.multiraft import flush, replica_factory
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.storage.state.snapshot_reader import LmdbSnapshot
from kvstore.wire.stream import Results
from raft import Config
from tests.server.replica.world import FIRST_MORE, SHARD, SimNode, World, simulated

MORE = 30


@simulated
async def test_a_sender_that_was_rebuilt_and_leads_again_hears_of_the_stream_that_it_had_begun() -> None:
    """A leader sends a replica one snapshot at a time, so the replica stalls unless the first one is seen to end."""
    async with World(spare=1, flush_interval_ms=100) as world:
        leader = await world.leader()
        newcomer = world.nodes["d"]
        for number in range(20):
            assert isinstance(await leader.put(b"%d" % number, b"v" * 100_000), Results)
        await asyncio.sleep(0.5)  # flushed
        leader.transport._bucket.set_rate(200_000, burst=0)  # 10 s
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=5).add_learner(newcomer.node)
        await world.until(lambda: SHARD in newcomer.multiraft.snapshots.incoming)
        first = leader.replica
        first.mark_corrupt(DamagedRecord("what was read is not what was written"))
        leader.multiraft.mark(first)
        other = await world.leader()
        await world.until(lambda: (one := leader.multiraft.core.replicas.get(SHARD)) is not None and one is not first)
        await world.until(lambda: leader.replica.state is not None and not leader.replica.healing.damaged)
        other.replica.raw.transfer_leader(leader.replica.replica_id)
        other.multiraft.mark(other.replica)
        await world.until(lambda: leader.replica.leads is not None)
        await newcomer.crash()  # otherwise it would not contact the leader until the stream ends
        await newcomer.boot()
        place = newcomer.replica.replica_id
        await world.until(lambda: leader.replica.raw.status().progress[place].pending_snapshot > 0)
        assert leader.multiraft.snapshots._sending, "the first stream is still there"
        leader.transport._bucket.set_rate(1 << 30, burst=0)
        await world.until(lambda: newcomer.replica.raw.applied == leader.replica.raw.commit)


@pytest.mark.slow
@simulated
async def test_the_replica_of_a_large_shard_catches_up_under_steady_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader retains its log while it sends the 2 MB snapshot and while the receiver catches up.

    The log never grows larger than the data, and is compacted again afterwards.
    """
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 20_000)
    monkeypatch.setattr(flush, "SNAPSHOT_LOG_KEEP_BYTES", 100_000)
    monkeypatch.setattr(replica_factory, "Config", partial(Config, append_bytes_max=10_000, inflight_bytes_max=20_000))
    async with World(spare=1, flush_interval_ms=100) as world:
        leader, newcomer = await world.leader(), world.nodes["d"]
        for number in range(20):
            assert isinstance(await leader.put(b"%d" % number, b"v" * 100_000), Results)

        async def write_on() -> None:
            while True:
                await leader.put(b"more", b"v" * 2_000)
                await asyncio.sleep(0.02)

        def log_bytes() -> int:
            log = leader.replica.log
            return log.bytes_behind(log.last_index())

        writing = asyncio.create_task(write_on())
        await asyncio.sleep(1.0)  # flushed
        leader.transport._bucket.set_rate(500_000, burst=0)  # 4 s
        newcomer.disk.latency = lambda: 0.05
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=5).add_learner(newcomer.node)
        await world.until(lambda: newcomer.environment.metrics.snapshots_installed > 0)
        assert 200_000 < log_bytes() < 2_000_000
        await world.until(lambda: newcomer.replica.raw.applied + 5 > leader.replica.raw.commit)
        await world.until(lambda: log_bytes() < 50_000)
        assert newcomer.environment.metrics.snapshots_installed == 1
        writing.cancel()


@pytest.mark.slow
@simulated
async def test_a_snapshot_that_is_overtaken_by_the_log_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log outgrows the shard long before the transfer ends, so the receiver would need another snapshot at once."""
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 20_000)
    monkeypatch.setattr(flush, "SNAPSHOT_LOG_KEEP_BYTES", 100_000)
    async with World(spare=1, flush_interval_ms=100) as world:
        leader, newcomer = await world.leader(), world.nodes["d"]
        for number in range(20):
            assert isinstance(await leader.put(b"%d" % number, b"v" * 20_000), Results)
        await asyncio.sleep(1.0)  # flushed
        leader.transport._bucket.set_rate(5_000, burst=0)  # 80 s
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=5).add_learner(newcomer.node)
        await world.until(lambda: bool(leader.multiraft.snapshots._sending))
        for _ in range(50):
            assert isinstance(await leader.put(b"0", b"v" * 20_000), Results)
        await world.until(lambda: not leader.multiraft.snapshots._sending, seconds=60)
        leader.transport._bucket.set_rate(1 << 30, burst=0)
        await world.until(lambda: newcomer.environment.metrics.snapshots_installed == 1, seconds=60)
        await world.until(lambda: newcomer.replica.raw.applied == leader.replica.raw.commit)


@simulated
async def test_many_snapshots_take_turns_on_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node sends and receives dozens of snapshots while shards move.

    If each ran its short step in every iteration, the event loop would be blocked for the sum of all steps.
    """
    async with World(spare=1, more=MORE) as world:
        newcomer = world.nodes["d"]
        steps, busy = Counter[str](), set[str]()

        def stepping(node: str, step: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
            assert node not in busy, "two steps in one round of the loop"
            busy.add(node)
            asyncio.get_running_loop().call_soon(busy.discard, node)
            steps[node] += 1
            return step(*arguments, **more)

        def opened(node: SimNode, open_snapshot: Callable[..., LmdbSnapshot], *arguments: Any) -> LmdbSnapshot:
            reader = open_snapshot(*arguments)
            reader.chunk = partial(stepping, node.name, reader.chunk)  # type: ignore[method-assign]
            return reader

        for node in world.founders:
            monkeypatch.setattr(node.states, "open_snapshot", partial(opened, node, node.states.open_snapshot))
        some_sessions = partial(stepping, newcomer.name, newcomer.states.some_sessions)
        monkeypatch.setattr(newcomer.states, "some_sessions", some_sessions)

        async def join(shard: int) -> None:
            await world.until(lambda: any(node.multiraft.leads(shard) for node in world.founders))
            leader = next(node for node in world.founders if node.multiraft.leads(shard))
            await ReplicaChange(leader.multiraft, shard, timeout_seconds=30).add_learner(newcomer.node)
            replicas = newcomer.multiraft.core.replicas
            await world.until(lambda: shard in replicas and replicas[shard].state is not None)

        await asyncio.gather(*map(join, range(FIRST_MORE, FIRST_MORE + MORE)))
        assert steps[newcomer.name] >= MORE
        assert sum(steps.values()) >= 2 * MORE

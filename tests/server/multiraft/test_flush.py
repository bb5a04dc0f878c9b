"""Flushes on simulated nodes, with damaged disks or concurrent activity."""

import asyncio
from typing import Any

import pytest

from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Put
from kvstore.server.multiraft import flush as flush_module
from kvstore.storage.keys import DATA, LogKind, log_key
from kvstore.storage.protocol import nobody_waits
from kvstore.wire.stream import Results
from tests.server.multiraft.upkeep import flush
from tests.server.replica.world import SHARD, SimNode, World, simulated


async def write(node: SimNode, count: int) -> None:
    """Write `count` keys, one log entry each."""
    for number in range(count):
        assert isinstance(await node.mutate(Put(0, b"%d" % number, b"v" * 100)), Results)


@pytest.mark.slow
@simulated
async def test_a_flush_is_put_off_while_that_saves_pages() -> None:
    """The flush is deferred for a few intervals while writes continue, unless something is waiting for it."""
    async with World(nodes=1, flush_interval_ms=10_000) as world:
        (node,) = world.founders
        await world.leader()
        flushes = node.environment.metrics.flush_seconds

        async def flushed_within(seconds: float) -> bool:
            before = flushes.count
            await asyncio.sleep(seconds)
            return flushes.count > before

        await write(node, 100)
        await flush(world, node)
        await write(node, 5)
        assert await flushed_within(11.0), "few keys have a page each, now or later"

        async def write_on() -> None:
            while True:
                await write(node, 90)
                await asyncio.sleep(0.5)

        writing = asyncio.create_task(write_on())
        assert not await flushed_within(40.0)
        assert await flushed_within(25.0)
        node.environment.flush_wanted = True
        assert await flushed_within(1.0)
        assert not await flushed_within(20.0)
        writing.cancel()
        assert await flushed_within(3.0), "nothing more comes, so there is nothing to wait for"


@simulated
async def test_damage_under_a_put_is_found_when_that_is_flushed() -> None:
    """A put does not read the record that it replaces, but the flush needs that record to compute the key's version."""
    async with World() as world:
        leader = await world.leader()
        node = world.others(leader)[0]
        key = keyspace_prefix(node.replica.state.descriptor.keyspace) + b"0"

        def same() -> bool:
            replica = node.multiraft.core.replicas.get(SHARD)  # None while it is recreated
            healthy = replica is not None and not (replica.failed or replica.installing or replica.has_damage)
            return healthy and node.states.get(key) == leader.states.get(key) is not None

        await write(leader, 60)
        await world.until(same)
        await flush(world, node)
        node.disk.state_env.flip(DATA + key, -1)
        await write(leader, 1)
        await world.until(lambda: node.replica.state.applied_index == leader.replica.state.applied_index)
        assert node.environment.metrics.damaged_records == 0
        await flush(world, node)
        assert node.environment.metrics.damaged_records == 1
        await world.until(same)
        assert node.states.get(key).version == 2


@simulated
async def test_a_damaged_entry_only_postpones_the_compaction_of_its_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """The flushed state does not need the entry. An aborted compaction must not drop its commit's other callbacks."""
    async with World(nodes=1) as world:
        (node,) = world.founders
        await world.leader()
        await write(node, 60)
        await flush(world, node)
        flushed = node.replica.log.last_index()
        await node.crash()
        node.disk.settle()
        for index in range(node.replica.log.first_index(), flushed):
            node.disk.log_env.flip(log_key(SHARD, LogKind.ENTRY, index), -1)
        monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 2_000)
        await node.boot()
        await world.leader()
        await write(node, 1)
        await flush(world, node)
        assert node.replica.log.first_index() < flushed
        assert node.environment.metrics.damaged_records == 1
        await write(node, 60)
        await flush(world, node)
        assert node.replica.log.first_index() > flushed
        assert not node.replica.failed
        assert not node.fatal


@simulated
async def test_a_flush_writes_nothing_of_a_shard_that_gives_way_to_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The flush would omit the shard's applied index, so a crash would replay entries on top of their own effects."""
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 2_000)
    async with World() as world:
        leader = await world.leader()
        node = world.others(leader)[0]
        key = keyspace_prefix(node.replica.state.descriptor.keyspace) + b"0"
        await write(leader, 1)
        await world.until(lambda: node.states.get(key) is not None)
        world.isolate(node)
        await write(leader, 60)
        await flush(world, leader)
        await asyncio.sleep(10.0)  # its connections end, and with them what was in progress
        mark = node.multiraft.lifecycle.merge_apply.mark

        def mark_and_flush(*arguments: Any) -> None:
            node.log.submit([], nobody_waits)  # later submissions share one commit
            mark(*arguments)
            assert node.multiraft.flusher.begin()

        monkeypatch.setattr(node.multiraft.lifecycle.merge_apply, "mark", mark_and_flush)
        node.disk.latency = lambda: 0.1
        commits = node.disk.state_env.last_id
        world.network.heal()
        await world.until(lambda: node.disk.state_env.last_id > commits)
        await node.crash()
        node.open()
        assert node.states.get(key) is None or SHARD in node.states.incomplete()

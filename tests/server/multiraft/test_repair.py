"""The scrub finds damage in unread records, and the repair keeps the shard serving and its last copy intact."""

import asyncio
import contextlib

import pytest

from kvstore.base.damage import LOG_FILE, STATE_FILE
from kvstore.base.errors import Code
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Cas, DeleteRange, Put
from kvstore.server.multiraft.damage.scrub import Scrubber
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Configure
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.inventory.blocks import STATE_LAYOUT
from kvstore.storage.keys import COUNTS, DATA, INVENTORY, VALUE, LogKind, log_key
from kvstore.storage.planes import HISTORY
from kvstore.storage.protocol import LogWrite, nobody_waits
from kvstore.storage.records import seal
from kvstore.storage.state.long_keys import locate
from kvstore.wire.stream import Results
from tests.server.replica.world import SHARD, World, simulated
from tests.storage.damage import set_stored

PREFIX = DATA + keyspace_prefix(1)


@contextlib.asynccontextmanager
async def scrubbed(nodes=3):
    """A world with flushed keys, in which every node scrubs once a minute. Yields it and the scrubs' tasks."""
    async with World(nodes=nodes, flush_interval_ms=500, scrub_seconds=60) as world:
        leader = await world.leader()
        for number in range(20):
            assert isinstance(await leader.mutate(Put(0, b"%d" % number, b"v")), Results)
        await asyncio.sleep(3)
        tasks = {}
        for node in world.founders:
            scrubber = Scrubber(node.multiraft, node.environment.log_store, node.states, suspect=False)
            tasks[node] = asyncio.create_task(scrubber.run())
        await asyncio.sleep(1)
        try:
            yield world, tasks
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.wait(tasks.values())


def findings(node):
    return [(one.file, one.shard, one.repair) for one in node.environment.disk_health.findings]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@simulated
async def test_a_cold_record_that_vanishes_is_restored_without_an_election(role):
    async with scrubbed() as (world, _):
        leader = await world.leader()
        node = leader if role == "leader" else world.others(leader)[0]
        set_stored(node.disk.state_env, PREFIX + b"7", None)
        await world.until(lambda: bool(findings(node)), seconds=61)
        await world.until(lambda: world.leaders() not in ([], [node]), seconds=0.9)  # less than an election timeout
        await world.until(lambda: findings(node) == [(STATE_FILE, SHARD, "rebuilt")])
        assert await world.leader() is not node
        assert node.states.get(PREFIX[1:] + b"7").value == b"v"
        passes = node.environment.disk_health.scrub_passes
        await asyncio.sleep(70)
        assert node.environment.disk_health.scrub_passes > passes and len(findings(node)) == 1


async def share_a_value(world, node):
    """Return the stored keys of a new shared value's count, and of the value."""
    leader = await world.leader()
    leader.replica.maintainer.stage(leader.replica.state, Configure(Settings(1, 600_000, 1 << 20)))
    await asyncio.sleep(1)
    await leader.mutate(Put(0, b"shared", b"a long value"))
    await asyncio.sleep(3)
    return [key for key in node.disk.state_env.current.keys if key.startswith((COUNTS, VALUE))]


@pytest.mark.slow
@simulated
async def test_a_damaged_shared_value_has_its_shard_rebuilt():
    async with scrubbed() as (world, _):
        node = world.others(await world.leader())[0]
        _, value = await share_a_value(world, node)
        intact = node.disk.state_env.current.data[value]
        node.disk.state_env.flip(value, 0)
        await world.until(lambda: findings(node) == [(STATE_FILE, SHARD, "rebuilt")], seconds=70)
        assert node.states.get(PREFIX[1:] + b"shared").value == b"a long value"
        assert node.disk.state_env.current.data[value] == intact


@simulated
async def test_a_damaged_count_is_corrected_without_a_rebuild():
    async with scrubbed(nodes=1) as (world, _):
        (node,) = world.founders
        count, _ = await share_a_value(world, node)
        raw = node.disk.state_env.current.data[count]
        node.disk.state_env.flip(count, 0)
        await asyncio.sleep(70)
        assert node.disk.state_env.current.data[count] == raw and not findings(node)
        assert node.environment.metrics.damaged_records == 1


@pytest.mark.slow
@simulated
async def test_a_sole_voter_reports_its_damage_and_keeps_serving():
    async with scrubbed(nodes=1) as (world, _):
        (node,) = world.founders
        raw = node.disk.state_env.current.data[PREFIX + b"7"]
        set_stored(node.disk.state_env, PREFIX + b"7", None)
        await asyncio.sleep(200)
        assert findings(node) == [(STATE_FILE, SHARD, "no_copy")]
        assert node.environment.disk_health.scrub_passes < 8, "known damage does not start one pass after another"
        assert (await node.get(b"8")).results[0].value == b"v"
        refused = await node.mutate(Cas(0, b"7", b"new", 0), session=b"s" * 16)
        assert (refused.code, refused.definite) == (Code.UNAVAILABLE, True)
        for write in (Put(0, b"8", b"new"), DeleteRange(0, b"1", b"2")):
            assert isinstance(await node.mutate(write), Results)
        set_stored(node.disk.state_env, PREFIX + b"7", raw)
        await asyncio.sleep(70)
        assert findings(node) == [(STATE_FILE, SHARD, "cleared")]


@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_a_damaged_log_entry_is_compacted_away(nodes):
    async with scrubbed(nodes) as (world, _):
        node = await world.leader()
        node.environment.log_store.journaled.store_now()
        await asyncio.sleep(1)
        key = log_key(SHARD, LogKind.ENTRY, node.replica.log.first_index() + 3)
        node.disk.log_env.flip(key, -1)
        await asyncio.sleep(70)
        assert findings(node) == [(LOG_FILE, SHARD, "cleared")]
        assert key not in node.disk.log_env.current.data and await world.leader() is node


@simulated
async def test_garbage_that_no_shard_needs_is_no_finding():
    async with scrubbed(nodes=1) as (world, _):
        (node,) = world.founders
        for key in (DATA + keyspace_prefix(9), DATA + HISTORY + bytes(16), locate(PREFIX + bytes(600))):
            set_stored(node.disk.state_env, key, seal(key, b"old"))
        await asyncio.sleep(70)
        assert node.environment.disk_health.scrub_passes == 2 and not findings(node)


@simulated
async def test_a_lost_block_of_the_inventory_ends_the_scrub_and_is_made_again():
    async with scrubbed(nodes=1) as (world, tasks):
        (node,) = world.founders
        env = node.disk.state_env
        set_stored(env, next(key for key in env.current.keys if key.startswith(INVENTORY)), None)
        with pytest.raises(FileDamaged):
            await tasks[node]
        await node.crash()
        assert [(one.file, one.lost_records) for one in node.disk.repair()] == [(STATE_FILE, 0)]
        await node.boot()
        await world.leader()
        assert (await node.get(b"7")).results[0].value == b"v"


@simulated
async def test_a_state_that_is_older_than_its_log_is_lost():
    """As after a lost write of a meta page. Replaying what is left of the log would skip entries."""
    async with World(nodes=1, flush_interval_ms=500) as world:
        node = await world.leader()
        env = node.disk.state_env
        earlier = env.current.copy(), env.last_id
        for number in range(5):
            await node.mutate(Put(0, b"%d" % number, b"v"))
        await asyncio.sleep(3)
        compaction = LogWrite(group=SHARD, compact_to=node.replica.state.applied_index)
        node.environment.log_store.submit([compaction], nobody_waits)
        await asyncio.sleep(1)
        await node.crash()
        env.current, env.last_id = earlier
        with pytest.raises(DirectoryLost, match="older than the start of its log"):
            await node.boot()


@simulated
async def test_a_verification_that_outlasts_its_caller_serves_the_retry_and_no_later_one():
    async with scrubbed() as (world, _):
        node = await world.leader()
        snapshots, opened = node.multiraft.snapshots, []
        open_snapshot = node.states.open_snapshot
        node.states.open_snapshot = lambda *shard: opened.append(shard) or open_snapshot(*shard)
        first = asyncio.create_task(snapshots.verify(node.replica))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.sleep(5)
        assert await snapshots.verify(node.replica) and len(opened) == 1
        set_stored(node.disk.state_env, PREFIX + b"7", None)
        assert not await snapshots.verify(node.replica)


@simulated
async def test_a_file_that_cannot_be_opened_for_a_snapshot_is_repaired():
    async with scrubbed() as (world, _):
        node = await world.leader()
        set_stored(node.disk.state_env, STATE_LAYOUT.commit_key, None)
        assert node.multiraft.snapshots._open(node.replica, node.replica.state) is None
        assert isinstance(node.environment.work.damaged[SHARD], FileDamaged)

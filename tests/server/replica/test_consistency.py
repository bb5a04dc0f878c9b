"""Consistency checks between hosts on simulated disks and virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest
from msgspec.structs import replace

from kvstore.base.errors import Invalid, Overloaded, Unavailable
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Put
from kvstore.server.admin.consistency.operations import ConsistencyAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.peers.rpc import Dispatcher
from kvstore.server.multiraft.hashes import EXPIRY_SECONDS, JOBS_MAX, HashJobs
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica.state_hash import SCHEME, STEP_KEYS, StateHash
from kvstore.storage.keys import DATA
from tests.server.replica.world import FIRST_MORE, SHARD, SimNode, World, simulated

KEY = keyspace_prefix(1) + b"last"


class Checked:
    """A world with a consistency service on each node. Also stands in for the HTTP calls between them."""

    def __init__(self, world: World, leader: SimNode) -> None:
        self.world, self.leader = world, leader
        self.nodes = [leader, *world.others(leader)]
        self.services = {
            node.address: ConsistencyAdmin(node.multiraft, cast(PeerClient, self), self.at_leader)
            for node in self.nodes
        }

    async def admin(self, address, call):
        await asyncio.sleep(0.01)
        return await Dispatcher(self.services[address].handlers).run(call)

    async def at_leader(self, shard, call):
        return await self.admin((await self.world.leader()).address, call)

    async def check(self) -> dict[str, Any]:
        return await self.services[self.leader.address].check(SHARD)

    def counts(self, name: str) -> list[int]:
        return [getattr(node.environment.metrics, f"consistency_{name}") for node in self.nodes]

    def findings(self) -> list[float]:
        return [node.environment.metrics.gauge("kvstore_inconsistent_shards")[""] for node in self.nodes]

    def values(self) -> list[bytes | None]:
        return [record.value if (record := node.states.get(KEY)) else None for node in self.nodes]


@contextlib.asynccontextmanager
async def checked(interval: int = 0, **options: Any) -> AsyncIterator[Checked]:
    async with World(consistency_check_seconds=interval, flush_interval_ms=500, **options) as world:
        leader = await world.leader()
        for spare in list(world.nodes.values())[len(world.founders) :]:
            await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=30).add(spare.node)
        await leader.mutate(*(Put(0, b"%d" % number, b"v") for number in range(STEP_KEYS)), Put(0, b"last", b"good"))
        await asyncio.sleep(3)
        cluster = Checked(world, leader)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(service.run()) for service in cluster.services.values()]
            yield cluster
            for task in tasks:
                task.cancel()
        assert not any(node.fatal for node in cluster.nodes)


def diverge(node: SimNode, **changes: Any) -> None:
    record = node.states.get(KEY)
    assert record is not None
    node.states.put(KEY, replace(record, **changes))


@simulated
async def test_hash_covers_every_field_of_a_record() -> None:
    def digest(node: SimNode) -> str:
        assert node.replica.state is not None
        with contextlib.closing(StateHash(node.replica.state, node.states)) as hasher:
            while hasher.digest is None:
                hasher.step()
            return hasher.digest

    async with checked() as cluster:
        digests = set(map(digest, cluster.nodes))
        assert len(digests) == 1
        for name, value in {"value": b"", "version": 9, "mod_revision": 9, "create_revision": 9}.items():
            diverge(cluster.leader, **{name: value})
            digests.add(digest(cluster.leader))
        cluster.leader.states.delete(KEY)
        assert len(digests | {digest(cluster.leader)}) == 6


@pytest.mark.parametrize("minority", [[1, 0, 0], [0, 1, 0], [1, 1, 0, 0, 0]], ids=["leader", "follower", "both"])
@simulated
async def test_background_check_rebuilds_the_minority(minority: list[int]) -> None:
    async with checked(5, spare=len(minority) - 3) as cluster:
        for node, differs in zip(cluster.nodes, minority, strict=True):
            if differs:
                diverge(node, value=b"bad")
        await cluster.world.until(lambda: any(cluster.findings()))
        await asyncio.sleep(15)
        assert not any(cluster.findings())
        assert set(cluster.values()) == {b"good"}
        assert cluster.counts("rebuilds") == minority
        assert sum(cluster.counts("mismatches")) == 1


@simulated
async def test_without_a_majority_nothing_is_destroyed_and_the_finding_stays() -> None:
    async with checked(2) as cluster:
        diverge(cluster.nodes[1], value=b"one")
        diverge(cluster.nodes[2], value=b"two")
        await asyncio.sleep(10)
        assert cluster.values() == [b"good", b"one", b"two"]
        assert not any(node.replica.failed for node in cluster.nodes)
        cluster.nodes[1].environment.disk_full = cluster.nodes[2].environment.disk_full = True
        assert (await cluster.check())["status"] == "incomplete"
        assert cluster.findings() == [1, 1, 1]


@pytest.mark.parametrize("corrupt", [[0], [1], [0, 1], [1, 2], [0, 2]])
@simulated
async def test_corrupt_replicas_are_rebuilt_from_an_intact_one(corrupt: list[int]) -> None:
    async with checked() as cluster:
        for number in corrupt:
            cluster.nodes[number].disk.state_env.flip(DATA + KEY, 0)
        assert sum(one["corrupt"] for one in (await cluster.check())["replicas"]) == len(corrupt)
        await asyncio.sleep(30)
        assert (await cluster.check())["status"] == "consistent"
        assert cluster.values() == [b"good"] * 3
        repairs = [[one.repair for one in node.environment.disk_health.findings] for node in cluster.nodes]
        assert repairs == [["rebuilt"] if number in corrupt else [] for number in range(3)]


@pytest.mark.slow
@simulated
async def test_no_data_is_dropped_while_every_replica_is_corrupt() -> None:
    """Each holds the only good copies of the others' damaged records."""
    async with checked() as cluster:
        keys = [DATA + KEY.replace(b"last", b"%d" % number) for number in range(3)]
        for node, key in zip(cluster.nodes, keys, strict=True):
            node.disk.state_env.flip(key, 0)
        await cluster.check()
        await asyncio.sleep(120)
        assert cluster.values() == [b"good"] * 3
        for node in cluster.nodes:
            assert all(key in node.disk.state_env.current.data for key in keys) and not node.replica.failed
            assert [one.repair for one in node.environment.disk_health.findings] == ["waiting"]
            assert node.replica.raw.term < 25, "the attempts to hand over become rare"


@pytest.mark.parametrize(("index_offset", "term_offset"), [(5, 0), (-1, -1)], ids=["ahead", "other-term"])
@simulated
async def test_a_replica_whose_log_has_forked_is_rebuilt(index_offset: int, term_offset: int) -> None:
    """Such a replica never reaches the index at which the others are hashed."""
    async with checked() as cluster:
        state = cluster.nodes[1].replica.state
        assert state is not None
        state.applied_index += index_offset
        state.applied_term += term_offset
        assert [one["node"] for one in (await cluster.check())["replicas"] if one["forked"]] == [cluster.nodes[1].name]
        await asyncio.sleep(10)
        assert cluster.counts("rebuilds") == [0, 1, 0]
        assert (await cluster.check())["status"] == "consistent"


@simulated
async def test_a_busy_shard_is_compared_at_one_index() -> None:
    async with checked() as cluster:
        for expected in ("consistent", "inconsistent"):
            check = asyncio.create_task(cluster.check())
            while not check.done():
                await cluster.leader.put(b"99", b"busy")
            assert check.result()["status"] == expected
            if expected == "consistent":
                diverge(cluster.nodes[1], value=b"bad")


@simulated
async def test_hibernating_shards_are_checked_without_raft_traffic() -> None:
    async with checked(20, more=30) as cluster:
        sent = [node.environment.metrics.raft_messages_sent for node in cluster.nodes]
        await asyncio.sleep(35)
        assert 32 <= sum(cluster.counts("checks")) <= 64
        assert not any(cluster.counts("checks_incomplete"))
        assert sent == [node.environment.metrics.raft_messages_sent for node in cluster.nodes]


@simulated
async def test_jobs_are_bounded_and_expire_and_ignore_stale_results() -> None:
    async with checked(more=JOBS_MAX) as cluster:
        node = cluster.leader
        hashes = HashJobs(node.multiraft)
        for shard in range(FIRST_MORE, FIRST_MORE + JOBS_MAX):
            hashes.start(shard, "new", None)
        with pytest.raises(Overloaded):
            hashes.start(SHARD, "new", 0)
        hashes.finish(FIRST_MORE, "old", rebuild=True)
        assert len(node.states._snapshots) == JOBS_MAX
        await asyncio.sleep(EXPIRY_SECONDS + 1)
        assert not node.states._snapshots
        hashes.finish(FIRST_MORE, "new", rebuild=True)
        assert not any(cluster.counts("rebuilds") + cluster.counts("checks"))


@pytest.mark.parametrize(
    ("wrong", "error"), [({"scheme": SCHEME + 1}, Invalid), ({"after": "1"}, Invalid), ({"node": "x"}, Unavailable)]
)
@simulated
async def test_unusable_requests_are_refused(wrong: dict[str, Any], error: type[Exception]) -> None:
    async with checked() as cluster:
        good = {"node": cluster.leader.node, "shard": SHARD, "check": "c", "after": 1, "scheme": SCHEME}
        with pytest.raises(error):
            await cluster.admin(cluster.leader.address, calls.hash_start(**good | wrong))

"""A rebuild never takes away a vote that the shard needs."""

import asyncio
import contextlib
import errno
import os
from functools import partial

import lmdb
import pytest

from kvstore.base.errors import Conflict, Invalid, NotLeader, StartRefused, Timeout, Unavailable
from kvstore.base.health import Ailment
from kvstore.base.limits import KIB
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.storage.log.journaled_env import LeftInJournal
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.damage.disks import FLAGS_AT, LEAF, SETTINGS, flip, is_flushed, leaves_with, marker
from tests.server.multiraft.reads import drop_messages

pytestmark = pytest.mark.slow

SHARD = 2


def replica_on(cluster, name):
    return cluster.nodes[name].multiraft.core.replicas.get(SHARD)


def can_vote(replica):
    return replica is not None and replica.runs_raft and not replica.raw.barred


def findings(cluster, name):
    return cluster.nodes[name].multiraft.environment.disk_health


@contextlib.asynccontextmanager
async def holding_a_key(nodes, **settings):
    """Yields the cluster, a client, the nodes' names with the leader's first, and a text in the flushed value."""
    async with LocalCluster(nodes=nodes, **SETTINGS, **settings) as cluster, cluster.client(timeout=30) as kv:
        text = marker()
        await kv.put("key", text)
        leader = await cluster.leader(SHARD)
        await until(lambda: is_flushed(cluster, SHARD))
        yield cluster, kv, sorted(cluster.nodes, key=lambda name: name != leader), text


async def repaired(cluster, names, *, meanwhile):
    """Wait until the replicas are rebuilt, and assert `meanwhile` in every iteration of the event loop."""

    def is_repaired(name):
        replica, health = replica_on(cluster, name), findings(cluster, name)
        is_voter = can_vote(replica) and not replica.removed and replica.replica_id in replica.raw.conf_state.voters
        return health.findings and not health.unrepaired() and is_voter and not replica.failed

    async with asyncio.timeout(90):
        while not all(map(is_repaired, names)):
            assert meanwhile()
            await asyncio.sleep(0)


@pytest.mark.parametrize("met_by", ["read", "write"])
async def test_a_replica_keeps_its_data_and_its_vote_while_another_is_down(met_by):
    async with holding_a_key(3) as (cluster, kv, (damaged, intact, down), text):
        await cluster.kill(down)
        flip(cluster.folder / damaged, text)
        replica = replica_on(cluster, damaged)
        if met_by == "write":
            await kv.put("key", text)
        assert await kv.get("key") == text
        assert replica.witness == (met_by == "write")
        await until(lambda: findings(cluster, damaged).scrub_passes > 1)
        with pytest.raises(Conflict, match=f"until its damaged replica on {damaged} is repaired"):
            await cluster.nodes[intact].admin.split(SHARD, b"m")
        for _ in range(15):
            await kv.put("other", bytes(KIB))
            await asyncio.sleep(0.2)
        assert replica_on(cluster, damaged) is replica and await cluster.leader(SHARD) == intact
        await cluster.start(down)
        await repaired(cluster, [damaged], meanwhile=lambda: can_vote(replica_on(cluster, intact)))


async def test_a_split_waits_for_a_voter_that_has_not_answered_the_new_leader_yet(monkeypatch):
    async with holding_a_key(3, election_ms=5_000) as (cluster, kv, (damaged, intact, late), text):
        with monkeypatch.context() as patch:
            # Only this shard's: a split writes to the meta group, whose leadership may pass to `late` meanwhile.
            drop_messages(patch, cluster.nodes[late], lambda one: one.group == SHARD)
            await kv.put("other", "value")  # `late` lags, so it is not the next leader
            flip(cluster.folder / damaged, text)
            assert await kv.get("key") == text
            splitting = asyncio.create_task(cluster.nodes[intact].admin.split(SHARD, b"z"))
            await asyncio.wait([splitting], timeout=0.3)
        assert (await splitting)["child"]


async def test_two_damaged_replicas_are_rebuilt_one_after_the_other():
    async with holding_a_key(3) as (cluster, kv, names, text):
        for name in names[:2]:
            flip(cluster.folder / name, text)
        write = asyncio.create_task(kv.put("key", b"new"))
        await repaired(cluster, names[:2], meanwhile=lambda: sum(can_vote(replica_on(cluster, n)) for n in names) >= 2)
        await write
        assert await kv.get("key") == b"new"


@pytest.mark.parametrize("met_by", ["read", "write"])
async def test_one_of_two_replicas_is_removed_and_added_again(met_by):
    async with holding_a_key(2) as (cluster, kv, (damaged, intact), text):
        flip(cluster.folder / damaged, text)
        request = asyncio.create_task(kv.put("key", text) if met_by == "write" else kv.get("key"))

        def has_majority():
            replica = replica_on(cluster, intact)
            return replica.is_only_voter or can_vote(replica_on(cluster, damaged))

        await repaired(cluster, [damaged], meanwhile=has_majority)
        await request
        assert await kv.get("key") == text


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_drain_does_not_leave_a_damaged_replica_as_the_only_one(role):
    async with holding_a_key(2) as (cluster, kv, names, text):
        damaged, intact = names if role == "leader" else reversed(names)
        flip(cluster.folder / damaged, text)
        await cluster.nodes[damaged].admin.placement.drain(intact)
        await until(lambda: (replica := replica_on(cluster, damaged)) and replica.is_only_voter, seconds=90)
        assert await kv.get("key") == text
        assert findings(cluster, damaged).findings


async def test_a_lower_replication_factor_does_not_remove_the_last_intact_replica():
    async with holding_a_key(3) as (cluster, kv, (*damaged, intact), text):
        await cluster.kill(intact)
        for name in damaged:
            flip(cluster.folder / name, text)
        await cluster.nodes[damaged[0]].admin.placement.set_settings({"replication_factor": 2})

        def voters():
            replicas = [replica_on(cluster, name) for name in cluster.nodes]
            return min((len(one.raw.conf_state.voters) for one in replicas if one and one.is_leader), default=3)

        await until(lambda: voters() == 2 or any(findings(cluster, name).findings for name in damaged), seconds=90)
        assert voters() == 3
        await cluster.start(intact)
        assert await kv.get("key") == text


async def test_a_removal_does_not_hand_the_leadership_to_a_damaged_replica():
    async with holding_a_key(3) as (cluster, kv, (intact, *damaged), text):
        multiraft = cluster.nodes[intact].multiraft
        await cluster.nodes[intact].admin.placement.set_settings({"rebalance": False})
        for name in damaged:
            cluster.nodes[name].multiraft.repairs.ask_leader = lambda _: None  # so that no repair comes first
            flip(cluster.folder / name, text)
            assert not await cluster.nodes[name].multiraft.snapshots.verify(replica_on(cluster, name))
        peers = multiraft.environment.health.peers
        await until(
            lambda: sum(Ailment.DAMAGE in one.ailments for one in peers.values()) == 2 and multiraft.leads(SHARD)
        )
        term = replica_on(cluster, intact).raw.term
        with pytest.raises(Unavailable, match="until another one is intact"):
            await ReplicaChange(multiraft, SHARD, timeout_seconds=10).remove(multiraft.environment.node)
        assert await kv.get("key") == text
        assert replica_on(cluster, intact).raw.term == term


@pytest.mark.parametrize("way", ["remove_node", "remove_host"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_node_with_the_last_intact_replica_is_removed_only_after_the_repair(role, way):
    async with holding_a_key(3) as (cluster, kv, names, text):
        intact, *damaged = names if role == "leader" else reversed(names)
        repairs = {name: cluster.nodes[name].multiraft.repairs for name in damaged}
        asks = {name: one.ask_leader for name, one in repairs.items()}
        for name in damaged:
            repairs[name].ask_leader = lambda _: None  # so that no repair comes first
            flip(cluster.folder / name, text)
        remove = getattr(cluster.nodes[damaged[0]].admin, way)
        with pytest.raises(Conflict, match="other copies of shard 2 are damaged"):
            await remove(intact)
        for name in damaged:
            repairs[name].ask_leader = asks[name]
        await repaired(cluster, damaged, meanwhile=lambda: not cluster.nodes[intact].fatal.done())

        async def is_removed():
            with contextlib.suppress(Invalid):  # the placement driver may not have heard of the last repair yet
                return await remove(intact)

        await until(is_removed)
        assert await kv.get("key") == text


@pytest.mark.parametrize("halves", ["llr", "lrr", "rrl"])
async def test_a_merge_leaves_an_intact_replica(halves):
    """Every node has damage in one half, but each half has an intact replica."""
    async with LocalCluster(nodes=3, **SETTINGS) as cluster, cluster.client(timeout=60) as kv:
        admin = cluster.nodes["n1"].admin
        await admin.placement.set_settings({"rebalance": False})
        child = (await admin.split(SHARD, b"m"))["child"]
        data = {f"{half}{name}".encode(): marker() for half, name in zip(halves, cluster.nodes, strict=True)}
        await kv.put_many(data)
        for shard in (SHARD, child):
            await until(partial(is_flushed, cluster, shard))
        for name, text in zip(cluster.nodes, data.values(), strict=True):
            flip(cluster.folder / name, text)

        async def is_merged():
            with contextlib.suppress(Unavailable, Conflict, Timeout):
                await admin.merge(SHARD, child)
            states = [replica.state for name in cluster.nodes if (replica := replica_on(cluster, name))]
            return any(state and state.absorbed for state in states)

        await until(is_merged, seconds=120)
        assert {item.key: item.value async for item in kv.scan()} == data


async def test_placement_gives_no_leaders_to_a_node_whose_replica_waits():
    async with holding_a_key(3) as (cluster, kv, (damaged, *_), text):
        cluster.nodes[damaged].multiraft.repairs.ask_leader = lambda _: None
        node_id = cluster.nodes[damaged].multiraft.environment.node
        flip(cluster.folder / damaged, text)
        assert await kv.get("key") == text

        async def is_avoided():
            with contextlib.suppress(NotLeader):  # the driver may not have started
                view = cluster.nodes[await cluster.leader(1)].admin.placement.placement_service.driver.view
                return len(view.leading()) == 2 and not view.may_lead(node_id)

        await until(is_avoided)


async def test_a_damaged_length_of_any_file_is_survived():
    async with holding_a_key(3) as (cluster, kv, names, text):
        await cluster.nodes["n1"].admin.tenants.update("default", {"rate_limit": 10_000})  # writes `policy`
        folder = cluster.folder / names[-1]
        await until((folder / "policy.copy").exists)
        await cluster.stop(names[-1])
        for file in ("FORMAT", "MEMBER", "HEALTH", "policy", "recovery-1.json", "log/journal-0"):
            (folder / file).touch()
            os.truncate(folder / file, (folder / file).stat().st_size | 1 << 40)
        await cluster.start(names[-1])
        assert {one.file for one in findings(cluster, names[-1]).findings} == {"FORMAT", "MEMBER", "HEALTH", "policy"}
        await cluster.stop(names[0])
        assert await kv.get("key") == text


@pytest.mark.parametrize("cause", ["page", "disk"])
async def test_a_failed_write_at_startup_makes_the_node_check_its_pages(monkeypatch, cause):
    """With the overflow flag on a leaf, LMDB writes gigabytes from its heap, and reports that as an I/O error."""
    async with holding_a_key(3) as (cluster, _, names, _):
        await cluster.stop(name := names[-1])
        path, apply = cluster.folder / name / "log" / "data.mdb", LeftInJournal.apply
        with path.open("r+b") as file:
            for start in leaves_with(file.read(), b"key") if cause == "page" else ():
                os.pwrite(file.fileno(), bytes([LEAF | 4]), start + FLAGS_AT)
        damaged = path.stat().st_ino

        def failing(left, txn):
            if path.stat().st_ino == damaged:
                raise lmdb.Error(f"mdb_txn_commit: {os.strerror(errno.EIO)}")
            return apply(left, txn)

        monkeypatch.setattr(LeftInJournal, "apply", failing)
        if cause == "page":
            await cluster.start(name)
            assert [one.file for one in findings(cluster, name).findings] == ["log/data.mdb"]
        else:
            with pytest.raises(StartRefused, match="a write failed"):
                await cluster.start(name)
            assert not list(path.parent.parent.glob("lost-*"))

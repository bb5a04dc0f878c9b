"""Keyspace deletion on real nodes. Races with crashes are in tests/jepsen/test_sim_keyspace_deletion.py."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.base.errors import NotFound, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import keyspace_range
from kvstore.server.admin.peers import calls
from kvstore.server.meta.policy import Credential, Grant, Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.recovery.carry_out import carry_out
from kvstore.server.recovery.plan import make_plan
from kvstore.server.recovery.survey import stopped_node, survey
from kvstore.testing import LocalCluster
from tests.node.keyspaces import admin_of, create, rows_of
from tests.node.serving import running, url


async def purged(cluster: LocalCluster, shard: int, number: int) -> None:
    async def done() -> bool:
        return all(
            shard not in node.multiraft.core.replicas
            and node.multiraft.environment.state_store.page(*keyspace_range(number), limit=1, bytes_max=1) == ([], None)
            for node in cluster.nodes.values()
        )

    await cluster.until(done)


async def test_delete_and_create_again() -> None:
    async with running() as (cluster, http), cluster.client(keyspace="shop") as old:
        await create(cluster, "shop", 3)
        await old.put("k", b"old")
        (shard,) = rows_of(cluster, "shop")
        leader = admin_of(cluster, await cluster.leader(META_SHARD))
        grants = (Grant("shop", "write"), Grant("default", "read"))
        await leader.policy.change(lambda policy: replace(policy, credentials={"app": Credential("app", grants)}))
        for name, status in (("default", 400), ("unknown", 404), ("_system", 404), ("shop", 200), ("shop", 404)):
            async with http.delete(url(cluster, "n2", f"/v1/keyspaces/{name}")) as response:
                assert response.status == status, name
        assert leader.policy.cache.current.credentials["app"].grants == grants[1:]
        assert leader.placement.placement_service.desired().factors == {}
        with pytest.raises(NotFound):
            await old.put("k", b"late")

        assert (await create(cluster, "shop"))["number"] == 3
        await leader.at_leader(META_SHARD, calls.delete_keyspace(name="shop", number=2))  # a late retry
        async with cluster.client(keyspace="shop") as new:
            assert await new.get("k") is None
            await new.put("k", b"new")
        for call in (old.routes, lambda: old.get("k"), lambda: old.put("k", b"late")):
            with pytest.raises(NotFound):
                await call()
        await purged(cluster, shard, 2)
        await cluster.wait_ready()
        for name in cluster.nodes:
            async with http.get(url(cluster, name, "/v1/kv/shop/k")) as response:
                assert await response.read() == b"new"


async def test_a_node_that_was_down_does_not_serve_its_only_replica(cluster: LocalCluster) -> None:
    await create(cluster, "shop", 1)
    async with cluster.client(keyspace="shop") as client:
        await client.put("k", b"old")
        ((shard, row),) = rows_of(cluster, "shop").items()
        await cluster.stop(row["leader"])
        await admin_of(cluster).keyspaces.delete("shop")
        with pytest.raises(NotFound):
            await client.get("k")
        node = await cluster.start(row["leader"])
        assert node.multiraft.environment.deleted_keyspaces == {2}
        with pytest.raises(NotFound):
            await client.put("k", b"late")
        await purged(cluster, shard, 2)


async def test_empty_replicas_and_unowned_data_are_removed(cluster: LocalCluster) -> None:
    await create(cluster, "shop", 1)
    async with cluster.client(keyspace="shop") as client:
        await client.put("k", b"old")
    ((shard, row),) = rows_of(cluster, "shop").items()
    owner = cluster.nodes[row["leader"]].multiraft
    learner = next(node.multiraft for node in cluster.nodes.values() if node.multiraft is not owner)
    learner.lifecycle.admit(shard, 2_000)  # never receives a snapshot
    owner.environment.flush_wanted = True
    await owner.until(lambda: not owner.environment.flush_wanted and not owner.flusher.in_flight)
    await learner.until(lambda: shard in learner.core.replicas)
    owner.core.remove(shard)  # leaves the data behind
    await admin_of(cluster).keyspaces.delete("shop")
    owner.purge.add_groups([shard])
    await purged(cluster, shard, 2)
    assert learner.purge.is_purged(shard)


async def test_another_clusters_deletions_are_ignored(single: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(1) as other:
        await create(other, "shop")
        await admin_of(other).keyspaces.delete("shop")
        with monkeypatch.context() as patch:
            patch.setattr(admin_of(single).policy, "_node", admin_of(other))
            with pytest.raises(Unavailable, match="another cluster"):
                await admin_of(single).policy.refresh()
    assert not single.nodes["n1"].multiraft.environment.deleted_keyspaces


@pytest.mark.slow
async def test_recovery_keeps_a_deletion_that_the_surviving_meta_replica_missed(tmp_path: Path) -> None:
    async with LocalCluster(3, data=tmp_path) as cluster:
        await create(cluster, "shop")
        async with cluster.client(keyspace="shop") as client:
            await client.put("k", b"old")
        (shard,) = rows_of(cluster, "shop")
        for name in ("n2", "n3", "n1"):
            await cluster.kill(name)
        async with stopped_node(tmp_path / "n1") as node:
            PolicyCache(node.path / "policy", node.identity.cluster).learn(Policy(99, {}, {2: Tenant(deleted=True)}))
            plan = make_plan([survey(node)], new_cluster="f" * 32)
            assert shard not in [one.group for one in plan.shards]
            await carry_out(node, plan)
        await cluster.start("n1")
        await purged(cluster, shard, 2)
        await cluster.wait_ready()
        assert [row["name"] for row in await admin_of(cluster).keyspaces.all()] == ["default"]
        assert (await create(cluster, "shop", 1))["number"] == plan.next_id

"""All nodes are restored from copies of different ages, and the one with the newest starts last."""

import shutil

import pytest

from kvstore.base.ids import DEFAULT_SHARD
from kvstore.node import replacement
from kvstore.node.member_file import MemberFile
from kvstore.server.recovery.carry_out import carry_out
from kvstore.server.recovery.plan import make_plan
from kvstore.server.recovery.survey import stopped_node
from kvstore.storage import lost_copies
from kvstore.storage.errors import FileDamaged
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.node.members import QUICK, node_id, replicated
from tests.server.recovery.contents import look_at

pytestmark = pytest.mark.slow
ABANDONED = b"acknowledged, and only in the newest copy"


async def restore_two(cluster):
    """Leaves n3 stopped, with writes that n1 and n2 have forgotten and replaced."""
    await replicated(cluster)
    for name in ("n1", "n2"):
        await cluster.stop(name)
        shutil.copytree(cluster.folder / name, cluster.folder / f"{name}.copy")
        await cluster.start(name)
        await replicated(cluster)
    async with cluster.client() as kv:
        for number in range(20):
            await kv.put(f"old/{number}", ABANDONED)
    replica = cluster.nodes["n3"].multiraft.core.replicas[DEFAULT_SHARD]
    await until(lambda: replica.state.revision >= 20)
    for name in ("n3", "n1", "n2"):
        await cluster.stop(name)
    for name in ("n1", "n2"):
        shutil.rmtree(cluster.folder / name)
        (cluster.folder / f"{name}.copy").rename(cluster.folder / name)
        await cluster.start(name)
    async with cluster.client(timeout=30) as kv:
        await kv.put("new", "after the restore")


async def keys_of(cluster):
    async with cluster.client(timeout=30) as kv:
        return [item.key async for item in kv.scan()]


async def test_the_node_sets_its_files_aside_permanently_and_is_replaced(monkeypatch):
    monkeypatch.setattr(replacement, "CHECK_SECONDS", 0.0)
    monkeypatch.setattr(lost_copies, "KEEP_SECONDS", -60)
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await restore_two(cluster)
        node = await cluster.start("n3")
        former = node_id(node)
        await until(node.fatal.done, seconds=60)
        assert isinstance(node.fatal.result(), FileDamaged)
        await cluster.stop("n3")
        node = await cluster.start("n3")
        assert node_id(node) != former
        await replicated(cluster)
        await cluster.kill("n1")
        assert await keys_of(cluster) == [b"new"]
        (kept,) = (cluster.folder / "n3").glob("lost-*")
        disk = node.admin.status()["disk"]
        assert (disk["diverged"], disk["findings"]) == ([kept.name], [])
        assert node.metrics.registry.get_sample_value("kvstore_diverged_directories") == 1
        directory = cluster.folder / "n3"
        kept = kept.rename(cluster.folder / "rescue")
        assert node.admin.status()["disk"]["diverged"] == []

        await cluster.stop("n3")
        await cluster.stop("n2")
        plan = make_plan([await look_at(kept)], new_cluster="f" * 32)
        async with stopped_node(kept) as stopped:
            await carry_out(stopped, plan)
        shutil.rmtree(directory)
        kept.rename(directory)
        await cluster.start("n3")
        async with cluster.client(timeout=30) as kv:
            assert [item.value async for item in kv.scan()] == 20 * [ABANDONED]


async def test_it_keeps_running_while_the_cluster_needs_it():
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await restore_two(cluster)
        node = await cluster.start("n3")
        former = node_id(node)
        await until(node.fatal.done, seconds=60)
        await cluster.stop("n3")
        await cluster.kill("n1")  # after the cluster has agreed
        cluster._settings["start_timeout_ms"] = 1_000
        node = await cluster.start("n3")
        assert node_id(node) == former and not MemberFile(cluster.folder / "n3", node.clock).load().diverged
        assert not list((cluster.folder / "n3").glob("lost-*"))
        await cluster.start("n1")
        await until(node.fatal.done, seconds=60)
        assert await keys_of(cluster) == [b"new"]

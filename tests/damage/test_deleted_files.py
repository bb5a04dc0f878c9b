"""A file that is deleted under a running node is written again, even if it was the only copy."""

import shutil

import pytest

from kvstore.storage.errors import FileDamaged
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("kvstore.host.deleted_files.CHECK_SECONDS", 0.05)


@pytest.mark.parametrize("stop", ["stop", "kill"])
@pytest.mark.parametrize("file", ["state/data.mdb", "log/data.mdb", "log/journal-0"])
async def test_a_single_node_loses_nothing(file, stop):
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        node = cluster.nodes["n1"]
        await kv.put("before", b"1")
        (cluster.folder / "n1" / file).unlink()
        assert node.admin.status()["name"] == "n1"
        await kv.put("meanwhile", b"2")
        health = node.host.environment.disk_health
        await until(lambda: health.findings)
        assert [(one.file, one.repair) for one in health.findings] == [(file, "rewritten")]
        await kv.put("after", b"3")
        await getattr(cluster, stop)("n1")
        await cluster.start("n1")
        assert [await kv.get(key) for key in ("before", "meanwhile", "after")] == [b"1", b"2", b"3"]


@pytest.mark.parametrize("folder", ["state", "log"])
async def test_a_node_whose_folder_is_gone_stops(folder):
    async with LocalCluster(nodes=1) as cluster:
        node = cluster.nodes["n1"]
        shutil.rmtree(cluster.folder / "n1" / folder)
        await until(node.fatal.done)
        assert isinstance(node.fatal.result(), FileDamaged) and node.fatal.result().file == f"{folder}/data.mdb"

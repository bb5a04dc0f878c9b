"""A file that is deleted or replaced under a running node is written again, even if it was the only copy."""

import os
import shutil
from pathlib import Path

import pytest

from kvstore.base.errors import StartRefused
from kvstore.storage.errors import FileDamaged
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("kvstore.server.multiraft.damage.file_watch.CHECK_SECONDS", 0.05)


def swap(path):
    """Put a copy in its place, and return where the original is."""
    copy, original = path.with_name("copy"), path.with_name("original")
    if path.is_dir():
        shutil.copytree(path, copy, ignore=shutil.ignore_patterns("reserve"))
        path.rename(original)
    else:
        shutil.copy(path, copy)
    copy.replace(path)
    return original


FILES = ("state/data.mdb", "log/data.mdb", "log/journal-0")
CHANGES = ((Path.unlink, "stop"), (Path.unlink, "kill"), (swap, "kill"))
CUTS = [("log/journal-0", lambda path, size=size: os.truncate(path, size), "kill") for size in (0, 100, 9_000)]


@pytest.mark.parametrize(("file", "change", "stop"), [(file, *one) for file in FILES for one in CHANGES] + CUTS)
async def test_a_single_node_loses_nothing(file, change, stop):
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        node = cluster.nodes["n1"]
        await kv.put("before", b"1")
        change(cluster.folder / "n1" / file)
        assert node.admin.status()["name"] == "n1"
        await kv.put("meanwhile", b"2")
        health = node.multiraft.environment.disk_health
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


@pytest.mark.parametrize("folder", ["n1", "n1/log", "n1/state"])
async def test_a_folder_that_was_swapped_in_is_refused_until_the_original_is_back(folder, monkeypatch):
    monkeypatch.setattr("kvstore.server.multiraft.damage.file_watch.CHECK_SECONDS", 3_600)
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("key", b"old")
        original = swap(cluster.folder / folder)
        await kv.put("key", b"new")
        await cluster.stop("n1")
        with pytest.raises(StartRefused, match="was swapped in while the node was running"):
            await cluster.start("n1")
        shutil.rmtree(cluster.folder / folder)
        original.rename(cluster.folder / folder)
        await cluster.start("n1")
        assert await kv.get("key") == b"new"


async def test_a_defragmentation_is_not_taken_for_a_replacement():
    async with LocalCluster(nodes=1) as cluster:
        environment = cluster.nodes["n1"].multiraft.environment
        for store in (environment.state_store, environment.log_store):
            await store.defragment()
            assert not store.file.is_lost()
        assert not environment.disk_health.findings

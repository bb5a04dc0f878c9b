"""A read that fails with EIO is damage too. It may also pass, so it must not cost a single node its data."""

import contextlib
import errno
import os
from pathlib import Path

import pytest

from kvstore.base.errors import StartRefused
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.damage.disks import PAGE, SETTINGS, is_flushed, leaves_with, marker
from tests.node.members import QUICK, replicated


def fail_reads(patch, path, pages=None):
    """Plain reads of these pages of the file fail, whatever name it has later. By default, all of them do."""
    bad, pread, read_bytes = path.stat(), os.pread, Path.read_bytes

    def check(found, offset, size):
        hit = pages is None or any(offset // PAGE <= page <= (offset + size - 1) // PAGE for page in pages)
        if os.path.samestat(found, bad) and hit:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    held = path.open("rb")  # so that no new file gets its inode number
    patch.setattr(os, "pread", lambda fd, size, at: check(os.fstat(fd), at, size) or pread(fd, size, at))
    if pages is None:
        patch.setattr(Path, "read_bytes", lambda one: check(one.stat(), 0, bad.st_size) or read_bytes(one))
    return held


def findings(cluster, name):
    return [(one.file, one.repair) for one in cluster.nodes[name].multiraft.environment.disk_health.findings]


@pytest.mark.parametrize(("file", "pages"), [("FORMAT", None), ("log/data.mdb", [0]), ("state/data.mdb", [1])])
async def test_a_single_node_repairs_what_has_a_second_copy(file, pages, monkeypatch):
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("key", b"value")
        await cluster.stop("n1")
        with fail_reads(monkeypatch, cluster.folder / "n1" / file, pages):
            await cluster.start("n1")
            assert await kv.get("key") == b"value"
            await until(lambda: findings(cluster, "n1") == [(file, "rewritten")])


async def test_a_single_node_waits_for_its_journal(monkeypatch):
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("key", b"value")
        await cluster.kill("n1")
        with (
            monkeypatch.context() as patch,
            fail_reads(patch, cluster.folder / "n1/log/journal-0"),
            pytest.raises(StartRefused, match="journal-0 cannot be read"),
        ):
            await cluster.start("n1")
        await cluster.start("n1")
        assert await kv.get("key") == b"value"


@pytest.mark.slow
async def test_a_node_that_cannot_read_its_journal_replaces_itself(monkeypatch):
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await replicated(cluster)
        await cluster.stop("n3")
        with fail_reads(monkeypatch, cluster.folder / "n3/log/journal-0"):
            await cluster.start("n3")
            await until(lambda: findings(cluster, "n3") == [("log/journal-0", "replaced")], seconds=90)


async def test_a_single_node_gets_back_the_records_of_a_page_that_reads_again(monkeypatch):
    data = {b"%03d" % number: marker() * 10 for number in range(200)}
    later = {b"000": b"changed", b"new": marker()} | {b"z%03d" % number: bytes(200) for number in range(100)}
    async with LocalCluster(nodes=1, **SETTINGS) as cluster, cluster.client(timeout=30) as kv:
        await kv.put_many(data)
        await until(lambda: is_flushed(cluster, 2))
        path = cluster.folder / "n1/state/data.mdb"
        with monkeypatch.context() as patch, contextlib.ExitStack() as failing:
            for key in (b"100", b"new"):  # the second record is not in the file that the first rewrite kept
                await cluster.stop("n1")
                record = b"\x01" + key + b".{0,32}" + data[key]  # in the keyspace with number 1
                pages = [start // PAGE for start in leaves_with(path.read_bytes(), record)]
                failing.enter_context(fail_reads(patch, path, pages))
                (cluster.folder / "n1/SUSPECT").write_text("a crash\n")
                await cluster.start("n1")
                await until(lambda: ("state/data.mdb", "no_copy") in findings(cluster, "n1"))
                if key == b"100":
                    await kv.put_many(later)
                    data |= later
                    await until(lambda: is_flushed(cluster, 2))
            await cluster.stop("n1")
        assert len(list(path.parent.glob("*.damaged*"))) == 2
        await cluster.start("n1")
        assert {key: await kv.get(key) for key in data} == data
        await until(lambda: not list(path.parent.glob("*.damaged*")))
        assert not cluster.nodes["n1"].multiraft.environment.disk_health.unrepaired()

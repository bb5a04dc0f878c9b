"""An operating system limit is reported with its remedy, without a traceback, and never as lost data."""

import asyncio
import errno
import os
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvstore.base.errors import StartRefused
from kvstore.node import Node
from kvstore.server.config.node import NodeConfig
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.os_limits import explain_limit
from kvstore.storage.state.store import LmdbStateStore
from kvstore.testing import FreePort

SERVE = """
import asyncio, resource, sys, psutil
from kvstore.cli.main import kvstore
from kvstore.client import Client
from kvstore.node import Node

def limit(name, value):
    resource.setrlimit(getattr(resource, name), (value, value))

async def write(node):
    async with Client([node.address]) as client:
        {running}
        for number in range(200):
            await client.put(str(number), bytes(2_100))

async def start(node, start=Node.start):
    {starting}
    await start(node)
    node.writer = asyncio.ensure_future(write(node))

Node.start = start
kvstore()
"""


def raising(error: BaseException):
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


def os_error(code: int) -> OSError:
    return OSError(code, os.strerror(code), "LOCK")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("starting", "running", "exit_code", "remedy"),
    [
        ("limit('RLIMIT_AS', 8 << 30)", "", 2, "--map-bytes"),
        ("limit('RLIMIT_FSIZE', 10_000)", "", 2, "ulimit -f"),
        ("limit('RLIMIT_NOFILE', psutil.Process().num_fds() + 2)", "", 2, "ulimit -n"),
        ("", "limit('RLIMIT_FSIZE', 300_000)", 1, "ulimit -f"),
    ],
    ids=["address-space", "file-size", "open-files", "file-size-while-serving"],
)
def test_serve_under_a_real_limit(tmp_path: Path, starting: str, running: str, exit_code: int, remedy: str) -> None:
    port = FreePort.take()
    flags = ["--name", "n1", "--data", str(tmp_path), "--listen", port.address, "--reserve-bytes", "0"]
    port.close()
    command = [sys.executable, "-B", "-c", SERVE.format(starting=starting, running=running), "serve", *flags]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == exit_code, result.stderr
    assert remedy in result.stderr and "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("call", "error", "remedy"),
    [
        ("os.pwrite", os_error(errno.EDQUOT), "setquota"),
        ("os.pwrite", os_error(errno.ENOSPC), "df -h"),
        ("os.open", os_error(errno.EROFS), "read-write"),
        ("os.open", os_error(errno.ENFILE), "fs.file-max"),
        ("os.open", os_error(errno.EACCES), "chown"),
        ("fcntl.flock", os_error(errno.ENOLCK), "local file system"),
        ("lmdb.open", MemoryError(), "LimitDATA"),
        ("threading.Thread.start", RuntimeError("can't start new thread"), "TasksMax"),
    ],
)
async def test_embedded_start_names_the_remedy(tmp_path: Path, call: str, error: Exception, remedy: str) -> None:
    node = Node(NodeConfig(name="n1", data=tmp_path, reserve_bytes=0))
    with pytest.raises(StartRefused, match=remedy), pytest.MonkeyPatch.context() as patch:
        patch.setattr(call, raising(error))
        await node.start()


def test_inodes_are_distinguished_from_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 9000, 8000, 8000, 100, 0, 0, 0, 255)))
    assert "df -i" in explain_limit(os_error(errno.ENOSPC), tmp_path)


def test_other_errors_are_not_limits(tmp_path: Path) -> None:
    for error in (AssertionError(), RuntimeError("bug"), os_error(errno.EIO), lmdb.CorruptedError("MDB_CORRUPTED")):
        assert explain_limit(error, tmp_path) is None


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.ENOMEM])
async def test_limit_during_flush_recovery_is_not_data_loss(tmp_path: Path, monkeypatch, code: int) -> None:
    monkeypatch.setattr(LmdbStateStore, "_end_flush", raising(lmdb.Error(f"mdb_txn_commit: {os.strerror(code)}")))
    with pytest.raises(StartRefused) as caught:
        LmdbStateStore(tmp_path, loop=asyncio.get_running_loop(), on_fatal=print)
    assert not isinstance(caught.value, DirectoryLost)


async def test_map_that_cannot_grow_stops_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    fatal = loop.create_future()
    store = LmdbStateStore(tmp_path, loop=loop, on_fatal=fatal.set_result, map_bytes=1 << 16)
    monkeypatch.setattr("mmap.mmap", raising(os_error(errno.ENOMEM)))
    store.put_blind(b"key", bytes(1 << 17), 1)
    store.freeze()
    store.write_frozen({}, lambda: pytest.fail("the flush cannot succeed"))
    assert "--map-bytes" in explain_limit(await fatal, tmp_path)
    assert store.get(b"other") is None  # not reported as damaged
    store.close()

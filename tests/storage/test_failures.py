"""A failed commit stops the store: on_fatal runs once, and nothing more is reported durable.

A full map grows instead. The faults are commits that raise, a file system that loses power or space, a FUSE folder
whose fsync fails, and a tiny map.
"""

import asyncio
import os
import random
import re
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb
import pytest

from jepsen.memory.stores import MemoryDisk, MemoryLogStore, MemoryStateStore
from kvstore.base.errors import StartRefused, StorageFault
from kvstore.base.limits import KIB, MIB
from kvstore.storage.errors import DirectoryLost, SnapshotLost
from kvstore.storage.log.journal import JournalFiles
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import LogWrite, Record, ShardChange
from kvstore.storage.state.store import LmdbStateStore
from kvstore.testing.ports import free_port
from raft.types import Entry, EntryKind
from tests.storage.backends import durable, image, stored
from tests.storage.small_fs import small_file_system


class Watch:
    """Records a store's callbacks."""

    def __init__(self) -> None:
        self.fatal: list[BaseException] = []
        self.done = 0
        self._event = asyncio.Event()

    def on_fatal(self, error: BaseException) -> None:
        self.fatal.append(error)
        self._event.set()

    def on_done(self) -> None:
        assert not self.fatal, "reported as durable after the failure"
        self.done += 1

    async def failed(self) -> None:
        await asyncio.wait_for(self._event.wait(), 20)


class FailingEnvironment:
    """Wraps an LMDB environment. Once `fails` is set, write transactions fail at commit."""

    def __init__(self, real: lmdb.Environment) -> None:
        self._real = real
        self.fails = False
        self.commits = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def begin(self, *, write: bool = False, **options: Any) -> Any:
        return self._writing() if write else self._real.begin(**options)

    @contextmanager
    def _writing(self) -> Iterator[Any]:
        self.commits += 1
        if not self.fails:
            with self._real.begin(write=True) as txn:
                yield txn
            return
        txn = self._real.begin(write=True)
        try:
            yield txn
        finally:
            txn.abort()
        raise lmdb.DiskError("mdb_txn_commit", 5)


def entry(index: int, size: int = 100) -> Entry:
    return Entry(1, index, EntryKind.NORMAL, bytes(size))


def open_log(folder: Path, watch: Watch, **options: Any) -> LmdbLogStore:
    options.setdefault("map_bytes", 64 * MIB)
    return LmdbLogStore(folder, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal, **options)


def open_state(folder: Path, watch: Watch, **options: Any) -> LmdbStateStore:
    options.setdefault("map_bytes", 64 * MIB)
    return LmdbStateStore(folder, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal, **options)


# -- injected failures


class FailingFiles:
    """Journal files whose sync fails on request. Counts the sync calls."""

    def __init__(self, real: JournalFiles) -> None:
        self._real = real
        self.fails = False
        self.syncs = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def sync(self, segment: int) -> None:
        self.syncs += 1
        if self.fails:
            raise OSError(5, "Input/output error")
        self._real.sync(segment)


async def test_a_failed_sync_of_the_journal(tmp_path: Path) -> None:
    watch = Watch()
    store = open_log(tmp_path, watch)
    files = FailingFiles(store.journaled._files)
    store.journaled._journal._files = files
    store.submit([LogWrite(1, entries=[entry(1)])], watch.on_done)
    await durable(lambda done: store.submit([], done))
    assert watch.done == 1
    files.fails = True
    syncs = files.syncs
    await _submit_until_failed(store, watch)
    assert len(watch.fatal) == 1
    assert isinstance(watch.fatal[0], StorageFault)
    assert watch.done == 1
    assert files.syncs == syncs + 1  # no retry
    store = open_log(tmp_path, watch)
    # What came with the failed sync may be there or not; it was not acknowledged.
    assert 1 <= store.open_group(1, verify_from=0).last_index() < 50
    store.close()


async def test_a_failed_commit_behind_the_journal(tmp_path: Path) -> None:
    """Moving the journal into LMDB fails. The store stops, and the next one recovers from the journal."""
    watch = Watch()
    store = open_log(tmp_path, watch, store_bytes=1)
    env = FailingEnvironment(store._env)
    store.journaled.env = env  # type: ignore[assignment]
    store.submit([LogWrite(1, entries=[entry(1)])], watch.on_done)
    await durable(lambda done: store.submit([], done))
    await stored(store)
    env.fails = True
    commits = env.commits
    await _submit_until_failed(store, watch)
    assert len(watch.fatal) == 1
    assert isinstance(watch.fatal[0], StorageFault)
    assert env.commits == commits + 1
    reported = watch.done
    store = open_log(tmp_path, watch)
    assert store.open_group(1, verify_from=0).last_index() >= reported > 1
    store.close()


async def test_a_commit_that_fails_at_the_start_loses_nothing(tmp_path: Path) -> None:
    """The journal still holds what LMDB lacks, so the directory is not reported as lost."""
    watch = Watch()
    store = open_log(tmp_path / "log", watch)
    store.submit([LogWrite(1, entries=[entry(index, 20_000) for index in range(1, 101)])], watch.on_done)
    await durable(lambda done: store.submit([], done))
    shutil.copytree(tmp_path / "log", tmp_path / "after a crash")
    store.close()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 * MIB, hard))
    try:
        with pytest.raises(StartRefused) as refused:
            open_log(tmp_path / "after a crash", watch)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not isinstance(refused.value, DirectoryLost)
    store = open_log(tmp_path / "after a crash", watch)
    assert store.open_group(1, verify_from=0).last_index() == 100
    store.close()


async def _submit_until_failed(store: LmdbLogStore, watch: Watch) -> None:
    """Submit entries 2 to 49, waiting for the failure after entry 10. Close the store; it must report nothing more."""
    reported = 0
    for index in range(2, 50):
        store.submit([LogWrite(1, entries=[entry(index)])], watch.on_done)
        if index == 10:
            await watch.failed()
            reported = watch.done
    await asyncio.sleep(0.05)
    store.close()
    await asyncio.sleep(0.01)
    assert watch.done == reported


@pytest.mark.parametrize("job", ["flush", "install", "destroy", "create"])
async def test_a_failed_commit_of_the_state(tmp_path: Path, job: str) -> None:
    watch = Watch()
    store = open_state(tmp_path, watch)
    await durable(lambda done: store.create_shard(2, image(1), done))
    reader = store.open_snapshot(2, b"k", b"l")
    assert reader is not None
    env = FailingEnvironment(store._env)
    store._env = store._work._env = env  # type: ignore[assignment]
    env.fails = True
    for number in range(1_000):
        store.put(b"k%05d" % number, Record(b"v", 1, 1, 1))
    match job:
        case "flush":
            store.freeze()
            store.write_frozen({2: ShardChange(image(5))}, watch.on_done)
        case "install":
            store.install_begin(reader.header, watch.on_done)
        case "destroy":
            store.destroy_shard(2, b"k", b"l", watch.on_done)
        case "create":
            store.create_shard(3, image(1), watch.on_done)
    store.create_shard(4, image(1), watch.on_done)
    await watch.failed()
    store.create_shard(5, image(1), watch.on_done)
    await asyncio.sleep(0.02)
    assert len(watch.fatal) == 1
    assert isinstance(watch.fatal[0], StorageFault)
    assert watch.done == 0
    assert env.commits == 1
    store.close()
    store = open_state(tmp_path, watch)
    assert dict(store.shards()) == {2: image(1)}
    assert store.scan(b"k", b"l", limit=10, bytes_max=100) == ([], False)
    store.close()


async def test_a_programming_error_on_the_thread_is_fatal_too(tmp_path: Path) -> None:
    watch = Watch()
    store = open_log(tmp_path, watch)
    store.submit([LogWrite(1, entries=[Entry(1, 1, EntryKind.NORMAL, "no bytes")])], watch.on_done)  # type: ignore[arg-type]
    store.submit([LogWrite(1, entries=[entry(2)])], watch.on_done)
    await watch.failed()
    store.close()
    assert len(watch.fatal) == 1
    assert watch.done == 0


async def test_the_memory_stores_fail_in_the_same_way() -> None:
    disk, watch = MemoryDisk(latency=lambda: 0.0), Watch()
    log = MemoryLogStore(disk, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal)
    log.submit([LogWrite(1, entries=[entry(1)])], watch.on_done)
    await durable(lambda done: log.submit([], done))
    disk.failure = StorageFault("injected")
    log.submit([LogWrite(1, entries=[entry(2)])], watch.on_done)
    log.submit([LogWrite(1, entries=[entry(3)])], watch.on_done)
    await watch.failed()
    log.submit([LogWrite(1, entries=[entry(4)])], watch.on_done)
    await asyncio.sleep(0.01)
    log.close()
    assert (watch.done, len(watch.fatal)) == (1, 1)
    disk.failure = None
    log = MemoryLogStore(disk, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal)
    assert log.open_group(1, verify_from=0).last_index() == 1


def test_crashes_of_the_memory_disk_are_of_many_kinds() -> None:
    """With a seed, what was in progress survives whole, in part, or not at all."""
    outcomes = set()

    async def one(seed: int) -> None:
        disk, watch = MemoryDisk(latency=lambda: 1.0), Watch()
        state = MemoryStateStore(disk, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal)
        opened_id = disk.state_env.last_id
        state.destroy_shard(2, b"k", b"l", watch.on_done)
        disk.crash(random.Random(seed))
        state = MemoryStateStore(disk, loop=asyncio.get_running_loop(), on_fatal=watch.on_fatal)
        outcomes.add((disk.state_env.last_id > opened_id, bool(state.incomplete())))
        assert (watch.done, watch.fatal) == (0, [])

    for seed in range(30):
        asyncio.run(one(seed))
    assert outcomes == {(False, False), (True, True), (True, False)}


# -- the map grows


async def test_the_log_outgrows_its_map(tmp_path: Path) -> None:
    watch = Watch()
    store = open_log(tmp_path, watch, map_bytes=256 * KIB, cache_bytes_max=1, store_bytes=1)
    log = store.open_group(1, verify_from=0)
    for index in range(1, 201):
        store.submit([LogWrite(1, entries=[entry(index, 20_000)])], watch.on_done)
        if index % 10 == 0:
            await durable(lambda done: store.submit([], done))
            assert len(log.entries(low=1, high=index + 1, bytes_max=1 << 30)) == index
    assert watch.done == 200
    await stored(store)
    assert store.sizes()["used_bytes"] > 3 * MIB
    for index in range(201, 301):
        store.submit([LogWrite(1, entries=[entry(index, 50_000)])], watch.on_done)
    store.close()  # the map must grow during the close
    store = open_log(tmp_path, watch, map_bytes=256 * KIB)
    assert store.open_group(1, verify_from=0).last_index() == 300
    store.close()
    assert watch.fatal == []


async def test_the_state_outgrows_its_map(tmp_path: Path) -> None:
    watch = Watch()
    store = open_state(tmp_path, watch, map_bytes=512 * KIB)
    await durable(lambda done: store.create_shard(2, image(1), done))
    reader = store.open_snapshot(2, b"k", b"l")
    assert reader is not None
    assert reader.chunk(0) is not None
    for turn in range(4):
        for number in range(turn * 500, turn * 500 + 500):
            store.put(b"k%05d" % number, Record(bytes(2_000), 1, 1, 1))
        store.freeze()
        flushed = asyncio.Event()
        store.write_frozen({2: ShardChange(image(2 + turn))}, flushed.set)
        while not flushed.is_set():
            assert store.get(b"k%05d" % (turn * 500)) is not None
            pairs, _ = store.scan(b"k", b"l", limit=5, bytes_max=1 << 20)
            assert len(pairs) == 5
            await asyncio.sleep(0)
    with pytest.raises(SnapshotLost):
        reader.chunk(0)
    assert len(store.scan(b"k", b"l", limit=9_999, bytes_max=1 << 30)[0]) == 2_000
    for number in range(2_000, 5_000):
        store.put(b"k%05d" % number, Record(bytes(2_000), 1, 1, 1))
    store.freeze()
    store.write_frozen({2: ShardChange(image(99))}, watch.on_done)
    store.close()
    store = open_state(tmp_path, watch, map_bytes=512 * KIB)
    assert len(store.scan(b"k", b"l", limit=9_999, bytes_max=1 << 30)[0]) == 5_000
    store.close()
    assert watch.fatal == []


async def test_an_install_outgrows_the_map(tmp_path: Path) -> None:
    watch = Watch()
    source = open_state(tmp_path / "source", watch)
    await durable(lambda done: source.create_shard(2, image(1), done))
    for number in range(2_000):
        source.put(b"k%05d" % number, Record(bytes(1_000), 1, 1, 1))
    source.freeze()
    await durable(lambda done: source.write_frozen({2: ShardChange(image(5))}, done))
    reader = source.open_snapshot(2, b"k", b"l")
    assert reader is not None
    target = open_state(tmp_path / "target", watch, map_bytes=256 * KIB)
    await durable(lambda done: target.install_begin(reader.header, done))
    number = 0
    while (chunk := reader.chunk(number)) is not None:
        target.install_chunk(2, chunk, watch.on_done)
        number += 1
    await durable(lambda done: target.install_finish(reader.header, done))
    assert len(target.scan(b"k", b"l", limit=9_999, bytes_max=1 << 30)[0]) == 2_000
    assert watch.done == number
    source.close()
    target.close()
    assert watch.fatal == []


# -- the disk itself fails


async def write_until_failure(store: LmdbLogStore, watch: Watch, before_each: Callable[[int], None]) -> None:
    index = 0
    while not watch.fatal:
        index += 1
        assert index < 5_000, "the disk never failed"
        before_each(index)
        store.submit([LogWrite(1, entries=[entry(index, 30_000)])], watch.on_done)
        await asyncio.sleep(0.001)


async def test_a_full_disk(tmp_path: Path) -> None:
    """The commit fails and stops the store. Once space is freed, all acknowledged data is present."""
    with small_file_system(tmp_path / "fs", mebibytes=32) as disk:
        watch = Watch()
        store = open_log(disk.mount_point / "log", watch)
        ballast = disk.fill(leave_bytes=4 * MIB)
        await write_until_failure(store, watch, lambda _: None)
        await asyncio.sleep(0.02)
        reported = watch.done
        store.close()
        assert len(watch.fatal) == 1
        # LMDB reports a short write as EIO, so the error message includes the free space.
        free = re.search(r"\((\d+) bytes are free", str(watch.fatal[0]))
        assert free is not None
        assert int(free[1]) < MIB
        assert reported >= 1
        ballast.unlink()
        watch = Watch()
        store = open_log(disk.mount_point / "log", watch)
        log = store.open_group(1, verify_from=0)
        assert log.last_index() >= reported
        assert log.identity.damaged_at == 0
        await durable(lambda done: store.submit([LogWrite(1, entries=[entry(log.last_index() + 1)])], done))
        store.close()


async def test_an_fsync_that_fails(tmp_path: Path) -> None:
    """The file system shuts down, after which all writes and fsyncs return EIO."""
    with small_file_system(tmp_path / "fs", mebibytes=64) as disk:
        watch = Watch()
        store = open_log(disk.mount_point / "log", watch)
        await write_until_failure(store, watch, lambda index: disk.cut_power() if index == 50 else None)
        store.close()
        assert len(watch.fatal) == 1
        reported = watch.done
        assert reported >= 1
        disk.unmount()
        disk.mount()
        watch = Watch()
        store = open_log(disk.mount_point / "log", watch)
        assert store.open_group(1, verify_from=0).last_index() >= reported
        store.close()


@contextmanager
def fuse_folder(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """Yield (folder, control file) of a pass-through folder that injects the errors named in the control file."""
    if os.geteuid() != 0 or not Path("/dev/fuse").exists():
        pytest.skip("FUSE needs root and /dev/fuse")
    if shutil.which("fusermount3") is None:
        pytest.skip("fusermount3 is not installed (Debian: fuse3)")
    pytest.importorskip("mfusepy", reason="mfusepy is not installed")  # the import fails without libfuse
    root, mount, control = tmp_path / "root", tmp_path / "mount", tmp_path / "control"
    root.mkdir()
    mount.mkdir()
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.storage.fuse_process", str(root), str(mount), str(control)],
        cwd=Path(__file__).resolve().parents[2],
        stderr=subprocess.DEVNULL,  # it logs errors when it is stopped
    )
    try:
        until = time.monotonic() + 20
        while not os.path.ismount(mount):
            assert process.poll() is None, "the FUSE process ended"
            assert time.monotonic() < until, "the FUSE folder was not mounted in time"
            time.sleep(0.02)
        yield mount, control
    finally:
        subprocess.run(["fusermount3", "-u", "-z", str(mount)], capture_output=True, check=False)
        process.terminate()
        process.wait(20)


@pytest.mark.parametrize("fault", ["fsync=EIO", "write=ENOSPC", "write=EIO"])
async def test_a_call_that_fails_once(tmp_path: Path, fault: str) -> None:
    """The disk recovers right after one failed call, but the store must still stop."""
    with fuse_folder(tmp_path) as (folder, control):
        watch = Watch()
        store = open_log(folder / "log", watch)

        def break_once(index: int) -> None:
            if index == 20:
                control.write_text(f"once {fault}")

        await write_until_failure(store, watch, break_once)
        reported = watch.done
        store.submit([LogWrite(1, entries=[entry(store.open_group(1, verify_from=0).last_index() + 1)])], watch.on_done)
        await asyncio.sleep(0.05)
        store.close()
        assert (watch.done, len(watch.fatal)) == (reported, 1)
        assert reported >= 1
        watch = Watch()
        store = open_log(folder / "log", watch)
        assert store.open_group(1, verify_from=0).last_index() >= reported
        store.close()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["new", "killed"])
def test_a_node_whose_disk_fails_while_it_starts_says_so_in_one_line(tmp_path: Path, place: str) -> None:
    with fuse_folder(tmp_path) as (folder, control):
        serve = [sys.executable, "-m", "kvstore.cli", "serve", "--name", "n1", "--data", str(folder / "n1")]
        serve += ["--listen", f"127.0.0.1:{free_port()}"]
        if place == "killed":  # its log is still in the journal
            with subprocess.Popen(serve, stderr=subprocess.PIPE, text=True) as process:
                assert process.stderr is not None
                assert any("this node is the placement driver" in line for line in process.stderr)
                process.kill()
        control.write_text("fsync=EIO")
        done = subprocess.run(serve, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 2
        *logged, said = done.stderr.splitlines()
        assert said.startswith(f"kvstore: can't use the directory {folder / 'n1'}: ")
        assert "Input/output error" in said
        assert not any("Traceback" in line for line in logged)

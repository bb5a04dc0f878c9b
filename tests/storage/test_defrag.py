"""Defragmentation shrinks both LMDB files and loses nothing to concurrent writes, errors or crashes."""

import asyncio
import errno
import os
import random
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.base.errors import DiskFull, Unavailable
from kvstore.base.limits import KIB, MIB
from kvstore.storage import defrag
from kvstore.storage.defrag import CopyDamaged
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.lmdb_env import COPY_FILE
from kvstore.storage.protocol import LogWrite, NodeIdentity, Record, ShardChange, nobody_waits
from kvstore.storage.state.store import LmdbStateStore
from tests.damage.disks import LOWER_AT, PAGE, leaves_with
from tests.storage.backends import LmdbBackend, durable, entries, image
from tests.storage.conformance.records import END, START, flush, key, record, scan_all

KEPT = [(key(number), record(number, 20 * KIB)) for number in range(0, 200, 10)]


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[LmdbBackend]:
    backend = LmdbBackend(asyncio.get_running_loop(), tmp_path)
    yield backend
    backend.close()
    assert not backend.fatal


async def fragmented(disk):
    store = disk.state()
    for number in range(200):
        store.put(key(number), record(number, 20 * KIB))
    await flush(store, {1: ShardChange(image(7))})
    for number in range(200):
        if number % 10:
            store.delete(key(number))
    await flush(store)
    return store


async def test_state_file_shrinks_by_the_reclaimable_bytes(disk) -> None:
    store = await fragmented(disk)
    path = disk.folder / "state" / "data.mdb"
    path.chmod(0o600)
    reclaimable = store.sizes()["reclaimable_bytes"]
    snapshot = store.open_snapshot(1, START, END)
    assert await store.defragment(only_if_wasteful=True) == 0
    assert await store.defragment() == reclaimable > 3 * MIB
    assert path.stat().st_size < MIB and path.stat().st_mode & 0o777 == 0o600
    assert scan_all(store) == KEPT
    with pytest.raises(SnapshotLost):
        snapshot.chunk(0)
    assert store.open_snapshot(1, START, END).header.image.applied_index == 7


async def test_concurrent_flushes_are_kept(disk) -> None:
    store, expected, rng = await fragmented(disk), dict(KEPT), random.Random(1)
    for revision in range(10):
        for number in rng.sample(range(200), 30):
            expected[key(number)] = record(revision)
            store.put(key(number), record(revision))
        await asyncio.gather(*rng.sample([flush(store), store.defragment()], 2))
        assert dict(scan_all(store)) == expected
    disk.crash()
    assert dict(scan_all(disk.state())) == expected


@pytest.mark.parametrize("store_bytes", [1, MIB])
async def test_log_file_drops_compacted_entries_and_keeps_concurrent_appends(disk, store_bytes: int) -> None:
    store = disk.log(store_bytes=store_bytes, cache_bytes_max=0)
    written = entries(1, 400, size=10 * KIB)
    await durable(lambda done: store.submit([LogWrite(1, entries=written)], done))
    store.submit([LogWrite(1, compact_to=390)], nobody_waits)
    running = asyncio.ensure_future(store.defragment())
    while not running.done():
        written.extend(entries(len(written) + 1, 1))
        await durable(lambda done: store.submit([LogWrite(1, entries=written[-1:])], done))
    assert running.result() > 3 * MIB
    everything = {"low": 391, "high": len(written) + 1, "bytes_max": 64 * MIB}
    assert store.open_group(1, verify_from=0).entries(**everything) == written[390:]
    disk.crash()
    assert disk.log().open_group(1, verify_from=0).entries(**everything) == written[390:]


@pytest.mark.parametrize("step", ["sync_file", "os.replace", "sync_path", "open_environment"])
async def test_crash_before_each_step(disk, tmp_path, monkeypatch, step: str) -> None:
    store = await fragmented(disk)
    crashed = LmdbBackend(disk.loop, tmp_path / "crashed")
    real = os.replace if step == "os.replace" else getattr(defrag, step)

    def capture(*args, **kwargs):
        shutil.copytree(disk.folder, crashed.folder)
        return real(*args, **kwargs)

    monkeypatch.setattr(f"kvstore.storage.defrag.{step}", capture)
    await store.defragment()
    assert scan_all(crashed.state()) == KEPT
    assert not (crashed.folder / "state" / COPY_FILE).exists()
    crashed.close()


async def test_failed_copy_leaves_the_store_running(disk, monkeypatch) -> None:
    def over_quota(_: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    store = await fragmented(disk)
    monkeypatch.setattr(defrag, "sync_file", over_quota)
    with pytest.raises(Unavailable, match="setquota"):
        await store.defragment()
    assert not (disk.folder / "state" / COPY_FILE).exists()
    for total, needed in ((8_192, 128), (256, 32)):
        monkeypatch.setattr(defrag, "disk_space", lambda _, total=total: (MIB, total * MIB))
        with pytest.raises(DiskFull, match=f"needs {needed} MiB"):
            await store.defragment()
    monkeypatch.undo()
    assert await store.defragment() > 0
    assert scan_all(store) == KEPT


async def test_identity_written_during_the_copy_is_kept(disk, monkeypatch) -> None:
    store = disk.log()
    store.set_node_identity(NodeIdentity(format_version=3, node="a", name="n1"))
    newer = NodeIdentity(format_version=3, node="a", name="n1", boots=2)
    monkeypatch.setattr(defrag, "sync_file", lambda _: disk.loop.call_soon_threadsafe(store.set_node_identity, newer))
    with pytest.raises(Unavailable, match="changed while"):
        await store.defragment()
    assert store.node_identity() == newer


async def test_close_discards_the_copy(disk) -> None:
    store = await fragmented(disk)
    running = asyncio.ensure_future(store.defragment())
    await asyncio.sleep(0)
    disk.close()
    running.cancel()
    assert not (disk.folder / "state" / COPY_FILE).exists()
    assert scan_all(disk.state()) == KEPT


async def test_another_process_has_the_file_open(disk) -> None:
    store = await fragmented(disk)
    script = "import lmdb, sys; env = lmdb.open(sys.argv[1], readonly=True); print('open', flush=True); input()"
    reader = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, disk.folder / "state", stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert await reader.stdout.readline() == b"open\n"
        await store.defragment()
        assert scan_all(store) == KEPT
    finally:
        await reader.communicate(b"\n")


@pytest.mark.parametrize("harm", ["value", "count"])
async def test_a_damaged_file_is_not_replaced_by_its_copy(tmp_path: Path, harm: str) -> None:
    """LMDB copies a page as it is, and the count of records in the meta page with it."""
    store = LmdbStateStore(tmp_path, loop=asyncio.get_running_loop(), on_fatal=pytest.fail, map_bytes=64 * MIB)
    for number in range(200):
        store.put(b"k%03d" % number, Record(b"value<%03d>" % number, 1, 1, 1))
    store.freeze()
    await durable(lambda done: store.write_frozen({}, done))
    path = tmp_path / "data.mdb"
    with path.open("r+b") as file:
        data = file.read()
        for start in leaves_with(data, b"value<100>"):
            file.seek(data.rindex(b"value<100>", start, start + PAGE) if harm == "value" else start + LOWER_AT)
            file.write(b"\x20")
    inode = path.stat().st_ino
    with pytest.raises(CopyDamaged):
        await store.defragment()
    store.close()
    assert path.stat().st_ino == inode and not (tmp_path / "data.mdb.defrag").exists()

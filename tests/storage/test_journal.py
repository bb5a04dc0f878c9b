"""Acknowledged journal records survive any crash, damage is reported, and the files stay bounded.

The files are in memory, where a crash keeps or loses each unsynced block. Later tests flip every byte, truncate and
remove files, and add the log store.
"""

import asyncio
import errno
import os
import random
from pathlib import Path

import lmdb
import pytest

from jepsen.memory.environment import PowerCut
from jepsen.memory.journal import MemoryFiles
from kvstore.base.errors import StartRefused
from kvstore.base.limits import KIB, MIB
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.log import journaled_env
from kvstore.storage.log.journal import BLOCK_BYTES, STAMP_BYTES, Found, Journal, recover
from kvstore.storage.log.journal_files import FolderFiles
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import LogWrite
from tests.storage.backends import durable, entries, stored
from tests.storage.journals import STAMP, new_journal, sound, write


def votes(found: list[Found]) -> list[int]:
    assert [one.number - found[0].number for one in found] == list(range(len(found)))
    return [one.writes[0].head.hard_state[0] for one in found if one.writes[0].head.hard_state]


@pytest.mark.parametrize("seed", range(40))
def test_crashes_lose_nothing_that_was_acknowledged(seed: int) -> None:
    rng = random.Random(seed)
    files = MemoryFiles()
    number = 0
    for epoch in range(1, 21):
        journal = new_journal(files, epoch)
        reported, released = [], 0
        files.commits_left = rng.choice((0, 1, 2, 5, 20, 60))  # syncs until the power is cut
        in_flight = 0
        try:
            while True:
                number += 1
                in_flight = number
                journal.append([write(number, size=rng.choice((0, 50, 5_000, 20_000)), count=rng.randint(0, 3))])
                reported.append(number)
                in_flight = 0
                if rng.random() < 0.5:
                    released = rng.randint(released, len(reported))
                    journal.release(released)
        except PowerCut:
            pass
        files.lose_power()
        found = recover(files, stamp=STAMP, epoch=epoch, stored=released)
        assert all(one.whole and sound(one) for one in found)
        assert votes(found) in (reported[released:], [*reported[released:], in_flight])


@pytest.mark.parametrize("marked", [True, False])
def test_no_flipped_bit_goes_unseen(marked: bool) -> None:
    """After any bit flip, recovery returns every record, marking the damaged ones, or raises DirectoryLost."""
    files = MemoryFiles()
    journal = new_journal(files, blocks=16)
    for number in (1, 2, 3):
        journal.append([write(number, size=3_000), write(number + 10)])
    if not marked:
        files.lose_power()
    whole = bytes(files.segments[0])
    outcomes = set()
    for at in range(0, 8 * BLOCK_BYTES, 5):
        files.segments[0][at] ^= 1 << at % 8
        try:
            found = recover(files, stamp=STAMP, epoch=1, stored=0)
        except DirectoryLost:
            outcomes.add("lost")
        else:
            bad = [one.number for one in found if not sound(one)]
            assert len(found) >= 2 and votes(found[:2]) == [1, 2]
            # Without its mark the last one may have been cut off by the crash: then it was not acknowledged.
            assert len(found) == 3 or not marked
            assert all(one.whole == (one.number not in bad) for one in found)
            outcomes.add("damaged entries" if bad else "all" if len(found) == 3 else "cut off")
        files.segments[0][:] = whole
    assert outcomes >= {"lost", "damaged entries", "all"}
    assert ("cut off" in outcomes) != marked


def test_a_record_cut_off_is_not_met_again() -> None:
    """The torn record must not reappear, although the first record after the restart reuses its number."""
    files = MemoryFiles()
    new_journal(files).append([write(1)])
    files.commits_left = 0
    again = new_journal(MemoryFiles())
    again._files = files  # continues at the same position
    with pytest.raises(PowerCut):
        again.append([write(2)])
    files.commits_left = None
    assert votes(recover(files, stamp=STAMP, epoch=2, stored=0)) == []
    new_journal(files, epoch=2).append([write(3)])
    assert votes(recover(files, stamp=STAMP, epoch=2, stored=0)) == [3]


def test_segments_are_used_again_once_lmdb_has_them() -> None:
    files = MemoryFiles()
    journal = new_journal(files)
    for number in range(1, 200):
        journal.append([write(number, size=3_000)])
        journal.release(max(journal.number - 8, 0))
    assert len(files.sizes()) <= 4
    assert max(files.sizes()) == 8 * BLOCK_BYTES
    assert votes(recover(files, stamp=STAMP, epoch=1, stored=191)) == list(range(192, 200))


def test_a_record_larger_than_a_segment_gives_its_room_back() -> None:
    files = MemoryFiles()
    journal = new_journal(files)
    journal.append([write(1)])
    journal.append([write(2, size=100_000)])
    assert votes(recover(files, stamp=STAMP, epoch=1, stored=0)) == [1, 2]
    assert max(files.sizes()) > 100_000
    for number in range(3, 40):
        journal.append([write(number, size=3_000)])
        journal.release(journal.number)
    assert max(files.sizes()) == 8 * BLOCK_BYTES


def test_files_that_are_cut_off_missing_or_foreign(tmp_path: Path) -> None:
    journal = Journal(FolderFiles(tmp_path), stamp=STAMP, epoch=1, segment_bytes=8 * BLOCK_BYTES)
    for number in range(1, 20):
        journal.append([write(number, size=3_000)])
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["journal-0", "journal-1", "journal-2", "journal-3"]
    contents = {name: (tmp_path / name).read_bytes() for name in names}

    def lost(text: str, stamp: bytes = STAMP) -> None:
        with pytest.raises(DirectoryLost, match=text):
            recover(FolderFiles(tmp_path), stamp=stamp, epoch=1, stored=0)
        for name, content in contents.items():
            (tmp_path / name).write_bytes(content)

    for name, content in contents.items():
        (tmp_path / name).write_bytes(content[: len(content) // 2])
        lost("is truncated")
        (tmp_path / name).write_bytes(b"")
        lost("is damaged")
    (tmp_path / "journal-3").unlink()
    lost("segment 3 of the journal is missing")
    (tmp_path / "journal-1").write_bytes(bytes(8 * BLOCK_BYTES))
    lost("segment 1 of the journal is damaged")
    lost("belongs to another directory", stamp=b"t" * STAMP_BYTES)
    (tmp_path / "journal-1").write_bytes(b"")
    os.truncate(tmp_path / "journal-1", 1 << 40)
    lost("segment 1 of the journal is damaged")
    for name, content in contents.items():
        os.truncate(tmp_path / name, len(content) | 1 << 40)
    assert len(recover(FolderFiles(tmp_path), stamp=STAMP, epoch=1, stored=0)) == 19


# -- the log store on top of the journal


def fail(error: BaseException) -> None:
    raise AssertionError(error)


def open_log(folder: Path, **options: int) -> LmdbLogStore:
    return LmdbLogStore(folder, loop=asyncio.get_running_loop(), on_fatal=fail, map_bytes=64 * MIB, **options)


async def test_lmdb_has_everything_after_a_close(tmp_path: Path) -> None:
    """A release without a journal can then open the directory."""
    store = open_log(tmp_path)
    await durable(lambda done: store.submit([LogWrite(1, entries=entries(1, 5))], done))
    store.submit([LogWrite(1, entries=entries(6, 5))], lambda: None)
    with store._env.begin() as txn:
        assert txn.get(log_key(1, LogKind.ENTRY, 1)) is None
    store.close()
    with lmdb.open(str(tmp_path), readonly=True) as env, env.begin() as txn:
        assert all(txn.get(log_key(1, LogKind.ENTRY, index)) for index in range(1, 11))


async def test_writes_wait_while_lmdb_is_far_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journaled_env, "JOURNAL_BYTES_MAX", 200 * KIB)
    store = open_log(tmp_path, store_bytes=50 * KIB, segment_bytes=64 * KIB)
    reported: list[int] = []
    most = 0
    for index in range(1, 401):
        store.submit([LogWrite(1, entries=entries(index, 1, size=5_000))], lambda index=index: reported.append(index))
        await asyncio.sleep(0)
        most = max(most, store.journaled.journal_bytes)
    held = len(store.journaled._held)
    await durable(lambda done: store.submit([], done))
    assert reported == list(range(1, 401)), "in order, and all"
    assert held > 0
    assert most < 2 * MIB
    store.close()
    store = open_log(tmp_path)
    assert store.open_group(1, verify_from=0).last_index() == 400
    store.close()


async def test_a_close_takes_along_what_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journaled_env, "JOURNAL_BYTES_MAX", 10 * KIB)
    store = open_log(tmp_path, store_bytes=1 * KIB)
    for index in range(1, 101):
        store.submit([LogWrite(1, entries=entries(index, 1, size=5_000))], lambda: None)
        await asyncio.sleep(0)
    assert store.journaled._held
    store.close()
    store = open_log(tmp_path, store_bytes=1)
    assert store.open_group(1, verify_from=0).last_index() == 100
    await stored(store)
    store.close()


async def test_a_first_start_without_room_for_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The failed start loses nothing: the next start succeeds, as it would after a crash at that point."""

    def no_room(files: FolderFiles, segment: int, offset: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(FolderFiles, "write", no_room)
        with pytest.raises(StartRefused, match="No space left"):
            open_log(tmp_path)
    open_log(tmp_path).close()

"""Plain reads detect a truncated LMDB file, and accept an intact file that is merely short."""

import contextlib
import os
import random
import struct
from functools import partial
from pathlib import Path

import lmdb
import pytest

from kvstore.base.errors import StartRefused
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.lmdb_env import open_environment
from kvstore.storage.lmdb_file import DATA_FILE, check_data_file
from kvstore.storage.lmdb_pages import META_BYTES

PAGE = os.sysconf("SC_PAGE_SIZE")


@pytest.fixture(autouse=True, params=[0, 1], ids=["lmdb-0.9", "lmdb-1.0"])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(lmdb, "open", partial(lmdb.open, lib_version=request.param))
    return request.param


def build(folder: Path, *, keys: int, value_bytes: int) -> Path:
    folder.mkdir()
    with lmdb.open(str(folder), map_size=1 << 28) as env, env.begin(write=True) as txn:
        for number in range(keys):
            txn.put(b"%09d" % number, bytes(value_bytes))
    return folder / DATA_FILE


def test_a_missing_or_empty_file_is_new(tmp_path: Path) -> None:
    check_data_file(tmp_path)
    (tmp_path / DATA_FILE).touch()
    check_data_file(tmp_path)


@pytest.mark.parametrize(("keys", "value_bytes"), [(0, 0), (1, 10), (30_000, 100), (30, 100_000)])
def test_every_cut_is_seen(tmp_path: Path, keys: int, value_bytes: int) -> None:
    path = build(tmp_path / "env", keys=keys, value_bytes=value_bytes)
    check_data_file(path.parent)
    pages = path.stat().st_size // PAGE
    for left in sorted({pages - 1, pages // 2, 2, 1}, reverse=True):
        if left >= pages:
            continue
        os.truncate(path, left * PAGE)
        with pytest.raises(DirectoryLost, match=r"truncated|no valid"):
            check_data_file(path.parent)
    os.truncate(path, 100)
    with pytest.raises(DirectoryLost, match="no valid"):
        check_data_file(path.parent)


def test_a_file_that_is_soundly_short(tmp_path: Path) -> None:
    """Missing pages at the end of the file are no loss if no tree references them. LMDB need not write such pages."""
    path = build(tmp_path / "env", keys=20_000, value_bytes=100)
    with lmdb.open(str(path.parent), map_size=1 << 28) as env:
        for _ in range(3):
            with env.begin(write=True) as txn:
                cursor = txn.cursor()
                cursor.set_range(b"%09d" % 5_000)
                while cursor.key():
                    cursor.delete()
            with env.begin(write=True) as txn:
                txn.put(b"%09d" % 1, b"again")
        root_pages = env.stat()
    # Truncate page by page while the check still finds every reachable page in the file. LMDB must agree.
    content = path.read_bytes()
    size = len(content)
    while True:
        os.truncate(path, size - PAGE)
        try:
            check_data_file(path.parent)
        except DirectoryLost:
            break
        size -= PAGE
    assert size < len(content)
    path.write_bytes(content[:size])
    with lmdb.open(str(path.parent), map_size=1 << 28) as env:
        assert env.stat() == root_pages
        with env.begin() as txn:
            assert [key for key, _ in txn.cursor()] == [b"%09d" % number for number in range(5_000)]
    assert size < (root_pages["leaf_pages"] + 20_000 * 130 // PAGE) * PAGE


def test_the_other_meta_page_serves_when_one_is_unreadable(tmp_path: Path) -> None:
    path = build(tmp_path / "env", keys=10, value_bytes=10)
    with path.open("r+b") as file:
        file.write(bytes(PAGE))
    check_data_file(path.parent)
    with path.open("r+b") as file:
        file.write(bytes(2 * PAGE))
    with pytest.raises(DirectoryLost, match="no valid"):
        check_data_file(path.parent)


@pytest.mark.parametrize("page", [0, 1])
def test_no_bit_of_a_meta_page_is_taken_for_a_problem_of_the_host(tmp_path: Path, page: int) -> None:
    """Only DirectoryLost leads to a repair. Any other refusal would be repeated at every start."""
    path = build(tmp_path / "env", keys=100, value_bytes=100)
    intact, refusals = path.read_bytes(), []
    with path.open("r+b") as file:
        for at in range(page * PAGE, page * PAGE + META_BYTES):
            for bit in range(8):
                os.pwrite(file.fileno(), bytes([intact[at] ^ 1 << bit]), at)
                try:
                    with contextlib.suppress(DirectoryLost):
                        open_environment(path.parent, map_bytes=1 << 24).close()
                except StartRefused as error:
                    refusals.append((at, bit, str(error)))
            os.pwrite(file.fileno(), intact[at : at + 1], at)
    assert refusals == []


def test_a_foreign_file(tmp_path: Path) -> None:
    (tmp_path / DATA_FILE).write_bytes(b"not a database" * 10_000)
    with pytest.raises(DirectoryLost, match="no valid"):
        check_data_file(tmp_path)


def test_unreadable_format_is_not_data_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: int) -> None:
    path = build(tmp_path / "env", keys=1, value_bytes=10)
    monkeypatch.setattr(lmdb, "version", lambda **_: (1 - engine, 0, 0))
    with pytest.raises(StartRefused, match="pip install") as missing_engine:
        check_data_file(path.parent)
    known, future = (struct.pack("=II", 0xBEEFC0DE, version) for version in ((1, 3)[engine], 4))
    path.write_bytes(path.read_bytes().replace(known, future))
    with pytest.raises(StartRefused, match="format 4") as unknown_format:
        check_data_file(path.parent)
    assert missing_engine.type is unknown_format.type is StartRefused


def test_fuzzed_truncated_file_is_refused(tmp_path: Path) -> None:
    path = build(tmp_path / "env", keys=3, value_bytes=5_000)
    content, rng = path.read_bytes()[:-PAGE], random.Random(1)
    refused = 0
    for _ in range(500):
        damaged = bytearray(content)
        for _ in range(8):
            damaged[rng.randrange(4) * PAGE + rng.randrange(-120, 160)] = rng.randrange(256)
        path.unlink()  # ext4 flushes a file that is overwritten by truncation
        path.write_bytes(damaged)
        try:
            check_data_file(path.parent)
        except StartRefused:  # any other exception fails the test
            refused += 1
    assert refused > 300

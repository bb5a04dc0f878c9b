"""The merge of a base and its increments, against a dict."""

import random
import tempfile
import threading
import tracemalloc

import pytest

from jepsen.memory.bucket import MemoryStore
from kvstore.backup_format.changes import FAN_IN, Changes, newest
from kvstore.backup_format.frames import LeaseGrant
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.merge import Merge
from kvstore.backups.archive.verify import verify
from kvstore.backups.backup.piece_files import PARALLEL
from kvstore.base.limits import KIB, MIB
from tests.backups.archive.handmade import STEP_MS, Handmade


@pytest.fixture
def store():
    return MemoryStore()


@pytest.fixture
def shop(store):
    return Handmade(store).keyspace()


def contents(store, chain, *bounds):
    return [
        (one.key, (one.record.value, one.ttl_ms, one.lease)) for one in merge.records(Archive(store), chain, *bounds)
    ]


@pytest.mark.parametrize("seed", range(8))
def test_every_cut_equals_the_model(store, shop, seed):
    rng, model = random.Random(seed), {}
    keys = [b"%c%d" % (letter, number) for letter in b"0Aaz" for number in range(12)]
    for step in range(25):
        changes = {
            key: rng.choice([None, *[(b"%d" % step, *lifetime) for lifetime in ((0, 0), (100_000, 0), (0, 7))]])
            for key in rng.sample(keys, rng.randrange(20))
        }
        changes = {key: one for key, one in changes.items() if one or step}
        leases = [LeaseGrant(one, 5_000, "me") for one in sorted(rng.sample(range(1, 75), 5))]
        shop.add(changes, bounds=sorted(rng.sample(keys, rng.randrange(4))), leases=leases)
        aged = {key: (value, ttl and max(1, ttl - STEP_MS), lease) for key, (value, ttl, lease) in model.items()}
        model = {key: one for key, one in sorted((aged | changes).items()) if one}
        if step % 10 == 9:
            shop.merge()
        chain = Archive(store).resolve("shop")
        assert len(chain) == (step + 1 if step < 9 else (step + 1) % 10 + 1)
        assert contents(store, chain) == contents(store, shop.cuts) == list(model.items())
        assert merge.leases(Archive(store), chain) == leases
        low, high = sorted(rng.sample(keys, 2))
        assert contents(store, chain, low, high) == [one for one in model.items() if low <= one[0] < high]
    with Merge(store, shop.cuts) as whole, Merge(store, shop.cuts, memory_bytes=1_000, parallel=4) as spilled:
        assert list(spilled.rows()) == list(spilled.rows()) == list(whole.rows())
    assert verify(Archive(store)).problems == []


def test_a_ttl_ages_only_from_when_its_piece_was_read(store, shop):
    shop.add({b"long": (b"v", 100_000, 0), b"short": (b"v", 5, 0), b"kept": (b"v", 5, 0)}, read_ms=20_000)
    shop.add({b"kept": b"v", b"new": (b"v", 900, 0)}, elapsed_ms=25_000, read_ms=3_000)
    expected = {b"kept": 0, b"long": 95_000, b"new": 900, b"short": 1}
    assert {key: ttl_ms for key, (_, ttl_ms, _) in contents(store, shop.cuts)} == expected
    base = shop.merge()
    later = shop.add(elapsed_ms=3_500)
    assert dict(contents(store, [base, later]))[b"new"][1] == dict(contents(store, shop.cuts))[b"new"][1] == 400


def test_a_range_that_an_increment_omits_keeps_its_keys_and_leases(store, shop):
    low, high, ended = (LeaseGrant(one, 5_000, "") for one in (1, 60, 61))  # their homes begin with 1, l and m
    shop.add({b"0": b"old", b"z": b"old"}, leases=[low, high, ended])
    shop.add({b"z": b"new"}, bounds=[b"a"], omitted=[0], leases=[high])
    for chain in (shop.cuts, [shop.merge()]):
        assert merge.leases(Archive(store), chain) == [low, high]
        assert contents(store, chain) == [(b"0", (b"old", 0, 0)), (b"z", (b"new", 0, 0))]
    assert verify(Archive(store)).problems == []


def test_large_changes_need_little_memory_and_few_files_and_are_not_readable_on_disk(monkeypatch):
    files, temporary_file = [], tempfile.TemporaryFile
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **how: files.append(temporary_file(**how)) or files[-1])
    changes, open_max = Changes(memory_bytes=100 * KIB), 0
    tracemalloc.start()
    try:
        for number in range(4_000):
            changes.add([(b"secret%04d" % (number * 7 % 3_000), b"%08d" % number * 1_000, 0, 0)])
            open_max = max(open_max, sum(not file.closed for file in files) if number % 10 == 0 else 0)
        assert sorted(int(row[1][:8]) for row in newest(changes.sources())) == list(range(1_000, 4_000))
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()
    assert len(files) > FAN_IN**2
    assert open_max <= 2 * FAN_IN
    for file in (file for file in files if not file.closed):
        file.seek(0)
        data = file.read()
        assert data
        assert b"secret" not in data
        assert b"00001" not in data
    changes.close()
    assert all(file.closed for file in files)


def test_an_unusable_temporary_directory_is_not_damage(store, shop, monkeypatch, tmp_path):
    shop.add()
    shop.add({b"k": b"v"})
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with Merge(store, shop.cuts, memory_bytes=1) as merged, pytest.raises(ScratchFailed, match="TMPDIR"):
        list(merged.rows())


def test_each_file_is_read_once_and_few_at_a_time(store, shop, monkeypatch):
    for number in range(200):
        shop.add({b"%03d" % number: b"v"}, leases=[LeaseGrant(1, 1_000, "")])
    read, names, slots = store.read, [], threading.Semaphore(PARALLEL)

    def counting(name):
        assert slots.acquire(blocking=False)
        names.append(name)
        yield from read(name)
        slots.release()

    monkeypatch.setattr(store, "read", counting)
    with Merge(store, shop.cuts, parallel=PARALLEL) as merged:
        assert (len(list(merged.rows())), len(merged.leases())) == (200, 1)
    assert sorted(names) == [cut.pieces[0].file for cut in shop.cuts]

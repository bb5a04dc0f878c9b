"""Deleting needs little more space than the state file already has."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.base.limits import MIB
from kvstore.storage.planes import block_key
from kvstore.storage.protocol import ShardChange
from kvstore.storage.state.store import LmdbStateStore
from tests.storage.backends import image
from tests.storage.conformance.records import flush, key, record, scan_all

KEYS = 6_000
KEPT = [number for number in range(KEYS) if number % 4]


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LmdbStateStore]:
    """Every page holds a key that is not KEPT."""
    monkeypatch.setattr("kvstore.storage.state.flush_job.PART_BYTES", 1)
    monkeypatch.setattr("kvstore.storage.state.flush_job.ENCODED_KEYS_MAX", 32)
    fatal = []
    store = LmdbStateStore(tmp_path, loop=asyncio.get_running_loop(), on_fatal=fatal.append, settled_at_once=32)
    for number in range(KEYS):
        store.put(key(number), record(number, 400))
    await flush(store)
    await store.defragment()
    yield store
    store.close()
    assert not fatal


async def test_scattered_deletes_reuse_pages_within_one_flush(store: LmdbStateStore) -> None:
    before = store.sizes()["file_bytes"]
    for number in range(0, KEYS, 4):
        store.delete(key(number))
    await flush(store)
    assert store.sizes()["file_bytes"] < 1.1 * before


@pytest.mark.medium
async def test_reads_stay_the_same_while_a_flush_settles(store: LmdbStateStore) -> None:
    expected = {key(number): record(number, 400) for number in KEPT}
    for number in range(0, KEYS, 4):
        store.delete(key(number))
        store.put_blind(key(number + 1), b"new", KEYS)
        old = expected[key(number + 1)]
        expected[key(number + 1)] = type(old)(b"new", KEYS, old.create_revision, old.version + 1)
    flushing, seen = asyncio.ensure_future(flush(store)), set()
    while not flushing.done():
        await asyncio.sleep(0)
        if (transaction := store._txn.txn.id() // 8) not in seen:
            seen.add(transaction)
            assert dict(scan_all(store)) == expected
    assert len(seen) > 3


async def test_values_that_move_to_history_take_the_pages_of_the_flush_before(store: LmdbStateStore) -> None:
    value = record(1, MIB)
    for number in range(32):
        store.put(key(KEYS + number), value)
    await flush(store)
    before = store.sizes()["file_bytes"]
    for number in range(32):
        store.delete(key(KEYS + number), MIB)
        store.put(block_key(1, number + 1), value)
        assert store.frees_pages is (number % 4 == 3)
        if store.frees_pages:
            await flush(store, {1: ShardChange(replace(image(1), history=((1, 0, number + 1),)))})
    assert store.get(block_key(1, 1)) == value
    assert store.sizes()["file_bytes"] - before < 6 * MIB


async def test_no_early_flush_if_it_frees_nothing_or_other_writes_would_pay(store: LmdbStateStore) -> None:
    store.put(key(KEYS), record(1, 8 * MIB))
    store.delete(key(KEYS), 8 * MIB)  # never reached the file
    assert not store.frees_pages
    store.delete(key(0), 4 * MIB)
    assert store.frees_pages
    store.put(key(1), record(1, 20 * MIB))
    assert not store.frees_pages

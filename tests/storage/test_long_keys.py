"""Keys over LMDB's limit behave like short ones, as compared with a dict."""

import random
from functools import partial

import pytest

from jepsen.memory.environment import MemoryCursor
from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.shards import keyspace_range
from kvstore.storage.planes import TIMERS
from kvstore.storage.protocol import BlindPut, Record, StateStore
from kvstore.storage.state import jobs, long_keys
from tests.storage.backends import Backend, durable, memory_writer, record_count
from tests.storage.planes import flush, install, take_snapshot

START, END = keyspace_range(2)
# Lengths of user keys that end at or next to the boundary of a trie level, in a plane or not.
EDGES = [long_keys.HEAD_BYTES - 5 + 476 * level + offset for level in (0, 1, 7) for offset in (-2, -1, 0, 1, 2)]


def random_key(rng: random.Random) -> bytes:
    key = bytearray([rng.choice((0, 255))]) * rng.choice((1, 480, *EDGES, LONG_KEY_BYTES_MAX))
    if rng.random() < 0.6:
        key[min(len(key) - 1, rng.choice((*EDGES, LONG_KEY_BYTES_MAX)))] = rng.choice((0, 1, 255))
    return rng.choice((b"", TIMERS)) + START + key


def compare(store: StateStore, model: dict[bytes, Record], rng: random.Random) -> None:
    pairs = sorted(model.items())
    assert store.scan(b"", b"\xff", limit=10_000, bytes_max=1 << 30) == (pairs, False)
    for _ in range(25):
        low, high = sorted(random_key(rng) + rng.choice((b"", b"\0")) for _ in range(2))
        limit, reverse = rng.choice((1, 3, 50)), rng.random() < 0.5
        inside = sorted((pair for pair in pairs if low <= pair[0] < high), reverse=reverse)
        found = store.scan(low, high, limit=limit, bytes_max=1 << 30, reverse=reverse)
        assert found == (inside[:limit], len(inside) > limit)
        assert store.get(low) == model.get(low)


@pytest.mark.parametrize("seed", range(3))
async def test_store_matches_a_dict(backend: Backend, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "CLEAR_KEYS_PER_COMMIT", 23)
    monkeypatch.setattr("kvstore.storage.state.chunks.RECORDS_MAX", 9)
    rng, store = random.Random(seed), backend.state()
    model: dict[bytes, Record] = {}
    for revision, count in enumerate((200, 2, 100), 1):
        for _ in range(count):
            key = rng.choice(list(model)) if model and rng.random() < 0.4 else random_key(rng)
            if rng.random() < 0.3:
                store.delete(key)
                model.pop(key, None)
            else:
                value = rng.randbytes(rng.choice((0, 10, 5_000)))
                store.put_blind(key, value, revision)
                model[key] = BlindPut(value, revision, revision, 1).on(model.get(key))
        compare(store, model, rng)
        await flush(store, {2: ()})
        compare(store, model, rng)
    header, chunks = take_snapshot(store, 2)
    assert len(chunks) > 1
    await durable(partial(store.destroy_shard, 2, START, END))
    assert record_count(store) == 0
    await install(store, header, chunks)
    backend.crash()
    store = backend.state()
    compare(store, model, rng)
    for key in model:
        store.delete(key)
    await flush(store, {})
    assert record_count(store) == 1  # the image


def test_work_does_not_grow_with_the_keys_that_share_a_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[bytes] = []
    monkeypatch.setattr(MemoryCursor, "_shown", lambda _, data: reads.append(data) or data)

    def cost(count: int) -> int:
        txn = memory_writer()
        keys = [b"d" * 4_000 + b"%04d" % number for number in range(count)]
        for key in keys:
            long_keys.put(txn, key, b"v")
        txn.finish()
        reads.clear()
        before, middle, after = keys[count // 2 :][:3]
        long_keys.delete(txn, middle)
        assert next(long_keys.iterate(txn, middle, b"e")) == (after, b"v")
        assert next(long_keys.iterate(txn, b"d", middle, reverse=True)) == (before, b"v")
        return len(reads)

    assert 0 < cost(5_000) < 2 * cost(500)


def test_link_without_keys_is_damage_that_a_rebuild_clears() -> None:
    txn = memory_writer()
    key = b"d" + START + bytes(600)
    long_keys.put(txn, key, b"v")
    txn.delete(long_keys.locate(key))
    with pytest.raises(DamagedRecord) as caught:
        list(long_keys.iterate(txn, b"d", b"e"))
    assert START <= caught.value.data_key < END
    assert long_keys.delete_range(txn, b"d", b"e", 10, lambda: None)
    assert not txn.some_keys(b"", b"y", 1)

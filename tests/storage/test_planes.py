"""Planes follow their key range, and history blocks live exactly as long as a shard needs them."""

import asyncio
import random
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.base.errors import DamagedRecord
from kvstore.base.shards import keyspace_range
from kvstore.storage.keys import DATA
from kvstore.storage.planes import TIMERS, block_key, block_ranges, block_ranges_except, in_ranges
from kvstore.storage.protocol import Record, SnapshotHeader, StateStore
from kvstore.storage.state import jobs
from kvstore.storage.state.chunks import decode_chunk, encode_chunk
from tests.storage.backends import Backend, LmdbBackend, MemoryBackend, durable, image
from tests.storage.planes import blocks, changes, flush, install, keys_of, take_snapshot

START, END = keyspace_range(2)
KEY, NEIGHBOUR = START + b"k", END + b"k"
RECORD = Record(b"value", 1, 1, 1)


def put_blocks(store: StateStore, *revisions: int) -> None:
    for revision in revisions:
        store.put(block_key(2, revision), RECORD)


async def test_planes_follow_their_range(backend: Backend) -> None:
    store = backend.state()
    keys = [KEY, NEIGHBOUR, TIMERS + KEY, TIMERS + NEIGHBOUR]
    for key in keys:
        store.put(key, RECORD)
    await flush(store, {2: (), 3: ()})
    header, chunks = take_snapshot(store, 2)
    store.put(TIMERS + KEY + b"2", RECORD)
    view = store.open_view(header)
    assert [key for key, _ in view] == [KEY, TIMERS + KEY, TIMERS + KEY + b"2"]
    view.close()
    await durable(partial(store.destroy_shard, 2, START, END))
    assert keys_of(store) == [NEIGHBOUR, TIMERS + NEIGHBOUR]
    await install(store, header, chunks)
    assert keys_of(store) == keys


async def test_backups_and_sizes_cover_only_data(backend: Backend) -> None:
    store = backend.state()
    for key in (KEY, TIMERS + KEY, block_key(2, 1)):
        store.put(key, RECORD)
    await flush(store, {2: ((2, 0, 1),)})
    assert store.shards()[2].data_bytes == len(KEY + RECORD.value)
    reader = store.open_snapshot(2, START, END, sessions=False)
    store.delete(TIMERS + KEY)
    await flush(store, {})
    assert decode_chunk(reader.chunk(0)).flat[::2] == [DATA + KEY]
    assert list(reader.records(TIMERS + START, TIMERS + END)) == [(TIMERS + KEY, RECORD)]


async def test_chunk_with_foreign_planes_or_blocks_is_rejected(backend: Backend) -> None:
    store = backend.state()
    await install(store, SnapshotHeader(2, replace(image(1), history=((2, 1, 2),)), START, END), [], finish=False)
    for key in (TIMERS + NEIGHBOUR, block_key(2, 1), block_key(2, 3), block_key(3, 2)):
        with pytest.raises(DamagedRecord, match="out-of-range"):
            await durable(partial(store.install_chunk, 2, encode_chunk(2, 0, [(DATA + key, b"x")], last=True)))


async def test_damage_in_a_plane_names_the_full_key() -> None:
    backend = MemoryBackend(asyncio.get_running_loop())
    store = backend.state()
    store.put(TIMERS + KEY, RECORD)
    await flush(store, {})
    backend.disk.state_env.flip(DATA + TIMERS + KEY, 0)
    with pytest.raises(DamagedRecord) as caught:
        store.get(TIMERS + KEY)
    assert caught.value.data_key == KEY


async def test_shared_blocks_stay_until_the_last_shard_drops_them(backend: Backend) -> None:
    store = backend.state()
    put_blocks(store, 1, 2, 3, 4, 5)
    await flush(store, {2: ((2, 1, 5),), 3: ((2, 1, 3),)})
    assert store.get(block_key(2, 1)) is None
    await flush(store, {2: ((2, 4, 5),)})
    assert await blocks(store) == [2, 3, 5]
    await flush(store, {2: ((2, 2, 3), (2, 4, 5))}, drop=(3,))
    assert await blocks(store) == [3, 5]
    await durable(partial(store.destroy_shard, 2, START, END))
    assert store.has_garbage
    await flush(store, {})
    assert await blocks(store) == []
    assert not store.has_garbage


async def test_unflushed_child_keeps_the_blocks_of_a_parent_destroyed_during_a_flush(backend: Backend) -> None:
    store = backend.state()
    put_blocks(store, 1)
    await flush(store, {2: ((2, 0, 1),)})
    put_blocks(store, 2)
    store.freeze()
    await durable(partial(store.destroy_shard, 2, START, END))
    await durable(partial(store.write_frozen, changes({2: ((2, 0, 2),)})))
    await flush(store, {3: ((2, 0, 2),)})
    assert await blocks(store) == [1, 2]


@pytest.mark.parametrize("ending", ["finish", "crash", "destroy"])
async def test_install_keeps_its_blocks_while_it_lasts(backend: Backend, ending: str) -> None:
    store = backend.state()
    put_blocks(store, 1, 2, 3)
    await flush(store, {2: ((2, 0, 1), (2, 0, 2)), 3: ((2, 0, 3),)})
    header, chunks = take_snapshot(store, 2)
    await flush(store, {2: (), 3: ()})
    await install(store, header, chunks, finish=False)
    await flush(store, {})
    assert await blocks(store) == [1, 2]
    if ending == "finish":
        await durable(partial(store.install_finish, header))
    elif ending == "destroy":
        await durable(partial(store.destroy_shard, 2, START, END))
    else:
        backend.crash()
        store = backend.state()
    assert store.has_garbage or ending == "finish"
    await flush(store, {})
    assert await blocks(store) == ([1, 2] if ending == "finish" else [])


@pytest.mark.parametrize("old", ["flushed", "frozen", "unflushed"])
async def test_install_replaces_the_blocks_of_another_history(backend: Backend, old: str) -> None:
    """Shard 3 shares block 1. The other history has a block inside the snapshot's span, and one after it."""
    store = backend.state()
    put_blocks(store, 1, 3)
    await flush(store, {2: ((2, 0, 3),), 3: ((2, 0, 1),)})
    header, chunks = take_snapshot(store, 2)
    for revision in (2, 3, 4):
        store.put(block_key(2, revision), Record(b"abandoned", 1, 1, 1))
    if old == "flushed":
        await flush(store, {2: ((2, 0, 4),)})
    elif old == "frozen":
        store.freeze()
    await durable(partial(store.install_begin, header))
    if old == "frozen":
        await durable(partial(store.write_frozen, changes({2: ((2, 0, 4),)})))
    assert await blocks(store) == [1]
    await install(store, header, chunks)
    put_blocks(store, 5)
    await flush(store, {2: ((2, 0, 5),)})
    assert await blocks(store) == [1, 3, 5]
    assert store.get(block_key(2, 3)) == RECORD


@pytest.mark.parametrize(("absorbed", "left"), [((), [1, 2]), ((2,), [])])
async def test_install_replaces_the_blocks_of_absorbed_shards(backend: Backend, absorbed: tuple, left: list) -> None:
    store = backend.state()
    put_blocks(store, 1, 2)
    await flush(store, {2: ((2, 0, 2),)})
    header = SnapshotHeader(3, replace(image(1), history=((2, 0, 2),)), *keyspace_range(3))
    await durable(partial(store.install_begin, header, absorbed=absorbed))
    assert await blocks(store) == left


def test_block_ranges_except_agrees_with_sets() -> None:
    rng = random.Random(1)
    keys = [block_key(origin, revision) for origin in (1, 2) for revision in range(12)]

    def draw() -> list:
        return [(rng.randint(1, 2), *sorted(rng.choices(range(11), k=2))) for _ in range(rng.randint(0, 4))]

    def covered(ranges: list) -> set:
        return {key for key in keys if in_ranges(key, ranges)}

    for _ in range(500):
        history, kept = draw(), draw()
        expected = covered(block_ranges(history)) - covered(block_ranges(kept))
        assert covered(block_ranges_except(history, kept)) == expected


async def test_collection_uses_bounded_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "CLEAR_KEYS_PER_COMMIT", 10)
    backend = MemoryBackend(asyncio.get_running_loop())
    store = backend.state()
    put_blocks(store, *range(1, 101))
    await flush(store, {2: ((2, 0, 100),)})
    await flush(store, {2: ((2, 99, 100),)})
    before = backend.disk.state_env.last_id
    assert await blocks(store) == [100]
    assert backend.disk.state_env.last_id - before >= 10


async def test_file_size_levels_off(tmp_path: Path) -> None:
    backend, rng = LmdbBackend(asyncio.get_running_loop(), tmp_path), random.Random(1)
    store, written = backend.state(), 0
    try:
        for revision in range(1, 801):
            value = bytes(int(2 ** rng.uniform(7, 16)))
            written += len(value)
            store.put(block_key(2, revision), Record(value, revision, 0, 0))
            store.put_blind(KEY, value[:500], revision)
            if revision % 10 == 0:
                await flush(store, {2: ((2, max(0, revision - 30), revision),)})
        assert store.sizes()["used_bytes"] < written // 3
    finally:
        backend.close()

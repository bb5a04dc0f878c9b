"""Flushes history blocks, and moves them between stores in snapshots."""

from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from kvstore.base.shards import keyspace_range
from kvstore.storage.planes import HISTORY, HISTORY_END, BlockRange
from kvstore.storage.protocol import ShardChange, SnapshotHeader, StateStore
from tests.storage.backends import durable, image

Histories = Mapping[int, tuple[BlockRange, ...]]


def changes(histories: Histories) -> dict[int, ShardChange]:
    """Each shard owns the keyspace with its number."""
    return {
        group: ShardChange(replace(image(1), data_bytes=0, history=history), {}, *keyspace_range(group))
        for group, history in histories.items()
    }


async def flush(store: StateStore, histories: Histories, drop: tuple[int, ...] = ()) -> None:
    store.freeze()
    await durable(partial(store.write_frozen, changes(histories), drop=drop))


def take_snapshot(store: StateStore, group: int) -> tuple[SnapshotHeader, list[bytes]]:
    reader = store.open_snapshot(group, *keyspace_range(group))
    assert reader is not None
    chunks: list[bytes] = []
    while (chunk := reader.chunk(len(chunks))) is not None:
        chunks.append(chunk)
    reader.close()
    return reader.header, chunks


async def install(store: StateStore, header: SnapshotHeader, chunks: list[bytes], *, finish: bool = True) -> None:
    await durable(partial(store.install_begin, header))
    for chunk in chunks:
        await durable(partial(store.install_chunk, header.group, chunk))
    if finish:
        await durable(partial(store.install_finish, header))


def keys_of(store: StateStore, start: bytes = b"", end: bytes = HISTORY) -> list[bytes]:
    return [key for key, _ in store.scan(start, end, limit=1_000, bytes_max=1 << 30)[0]]


async def blocks(store: StateStore) -> list[int]:
    """The revisions of all blocks, once the queued jobs have run."""
    await durable(partial(store.create_shard, 99, image(1)))
    return [int.from_bytes(key[-8:]) for key in keys_of(store, HISTORY, HISTORY_END)]

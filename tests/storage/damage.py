"""Writes a state file, and changes its records behind the store."""

import asyncio
from pathlib import Path

from kvstore.base.limits import MIB
from kvstore.storage.protocol import Record, ShardChange
from kvstore.storage.state.store import LmdbStateStore
from tests.storage.backends import durable, image


def fail(error: BaseException) -> None:
    raise AssertionError(error)


def open_state(folder: Path) -> LmdbStateStore:
    return LmdbStateStore(folder, loop=asyncio.get_running_loop(), on_fatal=fail, map_bytes=64 * MIB)


async def written_state(folder: Path) -> LmdbStateStore:
    store = open_state(folder)
    await durable(lambda done: store.create_shard(2, image(1), done))
    for number in range(200):
        store.put(b"k%05d" % number, Record(b"value<%05d>" % number, 5, 5, 1))
    store.freeze()
    changes = {2: ShardChange(image(7, meta=b"the-meta"), {b"s" * 16: b"the-answers"})}
    await durable(lambda done: store.write_frozen(changes, done))
    return store


def set_stored(env, key, raw):
    """Change the disk under its open transactions, as damage does."""
    data = env.current.data
    if raw is None:
        del data[key]
    else:
        data[key] = raw
    env.current.keys[:] = sorted(data)

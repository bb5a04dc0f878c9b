"""Keys and records of one shard, and shorthand for flushing and scanning them."""

from collections.abc import Sequence

from kvstore.storage.protocol import Record, ShardChange, StateStore
from tests.storage.backends import durable

START, END = b"k", b"l"
ALL = (b"\0", b"\xff")


def key(number: int) -> bytes:
    return b"k%05d" % number


def record(revision: int, size: int = 5) -> Record:
    return Record(b"%05d" % revision + bytes(size - 5), revision, 1, revision)


def scan_all(store: StateStore, *, reverse: bool = False) -> list[tuple[bytes, Record]]:
    found, more = store.scan(*ALL, limit=100_000, bytes_max=1 << 30, reverse=reverse)
    assert not more
    return found


async def flush(store: StateStore, changes: dict[int, ShardChange] | None = None, drop: Sequence[int] = ()) -> None:
    store.freeze()
    await durable(lambda done: store.write_frozen(changes or {}, done, drop=drop))

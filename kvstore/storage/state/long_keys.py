"""Stores keys of any length, in order, in an LMDB environment that allows 511 bytes.

A key of up to HEAD_BYTES is stored as it is. A longer one is divided into its first HEAD_BYTES and the rest:

    head | 0x00                       an empty *link*, which sorts where all longer keys with this head belong
    k | sha256(head) | 0x00 | rest    the record, in the head's *node*; divided again if this key is still too long

The result is a trie, at most nine levels deep for 4 KiB. A lookup computes the last key and reads only that. Writes
and seeks visit each level, however many keys share a prefix. A record's checksum covers its undivided key.

Invariant: only links are longer than HEAD_BYTES.
Invariant: in every committed state, a link exists exactly if its node is not empty.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import sha256
from itertools import repeat

import lmdb

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES
from kvstore.storage.keys import DATA, LONG
from kvstore.storage.planes import without_plane

HEAD_BYTES = 510
_CHECKPOINT_KEYS = 32

assert len(DATA) + 1 + KEYSPACE_PREFIX_BYTES + KEY_BYTES_MAX < HEAD_BYTES  # shard bounds in a plane are never divided


def _link(key: bytes) -> bytes:
    return key[:HEAD_BYTES] + b"\0"


def _node(key: bytes) -> bytes:
    return LONG + sha256(key[:HEAD_BYTES]).digest() + b"\0"


def locate(key: bytes) -> bytes:
    """The LMDB key that holds the record of `key`."""
    while len(key) > HEAD_BYTES:
        key = _node(key) + key[HEAD_BYTES:]
    return key


def put(txn: lmdb.Transaction[bytes], key: bytes, raw: bytes) -> None:
    while len(key) > HEAD_BYTES:
        if txn.get(link := _link(key)) is None:  # rewriting it would dirty a page
            txn.put(link, b"")
        key = _node(key) + key[HEAD_BYTES:]
    txn.put(key, raw)


def delete(txn: lmdb.Transaction[bytes], key: bytes) -> None:
    if len(key) <= HEAD_BYTES:
        txn.delete(key)
        return
    node = _node(key)
    delete(txn, node + key[HEAD_BYTES:])
    if not has_prefix(txn, node):
        txn.delete(_link(key))


def has_prefix(txn: lmdb.Transaction[bytes], prefix: bytes) -> bool:
    """Whether any key starts with `prefix`, which has at most HEAD_BYTES."""
    cursor = txn.cursor()
    return cursor.set_range(prefix) and cursor.key().startswith(prefix)


def delete_range(
    txn: lmdb.Transaction[bytes], low: bytes, high: bytes, budget: int, checkpoint: Callable[[], None]
) -> int:
    """Delete about `budget` LMDB keys of [low, high) and return the unused budget. If it is 0, keys may remain."""
    assert len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES
    cursor = txn.cursor()
    if not cursor.set_range(low):
        return budget
    while budget > 0 and (key := cursor.key()) and key < high:  # the key is empty past the end
        if len(key) > HEAD_BYTES:
            node = _node(key)
            budget = delete_range(txn, node, prefix_end(node), budget, checkpoint)
            if has_prefix(txn, node):
                return 0
            cursor.set_range(key)
        cursor.delete()
        budget -= 1
        if budget % _CHECKPOINT_KEYS == 0:
            checkpoint()
    return max(budget, 0)


def seek(
    txn: lmdb.Transaction[bytes], low: bytes, high: bytes, reverse: bool, values: bool = True
) -> Iterator[tuple[bytes, bytes]]:
    """LMDB's own pairs, links included, from one end of [low, high). Does not stop at the other end."""
    cursor = txn.cursor()
    if not values:
        assert not reverse
        return zip(cursor.iternext(keys=True, values=False), repeat(b"")) if cursor.set_range(low) else iter(())
    if not reverse:
        return cursor.iternext() if cursor.set_range(low) else iter(())
    positioned = cursor.prev() if cursor.set_range(high) else cursor.last()
    return cursor.iterprev() if positioned else iter(())


def iterate(
    txn: lmdb.Transaction[bytes], low: bytes, high: bytes, *, reverse: bool = False, values: bool = True
) -> Iterator[tuple[bytes, bytes]]:
    """The pairs of [low, high), with undivided keys. Without `values`, records are empty. Raises DamagedRecord."""
    return _walk(txn, low, high, reverse, values, b"", 0)


def _walk(
    txn: lmdb.Transaction[bytes], low: bytes, high: bytes, reverse: bool, values: bool, prefix: bytes, node_bytes: int
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate within one node. The first `node_bytes` of its keys stand for `prefix`."""
    first = low if len(low) <= HEAD_BYTES else _link(low)
    end = high if len(high) <= HEAD_BYTES else prefix_end(_link(high))
    for key, raw in seek(txn, first, end, reverse, values):
        if (key < first) if reverse else (key >= end):
            return
        if len(key) <= HEAD_BYTES:
            yield (prefix + key[node_bytes:] if node_bytes else key), raw
            continue
        head, node = key[:HEAD_BYTES], _node(key)
        path = prefix + head[node_bytes:]
        if not has_prefix(txn, node):
            raise DamagedRecord(f"the keys that start with {path!r} are lost", data_key=without_plane(path[1:]))
        inner_low = node + low[HEAD_BYTES:] if low.startswith(head) else node
        inner_high = node + high[HEAD_BYTES:] if high.startswith(head) else prefix_end(node)
        yield from _walk(txn, inner_low, inner_high, reverse, values, path, len(node))

"""Stores keys of any length, in order, in an LMDB environment that allows 511 bytes.

A key of up to HEAD_BYTES is stored as it is. A longer one is divided into its first HEAD_BYTES and the rest:

    head | 0x00                       an empty *link*, which sorts where all longer keys with this head belong
    k | sha256(head) | 0x00 | rest    the record, in the head's *node*; divided again if this key is still too long

The result is a trie, at most nine levels deep for 4 KiB. A lookup computes the last key and reads only that. Writes
and seeks visit each level, however many keys share a prefix. A record's checksum covers its undivided key.

Invariant: only links are longer than HEAD_BYTES.
Invariant: in every committed state, a link exists exactly if its node is not empty.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from itertools import chain, repeat

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES
from kvstore.storage.inventory.blocks import BOUND_BYTES_MAX
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import DATA, LONG
from kvstore.storage.planes import without_plane

HEAD_BYTES = 510
_NODE_BYTES = 34
_CHECKPOINT_KEYS = 32

assert len(DATA) + 1 + KEYSPACE_PREFIX_BYTES + KEY_BYTES_MAX < HEAD_BYTES  # shard bounds in a plane are never divided
assert HEAD_BYTES == BOUND_BYTES_MAX  # which is how the inventory recognizes a link


def _link(key: bytes) -> bytes:
    return key[:HEAD_BYTES] + b"\0"


def _node(key: bytes) -> bytes:
    return LONG + sha256(key[:HEAD_BYTES]).digest() + b"\0"


def locate(key: bytes) -> bytes:
    """The LMDB key that holds the record of `key`."""
    while len(key) > HEAD_BYTES:
        key = _node(key) + key[HEAD_BYTES:]
    return key


def put(txn: Writer, key: bytes, raw: bytes) -> None:
    while len(key) > HEAD_BYTES:
        link = _link(key)
        if not (txn.agrees(link) and txn.txn.get(link) is not None):  # rewriting it would dirty a page
            txn.put(link, b"")
        key = _node(key) + key[HEAD_BYTES:]
    txn.put(key, raw)


def delete(txn: Writer, key: bytes) -> None:
    if len(key) <= HEAD_BYTES:
        txn.delete(key)
        return
    node = _node(key)
    delete(txn, node + key[HEAD_BYTES:])
    if not txn.some_keys(node, prefix_end(node), 1):
        txn.delete(_link(key))


def delete_range(txn: Writer, low: bytes, high: bytes, budget: int, checkpoint: Callable[[], None]) -> int:
    """Delete about `budget` LMDB keys of [low, high) and return the unused budget. If it is 0, keys may remain.

    Damaged records are deleted like any other, and missing ones leave the inventory.
    """
    assert len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES
    while budget > 0 and (keys := txn.some_keys(low, high, min(budget, _CHECKPOINT_KEYS))):
        for key in keys:
            if len(key) > HEAD_BYTES:
                node = _node(key)
                budget = delete_range(txn, node, prefix_end(node), budget, checkpoint)
                if txn.some_keys(node, prefix_end(node), 1):
                    return 0
            txn.delete(key)
            budget -= 1
        low = keys[-1] + b"\0" if len(keys[-1]) <= HEAD_BYTES else prefix_end(keys[-1])
        checkpoint()
    return max(budget, 0)


def heads_of(keys: Iterable[bytes], links: Callable[[], Iterable[bytes]]) -> dict[bytes, bytes]:
    """For keys in nodes, the first link on their path, which tells their shard. `links` lists all links.

    A key that no link leads to is left out.
    """
    heads = {key: key for key in keys}
    while wanted := {head[:_NODE_BYTES] for head in heads.values() if head.startswith(LONG)}:
        found = {node: link for link in links() if (node := _node(link)) in wanted}
        above = {key: found.get(head[:_NODE_BYTES]) if head.startswith(LONG) else head for key, head in heads.items()}
        heads = {key: head for key, head in above.items() if head is not None}
    return heads


def iterate(
    txn: Reader, low: bytes, high: bytes, *, reverse: bool = False, values: bool = True
) -> Iterator[tuple[bytes, bytes]]:
    """The pairs of [low, high), with undivided keys. Without `values`, records are empty. Raises DamagedRecord."""
    assert values or not reverse
    return _walk(txn, low, high, reverse, values, b"", 0)


def every_key(txn: Reader, low: bytes, high: bytes, *, reverse: bool) -> Iterator[bytes]:
    """`Reader.every_key`, with undivided keys."""
    for key in txn.every_key(*_own_bounds(low, high), reverse=reverse):
        if len(key) <= HEAD_BYTES:
            yield key
        else:
            for inner in every_key(txn, *_inner_bounds(key, low, high), reverse=reverse):
                yield key[:HEAD_BYTES] + inner[_NODE_BYTES:]


def _own_bounds(low: bytes, high: bytes) -> tuple[bytes, bytes]:
    """The range's keys and links at this level."""
    return low if len(low) <= HEAD_BYTES else _link(low), high if len(high) <= HEAD_BYTES else prefix_end(_link(high))


def _inner_bounds(link: bytes, low: bytes, high: bytes) -> tuple[bytes, bytes]:
    """The part of the range in the link's node."""
    head, node = link[:HEAD_BYTES], _node(link)
    inner_low = node + low[HEAD_BYTES:] if low.startswith(head) else node
    return inner_low, node + high[HEAD_BYTES:] if high.startswith(head) else prefix_end(node)


def _walk(
    txn: Reader, low: bytes, high: bytes, reverse: bool, values: bool, prefix: bytes, node_bytes: int
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate within one node. The first `node_bytes` of its keys stand for `prefix`."""
    first, end = _own_bounds(low, high)
    if values:
        pairs: Iterator[tuple[bytes, bytes]] = txn.pairs(first, end, reverse=reverse)
    else:
        pairs = zip(chain.from_iterable(txn.keys(first, end, sys.maxsize)), repeat(b""))
    for key, raw in pairs:
        if len(key) <= HEAD_BYTES:
            yield (prefix + key[node_bytes:] if node_bytes else key), raw
            continue
        head, node = key[:HEAD_BYTES], _node(key)
        path = prefix + head[node_bytes:]
        if txn.first_key(node, prefix_end(node)) is None:
            raise DamagedRecord(f"the keys that start with {path!r} are lost", data_key=without_plane(path[1:]))
        yield from _walk(txn, *_inner_bounds(key, low, high), reverse, values, path, len(node))

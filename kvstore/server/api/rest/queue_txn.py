"""Commits a caller's transaction together with acknowledgements and new messages, as `txn=` does in the library.

The library's transactions read before they write. This one instead begins with conditions on what it expects of the
claims and deduplication markers. If one fails, the result has their current values, and it tries again with those.

Invariant: every attempt has the same first key and reads its results at the same places, so a keyed retry may get
           the stored result of any of them.
"""

from typing import NamedTuple

from kvstore.base.errors import Invalid
from kvstore.operations import Compare, Delete, Found, Get, Txn, TxnDone
from kvstore.queues.control import NewMessage, QueueControl, id_in
from kvstore.queues.messages import Message
from kvstore.queues.store import Store


class Committed(NamedTuple):
    done: TxnDone  # of the caller's own conditions and operations
    ids: list[str]


async def commit(store: Store, txn: Txn, acks: list[tuple[QueueControl, Message]], new: list[NewMessage]) -> Committed:
    """Raises ClaimLost, and applies nothing, unless every delivery in `acks` is current."""
    markers = [one.marker.key for one in new if one.marker is not None]
    expected: dict[bytes, bytes | None] = {message.key: message._due_key for _, message in acks}
    expected |= dict.fromkeys(markers)
    if len(expected) < len(acks) + len(markers):
        raise Invalid("the transaction has a receipt or a dedup_id twice")
    while True:
        then = list(txn.then)
        for queue, message in acks:
            if (due_key := expected[message.key]) is None:
                raise message._lost()
            then += [Delete(0, due_key), *queue.ack_deletes(message)]
        for one in new:
            if one.marker is None or expected[one.marker.key] is None:
                then += one.puts
        guards = [
            Compare(key, "version", "==", 0) if value is None else Compare(key, "value", "==", value)
            for key, value in expected.items()
        ]
        then += [one.lookup for one in new]
        done = await store.txn([*guards, *txn.conditions], then, [Get(0, key) for key in expected])
        if done.failed is None:
            ids = [id_in(result) for result in done.results[len(done.results) - len(new) :]]
            return Committed(TxnDone(None, done.results[: len(txn.then)]), ids)
        if done.failed >= len(guards):
            return Committed(TxnDone(done.failed - len(guards), []), [])
        values = [found.value if isinstance(found, Found) else None for found in done.results]
        expected = dict(zip(expected, values, strict=True))

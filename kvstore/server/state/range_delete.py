"""Executes one page of a native range delete. etcd's deletes, which take one revision, are in large_delete.py.

Invariant: the bytes are counted here, not by the store: where the page ends is part of the replicated result.
"""

from bisect import bisect_left
from itertools import accumulate

from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations import DeletePage, DeleteRange, RangeDeleted
from kvstore.server.state.apply import Executor
from kvstore.server.state.reads import next_key


def execute_delete_range(executor: Executor, operation: DeleteRange) -> RangeDeleted:
    """Stops at the limit, or once it has read delete_range_bytes_max."""
    start, end = executor.bounds(operation.start, operation.end)
    bytes_max = executor.limits.delete_range_bytes_max
    deleted = 0
    bytes_read = 0
    cursor: bytes | None = None
    more = start < end
    while more and deleted < operation.limit and bytes_read < bytes_max:
        limit = operation.limit - deleted
        pairs, more = executor.store.scan(start, end, limit=limit, bytes_max=bytes_max - bytes_read)
        assert pairs or not more
        if pairs:
            totals = list(accumulate([len(key) + len(record.value) for key, record in pairs]))
            olds = dict(pairs[: bisect_left(totals, bytes_max - bytes_read) + 1])
            keys = list(olds)
            executor.remove_all(olds, has_lifetimes=len(keys) < executor.many_keys or not executor.skip_lifetimes(keys))
            deleted, bytes_read = deleted + len(keys), bytes_read + totals[len(keys) - 1]
            more = more or len(keys) < len(pairs)
            cursor = next_key(keys[-1][KEYSPACE_PREFIX_BYTES:], executor.key_bytes_max)
            if cursor is None:
                break
            start = executor.prefix + cursor
    if not more or cursor is None:
        cursor = (operation.end or executor.user_bounds[1]) if type(operation) is DeletePage else None
    return RangeDeleted(deleted, executor.take_revision() if deleted else 0, cursor)

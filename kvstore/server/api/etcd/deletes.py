"""Runs the transactions that delete ranges, which may be of any size (state/large_delete.py).

Invariant: previous values that would exceed a response are refused before the delete. If they cannot be read
           afterwards, as when a compaction overtakes the read, the error is the one for an unknown outcome.
"""

import dataclasses
from collections.abc import Iterator

from kvstore.base.limits import DEADLINE_MS_MAX
from kvstore.operations.etcd import Changed, NestedDone, NestedTxn, Range, Remove, Update, steps_of
from kvstore.operations.etcd_validation import BOUND_BYTES_MAX
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.ranges import Budget, Listed, RangeReader
from kvstore.server.api.etcd.rpc import Call, RpcError

_AFTER_ALL = b"\xff" * (BOUND_BYTES_MAX + 1)

Previous = dict[int, list[bytes]]
"""By the `id` of a Remove: its `prev_kvs`, as the parts of a Composed, if its result lacks them."""


def ranges_deleted(txn: NestedTxn) -> list[Remove]:
    return [one for one in steps_of(txn) if type(one) is Remove and one.end != one.start + b"\0"]


def patient(call: Call) -> Call:
    """A large delete may outlast the usual timeout. The client's own deadline still applies."""
    return dataclasses.replace(call, timeout_ms=DEADLINE_MS_MAX) if call.has_leader() else call


async def write(batcher: Batcher, reader: RangeReader, call: Call, txn: NestedTxn) -> tuple[NestedDone, Previous]:
    """Previous values that do not fit in the shard's result are read as a range at the revision before."""
    try:
        return await batcher.write(patient(call), txn), {}
    except RpcError as error:
        overlapping = _overlapping(txn)
        removes = [one for one in ranges_deleted(txn) if one.previous and id(one) not in overlapping]
        if error.kind is not errors.TOO_LARGE or not removes:
            raise
    async with reader.budget(call, serializable=False) as budget:
        listings = {id(one): await _list(reader, call, one, 0, budget) for one in removes}
        for one in removes:
            one.previous = False
        done: NestedDone = await batcher.write(patient(call), txn)
        wanted = [one for one in _deleting(txn, done) if id(one) in listings]
        try:
            if any(listings[id(one)].revision != done.revision - 1 for one in wanted):
                listings.clear()
                budget.used = 0
                listings = {id(one): await _list(reader, call, one, done.revision - 1, budget) for one in wanted}
        except RpcError as error:
            raise errors.TIMED_OUT() from error
        return done, {id(one): await _as_previous(listings[id(one)].kvs, budget) for one in wanted}


def _overlapping(txn: NestedTxn) -> set[int]:
    """The `id` of each write that shares a key with another. Any other Remove deletes exactly what was there before."""
    writes = [
        (one.start, one.end or _AFTER_ALL, id(one)) if isinstance(one, Remove) else (one.key, one.key + b"\0", id(one))
        for one in steps_of(txn)
        if isinstance(one, Remove | Update)
    ]
    found: set[int] = set()
    reach, farthest = b"", 0
    for start, end, write in sorted(writes):
        if start < min(end, reach):
            found |= {write, farthest}
        if end > max(start, reach):
            reach, farthest = end, write
    return found


def _deleting(txn: NestedTxn, done: NestedDone) -> Iterator[Remove]:
    """The operations that deleted any key."""
    for step, result in zip(txn.then if done.succeeded else txn.otherwise, done.results, strict=True):
        if isinstance(step, NestedTxn) and isinstance(result, NestedDone):
            yield from _deleting(step, result)
        elif isinstance(step, Remove) and isinstance(result, Changed) and result.count:
            yield step


async def _list(reader: RangeReader, call: Call, remove: Remove, revision: int, budget: Budget) -> Listed:
    read = Range(0, remove.start, remove.end, revision=revision)
    return await reader.read(call, read, budget, serializable=False, continued=bool(revision))


async def _as_previous(parts: list[bytes], budget: Budget) -> list[bytes]:
    for at, part in enumerate(parts):
        await budget.slices.pause()
        parts[at] = pb.DeleteRangeResponse(prev_kvs=pb.RangeResponse.FromString(part).kvs).SerializeToString()
    return parts

"""Executes a frame of reads on a shard's applied state.

Invariant: no read returns current data under an exclusive lock: its transaction may be visible in another shard.
Invariant: a passive shard answers only the checks of a cut. The node that admitted a read may not know of a demotion.
Invariant: a frame stops within one step of loading more than a reply can hold. History blocks and etcd reads have
           smaller budgets of their own.
"""

from collections.abc import Callable, Sequence
from typing import Final, cast

import msgspec

from kvstore.base.errors import Code, TooLarge
from kvstore.base.limits import STREAM_REPLY_BYTES_MAX
from kvstore.operations import (
    Counted,
    Failure,
    Found,
    Get,
    GetAt,
    GetTtl,
    KeyHistory,
    Page,
    ReadChanges,
    ReadOperation,
    Result,
    Scan,
)
from kvstore.operations.etcd import EtcdRead, Range
from kvstore.operations.leases import LeaseInfo, LeasePage, LeaseRead
from kvstore.operations.past import PastRead
from kvstore.operations.snapshots import UNSETTLED, OfRange, ReadPin, ReadRevision, ScanAt
from kvstore.operations.traits import Access, footprint
from kvstore.operations.turns import TakeTurn
from kvstore.server.state.apply import Executor
from kvstore.server.state.etcd_reads import EtcdReader, ShardPosition, are_gets
from kvstore.server.state.history import History
from kvstore.server.state.large_delete import holds_read
from kvstore.server.state.lease_reads import read_leases
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.past_scan import scan_at
from kvstore.server.state.pins import PIN_LOST, keeps_cut
from kvstore.server.state.reads import read_page, scan_result
from kvstore.server.state.standby import NOT_ACTIVE
from kvstore.server.state.time_reads import TimeReader

STEP_KEYS = 64  # gets between checks of the loaded size
LEASE_BYTES = 64  # charged for each listed lease
REPLY_TOO_LARGE: Final = "the values are too large for one reply"
NOT_ALONE: Final = Failure(int(Code.INVALID), "TakeTurn, TakeSnapshot and RenewSnapshot must be alone in their frame.")
NOT_ACTIVATED: Final = Failure(  # apply stores it as a result, so its text cannot change
    int(Code.UNAVAILABLE), "The shard has no history yet: that requires version 0.3.0 or later on every member."
)


def read(
    executor: Executor,
    history: History | None,
    progress: ShardPosition,
    operations: Sequence[ReadOperation],
    now_ms: Callable[[], int],
) -> list[Result] | None:
    """None if a key or range is outside the shard. A read that has to wait gets LOCKED.

    Raises DamagedRecord, or TooLarge, on which clients of all versions divide the frame.
    """
    if executor.is_passive and not all(type(one) is ReadPin for one in operations):
        return [NOT_ACTIVE] * len(operations)
    if executor.deletion is not None:
        held = [holds_read(executor, executor.deletion, one) for one in operations]
        free = [one for one, waits in zip(operations, held, strict=True) if not waits]
        if (found := _execute(executor, history, progress, free, now_ms)) is None:
            return None
        rest = iter(found)
        return [LOCKED if waits else next(rest) for waits in held]
    results = _execute(executor, history, progress, operations, now_ms)
    if results is None or not executor.locks.parts:
        return results
    pairs = zip(operations, results, strict=True)
    return [LOCKED if executor.locks.blocks(_observed(one, result)) else result for one, result in pairs]


def _observed(operation: ReadOperation, result: Result) -> list[Access]:
    """A page depends only on the keys up to its cursor."""
    if isinstance(operation, Scan) and isinstance(result, Page | Counted) and result.cursor:
        operation = msgspec.structs.replace(operation, **{"start" if operation.reverse else "end": result.cursor})
    return footprint(operation)


def _execute(
    executor: Executor,
    history: History | None,
    progress: ShardPosition,
    operations: Sequence[ReadOperation],
    now_ms: Callable[[], int],
) -> list[Result] | None:
    if operations and type(operations[0]) is Range and history is not None and are_gets(operations):
        return EtcdReader(executor, history, progress).read_keys(cast(list[Range], operations))
    prefix, start, end = executor.prefix, executor.start, executor.end
    keys = [prefix + operation.key for operation in operations if type(operation) is Get]
    for key in keys:
        if not start <= key < end:
            return None
    if len(keys) == len(operations) <= STEP_KEYS:  # the hot path
        return cast(list[Result], executor.store.get_many(keys))
    found: list[Found | None] = []
    loaded = 0
    for first in range(0, len(keys), STEP_KEYS):
        _check_size(loaded)
        step = executor.store.get_many(keys[first : first + STEP_KEYS])
        loaded += sum([len(one.value) for one in step if one is not None])
        found += step
    if len(keys) == len(operations):
        return cast(list[Result], found)
    gets = iter(found)
    past: TimeReader | None = None
    etcd: EtcdReader | None = None
    results: list[Result] = []
    for operation in operations:
        _check_size(loaded if past is None else loaded + past.value_bytes)
        if type(operation) is Get:
            results.append(next(gets))
        elif isinstance(operation, EtcdRead):  # the one shard of an etcd keyspace covers every key
            if etcd is None and history is not None:
                etcd = EtcdReader(executor, history, progress)
            results.append(NOT_ACTIVATED if etcd is None else etcd.read(operation))
        elif not executor.covers(operation):
            return None
        elif isinstance(operation, OfRange | TakeTurn):
            results.append(_read_revision(executor, history, operation))
        elif isinstance(operation, Scan) and not isinstance(operation, ScanAt | PastRead):
            page = scan_page(executor, operation)
            loaded += _size(page)
            results.append(scan_result(operation, page, prefix, executor.timers, executor.leases))
        elif isinstance(operation, GetTtl):
            record = executor.store.get(key := prefix + operation.key)
            loaded += 0 if record is None else len(record.value)
            results.append(None if record is None else executor.leases.of_key(key) or executor.timers.left_ms(key))
        elif isinstance(operation, LeaseRead):
            results.append(read_leases(executor.store, executor, executor.leases, executor.locks, operation))
            loaded += _size(results[-1])
        elif history is None:
            results.append(NOT_ACTIVATED)
        else:
            past = past or TimeReader(executor, history)
            if isinstance(operation, ReadChanges):
                results.append(past.changes(operation))
            elif isinstance(operation, PastRead):
                results.append(past.read(operation, now_ms()))
                loaded += operation.bytes_max if isinstance(operation, ScanAt) else 0
            elif isinstance(operation, ScanAt):
                results.append(scan_at(operation, executor, past))
                loaded += operation.bytes_max if operation.keys_only else _size(results[-1])
            elif isinstance(operation, GetAt):
                results.append(past.get_at(operation))
            else:
                assert isinstance(operation, KeyHistory)
                results.append(past.key_history(operation))
    return results


def _read_revision(executor: Executor, history: History | None, read: OfRange | TakeTurn) -> int | Failure:
    if type(read) is ReadRevision:
        # A part that was prepared at the preferred revision has since been applied or aborted, or makes this read wait.
        last, preferred = executor.locks.last_part, read.preferred
        if last is not None and preferred is not None and last.revision <= preferred <= executor.revision:
            return preferred
        return executor.revision
    if type(read) is not ReadPin:
        return NOT_ALONE
    if history is None or not keeps_cut(history.pins, read.pin, read.start, read.end, executor.revision):
        return PIN_LOST
    return UNSETTLED if executor.locks.blocks([Access(read.start, read.end, False)]) else executor.revision


def _check_size(loaded: int) -> None:
    if loaded > STREAM_REPLY_BYTES_MAX:
        raise TooLarge(REPLY_TOO_LARGE)


def _size(result: Result) -> int:
    if isinstance(result, Page):
        return sum([len(item.key) + len(item.value) for item in result.items])
    if isinstance(result, LeaseInfo):
        return sum(map(len, result.keys + result.unverified))
    return LEASE_BYTES * len(result.leases) if isinstance(result, LeasePage) else 0


def scan_page(executor: Executor, operation: Scan) -> Page:
    assert executor.covers(operation)
    start, end = executor.bounds(operation.start, operation.end)
    return read_page(
        executor.store,
        operation,
        start=start,
        end=end,
        revision=executor.revision,
        key_bytes_max=executor.key_bytes_max,
    )

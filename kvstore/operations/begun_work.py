"""Recognizes the writes that carry on work which has begun, and which a full quota or disk therefore lets pass.

A node identifies them by the keys that they store or depend on, so clients of every release get the same treatment. The
keys are those of queues/partition.py, recipes/lock.py and runs/keys.py.

Invariant: a new message or run passes only together with a write of someone who holds a claim.
Invariant: nothing here is trusted. Any caller can imitate these writes, so what they add has a bound:
           server/quotas/overdraft.py for a quota, and server/replica/disk_limit.py for a disk.
"""

import re
from typing import Literal, get_args

from msgspec.structs import replace

from kvstore.base.limits import TXN_OPERATIONS_MAX
from kvstore.operations.counters import largest_put
from kvstore.operations.keys import Add, Batch, Compare, Condition, Get, Put, Scan, Txn
from kvstore.operations.leases import GrantLease
from kvstore.operations.traits import Operation, adds_data, first_key
from kvstore.operations.two_phase import Prepare

Work = Literal["signals", "runs", "coordination", "messages", "leases"]
WORK: tuple[Work, ...] = get_args(Work)
"""A write that belongs to several kinds counts as the first."""

_RUN = rb"workflows/\d\d/run/\{[^}]+\}/"
_PARTITION = rb".*/\{queue-[0-9a-f]{2}\}/"


def _table(*rows: tuple[bytes, Work | None]) -> list[tuple[re.Pattern[bytes], Work | None]]:
    return [(re.compile(pattern, re.DOTALL), work) for pattern, work in rows]


_CLAIMS = _table((_RUN + rb"owner\Z", "runs"), (_PARTITION + rb"claim/", "messages"))
_STORED = _table(
    (_RUN + rb"input\Z", None),  # a new run
    (_RUN + rb"inbox/signal/", "signals"),
    (_RUN + rb"owner\Z", "runs"),
    (rb"workflows/(?:\d\d/|cron/|limits/|served/|steps/|workers/|paused-indexed\Z)", "coordination"),
    (_PARTITION + rb"(?:due|claim|dead)/", "messages"),  # a new message also has a body
    (rb".*/\{(?:lock\}/|election\}/|queue\}/partitions\Z)", "coordination"),
)


def work_of(operation: object) -> Work | None:
    """The kind of work that a write which adds data carries on, or None."""
    if type(operation) is GrantLease:  # a worker or a contender for a lock needs one before anything else
        return "leases"
    if type(operation) is not Txn:
        return None
    for one in operation.conditions:
        if work := _claim_of(one):
            return work  # whatever else it writes: an acknowledgement or a step commits together with its effects
    kinds = {_look_up(_STORED, put.key) for put in puts_of(operation)}
    return None if None in kinds else next((work for work in WORK if work in kinds), None)


def may_overdraw_disk(operation: Operation) -> bool:
    """Whether a write that adds data is part of the way out: it moves messages, or controls runs, workers or locks.

    A claim lets nothing else pass, and no run can be claimed: what steps and handlers store frees nothing.
    """
    txn = operation.txn if type(operation) is Prepare else operation
    if type(txn) is Txn:
        return all(_look_up(_STORED, put.key) in ("messages", "coordination") for put in puts_of(txn))
    return type(operation) is GrantLease


def probe_for(operation: Operation) -> Txn:
    """A transaction that changes nothing, but is refused wherever this write of keys is.

    It has the same keys and claims, and so the same shards and kind of work. The size of a write does not matter.
    """
    claims: list[Condition] = []
    if type(operation) is Txn:
        claims = [one for one in operation.conditions if _claim_of(one)][:1]
        puts = [replace(put, value=b"") for put in puts_of(operation)[:TXN_OPERATIONS_MAX]]
    elif type(operation) is Batch:
        puts = [Put(0, one.key, b"") for one in operation.operations if adds_data(one)]
    else:
        puts = []
    puts = puts or [Put(0, first_key(operation) or b"\0", b"")]
    return Txn(0, [Compare(puts[0].key, "version", "<", 0), *claims], [*puts])


def only_otherwise(txn: Txn) -> Txn | None:
    """The transaction without `then`, if it only reads once a condition has failed. That outcome needs no room.

    This is how a repeated start, signal or enqueue finds its first outcome in a full store.
    """
    if txn.conditions and txn.otherwise and all(type(one) in (Get, Scan) for one in txn.otherwise):
        return Txn(txn.seq, txn.conditions, [], txn.otherwise, results=txn.results)
    return None


def puts_of(txn: Txn) -> list[Put]:
    """What it may store, in either branch."""
    steps = (*txn.then, *txn.otherwise)
    return [one if isinstance(one, Put) else largest_put(one) for one in steps if isinstance(one, (Put, Add))]


def _look_up(table: list[tuple[re.Pattern[bytes], Work | None]], key: bytes) -> Work | None:
    return next((work for pattern, work in table if pattern.match(key)), None)


def _claim_of(condition: object) -> Work | None:
    if type(condition) is Compare and condition.operator == "==" and condition.operand:
        return _look_up(_CLAIMS, condition.key)
    return None

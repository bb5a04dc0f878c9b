"""Recognizes the writes that carry on work which has begun, and which a full quota or disk therefore lets pass.

A node identifies them by the keys that they store or depend on, so clients of every release get the same treatment. The
keys are those of recipes/partition.py, recipes/lock.py and runs/keys.py.

Invariant: a new message or run passes only together with a write of someone who holds a claim.
Invariant: nothing here is trusted. Any caller can imitate these writes, so what they add has a bound:
           admin/overdraft.py for a quota, and `DiskSpace.has_overdraft` for a disk.
"""

import re
from typing import Literal, get_args

from kvstore.operations.keys import Compare, Put, Txn
from kvstore.operations.leases import GrantLease
from kvstore.operations.traits import Operation, adds_data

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
    (rb"workflows/(?:\d\d/|cron/|limits/|steps/|workers/|paused-indexed\Z)", "coordination"),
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
        if type(one) is Compare and one.operator == "==" and one.operand and (work := _look_up(_CLAIMS, one.key)):
            return work  # whatever else it writes: an acknowledgement or a step commits together with its effects
    kinds = {_look_up(_STORED, put.key) for put in puts_of(operation)}
    return None if None in kinds else next((work for work in WORK if work in kinds), None)


def needs_free_disk(operation: Operation) -> bool:
    """Of all begun work, only moving a queue's messages leads to deletes. Finishing a run frees nothing."""
    if type(operation) is Txn:
        return any(_look_up(_STORED, put.key) != "messages" for put in puts_of(operation))
    return adds_data(operation)


def puts_of(txn: Txn) -> list[Put]:
    return [one for one in (*txn.then, *txn.otherwise) if isinstance(one, Put)]


def _look_up(table: list[tuple[re.Pattern[bytes], Work | None]], key: bytes) -> Work | None:
    return next((work for pattern, work in table if pattern.match(key)), None)

"""Decides when the leader briefly refuses the increments of a counter, so that others can use the key.

Add locks overlap, so a busy counter is never unlocked, and it changes between any two requests. A request that waits at
the leader needs no help: no Prepare overtakes it (replica/lock_waits.py). Three things do not wait, and would starve:
an expiry, a read of several steps, and a transaction that reads the counter and validates it later. Each asks for a
pause when it has failed, and then tries again. Keys are user keys, and times are the shard's timestamps.

Invariant: pauses are local to a replica, and never affect apply.
Invariant: a counter stays open for as long as it was paused, so its increments have at least half of the time.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvstore.base.errors import KVError, Locked
from kvstore.operations import Add, Mutation, Txn
from kvstore.operations.traits import Access, Operation, footprint, over_limit
from kvstore.operations.two_phase import Prepare
from kvstore.server.state.locks import AccessSet, Locks

PAUSED = "increments of a key are paused, so that a transaction, scan or expiry can use it"
COUNTERS_MAX = 1_024  # per replica; those that were incremented most recently
FORGET_MS = 10_000
PAUSE_MS_MAX = 1_000
RETRY_FACTOR = 6  # a client waits for up to four times as long as its attempt took, and then makes the next one
RETRY_PAUSE_MS_MIN = 20
UNLOCK_PAUSE_MS_MIN = 250  # outlasts the interval at which an expiry or a read is repeated


class _Pause(NamedTuple):
    until: int = 0
    open_until: int = 0


class CounterPauses:
    __slots__ = ("_added_at", "_counters", "until")

    def __init__(self) -> None:
        self._counters: dict[bytes, _Pause] = {}  # the latest pause of each, in the order of their last increments
        self._added_at = 0
        self.until = 0  # when the last pause ends

    def note_increment(self, key: bytes, now: int) -> None:
        counters, self._added_at = self._counters, now
        counters[key] = counters.pop(key, _Pause())
        if len(counters) > COUNTERS_MAX:
            del counters[next(iter(counters))]

    def request_for_retry(self, txn: Txn, now: int) -> None:
        """A condition has failed. Only a caller that gives an age reads the keys again, and then retries."""
        if self._counters and txn.age:
            self._pause(_reads(txn), now, max(RETRY_PAUSE_MS_MIN, RETRY_FACTOR * (now - txn.age)))

    def request_unlock(self, accesses: Sequence[Access], locks: Locks, now: int) -> None:
        """These accesses have met a lock, and will be repeated. The age of its holders tells how long locks last."""
        if self._counters:
            oldest = min([holder.issued_at for holder in locks.holders(accesses)], default=now)
            self._pause(accesses, now, UNLOCK_PAUSE_MS_MIN + 2 * max(0, now - oldest))

    def _pause(self, accesses: Sequence[Access], now: int, length_ms: int) -> None:
        counters, length_ms = self._counters, min(length_ms, PAUSE_MS_MAX)
        if now - self._added_at > FORGET_MS:
            counters.clear()
            return
        if all(end == start + b"\0" for start, end, _ in accesses):
            keys = [one.start for one in accesses if one.start in counters]
        else:
            keys = _among(counters, accesses)
        for key in keys:
            if counters[key].open_until <= now:
                counters[key] = _Pause(now + length_ms, now + 2 * length_ms)
                self.until = max(self.until, now + length_ms)

    def refusal(self, operations: Sequence[Mutation], now: int) -> KVError | None:
        """Why the leader does not propose this frame. Clients divide one that also has other operations."""
        return over_limit(operations, lambda one: self._refuses(one, now), Locked(PAUSED))

    def _refuses(self, operation: Operation, now: int) -> bool:
        """Whether the operation increments a paused counter that it has not read. The pause is for those that have."""
        txn = operation.txn if type(operation) is Prepare else operation
        if type(txn) is not Txn:
            return False
        added = [one.key for one in (*txn.then, *txn.otherwise) if type(one) is Add]
        paused = [key for key in added if self._counters.get(key, _Pause()).until > now]
        return bool(paused) and len(_among(paused, _reads(txn))) < len(paused)


def _reads(txn: Txn) -> list[Access]:
    return [access for condition in txn.conditions for access in footprint(condition)]


def _among(keys: Iterable[bytes], accesses: Sequence[Access]) -> list[bytes]:
    ranges = AccessSet(accesses)
    return [key for key in keys if ranges.conflicts(Access.of_key(key, exclusive=True))]

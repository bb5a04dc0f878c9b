"""A shard's prepared transaction parts, with their locks and pending writes, and its commit records.

They are short-lived and bounded, so they stay in memory and are stored in the shard's metadata. Keys are user keys.

Invariant: every part, and the anchor of every commit record, lies in the shard. An attempt's parts do not overlap.
Invariant: the locks of different attempts never conflict, and a part holds an exclusive lock on every key it writes,
           or an add lock if it only increments the key.
Invariant: a counter stays in range whichever of its prepared increments commit, and in whatever order.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from kvstore.base.errors import REASONS, Code
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.operations import Add, Delete, Failure, KeptPut, LeasedPut, Put, TimedPut
from kvstore.operations.clipping import clipped_accesses, contains
from kvstore.operations.leases import AttachKey
from kvstore.operations.traits import ADDING, Access, footprint
from kvstore.operations.two_phase import Attempt, CommitRecord, Prepare

LOCKED: Final = Failure(int(Code.OVERLOADED), REASONS["locked"].meaning, reason="locked")
"""Like every Failure, it is never stored in a session. replica/lock_waits.py retries the operation."""
_ABOVE_ALL_KEYS: Final = b"\xff" * (LONG_KEY_BYTES_MAX + 2)
_MODE = attrgetter("exclusive")

Intent = Put | TimedPut | LeasedPut | KeptPut | Add | Delete | AttachKey
"""A pending write. It concerns one key and cannot fail."""


class Part(msgspec.Struct, array_like=True, gc=False, frozen=True, forbid_unknown_fields=True):
    """What an attempt has prepared in [start, end)."""

    attempt: Attempt
    start: bytes
    end: bytes
    locks: list[Access]
    then: list[Intent]
    otherwise: list[Intent]


class LastPart(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Upper bounds on when the shard last applied the writes of a Part. Reads use them to avoid half a commit."""

    stamp: int
    revision: int
    merged_stamp: int = 0  # of a part that was prepared before a merge, so that the rest may be in this shard too


class LocksMeta(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    parts: list[Part]
    commits: list[CommitRecord]


class Swing(NamedTuple):
    """How far prepared increments may move a counter, in each direction."""

    down: int = 0  # at most 0
    up: int = 0


def _swings(parts: Iterable[Part]) -> dict[bytes, Swing]:
    """Of one attempt: the extremes that either branch reaches, after any of its increments."""
    swings: dict[bytes, Swing] = {}
    for branch in [branch for part in parts for branch in (part.then, part.otherwise)]:
        sums: dict[bytes, int] = {}
        for intent in branch:
            if type(intent) is Add:
                total = sums[intent.key] = sums.get(intent.key, 0) + intent.delta
                down, up = swings.get(intent.key, Swing())
                swings[intent.key] = Swing(min(down, total), max(up, total))
    return swings


def narrowed(parts: Iterable[Part], start: bytes, end: bytes) -> list[Part]:
    """The pieces of the parts that lie in [start, end)."""
    return [
        Part(
            part.attempt,
            *bounds,
            clipped_accesses(part.locks, *bounds),
            [one for one in part.then if contains(*bounds, one.key)],
            [one for one in part.otherwise if contains(*bounds, one.key)],
        )
        for part in parts
        if (bounds := overlap(part.start, part.end, start, end))
    ]


def wanted_by(prepare: Prepare) -> list[Access]:
    """The locks that a Prepare asks for."""
    if prepare.txn is None:
        return [Access(prepare.key, prepare.end, False)]
    return clipped_accesses(footprint(prepare.txn), prepare.key, prepare.end)


def stored_bytes(record: Part | CommitRecord | None) -> int:
    return 0 if record is None else len(msgspec.msgpack.encode(record))


class AccessSet:
    """Finds conflicts with a fixed set of accesses in logarithmic time."""

    __slots__ = ("_accesses", "_all", "_not_adding", "_written")

    def __init__(self, accesses: Sequence[Access]) -> None:
        self._all = _disjoint(accesses)
        self._written = _disjoint([one for one in accesses if one.exclusive])
        self._accesses = accesses
        self._not_adding: tuple[list[bytes], list[bytes]] | None = None  # until an add lock is wanted

    def conflicts(self, access: Access) -> bool:
        if access.exclusive == ADDING:
            if self._not_adding is None:
                self._not_adding = _disjoint([one for one in self._accesses if one.exclusive != ADDING])
            starts, ends = self._not_adding
        else:
            starts, ends = self._all if access.exclusive else self._written
        position = bisect_left(starts, access.end or _ABOVE_ALL_KEYS)
        return position > 0 and ends[position - 1] > access.start


def _disjoint(accesses: Sequence[Access]) -> tuple[list[bytes], list[bytes]]:
    starts: list[bytes] = []
    ends: list[bytes] = []
    for start, end, _ in sorted(accesses):
        if ends and start <= ends[-1]:
            ends[-1] = max(ends[-1], end or _ABOVE_ALL_KEYS)
        else:
            starts.append(start)
            ends.append(end or _ABOVE_ALL_KEYS)
    return starts, ends


class Locks:
    """`parts` and `commits` are keyed by attempt id. Callers only read them."""

    __slots__ = (
        "_by_key", "_held", "_swings", "_total_swings", "_undo", "_with_ranges", "commits", "last_part", "parts",
        "releases", "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self.parts: dict[bytes, tuple[Part, ...]] = {}
        self.commits: dict[bytes, CommitRecord] = {}
        self.last_part: LastPart | None = None  # None before the rules of 0.7; `roll_back` restores it
        self.size = 0  # encoded bytes of both
        self.releases = 0  # local to this replica; rises whenever a lock is dropped
        self._held: dict[bytes, AccessSet] = {}
        self._by_key: dict[bytes, set[bytes]] = {}  # the attempts with a lock that starts at a key
        self._with_ranges: set[bytes] = set()  # the attempts with a lock on more than one key
        self._swings: dict[bytes, dict[bytes, Swing]] = {}  # by key, for each attempt with an add lock
        self._total_swings: dict[bytes, Swing] = {}  # by key
        self._undo: list[tuple[bytes, tuple[Part, ...], CommitRecord | None, LastPart | None]] = []

    @property
    def meta(self) -> LocksMeta | None:
        if not self.size:
            return None
        parts = [part for attempt in sorted(self.parts) for part in self.parts[attempt]]
        return LocksMeta(parts, [self.commits[attempt] for attempt in sorted(self.commits)])

    def holders(self, accesses: Iterable[Access]) -> Iterator[Attempt]:
        """The attempts with a conflicting lock, in no defined order and possibly repeated."""
        for access in accesses:
            candidates: Iterable[bytes] = self.parts
            if access.end == access.start + b"\0":
                candidates = (*self._by_key.get(access.start, ()), *self._with_ranges)
            for attempt in candidates:
                if self._held[attempt].conflicts(access):
                    yield self.parts[attempt][0].attempt

    def blocks(self, accesses: Iterable[Access]) -> bool:
        return bool(self.parts) and any(self.holders(accesses))

    def blocks_by_adding(self, accesses: Iterable[Access]) -> bool:
        """Whether an attempt with an add lock is among the holders."""
        return bool(self._swings) and any(holder.id in self._swings for holder in self.holders(accesses))

    def swing(self, key: bytes, *, without: bytes) -> Swing:
        """That of all prepared attempts together, except one."""
        total, own = self._total_swings.get(key, Swing()), self._swings.get(without, {}).get(key, Swing())
        return Swing(total.down - own.down, total.up - own.up)

    def update(self, attempt: bytes, parts: Iterable[Part], commit: CommitRecord | None) -> None:
        """Replace everything that the shard holds for an attempt, as part of an entry."""
        self._undo.append((attempt, self.parts.get(attempt, ()), self.commits.get(attempt), self.last_part))
        self._replace(attempt, parts, commit)

    def end_entry(self) -> None:
        self._undo.clear()

    def roll_back(self) -> None:
        while self._undo:
            attempt, parts, commit, self.last_part = self._undo.pop()
            self._replace(attempt, parts, commit)

    def split(self, key: bytes) -> LocksMeta:
        """Remove and return everything from `key` on."""
        right = LocksMeta([], [])
        for attempt in sorted({*self.parts, *self.commits}):
            parts, commit = self.parts.get(attempt, ()), self.commits.get(attempt)
            right.parts.extend(narrowed(parts, key, b""))
            if commit is not None and (commit.attempt.anchor or b"") >= key:
                right.commits.append(commit)
                commit = None
            self._replace(attempt, narrowed(parts, b"", key), commit)
        return right

    def absorb(self, meta: LocksMeta | None) -> None:
        if meta is None:
            return
        for part in meta.parts:
            attempt = part.attempt.id
            self._replace(attempt, (*self.parts.get(attempt, ()), part), self.commits.get(attempt))
        for commit in meta.commits:
            self._replace(commit.attempt.id, self.parts.get(commit.attempt.id, ()), commit)

    def _replace(self, attempt: bytes, parts: Iterable[Part], commit: CommitRecord | None) -> None:
        old, new = self.parts.pop(attempt, ()), tuple(sorted(parts, key=lambda part: part.start))
        self.size += sum(map(stored_bytes, new)) + stored_bytes(commit)
        self.size -= sum(map(stored_bytes, old)) + stored_bytes(self.commits.pop(attempt, None))
        if commit is not None:
            self.commits[attempt] = commit
        if old:
            self.releases += 1
            del self._held[attempt]
            self._with_ranges.discard(attempt)
            if attempt in self._swings:
                self._count_swings(self._swings.pop(attempt), -1)
            for key in {lock.start for part in old for lock in part.locks}:
                self._by_key[key].remove(attempt)
                if not self._by_key[key]:
                    del self._by_key[key]
        if new:
            self.parts[attempt] = new
            locks = [lock for part in new for lock in part.locks]
            self._held[attempt] = AccessSet(locks)
            if ADDING in map(_MODE, locks):
                self._swings[attempt] = _swings(new)
                self._count_swings(self._swings[attempt], 1)
            for start, end, _ in locks:
                self._by_key.setdefault(start, set()).add(attempt)
                if end != start + b"\0":
                    self._with_ranges.add(attempt)

    def _count_swings(self, swings: dict[bytes, Swing], sign: int) -> None:
        for key, one in swings.items():
            down, up = self._total_swings.pop(key, Swing())
            if any(total := Swing(down + sign * one.down, up + sign * one.up)):
                self._total_swings[key] = total

"""What a replica knows about other shards: its transactions, its leases and its leased keys. Keys are user keys.

Invariant: whatever is left out for its size is declared, by `commits_after` and `all_leases`.
Invariant: no value is included.
"""

import contextlib
from collections.abc import Iterable, Iterator

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB
from kvstore.base.shards import user_bounds
from kvstore.operations import Add, Delete, DeleteRange, LeasedPut, Put
from kvstore.operations.clipping import contains
from kvstore.operations.leases import AttachKey, home_key
from kvstore.operations.traits import Access
from kvstore.operations.two_phase import (
    Attempt,
    Branch,
    Committed,
    Decide,
    Decision,
    KeyRange,
    Prepare,
    Receipt,
    Resolve,
    Resolved,
)
from kvstore.server.state.command import decode_entry
from kvstore.server.state.data import ShardData
from kvstore.server.state.history import Settings
from kvstore.server.state.lease_records import Lease, is_lease_key, key_lease, parse_entry
from kvstore.server.state.shard import ShardState
from kvstore.storage.planes import KEY_LEASES, LEASES
from kvstore.storage.protocol import Record
from raft import Entry

COMMIT_KEYS_MAX = 16  # named for each commit in each shard
PAGE_RECORDS = 1_000
_ITEM_BYTES = 48  # a lease or key in JSON, apart from the key itself

Written = tuple[bytes, int]
"""A key, and the lease that the write attaches it to, or 0."""


class PartSeen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A prepared part of a transaction. The part of a lease's home shard includes the key that it attaches."""

    attempt: Attempt
    range: KeyRange
    locks: list[Access]
    writes: dict[Branch, list[Written]]


class CommitSeen(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A committed transaction. The optional fields are unknown once the log is compacted and the caller is done."""

    id: bytes
    stamp: int  # ms; not before the attempt was issued
    receipts: list[Receipt] = []
    attempt: Attempt | None = None
    branch: Branch | None = None
    ranges: list[KeyRange] = []
    recorded: bool = False  # the shard has its commit record, so the remaining parts will be committed
    writes: list[Written] = []


class LeaseSeen(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    ended: bool
    keys: list[bytes]  # its list's entries for other shards


class References(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """As of the end of the log that recovery would keep."""

    revision: int
    stamp: int
    horizon: int  # an attempt issued at or before this time can no longer be prepared here
    commits_after: int  # `commits` is complete after this time
    frozen: bool = False  # for a merge: the shard ignores writes
    settings: Settings | None = None
    parts: list[PartSeen] = []
    commits: list[CommitSeen] = []
    leases: dict[int, LeaseSeen] = {}
    attached: list[tuple[bytes, int, int]] = []  # key, lease and revision, where the lease is in another shard
    all_leases: bool = True  # False: `leases` and `attached` did not fit, and are empty


def references_of(state: ShardState, store: ShardData, log: Iterable[Entry], *, bytes_max: int) -> References:
    """`log` includes the applied entries. Raises DamagedRecord."""
    horizon = state.sessions.horizon(state.stamp)
    found = References(
        revision=state.revision,
        stamp=state.stamp,
        horizon=horizon,
        commits_after=horizon,
        frozen=state.merging is not None,
        settings=state.settings,
    )
    if user_bounds(state.descriptor) == (b"", b""):
        return found  # the keyspace has no other shard
    for parts in state.locks.parts.values():
        for part in parts:
            writes: dict[Branch, list[Written]] = {"then": _written(part.then), "otherwise": _written(part.otherwise)}
            found.parts.append(PartSeen(part.attempt, (part.start, part.end), part.locks, writes))
    if not _add_leases(found, state, store, bytes_max // 2):
        found.leases, found.attached, found.all_leases = {}, [], False
    commits = _commits(state)
    if commits:
        with contextlib.suppress(DamagedRecord):  # an applied entry only adds detail
            _add_details(commits, log)
    room = bytes_max // 2
    for commit in sorted(commits.values(), key=lambda one: -one.stamp):
        room -= len(msgspec.json.encode(commit))
        if room >= 0 or commit.recorded:
            found.commits.append(commit)
        else:
            found.commits_after = max(found.commits_after, commit.stamp)
    return found


def _written(operations: Iterable[object]) -> list[Written]:
    found: dict[Written, None] = {}
    for one in operations:
        if isinstance(one, AttachKey):
            found[one.attached, one.lease] = None
        elif isinstance(one, Put | Add | Delete):
            found[one.key, one.lease if isinstance(one, LeasedPut) else 0] = None
        elif isinstance(one, DeleteRange):
            found[one.start, 0] = None
    return list(found)


def _commits(state: ShardState) -> dict[bytes, CommitSeen]:
    commits: dict[bytes, CommitSeen] = {}

    def seen(attempt: bytes, stamp: int) -> CommitSeen:
        commit = commits.setdefault(attempt, CommitSeen(attempt, stamp))
        commit.stamp = max(commit.stamp, stamp)
        return commit

    for name, session in state.sessions.table.items():
        for answer in session.answers.values():
            result = answer.result
            if isinstance(result, Resolved):
                seen(name, answer.issued_at).receipts += result.receipts
            elif isinstance(result, Decision):
                seen(name, answer.issued_at).branch = result.branch
            elif isinstance(result, Committed):
                commit = seen(result.attempt.id, result.attempt.issued_at)
                commit.attempt, commit.branch, commit.ranges = result.attempt, result.branch, result.ranges
    for record in state.locks.commits.values():
        commit = seen(record.attempt.id, record.attempt.issued_at)
        commit.attempt, commit.branch, commit.ranges = record.attempt, record.branch, record.ranges
        commit.recorded = True
    return commits


def _add_details(commits: dict[bytes, CommitSeen], log: Iterable[Entry]) -> None:
    """The log shows only what was asked for, so it adds to known commits and never proves one."""
    prepared: dict[bytes, dict[Branch, list[Written]]] = {}
    operations = (
        one for entry in log if entry.data for write in decode_entry(entry.data)[2] for one in write.operations
    )
    for one in operations:
        if not isinstance(one, Prepare | Decide | Resolve) or (commit := commits.get(one.attempt.id)) is None:
            continue
        commit.attempt = one.attempt
        if isinstance(one, Prepare):
            if one.txn is not None:
                prepared[commit.id] = {"then": _written(one.txn.then), "otherwise": _written(one.txn.otherwise)}
            continue
        commit.branch = commit.branch or one.branch
        if isinstance(one, Decide):
            commit.ranges = commit.ranges or one.ranges
        if commit.branch and commit.id in prepared:
            commit.writes = prepared.pop(commit.id)[commit.branch][:COMMIT_KEYS_MAX]


def _add_leases(found: References, state: ShardState, store: ShardData, room: int) -> bool:
    """Return whether all of them fit."""
    start, end = state.descriptor.start, state.descriptor.end
    bounds = user_bounds(state.descriptor)
    listed: list[bytes] = []
    for stored, record in _records(store, LEASES + start, LEASES + end):
        if is_lease_key(stored):  # its list follows
            lease, listed = Lease.decode(record), []
            found.leases[lease.id] = LeaseSeen(lease.ended, listed)
            room -= _ITEM_BYTES
        elif not contains(*bounds, key := parse_entry(record)[1]):
            listed.append(key)
            room -= _ITEM_BYTES + 2 * len(key)
        if room < 0:
            return False
    for stored, record in _records(store, KEY_LEASES + start, KEY_LEASES + end):
        key, attached = stored[len(KEY_LEASES) + KEYSPACE_PREFIX_BYTES :], key_lease(record)
        if not contains(*bounds, home_key(attached.lease)):
            found.attached.append((key, attached.lease, attached.revision))
            room -= _ITEM_BYTES + 2 * len(key)
        if room < 0:
            return False
    return True


def _records(store: ShardData, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
    more = True
    while more:
        pairs, more = store.scan(start, end, limit=PAGE_RECORDS, bytes_max=MIB)
        yield from pairs
        if more:
            start = pairs[-1][0] + b"\0"

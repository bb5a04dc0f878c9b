"""A shard's leases, and the attachments of its keys. lease_records.py shows how they are stored.

A key's own shard decides whether the key is attached. The lease's home shard keeps a list of keys, which may include
keys that another shard has since detached. service/lease_sweeper.py does the work that crosses shards.

Invariant: every attached key is on its lease's list, or a transaction that will add it holds a lock on the home key.
Invariant: an ended lease accepts no renewal and no new transaction. Its record stays, with a sweep timer, until its
           list is empty and its home key is unlocked. No key can therefore outlive the record.
Invariant: expiry names the timer that ran out, so it has no effect after a renewal.
Invariant: a lease gives no caller access to a key outside its grants. See `Leases.denial`.
"""

import sys
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from kvstore.base.errors import Code, LeaseNotFound
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB, TTL_MS_MAX
from kvstore.operations import Failure, Mutation, Result
from kvstore.operations.leases import (
    LEASE_KEYS_MAX,
    LEASE_PAGE_MAX,
    LEASE_TTL_MS_MAX,
    DeleteLeased,
    ForgetKeys,
    GrantLease,
    KeyLease,
    LeaseMutation,
    LeaseRevoked,
    RenewLease,
    RevokeLease,
    ScopedOwner,
    home_key,
)
from kvstore.server.state.data import ShardData
from kvstore.server.state.history import Settings
from kvstore.server.state.key_groups import group_end
from kvstore.server.state.lease_records import (
    HOME_BYTES,
    SWEEP,
    Lease,
    entry_key,
    entry_record,
    key_lease,
    key_lease_record,
    parse_entry,
)
from kvstore.server.state.lease_scopes import OutsideKeys
from kvstore.server.state.maintenance import RULES_0_5
from kvstore.server.state.timers import Timer, Timers, TimersMeta
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES
from kvstore.storage.protocol import Held, Record

# These numbers decide the results of apply, so they cannot change without a new log format.
GRACES_MAX = 3  # between two renewals
SWEEP_KEYS_MIN = 256  # a list is swept when it has this many entries, and twice as many as after its last sweep
SWEEP_LARGE_MS = 30_000  # a list that is too long to double is swept periodically
ENTRY_KEYS_MAX = 2_000  # once a log entry has examined this many keys of ended leases, the rest wait for the sweeper
ETCD_REVISION_KEYS_MAX = 5_000  # of one lease at one revision; many more would stall apply into an election
ETCD_REVISION_BYTES_MAX = 9 * MIB  # of those keys and their values; with their overhead, history can still hold them
ETCD_LIST_BYTES_MAX = 2 * MIB  # of their entries in the list, from RULES_0_5 on; long keys take much longer to delete
ETCD_STEP_KEYS = 500  # at one revision of a lease that does not fit in one anyway, from RULES_0_5 on
HELD_MS = LEASE_TTL_MS_MAX + 1  # the timer of an imported lease whose TTL has not started

LEASE_NOT_FOUND: Final = Failure(
    int(Code.NOT_FOUND), "The lease does not exist: it has expired or was revoked.", reason=LeaseNotFound.reason
)
NOT_OWNER: Final = Failure(int(Code.FORBIDDEN), "The lease belongs to another principal.")
OUTSIDE_GRANTS: Final = Failure(int(Code.FORBIDDEN), "The lease has keys outside the caller's grants.")
ETCD_ONLY: Final = Failure(int(Code.INVALID), "A negative lease id or a TTL over 10 years needs an etcd keyspace.")
TOO_MANY_KEYS: Final = Failure(int(Code.TOO_LARGE), f"A lease may have at most {LEASE_KEYS_MAX:,} keys.")


class LeasesMeta(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    timers: TimersMeta | None = None
    attached: int = 0  # the shard's keys that have a lease
    uncounted: bool = False  # there may be more, as after a split


class Keys(Protocol):
    """The part of `apply.Executor` that leases use. Keys are full keys."""

    prefix: bytes
    start: bytes
    end: bytes
    stamp: int
    rules: int
    settings: Settings | None
    is_passive: bool

    def is_locked(self, key: bytes) -> bool: ...
    def may_attach(self, home: bytes, lease: int) -> bool: ...
    def delete_keys(self, keys: Sequence[bytes], bytes_max: int = 0) -> int: ...
    def note_lease(self, home: bytes, ended: Lease | None) -> None: ...


class Leases:
    def __init__(self, store: ShardData, shard: Keys, meta: LeasesMeta | None) -> None:
        meta = meta or LeasesMeta()
        self._store = store
        self._shard = shard
        self.timers = Timers(store, LEASE_TIMERS, meta.timers)
        self._outside = OutsideKeys(store)
        self.had_keys = False  # at any time since loading
        self._set_count(meta.attached, meta.uncounted)
        self._undo: list[tuple[bytes, Held]] = []
        self.begin_entry()

    def _set_count(self, attached: int, uncounted: bool) -> None:
        self._attached, self._uncounted = attached, uncounted
        self.has_keys = attached > 0 or uncounted  # if not, writes need not call `detach`
        self.had_keys |= self.has_keys

    @property
    def meta(self) -> LeasesMeta | None:
        timers = self.timers.meta
        return LeasesMeta(timers, self._attached, self._uncounted) if timers or self.has_keys else None

    @property
    def etcd(self) -> bool:
        return self._shard.settings is not None and self._shard.settings.etcd

    def use(self, store: ShardData) -> None:
        self._store = store
        self._outside = OutsideKeys(store)  # its counts must not outlast a placeholder
        self.timers.use(store)

    def begin_entry(self) -> None:
        self._before = (self._attached, self._uncounted)
        self._undo.clear()
        self._examined = self._deleted_bytes = 0
        self.expired = 0  # leases, in the last entry
        self.timers.begin_entry()

    def roll_back(self) -> None:
        for key, held in reversed(self._undo):
            self._store.undo(key, held)
            if key.startswith(LEASES):
                self._outside.forget(key[len(LEASES) :][:HOME_BYTES])
        self.timers.roll_back()
        self._set_count(*self._before)
        self.begin_entry()

    def split(self) -> LeasesMeta | None:
        """Return the child's metadata. Each half counts its attached keys at its next write."""
        self._set_count(0, self.has_keys)
        self._outside = OutsideKeys(self._store)
        return self.meta

    def absorb(self, other: Leases) -> None:
        self.timers.absorb(other.timers)
        self._set_count(self._attached + other._attached, self._uncounted or other._uncounted)

    def _put(self, key: bytes, record: Record) -> None:
        self._undo.append((key, self._store.put(key, record)))

    def _delete(self, key: bytes) -> None:
        self._undo.append((key, self._store.delete(key)))

    def _home(self, lease: int) -> bytes:
        return self._shard.prefix + home_key(lease)

    def _covers(self, key: bytes) -> bool:
        return self._shard.start <= key < self._shard.end

    def at(self, home: bytes) -> Lease | None:
        """The lease with this full home key, if this shard has it."""
        record = self._store.get(LEASES + home) if self._covers(home) else None
        return None if record is None else Lease.decode(record)

    # -- in the key's shard

    def of_key(self, key: bytes) -> KeyLease | None:
        """The attachment of a full key, if this shard has it."""
        record = self._store.get(KEY_LEASES + key) if self.has_keys and self._covers(key) else None
        return None if record is None else key_lease(record)

    def holds(self, lease: int, key: bytes) -> bool:
        return (found := self.of_key(key)) is not None and found.lease == lease

    def attach(self, key: bytes, lease: int, revision: int) -> None:
        """Attach a full key that was just written, which detached it."""
        self._put(KEY_LEASES + key, key_lease_record(lease, revision))
        self._set_count(self._attached + 1, self._uncounted)
        self.enlist(lease, key[KEYSPACE_PREFIX_BYTES:])

    def renumber(self, key: bytes, revision: int) -> None:
        """Give the attachment of a full key, if it has one, the final revision of its write."""
        if (found := self.of_key(key)) is not None and found.lease:  # a placeholder has none
            self._put(KEY_LEASES + key, key_lease_record(found.lease, revision))

    def detach(self, key: bytes, *, may_be_leased: bool = True) -> None:
        """A caller that knows better saves a lookup, but must still call: the count is replicated state."""
        if self._uncounted and not self._attached:
            start, end = KEY_LEASES + self._shard.start, KEY_LEASES + self._shard.end
            pairs, _ = self._store.scan(start, end, limit=LEASE_PAGE_MAX, bytes_max=sys.maxsize)
            self._set_count(len(pairs), len(pairs) == LEASE_PAGE_MAX)
        if may_be_leased and (found := self.of_key(key)) is not None:
            self._delete(KEY_LEASES + key)
            # The placeholder of a lost attachment has no lease, and may never have been counted.
            self._set_count(self._attached - 1, self._uncounted or not found.lease)
            self._unlist(self._home(found.lease), [key[KEYSPACE_PREFIX_BYTES:]], self.timers.serial)

    # -- the key list, in the home shard

    def denial(self, home: bytes, lease: Lease, owner: str | ScopedOwner, *, keys: bool = True) -> Failure | None:
        """Why the caller may not use the lease. `keys` is False if it neither sees nor affects any key.

        The lease must be the caller's or have no owner, and the caller's grants must cover every key on its list. The
        name alone proves nothing about keys: leases outlive credentials, and come from imports and backups.
        """
        name = owner if isinstance(owner, str) else owner.name
        if name and lease.owner not in ("", name):
            return NOT_OWNER
        if keys and not isinstance(owner, str) and self._outside.exist(home, lease.listed, owner.prefixes):
            return OUTSIDE_GRANTS
        return None

    def refusal(self, lease: int, owner: str | ScopedOwner, key: bytes) -> Failure | None:
        """Why a user key cannot be attached. Transactions that passed this check may together exceed the key limit."""
        home = self._home(lease)
        found = self.at(home)
        if found is None or found.ended:
            return LEASE_NOT_FOUND
        if (denied := self.denial(home, found, owner)) is not None:
            return denied
        if found.listed >= LEASE_KEYS_MAX and self._store.get(entry_key(home, key)) is None:
            return TOO_MANY_KEYS
        return None

    def enlist(self, lease: int, key: bytes) -> None:
        """List a user key if this is the home shard, even if the lease ended after the transaction was prepared."""
        home = self._home(lease)
        if (found := self.at(home)) is None:
            return
        stored = entry_key(home, key)
        if self._store.get(stored) is None:
            found.listed += 1
            self._outside.note(home, key, 1)
            self._put(LEASES + home, found.encode())
            if found.listed >= max(SWEEP_KEYS_MIN, 2 * found.swept) and self.timers.get(home + SWEEP) is None:
                self.timers.start(home + SWEEP, 0, self._shard.stamp)
        self._put(stored, entry_record(self.timers.next_serial(), key))

    def _unlist(self, home: bytes, keys: Sequence[bytes], serial: int) -> None:
        if not keys or (lease := self.at(home)) is None:
            return
        for key in keys:
            record = self._store.get(stored := entry_key(home, key))
            if record is not None and parse_entry(record)[0] <= serial:
                self._delete(stored)
                lease.listed -= 1
                self._outside.note(home, key, -1)
        self._put(LEASES + home, lease.encode())

    # -- operations

    def execute(self, operation: LeaseMutation) -> Result:
        key = self._shard.prefix + operation.key
        if isinstance(operation, DeleteLeased):
            unchanged = self.of_key(key) == KeyLease(operation.lease, operation.revision)
            return self._shard.delete_keys([key]) if unchanged else 0
        if isinstance(operation, ForgetKeys):
            return self._forget(key, operation)
        lease = self.at(key)
        if isinstance(operation, GrantLease):
            if (operation.lease < 0 or operation.ttl_ms > TTL_MS_MAX) and not self.etcd:
                return ETCD_ONLY
            if lease is not None:
                return 0
            lease = Lease(operation.lease, operation.ttl_ms, operation.owner)
            self._put(LEASES + key, lease.encode())
            self._shard.note_lease(key, None)
            return self._renew(key, lease)
        if lease is not None and (denied := self.denial(key, lease, operation.owner)) is not None:
            return denied
        if isinstance(operation, RenewLease):
            return 0 if lease is None or lease.ended else self._renew(key, lease)
        if lease is None or lease.ended:
            return LeaseRevoked(False, lease is None, 0)
        revision = self._end(key, lease)
        return LeaseRevoked(True, self.at(key) is None, revision)

    def grant_held(self, lease: int, ttl_ms: int) -> None:
        """Create a lease unless it exists. It cannot expire before `start_held` or a renewal."""
        if self.at(home := self._home(lease)) is None:
            self._put(LEASES + home, Lease(lease, ttl_ms, "").encode())
            self.timers.start(home, HELD_MS, self._shard.stamp)

    def start_held(self, cursor: bytes) -> bytes:
        """Start the TTLs of the held leases on one page. Return the next cursor, or b"" after the last page."""
        base, end = LEASE_TIMERS + self._shard.prefix, LEASE_TIMERS + self._shard.end
        pairs, _ = self._store.scan(base + cursor, end, limit=LEASE_PAGE_MAX, bytes_max=sys.maxsize)
        for key, record in pairs:
            home = key.removeprefix(LEASE_TIMERS)
            if Timer.decode(record).duration_ms == HELD_MS and (lease := self.at(home)) is not None:
                self._renew(home, lease)
        return pairs[-1][0].removeprefix(base) + b"\0" if len(pairs) == LEASE_PAGE_MAX else b""

    def start_held_with(self, lease: int, remaining_ms: int) -> None:
        """Start a lease with part of its TTL, if it is still held."""
        timer = self.timers.get(home := self._home(lease))
        if timer is not None and timer.duration_ms == HELD_MS and (found := self.at(home)) is not None:
            self.timers.start(home, min(remaining_ms, found.ttl_ms), self._shard.stamp)

    def grant_copied(self, lease: int, ttl_ms: int, owner: str) -> None:
        """Make it a live lease of a standby. It keeps its list."""
        found = self.at(home := self._home(lease))
        wanted = Lease(lease, ttl_ms, owner, listed=found.listed if found else 0, swept=found.swept if found else 0)
        if found != wanted:
            self._put(LEASES + home, wanted.encode())
            self._renew(home, wanted)

    def expect(self, lease: int) -> None:
        """Before a copied key is listed. A cut may have keys of an ended lease, so it starts with the least TTL."""
        if self._covers(home := self._home(lease)) and self.at(home) is None:
            self.grant_copied(lease, 1, "")

    def end_copied(self, home: bytes) -> None:
        """Its keys stay until a later cut deletes them, or the shard becomes active."""
        lease = self.at(home)
        assert lease is not None, "a timer has outlived its lease"
        self._end(home, lease)

    def _renew(self, home: bytes, lease: Lease) -> int:
        if lease.graces:
            lease.graces = 0
            self._put(LEASES + home, lease.encode())
        self.timers.start(home, lease.ttl_ms, self._shard.stamp)
        return lease.ttl_ms

    def expire(self, timers: Sequence[tuple[bytes, int]], grace_ms: int) -> None:
        """End the leases that still have these timers, or with `grace_ms` extend those that have grace periods left."""
        for home, serial in timers:
            if not self.timers.cancel(home, serial):
                continue
            lease = self.at(home)
            assert lease is not None, "a timer has outlived its lease"
            if grace_ms and lease.graces < GRACES_MAX:
                lease.graces += 1
                self._put(LEASES + home, lease.encode())
                self.timers.start(home, grace_ms, self._shard.stamp)
            else:
                self.expired += 1
                self._end(home, lease)

    def _end(self, home: bytes, lease: Lease) -> int:
        """This never waits for a lock, so a stream of attaching transactions cannot keep a lease alive."""
        self._shard.note_lease(home, lease)
        lease.ended = True
        if self.etcd and self._shard.rules >= RULES_0_5:
            lease.swept = lease.listed
        self._put(LEASES + home, lease.encode())
        self.timers.cancel(home)
        revision = self._delete_local_keys(home, lease)
        if not self._remove(home):
            self.timers.start(home + SWEEP, 0, self._shard.stamp)
        return revision

    def _forget(self, home: bytes, operation: ForgetKeys) -> int:
        self._unlist(home, operation.keys, operation.serial)
        if (lease := self.at(home)) is None:
            return 0
        if lease.ended:
            self._delete_local_keys(home, lease)
            return 0 if self._remove(home) else 1
        if operation.last:
            lease.swept = lease.listed
            self._put(LEASES + home, lease.encode())
            if 2 * lease.listed > LEASE_KEYS_MAX:
                self.timers.start(home + SWEEP, SWEEP_LARGE_MS, self._shard.stamp)
            else:
                self.timers.cancel(home + SWEEP)
        return 0

    def _delete_local_keys(self, home: bytes, lease: Lease) -> int:
        """Delete this shard's keys on the list's first page at one revision, or none of them if one is locked."""
        if self._shard.is_passive:
            return 0
        if not lease.listed or self._examined >= ENTRY_KEYS_MAX or self._deleted_bytes >= ETCD_REVISION_BYTES_MAX:
            return 0
        start, end = LEASES + home + b"\0", LEASES + group_end(home)
        bytes_max = ETCD_LIST_BYTES_MAX if self.etcd and self._shard.rules >= RULES_0_5 else sys.maxsize
        pairs, _ = self._store.scan(start, end, limit=self._keys_at_once(lease), bytes_max=bytes_max)
        self._examined += len(pairs)
        listed = [self._shard.prefix + parse_entry(record)[1] for _, record in pairs]
        keys = sorted(key for key in listed if self.holds(lease.id, key))
        if self.etcd:
            if self._shard.rules >= RULES_0_5:  # a large delete's locks last long, so the other keys do not wait
                keys = [key for key in keys if not self._shard.is_locked(key)]
            return self._shard.delete_keys(self._fitting(keys), ETCD_REVISION_BYTES_MAX)
        return 0 if any(map(self._shard.is_locked, keys)) else self._shard.delete_keys(keys)

    def _keys_at_once(self, lease: Lease) -> int:
        if not self.etcd:
            return min(lease.listed, LEASE_PAGE_MAX)
        at_end = lease.swept if lease.ended else lease.listed
        is_divided = self._shard.rules >= RULES_0_5 and at_end > ETCD_REVISION_KEYS_MAX
        return min(lease.listed, ETCD_STEP_KEYS if is_divided else ETCD_REVISION_KEYS_MAX)

    def most_deleted(self, operations: Sequence[Mutation]) -> int:
        """The most keys that one of these would delete by ending a lease, if it ran now. Raises DamagedRecord."""
        homes = [self._shard.prefix + one.key for one in operations if isinstance(one, RevokeLease | ForgetKeys)]
        return max([self._keys_at_once(lease) for home in homes if (lease := self.at(home))], default=0)

    def _fitting(self, keys: list[bytes]) -> list[bytes]:
        """The first keys that fit in one revision. They count towards the entry's deleted bytes."""
        limit = self._deleted_bytes + ETCD_REVISION_BYTES_MAX
        for count, key in enumerate(keys):
            record = self._store.get(key)
            assert record is not None, "an attachment has outlived its key"
            self._deleted_bytes += len(key) - KEYSPACE_PREFIX_BYTES + len(record.value)
            if self._deleted_bytes > limit:
                return keys[: max(1, count)]
        return keys

    def _remove(self, home: bytes) -> bool:
        """Remove the record of an ended lease, unless it has keys or a prepared transaction may still add one."""
        lease = self.at(home)
        assert lease is not None
        if lease.listed or self._shard.may_attach(home, lease.id):
            return False
        self._delete(LEASES + home)
        self._outside.forget(home)
        self.timers.cancel(home + SWEEP)
        return True

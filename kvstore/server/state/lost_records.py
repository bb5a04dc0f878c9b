"""Applies an entry although some records are lost. Only a shard's only copy may do so (replica/losses.py).

An operation whose outcome depends on a lost record is refused. Any other sees a *placeholder*: the record exists, but
has no contents. Whatever replaces or deletes it heals the loss, and a key then begins again at version 1.

Invariant: the outcome depends only on the state, the entry and the set of lost records, whether or not the disk can
           read them again.
Invariant: no placeholder is stored or returned. History would keep it as the replaced record, so an entry that heals a
           key ends the shard's history, as a restore does.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final, Protocol

from kvstore.base.errors import Code, DamagedRecord, OnlyCopyDamaged
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations import (
    Compare,
    Delete,
    DeleteRange,
    Failure,
    KeptPut,
    LeasedPut,
    Mutation,
    Put,
    Result,
    SetTtl,
    traits,
)
from kvstore.operations.clipping import contains
from kvstore.operations.etcd import PutAll, Range, Remove, Update
from kvstore.operations.imports import Import
from kvstore.operations.leases import DeleteLeased, ForgetKeys, GrantLease, RenewLease, RevokeLease
from kvstore.operations.standby import StandbyWrite
from kvstore.operations.two_phase import TWO_PHASE, Prepare
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.data import ShardData
from kvstore.server.state.key_groups import group_end
from kvstore.server.state.lease_records import Lease, entry_record, is_lease_key, key_lease_record, lease_id
from kvstore.server.state.leases import GRACES_MAX
from kvstore.server.state.maintenance import Expire, ExpireLeases, Step
from kvstore.server.state.shard import ShardState
from kvstore.server.state.timers import Timer
from kvstore.storage.errors import FileDamaged
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES, TIMERS, without_plane
from kvstore.storage.protocol import ABSENT, Held, KeyCount, Known, Record, find_each

NEEDS_LOST: Final = Failure(
    int(Code.UNAVAILABLE),
    "The write depends on a damaged record, and the shard has no other replica; run `kvctl doctor`.",
    reason=OnlyCopyDamaged.reason,
)
_NOBODY: Final = "\0"  # the owner of a lost lease, which only an unrestricted caller may therefore revoke


class DamagedData(ShardData, Protocol):
    def every_key(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[bytes]: ...
    def stored_size(self, key: bytes) -> int | None: ...


class _Repeat(Exception):
    """Rolls the entry back."""


class Attempt:
    """One attempt to apply an entry, for which it is the shard's `ShardData`. Keys are full keys, with their plane."""

    def __init__(self, state: ShardState, store: DamagedData, lost: Mapping[bytes, int], *, retry: Set[bytes]) -> None:
        """`lost` has the size of each value, as far as it is known. Those of `retry` may turn out to be readable."""
        self._state = state
        self._store = store
        self._lost = dict(lost)
        self._retry = retry
        self._write: DecodedWrite | None = None  # the one being applied, with at most one operation
        self._place = (0, 0)  # its position in the entry, and its operation's in the original write
        self.readable: set[bytes] = set()
        self.met: set[bytes] = set()  # the lost records that the entry has asked for
        self.found: dict[bytes, int] = {}  # those that were not given as lost, with their sizes
        self.errors: list[DamagedRecord] = []  # one for each of these
        self.healed: set[bytes] = set()
        self.decisive: set[bytes] = set()  # those whose true contents might have led to another outcome
        self.refused: set[tuple[int, int]] = set()

    def apply(self, index: int, term: int, stamp: int, writes: Sequence[DecodedWrite]) -> list[list[Result]] | None:
        """Like `ShardState.apply_entry`. Returns None, and changes nothing, if a record is `found` or `readable`."""
        while True:
            refused = len(self.refused)
            self.healed.clear()
            try:
                with self._state.reading(self):
                    results = iter(self._state.apply_entry(index, term, stamp, self._one_by_one(writes)))
            except _Repeat:
                if len(self.refused) == refused:
                    return None
                continue
            return [
                [
                    result
                    for at in range(len(decoded.operations) or 1)
                    for result in ([NEEDS_LOST] if (number, at) in self.refused else next(results))
                ]
                for number, decoded in enumerate(writes)
            ]

    def _one_by_one(self, writes: Sequence[DecodedWrite]) -> Iterator[DecodedWrite]:
        """An operation that turns out to need a lost record continues with its placeholder, and the entry is then
        repeated without it. So one round finds any number of them."""
        refused = len(self.refused)
        for number, decoded in enumerate(writes):
            for at in range(len(decoded.operations) or 1):
                if (number, at) not in self.refused:
                    self._place, self._write = (
                        (number, at),
                        DecodedWrite(decoded.write, decoded.operations[at : at + 1]),
                    )
                    yield self._write
        self._write = None
        if len(self.refused) > refused or self.found or self.readable:
            raise _Repeat

    # -- reads

    def _is_lost(self, key: bytes) -> bool:
        return key in self._lost and key not in self.healed and self._write is not None

    def get(self, key: bytes) -> Record | None:
        is_lost = self._is_lost(key)
        if not is_lost or key in self._retry:
            try:
                record = self._store.get(key)
            except DamagedRecord as error:
                if isinstance(error, FileDamaged) or self._write is None:
                    raise
                if not is_lost:
                    self._note_loss(key, error)
            else:
                if not is_lost:
                    return record
                self.readable.add(key)
        assert self._write is not None
        self.met.add(key)
        if any(needs(operation, key) for operation in self._write.operations):
            self.refused.add(self._place)
            self.decisive.add(key)
        elif key != without_plane(key) and not _detaches(self._write, key):
            self.decisive.add(key)
        return self._placeholder(key, self._write)

    def _note_loss(self, key: bytes, error: DamagedRecord) -> None:
        if (size := self._store.stored_size(key)) is None:  # it may not exist
            self.decisive.add(key)
        self._lost[key] = self.found[key] = size or 0
        self.errors.append(error)

    def _placeholder(self, key: bytes, decoded: DecodedWrite) -> Record | None:
        plane, owner = key[:1], without_plane(key)
        due = dict(_due_timers(decoded, plane if plane == TIMERS else LEASE_TIMERS))
        if plane in (TIMERS, LEASE_TIMERS):  # the leader saw it run out, and a restart would have healed it
            return Timer(due.get(owner, 0), 0).encode()
        if plane == KEY_LEASES:
            return key_lease_record(0, 0)
        if plane != LEASES:
            return Record(bytes(self._lost[key]), 0, 0, 0)  # the size decides where a range delete stops
        if not is_lease_key(key):
            return entry_record(0, b"")
        ends = [one.key for one in decoded.operations if isinstance(one, RevokeLease | ForgetKeys)]
        if owner not in due and owner[KEYSPACE_PREFIX_BYTES:] not in ends:
            return None  # its keys are written without updating its list, which may have stale entries anyway
        listed = sum(map(self.exists, self._store.every_key(key + b"\0", LEASES + group_end(owner))))
        return Lease(lease_id(owner), 0, _NOBODY, listed=listed, graces=GRACES_MAX).encode()

    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]:
        return list(map(self.get, keys))

    def find_many(self, keys: Sequence[bytes], bytes_max: int, known: Known) -> Known:
        return find_each(self.get, dict.fromkeys(keys), bytes_max)

    def exists(self, key: bytes) -> bool:
        try:
            return self._is_lost(key) or self._store.exists(key)
        except FileDamaged:
            raise
        except DamagedRecord:
            return True

    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        """Key by key, so that each loss is known by its key."""
        pairs: list[tuple[bytes, Record]] = []
        for key in self._store.every_key(start, end, reverse=reverse):
            if len(pairs) >= limit:
                if self.exists(key):
                    return pairs, True
            elif (record := self.get(key)) is not None:
                bytes_max -= len(key) + len(record.value)
                if bytes_max < 0 and pairs:
                    return pairs, True
                pairs.append((key, record))
        return pairs, False

    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]:
        assert self._write is None, "only reads use pages"
        return self._store.page(start, end, limit=limit, bytes_max=bytes_max, reverse=reverse)

    def count(self, start: bytes, end: bytes, *, limit: int) -> KeyCount:
        assert self._write is None, "only reads count"
        return self._store.count(start, end, limit=limit)

    # -- writes

    def _heal(self, key: bytes) -> None:
        if self._is_lost(key):
            self.met.add(key)
            self.healed.add(key)
            if key[:1] not in (LEASES, LEASE_TIMERS) or (key[:1] == LEASES and is_lease_key(key)):
                self._state.end_history()

    def put(self, key: bytes, record: Record) -> Held:
        self._heal(key)
        return self._store.put(key, record)

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        return self.overwrite(key, value, revision)[2]

    def put_many(self, records: Mapping[bytes, Record], olds: Known) -> list[Held]:
        return list(map(self.put, records, records.values()))

    def overwrite(
        self, key: bytes, value: bytes, revision: int, old: Record | None = ABSENT
    ) -> tuple[Record, Record | None, Held]:
        old = self.get(key)
        created, version = (old.create_revision, old.version) if old and old.version else (revision, 0)
        record = Record(value, revision, created, version + 1)
        return record, old, self.put(key, record)

    def delete(self, key: bytes, moved_bytes: int = 0) -> Held:
        self._heal(key)
        return self._store.delete(key, moved_bytes)

    def delete_many(self, olds: Mapping[bytes, Record], *, moved: bool) -> list[Held]:
        return [self.delete(key, len(old.value) if moved else 0) for key, old in olds.items()]

    def undo(self, key: bytes, held: Held) -> None:
        self._store.undo(key, held)


def _steps(operation: Mutation) -> Sequence[traits.Step]:
    """Its conditions and operations at every depth, or itself if it has none."""
    if isinstance(operation, Prepare) and operation.txn is not None:
        operation = operation.txn
    steps = traits.TRAITS[type(operation)].steps
    return [operation] if steps is None else steps(operation)


def _maintenance(decoded: DecodedWrite) -> list[Step]:
    return decoded.write.steps() if type(decoded.write) is Maintain else []


def _due_timers(decoded: DecodedWrite, plane: bytes) -> Iterator[tuple[bytes, int]]:
    for step in _maintenance(decoded):
        if isinstance(step, Expire if plane == TIMERS else ExpireLeases):
            yield from step.timers


def _detaches(decoded: DecodedWrite, key: bytes) -> bool:
    """Whether it asks for a plane's record only because it writes or deletes the key that the record belongs to."""
    user_key = without_plane(key)[KEYSPACE_PREFIX_BYTES:]
    steps = [step for one in decoded.operations if not isinstance(one, DeleteLeased) for step in _steps(one)]
    return key[:1] in (TIMERS, KEY_LEASES) and any(_covers(step, user_key) for step in steps)


def needs(operation: Mutation, key: bytes) -> bool:
    """Whether the operation, which has asked for this record, may depend on its contents in any branch.

    A key's timer and attachment count as part of it. What must never be refused needs nothing.
    """
    if isinstance(operation, Import):
        return True
    if key[:1] == LEASES and is_lease_key(key):
        return any(map(_uses_lease, _steps(operation)))
    if key[:1] in (LEASES, LEASE_TIMERS):
        return False
    return any(_reads(step, without_plane(key)[KEYSPACE_PREFIX_BYTES:]) for step in _steps(operation))


def _uses_lease(step: traits.Step) -> bool:
    return isinstance(step, GrantLease | RenewLease | LeasedPut | StandbyWrite) or (
        isinstance(step, Update) and step.lease != 0
    )


def _reads(step: traits.Step, key: bytes) -> bool:
    if isinstance(step, Update):
        return step.key == key and (step.previous or step.value is None or step.lease is None)
    if isinstance(step, KeptPut):
        return step.key == key
    if isinstance(step, Remove) and not step.previous:
        return False
    if isinstance(step, (Put, PutAll, Delete, DeleteRange, DeleteLeased, StandbyWrite, *TWO_PHASE)):
        return False
    return _covers(step, key)


def _covers(step: traits.Step, key: bytes) -> bool:
    return any(contains(one.start, one.end, key) for one in traits.footprint(step))


def notices_healing(state: ShardState, writes: Iterable[DecodedWrite], keys: Iterable[bytes]) -> bool:
    """Whether these writes may have another outcome once these lost records are healed than if they were intact.

    The differences are a key's version and create revision, and the end of the history. With that end the pins of cuts,
    under which changes of TTLs and leases take revisions.
    """
    user_keys = [without_plane(key)[KEYSPACE_PREFIX_BYTES:] for key in keys]
    has_cut = state.history is not None and any(pin.cut for pin in state.history.pins)
    for decoded in writes:
        if has_cut and any(isinstance(step, ExpireLeases) for step in _maintenance(decoded)):
            return True
        for step in [step for operation in decoded.operations for step in _steps(operation)]:
            if isinstance(step, Compare) and step.target in ("version", "create_revision"):
                if any(_covers(step, key) for key in user_keys):
                    return True
            elif (isinstance(step, Range) and step.revision) or (
                has_cut and isinstance(step, SetTtl | GrantLease | RevokeLease)
            ):
                return True
    return False

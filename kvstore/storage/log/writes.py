"""Applies log writes to LMDB, both in normal operation and during journal replay.

Invariant: writes applied in submission order give the same records, however they are divided into transactions.
Invariant: a sweep never deletes a live entry: it is completed before any write that could reuse its range.

Called by: journaled_env.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

import msgspec

from kvstore.storage import records
from kvstore.storage.inventory.blocks import END
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import NODE, LogKind, entry_keys, log_key, parse_log_key
from kvstore.storage.log.horizon import Horizon
from kvstore.storage.protocol import ReplicaIdentity

HORIZON_KEY = log_key(NODE, LogKind.HORIZON)
STEP_PUTS = 16  # puts between pacer checkpoints


class Sweep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A group's entries [low, high) that await background deletion."""

    low: int
    high: int
    then_start: bool  # the group was destroyed: delete its START record last

    def joined(self, other: Sweep | None) -> Sweep:
        if other is None:
            return self
        return Sweep(min(self.low, other.low), max(self.high, other.high), self.then_start or other.then_start)


class WriteHead(msgspec.Struct, array_like=True, gc=False):
    """One group's write without the entry data. This layout is stored in the journal."""

    group: int
    identity: ReplicaIdentity | None = None
    hard_state: tuple[int, int, int] | None = None
    start: tuple[int, int] | None = None  # the new START record
    stale: tuple[int, int] = (0, 0)  # entries to delete in the same transaction
    sweep: Sweep | None = None
    destroy: bool = False
    first: int = 0  # index of the first entry
    sizes: tuple[int, ...] = ()  # bytes of each entry's record
    horizon: Horizon | None = None  # the only change of the group NODE


class GroupWrite(msgspec.Struct, gc=False):
    """A write and its entry records.

    Thousands can be waiting for LMDB, so it uses tuples, which the garbage collector stops tracking.
    """

    head: WriteHead
    records: tuple[bytes, ...] = ()


def apply_all(
    txn: Writer,
    writes: Iterable[GroupWrite],
    sweeps: dict[int, Sweep],
    checkpoint: Callable[[], None],
) -> int:
    """Apply encoded writes, update `sweeps`, and return the number of entries written."""
    by_group: defaultdict[int, list[GroupWrite]] = defaultdict(list)
    for write in writes:
        by_group[write.head.group].append(write)
    if moves := by_group.pop(NODE, None):
        txn.put(HORIZON_KEY, records.encode_struct(HORIZON_KEY, moves[-1].head.horizon))
    count = 0
    for group, own in by_group.items():
        for write in _merge_appends(group, own):
            _apply(txn, write, sweeps, checkpoint)
            count += len(write.records)
            if write.head.sweep is not None:
                sweeps[group] = write.head.sweep.joined(sweeps.get(group))
            checkpoint()
    return count


def _merge_appends(group: int, writes: Iterable[GroupWrite]) -> Iterator[GroupWrite]:
    """Merge each run of writes that only append entries or set the hard state.

    The writes themselves stay unchanged, because a transaction is repeated when the map is full.
    """
    run = WriteHead(group)
    appended: list[bytes] = []
    for write in writes:
        head = write.head
        if not appended:
            run.first = head.first
        plain = not (head.identity or head.start or head.sweep or head.destroy) and head.stale[0] >= head.stale[1]
        if plain and (head.first == run.first + len(appended) or not write.records):
            appended += write.records
            run.hard_state = head.hard_state or run.hard_state
        else:
            yield GroupWrite(run, tuple(appended))
            yield write
            run, appended = WriteHead(group), []
    yield GroupWrite(run, tuple(appended))


def _apply(txn: Writer, write: GroupWrite, sweeps: dict[int, Sweep], checkpoint: Callable[[], None]) -> None:
    head = write.head
    group = head.group
    pending = sweeps.get(group)
    if pending is not None and _must_finish(pending, write):
        _finish_sweep(txn, group, sweeps, checkpoint)
    if head.identity is not None:
        key = log_key(group, LogKind.REPLICA_IDENTITY)
        txn.put(key, records.encode_struct(key, head.identity))
    _delete_entries(txn, group, *head.stale, checkpoint)
    if head.start is not None:
        key = log_key(group, LogKind.START)
        txn.put(key, records.encode_struct(key, head.start))
    if head.destroy:
        txn.delete(log_key(group, LogKind.HARD_STATE))
        return
    keys, raws = iter(entry_keys(group, head.first, head.first + len(write.records))), iter(write.records)
    while some := list(islice(keys, STEP_PUTS)):
        txn.put_sealed(some, list(islice(raws, STEP_PUTS)))
        checkpoint()
    if head.hard_state is not None:
        key = log_key(group, LogKind.HARD_STATE)
        txn.put(key, records.encode_struct(key, head.hard_state))


def _must_finish(pending: Sweep, write: GroupWrite) -> bool:
    """Whether the write could make the log begin inside the pending sweep."""
    head = write.head
    if pending.then_start:
        return head.start is not None or bool(write.records) or head.hard_state is not None
    return head.start is not None and head.start[0] + 1 < pending.high


def _delete_entries(txn: Writer, group: int, low: int, high: int, checkpoint: Callable[[], None]) -> None:
    for number, key in enumerate(entry_keys(group, low, high), 1):
        txn.delete(key)
        if not number % STEP_PUTS:
            checkpoint()


def _finish_sweep(txn: Writer, group: int, sweeps: dict[int, Sweep], checkpoint: Callable[[], None]) -> None:
    sweep = sweeps.pop(group)
    _delete_entries(txn, group, sweep.low, sweep.high, checkpoint)
    if sweep.then_start:
        txn.delete(log_key(group, LogKind.START))


def sweep_some(txn: Writer, sweeps: dict[int, Sweep], count: int, checkpoint: Callable[[], None]) -> None:
    """Delete up to `count` garbage entries."""
    for group in list(sweeps):
        sweep = sweeps[group]
        if sweep.high - sweep.low <= count:
            count -= sweep.high - sweep.low
            _finish_sweep(txn, group, sweeps, checkpoint)
            checkpoint()
        else:
            _delete_entries(txn, group, sweep.low, sweep.low + count, checkpoint)
            sweeps[group] = Sweep(sweep.low + count, sweep.high, sweep.then_start)
            return


def entry_bounds(group: int, low: int, high: int = (1 << 64) - 1) -> tuple[bytes, bytes]:
    """The range of keys of the entries [low, high)."""
    return log_key(group, LogKind.ENTRY, low), log_key(group, LogKind.ENTRY, high)


def is_destroyed(start: int, term: int) -> bool:
    """Whether START marks a destroyed group that is not fully swept. No real entry has term 0."""
    return start > 0 and term == 0


def garbage_of(txn: Reader, group: int) -> Sweep | None:
    """Derive the group's unfinished sweep from its stored records.

    A corrupt START yields None; opening the group reports the corruption. Raises DamagedRecord if it is missing.
    """
    key = log_key(group, LogKind.START)
    raw = txn.get(key)
    if raw is None or not records.is_sound(key, raw):
        return None
    start, term = records.decode_struct(key, raw, tuple[int, int])
    first = next((parse_log_key(key)[2] for key, _ in txn.listed(*entry_bounds(group, 0))), start + 1)
    if is_destroyed(start, term):
        return Sweep(first, start + 1, then_start=True)
    return Sweep(first, start + 1, then_start=False) if first <= start else None


def group_numbers(txn: Reader) -> Iterator[int]:
    """Every group with anything stored. Raises DamagedRecord."""
    group = NODE
    while (key := txn.first_key(log_key(group + 1, LogKind(1)), END)) is not None:
        group, _, _ = parse_log_key(key)
        yield group


def destroyed_groups(txn: Reader) -> dict[int, Sweep]:
    """The unfinished sweeps of destroyed groups, which resume without the group being opened."""
    sweeps = ((group, garbage_of(txn, group)) for group in group_numbers(txn))
    return {group: sweep for group, sweep in sweeps if sweep is not None and sweep.then_start}

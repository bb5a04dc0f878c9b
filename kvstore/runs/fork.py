"""Starts a new run whose journal is that of another, up to a chosen step.

A fork that does not fit one transaction is first stored as a run that is being deleted. Nobody lists or executes that,
and retention removes it if its creator dies.

Invariant: the source is only read. The transaction that starts the fork requires the source's record to be unchanged,
           and the journal of a finished or paused run changes only on the way to another record.
Invariant: a fork has a wake key. Without one, a worker takes a run that was never claimed to have no journal.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import KIB
from kvstore.operations import Put, TxnOperation
from kvstore.runs import control
from kvstore.runs.errors import RolledBack, RunConflict
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Entry, Run, encode
from kvstore.runs.retry import BATCH_OPERATIONS, Branches, cleanup_of
from kvstore.runs.rules import GUARD, rules_of
from kvstore.runs.store import Contents, Store, find, require, scan
from kvstore.runs.ticks import tick_id, tick_of
from kvstore.runs.transitions import Stored, Transition, create, move, new_run, with_status

BATCH_BYTES = 512 * KIB
STAGED_MS = 3_600_000  # after which retention deletes a fork that was never completed
POSITIONS_SHOWN_MAX = 10
_STEPS = ("step", "child")
_CALLS = (*_STEPS, "now", "sleep", "signal")  # any other entry that has an order ends the code or follows its end


class Fork(NamedTuple):
    """What the caller chooses."""

    source: str
    from_step: str | int
    id: str
    version: int | None = None  # None = the source's
    force: bool = False


def default_id(source: str, unique: str) -> str:
    """A scheduled run's tick is part of its id, and the code of its fork must see the same one."""
    tick = tick_of(source)
    return unique if tick is None else tick_id(unique, int(tick.timestamp()))


async def start(store: Store, fork: Fork, *, nonce: str, now: int, trace: str = "") -> bool:
    """Return False if the id already belongs to a fork of this source. Raises Invalid, RunNotFound or RunConflict."""
    _check(fork)
    if await _exists(store, fork, now):
        return False
    source = await require(store, fork.source)
    if (status := source.run.status) not in FINISHED and status != "paused":
        raise RunConflict(f"run {fork.source!r} is {status}: only a finished or paused run can be forked")
    keys = RunKeys(fork.source)
    contents = Contents.of(keys, [item async for item in scan(store, keys.prefix, end=keys.chunks)])
    kept = kept_entries(source.run, contents, fork)
    if not fork.force:
        await _require_children_finished(store, contents)
    run = replace(_new_run(source.run, contents, fork, nonce, now), trace=trace)
    batches = list(_batches(RunKeys(fork.id), kept, contents))
    arguments, unchanged = contents.input or b"", Transition([source.unchanged()], [])
    if len(batches) == 1:
        plans = [unchanged | create(run, arguments) | Transition([], batches[0])]
    else:
        staged = with_status(run, "cancelled", now, deleting=True, expires_at=now + STAGED_MS)
        own = Transition([Stored(staged, encode(staged)).unchanged()], [])
        plans = [create(staged, arguments), *(own | Transition([], batch) for batch in batches)]
        plans[-1] = unchanged | plans[-1] | Transition([], move(staged, run))
    for plan in plans:
        if (await store.txn(*plan, [])).failed is not None:
            if (other := await find(store, fork.id)) and not other.run.deleting and await _exists(store, fork, now):
                return False
            raise Unavailable(f"run {fork.source!r} or the id {fork.id!r} changed while it was forked: fork it again")
    return True


def kept_entries(source: Run, contents: Contents, fork: Fork) -> list[Entry]:
    """The outcomes that the code had seen before the step's, and the later results of independent parallel steps.

    A later timer or signal is left out, or it would reach the code before the step that it had lost against.
    """
    journal = list(contents.journal.values())
    step = _chosen(source, journal, fork.from_step)
    seen = sorted((entry for entry in journal if entry.order), key=lambda entry: entry.order)
    end = next((entry.order for entry in seen if entry.kind not in _CALLS), math.inf)
    if max(step.order, step.after) >= end:
        raise RunConflict(f"run {source.id!r} was already ending at {step.name!r}: choose an earlier step")
    # What the code saw after a step that it gave up may have been the reason, and would end that step again.
    cut = step.order or (end if step.status == "waiting" else step.after + 1)
    kept, branches = [entry for entry in seen if entry.order < cut], Branches(cut, step.position)
    for entry in seen[len(kept) :] if step.order else ():
        result = entry.kind in (*_STEPS, "now") and entry.status == "completed"
        if result and entry is not step and branches.is_independent(entry):
            branches.keep(entry)
            kept.append(entry)
    # A parallel child may have completed although the code never saw that. The fork gets its message instead.
    completed = {one.id for one in contents.inbox if (one.kind, one.name) == ("child", "completed")}
    unseen = [entry for entry in journal if step.order and not entry.order and entry.position in completed]
    kept += [replace(entry, status="waiting", finished_at=None) for entry in unseen if branches.is_independent(entry)]
    rolled_back = any(one.kind == "compensation" for one in journal) or cleanup_of(source, journal)
    if rolled_back and not fork.force and any(entry.kind in _STEPS for entry in kept):
        raise RolledBack(
            f"run {source.id!r} ran compensations or cleanup, which may have undone the steps whose results the fork "
            "would keep: fork from its first step, or force the fork"
        )
    # Arguments may differ in the fork, if only by its id.
    return [one for one in journal if one.kind in ("patch", GUARD)] + [replace(one, arguments=0) for one in kept]


async def _require_children_finished(store: Store, contents: Contents) -> None:
    """The fork would start a second child for the work of one that has no outcome yet."""
    reported = {one.id for one in contents.inbox if one.kind == "child"}
    for entry in contents.journal.values():
        unreported = entry.kind == "child" and not entry.order and entry.position not in reported
        if unreported and (child := await find(store, entry.ref)) and child.run.status not in FINISHED:
            raise RunConflict(f"child run {entry.ref!r} is still {child.run.status}: let it end, or force the fork")


def _chosen(source: Run, journal: list[Entry], wanted: str | int) -> Entry:
    steps = [entry for entry in journal if entry.kind in _STEPS]
    found = [one for one in steps if one.name == wanted] or [one for one in steps if one.position == str(wanted)]
    if not found:
        raise Invalid(f"run {source.id!r} has recorded no step or child with the name or position {wanted!r:.60}")
    if len(found) > 1:
        first = sorted(found, key=lambda entry: (entry.started_at, entry.order))[:POSITIONS_SHOWN_MAX]
        positions = ", ".join(entry.position for entry in first) + (", ..." if len(first) < len(found) else "")
        raise Invalid(f"run {source.id!r} called {wanted!r} {len(found)} times: choose a position ({positions})")
    return found[0]


def _check(fork: Fork) -> None:
    RunKeys(fork.source), RunKeys(fork.id)
    if type(fork.from_step) not in (str, int):
        raise Invalid(f"from_step must be a step's name or position, not {fork.from_step!r:.60}")
    if fork.version is not None and (type(fork.version) is not int or not 0 <= fork.version < 2**63):
        raise Invalid(f"the version must be a non-negative integer, not {fork.version!r:.60}")
    if tick_of(fork.id) != tick_of(fork.source):
        ending = f"end in {default_id(fork.source, '')}" if tick_of(fork.source) else "not end in a time"
        raise Invalid(f"the fork's id must {ending}, like its source's, since that is the run's scheduled time")


async def _exists(store: Store, fork: Fork, now: int) -> bool:
    """It deletes what an interrupted call has left, and raises RunConflict if another run has the id."""
    if (stored := await find(store, fork.id)) is None:
        return False
    if stored.run.forked_from != fork.source:
        raise RunConflict(f"the id {fork.id!r} belongs to a run that is not a fork of {fork.source!r}")
    if stored.run.deleting:  # the time keeps this from deleting a fork that another caller has just completed
        await control.delete(store, fork.id, now=stored.run.expires_at or now, expired_only=True)
    return not stored.run.deleting


def _new_run(source: Run, contents: Contents, fork: Fork, nonce: str, now: int) -> Run:
    version = source.version if fork.version is None else fork.version
    run = new_run(fork.id, source.name, nonce=nonce, now=now, version=version, rules=rules_of(source, contents.journal))
    # As in a retry, the code's clock goes on from the same beginning, and the timeout starts again.
    began = max(source.continued_at or source.created_at, source.timeout_from or 0)
    inherited = {"tags": source.tags, "priority": source.priority, "noted": source.noted}
    run = replace(run, origin=source.origin, module=source.module)
    return replace(run, forked_from=source.id, continued_at=began, retried_at=now, **inherited)


def _batches(keys: RunKeys, entries: list[Entry], contents: Contents) -> Iterator[list[TxnOperation]]:
    """Signals are read in order of revision and then of key, so one with a lower key begins another transaction."""
    puts = [Put(0, keys.entry(entry.position), encode(entry)) for entry in entries]
    awaited = {entry.position for entry in entries if entry.status == "waiting"}
    puts += [
        Put(0, keys.child(one.id), encode(one)) for one in contents.inbox if one.kind == "child" and one.id in awaited
    ]
    signals = (replace(one, error=None) for one in contents.inbox if one.kind == "signal")
    puts += [Put(0, keys.signal(signal.id), encode(signal)) for signal in signals]
    batch: list[TxnOperation] = []
    size, last = 0, b""
    for put in puts:
        overtakes = put.key < last and last.startswith(keys.inbox)
        if len(batch) == BATCH_OPERATIONS or size >= BATCH_BYTES or overtakes:
            yield batch
            batch, size = [], 0
        batch.append(put)
        size, last = size + len(put.value), put.key
    yield [*batch, Put(0, keys.wake, b"")]

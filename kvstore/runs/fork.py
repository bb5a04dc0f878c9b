"""Starts a new run whose journal is that of another, up to a chosen step.

A fork that does not fit one transaction is first stored as a run that is being deleted. Nobody lists or executes that,
and retention removes it if its creator dies.

Invariant: the transaction that starts the fork requires the source's record to be unchanged, and the journal of a
           finished or paused run changes only on the way to another record.
Invariant: a compensation belongs to one run. That transaction ends a paused source whose rollback has not begun, and
           the fork takes its compensations over. Any other fork only inherits them, and never runs them.
Invariant: a fork has a wake key. Without one, a worker takes a run that was never claimed to have no journal.
"""

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import KIB
from kvstore.operations import Put, TxnOperation
from kvstore.runs import control
from kvstore.runs.errors import RolledBack, RunConflict
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Entry, Failure, Message, Run, encode
from kvstore.runs.retry import BATCH_OPERATIONS, Branches, cleanup_of
from kvstore.runs.rules import DECISIONS, RELEASE, guard, rules_of
from kvstore.runs.store import Contents, Store, find, require, same, scan
from kvstore.runs.ticks import tick_id, tick_of
from kvstore.runs.transitions import Stored, Transition, create, deliver, move, new_run, with_status

BATCH_BYTES = 512 * KIB
STAGED_MS = 3_600_000  # after which retention deletes a fork that was never completed
POSITIONS_SHOWN_MAX = 10
REPLACED = "Forked"  # the type of the error of a source that its fork has ended
_INHERITED = "inherited"  # the position of the patch whose value is that of `inherited_outcomes`
_STEPS = ("step", "child")
_CALLS = (*_STEPS, "now", "sleep", "signal")  # any other entry that has an order ends the code or follows its end


class Fork(NamedTuple):
    """What the caller chooses."""

    source: str
    from_step: str | int
    id: str
    version: int | None = None  # None = the source's
    force: bool = False
    created_at: int | None = None  # of the source; None = whichever has its id


def default_id(source: str, unique: str) -> str:
    """A scheduled run's tick is part of its id, and the code of its fork must see the same one."""
    tick = tick_of(source)
    return unique if tick is None else tick_id(unique, int(tick.timestamp()))


def inherited_outcomes(journal: Mapping[str, Entry]) -> int:
    """The order of the last outcome of another run, or 0. That run owns what the code registers before the next one."""
    entry = journal.get(_INHERITED)
    return msgpack.decode(entry.value, type=int) if entry and entry.value else 0


async def start(store: Store, fork: Fork, *, nonce: str, now: int, trace: str = "") -> bool:
    """Return False if the id already belongs to a fork of this source. Raises Invalid, RunNotFound or RunConflict."""
    _check(fork)
    if await _exists(store, fork, now):
        return False
    source = await require(store, fork.source)
    same(source.run, fork.created_at)
    if source.run.error == _replaced_by(fork.id):
        return False
    _check_status(source.run, fork)
    keys = RunKeys(fork.source)
    contents = Contents.of(keys, [item async for item in scan(store, keys.prefix, end=keys.chunks)])
    kept = kept_entries(source.run, contents, fork)
    if not fork.force:
        await _require_children_finished(store, contents)
        _require_no_doubt(source.run, contents, kept)
        _require_no_second_effect(source.run, contents, kept, fork)
        if source.run.status == "paused":
            _require_replaceable(source.run, contents, kept)
    run = replace(_new_run(source.run, contents, fork, nonce, now), trace=trace)
    arguments, of_source = contents.input or b"", Transition([source.unchanged()], [])
    if source.run.status == "paused" and not _has_compensated(contents):
        of_source |= await _end(store, source.run, fork, now)
        kept += _inheritance(run, kept, inherited_outcomes(contents.journal))
        run = replace(run, claims=1, clean_claim=1)  # so that even an early cancellation goes to a worker, to be undone
    else:
        kept += _inheritance(run, kept, math.inf)
        if source.run.status == "failed" and not source.run.forked_to:
            of_source |= Transition([], move(source.run, replace(source.run, forked_to=fork.id)))
    batches = list(_batches(RunKeys(fork.id), kept, contents))
    if len(batches) == 1:
        plans = [of_source | create(run, arguments) | Transition([], batches[0])]
    else:
        staged = with_status(run, "cancelled", now, deleting=True, expires_at=now + STAGED_MS)
        own = Transition([Stored(staged, encode(staged)).unchanged()], [])
        plans = [create(staged, arguments), *(own | Transition([], batch) for batch in batches)]
        plans[-1] = of_source | plans[-1] | Transition([], move(staged, run))
    for plan in plans:
        if (await store.txn(*plan, [])).failed is not None:
            if (other := await find(store, fork.id)) and not other.run.deleting and await _exists(store, fork, now):
                return False
            if changed := await find(store, fork.source):
                _check_status(changed.run, fork)
            raise Unavailable(f"run {fork.source!r} or the id {fork.id!r} changed while it was forked: fork it again")
    return True


def kept_entries(source: Run, contents: Contents, fork: Fork) -> list[Entry]:
    """The outcomes that the code had seen before the step's, and the later results of independent parallel steps.

    A later timer or signal is left out, or it would reach the code before the step that it had lost against.
    """
    journal = list(contents.journal.values())
    step = _chosen(source, journal, fork.from_step)
    if step.asked:  # the code had given it up before its outcome
        step = replace(step, order=0)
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
    rolled_back = _has_compensated(contents) or cleanup_of(source, journal)
    if rolled_back and not fork.force and any(entry.kind in _STEPS for entry in kept):
        raise RolledBack(
            f"run {source.id!r} ran compensations or cleanup, which may have undone the steps whose results the fork "
            "would keep: fork from its first step, or force the fork"
        )
    decisions = [one for one in journal if one.kind in DECISIONS and one.position != _INHERITED]
    if RELEASE not in contents.journal:  # no cancelled call was awaited, and a guard of the fork must not change that
        kept = [replace(one, awaits=False) for one in kept]
    # Arguments may differ in the fork, if only by its id.
    return decisions + [replace(one, arguments=0, sealed_arguments=b"") for one in kept]


def _inheritance(run: Run, kept: list[Entry], until: float) -> list[Entry]:
    """Marks the kept outcomes up to the order `until` as another run's. Without a step, they have nothing to undo."""
    if not until or not any(entry.kind in _STEPS and entry.order <= until for entry in kept):
        return []
    # The children whose messages are copied give the fork its first new outcomes.
    last = max(entry.order for entry in kept) + sum(entry.status == "waiting" for entry in kept)
    time, value = run.created_at, msgpack.encode(min(last, until))
    entries = [Entry(_INHERITED, "patch", "inherited outcomes", "completed", time, time, value=value)]
    if not any(entry.kind == RELEASE for entry in kept):
        entries.append(guard("the fork must not run the compensations of its source"))
    return [replace(entry, rules=run.rules) for entry in entries]


def _has_compensated(contents: Contents) -> bool:
    return any(entry.kind == "compensation" for entry in contents.journal.values())


def _replaced_by(fork_id: str) -> Failure:
    return Failure(REPLACED, f"the fork {fork_id!r} has taken over its work and its compensations")


async def _end(store: Store, source: Run, fork: Fork, now: int) -> Transition:
    """It never expires, since only workers know its retention. It leaves its parent, whose retry would revive it."""
    error = _replaced_by(fork.id)
    plan = Transition([], move(source, with_status(source, "cancelled", now, error=error, parent=None)))
    parent = await find(store, source.parent.id) if source.parent else None
    if parent and source.parent and parent.run.nonce == source.parent.nonce and not parent.run.deleting:
        plan |= deliver(parent, Message("child", now, source.parent.position, "cancelled", error=error))
    return plan


def _check_status(source: Run, fork: Fork) -> None:
    if source.status not in FINISHED and source.status != "paused":
        raise RunConflict(f"run {source.id!r} is {source.status}: only a finished or paused run can be forked")
    if source.status == "cancelled" and source.error and source.error.type == REPLACED and not fork.force:
        raise RunConflict(f"run {source.id!r} has ended, and {source.error.message}: fork that run, or force the fork")


def _require_replaceable(source: Run, contents: Contents, kept: list[Entry]) -> None:
    """The fork ends its paused source, so nobody would ever undo work that the fork does not know."""
    positions = {entry.position for entry in kept}
    children = {one.id for one in contents.inbox if (one.kind, one.name) == ("child", "completed")}
    read = {entry.ref for entry in contents.journal.values() if entry.kind == "signal"}
    discarded = (
        entry
        for entry in contents.journal.values()
        if entry.kind in _STEPS
        and entry.position not in positions
        and (entry.status == "completed" or entry.position in children)
    )
    if _has_compensated(contents):
        problem = "is paused in its rollback"
    elif source.parent is not None:
        problem = f"is a child of {source.parent.id!r}, which would not get the fork's result"
    elif entry := next(discarded, None):
        problem = f"has completed {entry.kind} {entry.name!r}, which the fork would neither keep nor undo"
    elif signal := next((one for one in contents.inbox if one.kind == "signal" and one.id not in read), None):
        problem = f"has accepted the signal {signal.name!r}, which the fork would not get"
    elif source.error and source.error.type in ("WorkerCrashed", "RunStuck"):
        problem = "may have been interrupted in a step or a compensation, which the fork would not know"
    else:
        return
    raise RunConflict(f"run {source.id!r} {problem}: retry or cancel it, or force the fork")


def _require_no_doubt(source: Run, contents: Contents, kept: list[Entry]) -> None:
    """A service could not tell that the fork's call repeats one whose answer was lost."""
    if source.status != "paused" and not (source.status == "failed" and source.in_doubt):
        return
    positions = {entry.position for entry in kept}
    for entry in contents.journal.values():
        if entry.in_doubt and entry.status != "completed" and entry.position not in positions:
            raise RunConflict(
                f"{entry.kind} {entry.name!r} of run {source.id!r} may have acted, and the fork would repeat it with "
                "a new idempotency key: retry the run if it was not rolled back, or check the step and force the fork"
            )


def _require_no_second_effect(source: Run, contents: Contents, kept: list[Entry], fork: Fork) -> None:
    """A step that has a compensation has an effect. Its caller has asked only for the chosen step's to be repeated."""
    journal = list(contents.journal.values())
    positions = {entry.position for entry in (*kept, _chosen(source, journal, fork.from_step))}
    for entry in sorted(journal, key=lambda entry: -entry.order):  # a compensation follows the latest of them
        is_repeated = entry.kind in _STEPS and entry.status == "completed" and entry.position not in positions
        if is_repeated and entry.order < source.undoable_before:
            raise RunConflict(
                f"the fork would also repeat {entry.kind} {entry.name!r}, whose effect in run {source.id!r} has not "
                "been undone: choose a later step, or force the fork"
            )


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
    run = replace(run, origin=source.origin, module=source.module, pinned=source.pinned and version == source.version)
    return replace(run, forked_from=source.id, continued_at=began, retried_at=now, **inherited)


def _batches(keys: RunKeys, entries: list[Entry], contents: Contents) -> Iterator[list[TxnOperation]]:
    """Any signal that the entries have not read may have answered a step that runs again, and is left out."""
    puts = [Put(0, keys.entry(entry.position), encode(entry)) for entry in entries]
    awaited = {entry.position for entry in entries if entry.status == "waiting"}
    puts += [
        Put(0, keys.child(one.id), encode(one)) for one in contents.inbox if one.kind == "child" and one.id in awaited
    ]
    read = {entry.ref for entry in entries if entry.kind == "signal"}
    puts += [
        Put(0, keys.signal(one.id), encode(one)) for one in contents.inbox if one.kind == "signal" and one.id in read
    ]
    batch: list[TxnOperation] = []
    size = 0
    for put in puts:
        if len(batch) == BATCH_OPERATIONS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(put)
        size += len(put.value)
    yield [*batch, Put(0, keys.wake, b"")]

"""Plans the retry of a run, by rewinding its journal to just before the failure.

Invariant: unless forced, a retry discards no completed step. Steps that completed because of the failure, such as those
           of an `except` block, may have undone earlier work, so the retry is refused instead.
Invariant: the entry that failed the run changes last, together with the record. An interrupted retry can be repeated.
"""

import math

from msgspec.structs import replace

from kvstore.base.errors import TooLarge
from kvstore.operations import Delete, Put, TxnOperation
from kvstore.runs.errors import RolledBack, RunConflict
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Entry, Run, decode, encode
from kvstore.runs.rules import DECISIONS
from kvstore.runs.store import Store, find, scan
from kvstore.runs.transitions import Stored, Transition, move, with_status

DEPTH_MAX = 100
BATCH_OPERATIONS = 500
OWN_CODE = "code"  # the position of an error that came from no entry. A number after it is the last order before it
ROLLBACK = "rollback"  # the position of an error that names a compensation which was not started
MISSING_COMPENSATION = "MissingCompensation"  # the type of the error of a run that has paused before its rollback
_INTERRUPTIONS = ("cancel", "timeout", "unwind", "abandon")


class Branches:
    """Finds the calls that did not depend on the outcome that has the order `cut` and the position `origin`."""

    def __init__(self, cut: float, origin: str) -> None:
        self._cut = cut
        self._origin = origin
        self._tasks: dict[int, str] = {}  # of the later outcomes that remain, by order

    def is_independent(self, entry: Entry) -> bool:
        """It was called earlier, or by a parallel branch that continued from an outcome of its own that remains."""
        task = self._tasks.get(entry.after)
        own = task and entry.position.startswith(task) and not self._origin.startswith(task)
        return entry.after < self._cut or bool(own)

    def keep(self, entry: Entry) -> None:
        if not entry.asked:  # otherwise its branch went on to its cleanup
            self._tasks[entry.order] = entry.position[: entry.position.rfind(".") + 1]


async def plan_retry(store: Store, stored: Stored, now: int, *, force: bool, depth: int = 0) -> list[Transition]:
    """The transactions to commit, in order. Raises RunConflict."""
    run, keys = stored.run, RunKeys(stored.run.id)
    if run.forked_to and not force:
        raise RunConflict(
            f"run {run.id!r} was continued by its fork {run.forked_to!r}, whose steps a retry would repeat: "
            "retry the fork, or force the retry"
        )
    pending = with_status(run, "pending", now, due_at=now, retries=run.retries + 1, retried_at=now, crashes=0)
    resumed = run.status == "paused" and not run.waiting_for  # one that was paused at a gate returns there
    pending, guard = replace(pending, resumed=resumed, forked_to=""), Transition([stored.unchanged()], [])
    last = Transition([], move(run, pending))
    if run.status == "paused" and not (run.error and run.error.position):  # its code did not end
        return [guard | last]
    journal = [decode(Entry, item.value) async for item in scan(store, keys.journal)]
    journal.sort(key=lambda entry: entry.order or math.inf)
    compensations = [entry for entry in journal if entry.kind == "compensation"]
    rolling_back = compensations or (run.error is not None and run.error.position == ROLLBACK)
    if rolling_back and force:
        last = Transition([], move(run, replace(pending, uses_copies=True)))
    reopening = [Delete(0, keys.cancel)] if depth else []  # the parent's failure may have cancelled this child
    last.then.extend(reopening)
    if rolling_back:
        failed = [entry for entry in compensations if entry.status != "completed"]
        if not failed and run.status != "paused":
            raise RolledBack(f"run {run.id!r} was rolled back by its compensations: start a new run instead")
        return _batches(guard, [Delete(0, keys.entry(entry.position)) for entry in failed], last)
    again, consequences = _rewind(run, journal)
    effects = _effects(consequences)
    if run.status == "paused":  # nothing was unwound, so the other waits keep their deadlines
        again = [entry for entry in again if entry.status != "waiting"]
        if effects and not force and _was_handled(run, journal):
            return [guard | last]  # the code handled the failed call, and the exception is its own
    if effects and not force:
        raise RunConflict(
            f"run {run.id!r} ran {effects[0].kind} {effects[0].name!r} after its failure, which may have undone "
            "earlier steps: start a new run, or force the retry, which discards such later results"
        )
    if (run.status == "paused" or depth) and any(entry.in_doubt and entry.kind == "step" for entry in again):
        # Its next attempts may not settle the doubt. The worker keeps that for a step that it takes to be interrupted.
        last.then[:] = [*move(run, replace(pending, clean_claim=run.claims - 1)), *reopening]
    plans: list[Transition] = []
    writes: list[TxnOperation] = []
    for index, entry in enumerate(again + consequences):
        writes.append(Delete(0, keys.entry(entry.position)))
        if entry.kind == "child" and entry.ref:
            steps, continues = await _plan_child(store, run, entry, now, force, depth, wanted=index < len(again))
            plans += [guard | step for step in steps]
            if continues:
                waiting = replace(entry, status="waiting", order=0, finished_at=None, error=None, asked=False)
                writes[-1] = Put(0, keys.entry(entry.position), encode(waiting))
    return plans + _batches(guard, writes, last)


def cleanup_of(run: Run, journal: list[Entry]) -> list[Entry]:
    """The steps and children that ran because the run failed or was cancelled. They may have undone earlier ones."""
    return _effects(_rewind(run, sorted(journal, key=lambda entry: entry.order or math.inf))[1])


def _effects(entries: list[Entry]) -> list[Entry]:
    return [
        one for one in entries if (one.kind == "child" and one.ref) or (one.kind, one.status) == ("step", "completed")
    ]


def _was_handled(run: Run, journal: list[Entry]) -> bool:
    """Whether the run's error followed that of a call, rather than being it."""
    assert run.error is not None
    origin = next((entry for entry in journal if entry.position == run.error.position), None)
    reraised = ("RunFailed", "RunCancelled", MISSING_COMPENSATION, origin and origin.error and origin.error.type)
    return origin is not None and run.error.type not in reraised


def _rewind(run: Run, journal: list[Entry]) -> tuple[list[Entry], list[Entry]]:
    """The calls to make again, starting with the failed one, and the calls that may have depended on the failure."""
    origin = "cancel" if run.status == "cancelled" else run.error.position if run.error else ""
    delivered, kept = [entry for entry in journal if entry.order], 0
    if first := next((entry for entry in delivered if entry.position in (origin, "unwind")), None):
        cut, time = first.order, first.finished_at
    elif (seen := origin.removeprefix(f"{OWN_CODE} ")) != origin:  # other outcomes arrived while a bug left the code
        cut = int(seen)
        kept, time = cut, next((entry.finished_at for entry in delivered if entry.order == cut), 0)
    else:  # the workflow's own code raised
        cut, time = (delivered[-1].order + 1, delivered[-1].finished_at) if delivered else (1, 0)
    handled = {entry.after for entry in journal}
    branches = Branches(cut, origin)
    again: list[Entry] = []
    consequences: list[Entry] = []
    for entry in journal:
        if entry.kind in DECISIONS or 0 < entry.order < max(cut, kept + 1):
            continue
        if not branches.is_independent(entry):
            consequences.append(entry)
        elif entry is first or entry.kind in _INTERRUPTIONS:
            again.append(entry)
        elif not entry.order:
            if (entry.finished_at or math.inf) >= (time or 0):  # otherwise the code had given it up before
                again.append(entry)
        elif entry.status == "completed" or (entry.order in handled and not entry.asked):
            branches.keep(entry)
        else:
            again.append(entry)
    return again, consequences


async def _plan_child(
    store: Store, parent: Run, entry: Entry, now: int, force: bool, depth: int, *, wanted: bool
) -> tuple[list[Transition], bool]:
    """The transactions, and whether the child continues. If it does not, the parent's code starts a new one."""
    forget = Transition([], [Delete(0, RunKeys(parent.id).child(entry.position))])
    stored = await find(store, entry.ref)
    if stored is None or stored.run.deleting or not stored.run.parent or stored.run.parent.nonce != parent.nonce:
        if not force:
            raise RunConflict(f"child run {entry.ref!r} no longer exists: force the retry to start a new child")
        return [forget], False
    child = stored.run
    forget.conditions.append(stored.unchanged())
    if child.status not in FINISHED:
        if not wanted or await store.get_record(RunKeys(child.id).cancel):
            raise RunConflict(f"child run {child.id!r} is still {child.status}: retry when it has ended")
        return [forget], True
    if wanted and child.status == "completed":
        return [], True
    if depth == DEPTH_MAX:
        raise TooLarge(f"a retry covers {DEPTH_MAX} levels of children: retry run {child.id!r} first")
    if wanted:
        try:
            return [forget, *await plan_retry(store, stored, now, force=force, depth=depth + 1)], True
        except RolledBack:
            if not force:
                message = f"child run {child.id!r} was rolled back: force the retry to start a new child"
                if child.in_doubt:
                    message += ". First check its last step, which may have acted: that would get a new idempotency key"
                raise RunConflict(message) from None
    # Detach the old child, so that it can never report in place of the new one.
    return [forget | Transition([], move(child, replace(child, parent=None)))], False


def _batches(guard: Transition, writes: list[TxnOperation], last: Transition) -> list[Transition]:
    """Apply the writes in reverse order, in as few transactions as fit."""
    plans = [Transition([], writes[at : at + BATCH_OPERATIONS]) for at in range(0, len(writes) or 1, BATCH_OPERATIONS)]
    plans[0] |= last
    return [guard | plan for plan in reversed(plans)]

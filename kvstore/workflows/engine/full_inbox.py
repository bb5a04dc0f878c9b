"""Pauses a run that waits for a signal, although it has received as many as one generation may.

Invariant: a run that a timer or a child can wake may yet finish or continue as new. It is paused only once a sender has
           been refused, and it is still waiting GRACE_MS after both that and the last signal that it read.
Invariant: the pause removes the entries of the waits, so that corrected code can continue as new in their place.
"""

from collections.abc import Collection

from kvstore.client import Delete
from kvstore.runs import transitions
from kvstore.runs.limits import SIGNALS_MAX
from kvstore.runs.records import Diagnosis, Failure, Refusal, Run, decode
from kvstore.runs.transitions import Transition
from kvstore.workflows.engine.journal import BATCH_ENTRIES_MAX, Journal
from kvstore.workflows.engine.replay import WorkflowCall

GRACE_MS = 15 * 60_000

FAILURE = Failure(
    "TooManySignals",
    Diagnosis(
        f"the run waits for a signal, but has reached the limit of {SIGNALS_MAX} signals. "
        "Let its code read them and call continue_as_new instead, and then retry the run; or cancel it"
    ),
)


async def deadline(journal: Journal, waits: Collection[WorkflowCall], *, has_timer: bool) -> int | None:
    """For a run that is about to suspend: from when it must pause instead, if ever."""
    if journal.signal_count < SIGNALS_MAX or not any(call.kind == "signal" for call in waits):
        return None
    run, keys = journal.run, journal.keys
    count = await journal.persist(lambda: journal.kv.get_record(keys.signals))
    if count is None or count.version < SIGNALS_MAX + run.signals_read:  # a fork's inherited signals do not count
        return None
    if not has_timer and all(call.kind == "signal" for call in waits):
        return 0
    stored = await journal.persist(lambda: journal.kv.get(keys.refused))
    if stored is None or not (refusal := decode(Refusal, stored)).concerns(run):
        return None
    read = (entry.finished_at or 0 for entry in journal.entries.values() if entry.kind == "signal" and entry.ref)
    return max([refusal.time, *read]) + GRACE_MS


async def pause(journal: Journal, run: Run, waits: Collection[WorkflowCall]) -> Transition:
    """The plan for `Journal.leave`. It fails if a message has arrived, which may be a cancellation."""
    await journal.flush()
    entries = [journal.keys.entry(call.position) for call in waits if call.kind == "signal"][:BATCH_ENTRIES_MAX]
    forget = Transition([transitions.no_message_since(run, journal.wake)], [Delete(0, key) for key in entries])
    return transitions.pause(run, journal.now(), FAILURE) | forget

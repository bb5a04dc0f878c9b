"""Sets aside the signals whose values do not fit the type that a run waits for.

Invariant: a rejection marks the signal's own record and adds no call to the journal, so a replay never sees it.
Invariant: only a fault of the value rejects a signal. A fault of the worker, such as a missing key, pauses the run.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvstore.client import Put
from kvstore.runs.records import Entry, Failure, encode
from kvstore.runs.rules import GUARD, guard
from kvstore.runs.transitions import Plan
from kvstore.workflows.engine.journal import Journal, log
from kvstore.workflows.engine.replay import Call
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.errors import PayloadError


def misfit(journal: Journal, call: Call, entry: Entry) -> Failure | None:
    """Why the wait cannot take the signal in `entry`, if it cannot."""
    try:
        if call.read is not None and entry.value is not None:
            call.read(entry.value)
    except Exception as error:
        if not isinstance(error, PayloadError) and journal.cancel is None:  # a cancelled run must compensate
            raise CannotContinue(f"signal {call.name!r} cannot be read: {error}, and then retry the run") from error
        return replace(Failure.of(error), traceback="")
    return None


def reject(journal: Journal, name: str, problem: Failure) -> None:
    """Set the oldest unread signal of this name aside."""
    message = journal.signals[name].popleft()
    journal.rejected.add(message)
    if GUARD not in journal.entries:  # a 0.3.0 worker would deliver the signal
        journal.add(guard("it rejected a signal"))
    journal.unwritten.append(
        Plan([], [Put(0, journal.keys.signal(message.id), encode(replace(message, error=problem)))])
    )
    run = journal.run
    fields = {"run_id": run.id, "workflow": run.name}
    log.warning("run %r rejected the signal with id %r: %r", run.id, message.id, problem.message, extra=fields)

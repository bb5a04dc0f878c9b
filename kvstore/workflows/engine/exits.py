"""The writes by which an execution gives up its run: it suspends, releases, pauses, continues or finishes it.

A method that returns None has found a new message instead, which the execution must read first.
"""

import asyncio
import functools
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.client import Delete, Put
from kvstore.runs import control, store, transitions
from kvstore.runs.records import Failure, Run
from kvstore.workflows import logs, sealed_errors, tracing
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine import continuation, full_inbox, loose_ends
from kvstore.workflows.engine.attempt import after
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import Outcome, Replay, WorkflowCall
from kvstore.workflows.engine.scheduler import CannotContinue, Exhausted
from kvstore.workflows.errors import RunConflict, RunNotFound
from kvstore.workflows.metrics import Result


class Exits:
    def __init__(
        self, journal: Journal, workflow: Workflow[..., Any], versions: Mapping[int, Workflow[..., Any]]
    ) -> None:
        self.finishing = False  # the write that finishes the run may have been sent
        self.stored: Outcome | None = None  # once that write has committed
        self._journal = journal
        self._run = journal.run
        self._workflow = workflow
        self._versions = versions

    async def cancel_child(self, child_id: str) -> None:
        cancel = functools.partial(control.cancel, self._journal.kv, child_id, force=self._journal.forced)
        with suppress(RunNotFound, RunConflict):
            await self._journal.persist(lambda: cancel(now=self._journal.now()))

    async def suspend(
        self, run: Run, until: int | None, reason: str, waits: Collection[WorkflowCall], *, has_steps: bool
    ) -> Result | None:
        journal = self._journal
        journal.stale = True
        deaf_at = await full_inbox.deadline(journal, waits, has_timer=until is not None or has_steps)
        if deaf_at is not None and deaf_at <= journal.now():
            plan = await full_inbox.pause(journal, run, waits)
            return Result.PAUSED if await self._leave(plan, "paused", full_inbox.FAILURE, None) else None
        until = min((time for time in (until, deaf_at) if time is not None), default=None)
        plan = transitions.suspend(run, journal.now(), wake=journal.wake, until=until, waiting_for=reason)
        return Result.WAITING if await journal.leave(plan, "waiting") else None

    async def close_inbox(self, replay: Replay) -> bool:
        """Refuse signals during a rollback, or accept them again after corrected code has called it off.

        Returns whether a signal has just arrived whose timeout began the rollback. That timeout is then withdrawn.
        """
        journal = self._journal
        if replay.outcome is not None and replay.outcome.status != "paused":  # the run finishes with its next write
            return False
        journal.is_closed = closed = replay.rolls_back
        closing = transitions.Transition([], [Put(0, journal.keys.closed, b"")])
        opening = transitions.Transition([], [Delete(0, journal.keys.closed)])
        if not (closed and journal.has_unwritten_timeouts):
            journal.unwritten.append(closing if closed else opening)
            return False
        await journal.write(closing)
        if withdrawn := await journal.withdraw_timeouts():
            journal.unwritten.append(opening)
        return withdrawn

    async def release(self, run: Run) -> Result:
        await self._journal.leave(transitions.release(run, self._journal.now()), "pending")
        return Result.RELEASED

    async def end(self, outcome: Outcome, replay: Replay) -> Result | None:
        if outcome.status == "pending":
            return await self._continue(outcome.result or b"", replay)
        if outcome.status == "paused":
            assert outcome.error is not None
            if not self._journal.forced:
                return await self.hold(replace(self._run, clean_claim=self._run.claims), outcome.error, replay.error)
            outcome = outcome._replace(status="cancelled")
        logs.signals_unseen(self._run, [entry.name for entry in replay.unseen_signals()])
        self._run = loose_ends.noted(self._run, replay, self._journal.entries, outcome)
        return await self._finish(outcome, replay.error)

    async def _continue(self, arguments: bytes, replay: Replay) -> Result:
        if self._journal.cancel is not None and not replay.order:  # code that never waits would never see it
            return await self._finish(Outcome("cancelled"))
        version = continuation.next_version(self._versions, self._workflow.version, arguments, self._journal.payloads)
        await continuation.continue_run(self._journal, arguments, self._versions[version], replay.unseen_signals())
        return Result.CONTINUED

    async def _finish(self, outcome: Outcome, raised: BaseException | None = None) -> Result:
        """Invariant: if the code ended after a signal timed out, that signal is either refused or read."""
        journal, run, retention = self._journal, self._run, self._workflow.retention
        status, result, error = outcome
        self.finishing = True
        while True:
            parent = None
            if run.parent is not None:
                parent = await journal.persist(functools.partial(store.find, self._journal.kv, run.parent.id))
            now = journal.now()
            expiry = None if retention is None else after(now, retention)
            plan = transitions.finish(run, status, now, result=result, error=error, expires_at=expiry, parent=parent)
            if timed_out := journal.has_unwritten_timeouts:
                plan.conditions.append(transitions.no_message_since(run, journal.wake))
            if await (journal.leave(plan, status) if error is None else self._leave(plan, status, error, raised)):
                self.stored = outcome
                logs.signals_unread(run, f"is {status}", journal.unread_signals())
                return Result(status)
            if timed_out and await journal.withdraw_timeouts():
                return await self.release(run)  # the next owner replays up to the wait, which then gets the signal

    async def hold(self, run: Run, failure: Failure, raised: BaseException | None) -> Result | None:
        """Pause for an error of the code or a compensation, unless a message has arrived: it may be a cancellation."""
        journal = self._journal
        plan = transitions.pause(replace(run, crashes=0), journal.now(), failure)
        plan.conditions.append(transitions.no_message_since(run, journal.wake))
        journal.stale = True
        return Result.PAUSED if await self._leave(plan, "paused", failure, raised) else None

    async def pause(self, error: Exception, *, clean: bool) -> Result:
        """For a problem that keeps the code from going on. `clean` means that no step's outcome was dropped."""
        journal, failure = self._journal, Failure(_type_of(error), Failure.of(error).message)
        if journal.forced:
            await journal.flush()
            for entry in journal.entries.values():
                if (entry.kind, entry.status) == ("child", "waiting"):
                    await self.cancel_child(entry.ref)
            failure = replace(failure, message=f"compensations were skipped, because {failure.message}")
            return await self._finish(Outcome("cancelled", error=failure), error)
        run = self._run
        if (cause := journal.paused_for) is not None and "cancel" not in journal.entries:  # `retry` needs it still
            failure = replace(failure, position=cause.position)
        if clean and not run.after_interruption:
            run = replace(run, clean_claim=run.claims)  # or the next step would run even after a cancellation
        await self._leave(transitions.pause(run, journal.now(), failure), "paused", failure, error)
        return Result.PAUSED

    async def _leave(
        self, plan: transitions.Transition, status: str, failure: Failure, raised: BaseException | None
    ) -> bool:
        """Store a status that has an error, and report it."""
        origin = self._journal.entries.get(failure.position)
        try:
            stored = await self._journal.leave(plan, status, error=failure)
        except asyncio.CancelledError:  # if the write applies, no other worker will report it
            logs.run_stopped(self._run, status, failure, raised, origin, confirmed=False)
            raise
        if stored:
            tracing.fail_execution(sealed_errors.hidden(self._journal.payloads, failure))
            logs.run_stopped(self._run, status, failure, raised, origin)
        return stored


def _type_of(problem: Exception) -> str:
    """The name under which callers know it."""
    return (CannotContinue if isinstance(problem, Exhausted) else type(problem)).__name__

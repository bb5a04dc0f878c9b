"""Replays of a run that have no effect."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from kvstore.runs.records import Entry, Failure
from kvstore.workflows.engine.replay import Replay
from kvstore.workflows.errors import WorkflowError


class Rehearsal(Replay):
    @property
    def replaying(self) -> bool:
        return True


class Pause(NamedTuple):
    error: Failure
    given_up: set[str]  # the positions of the waits that the error would end on its way


def foresee_pause(replay: Replay, entries: dict[str, Entry], body: Callable[[], Awaitable[bytes]]) -> Pause | None:
    """Whether the run would pause as soon as the calls that it has asked to stop had stopped.

    A TaskGroup cancels its other tasks before it raises a bug. Their children would roll back, irreversibly.
    """
    rehearsal = Rehearsal(replay.run, dict(entries), replay.payloads, replay.keyspace)  # type: ignore[abstract]
    rehearsal.on_error, rehearsal.watch = replay.on_error, replay.watch
    try:
        with suppress(WorkflowError):
            rehearsal.start(body)
            while call := next(iter(rehearsal.asked), None):
                order = rehearsal.order + 1
                rehearsal.deliver(Entry(call.position, call.kind, call.name, "cancelled", 0, order=order, awaits=True))
        given_up = {call.position for call in rehearsal.abandoned}
        return None if rehearsal.held is None else Pause(rehearsal.held, given_up)
    finally:
        rehearsal.discard()

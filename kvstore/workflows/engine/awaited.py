"""Reports the steps that a run awaits although they were asked to stop: in its record, the log and a gauge.

Invariant: unless the whole run is ending, a step that stops within SHOW_SECONDS causes no write.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack

from msgspec.structs import replace

from kvstore.client import Put
from kvstore.runs.limits import STOP_OVERDUE_SECONDS
from kvstore.runs.records import encode
from kvstore.runs.transitions import Transition
from kvstore.workflows import logs
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import WorkflowCall, label
from kvstore.workflows.metrics import WorkerMetrics

SHOW_SECONDS = 5.0
WARN_SECONDS = 10.0
NAMED_MAX = 5


class _Asked:
    """One attempt, from when it was asked to stop until `close`."""

    def __init__(self, call: WorkflowCall, journal: Journal, metrics: WorkerMetrics, wake: Callable[[], None]) -> None:
        self.call, self.since, self.is_slow = call, journal.now(), False
        undo, loop = ExitStack(), asyncio.get_running_loop()
        self.close = undo.close

        def show() -> None:
            self.is_slow = True
            wake()

        def warn() -> None:
            logs.step_does_not_stop(journal.run, call.name, WARN_SECONDS)
            undo.enter_context(metrics.slow_to_stop.track_inprogress())

        def alert() -> None:
            undo.enter_context(metrics.overdue_to_stop.track_inprogress())

        for seconds, action in ((SHOW_SECONDS, show), (WARN_SECONDS, warn), (STOP_OVERDUE_SECONDS, alert)):
            undo.callback(loop.call_later(seconds, action).cancel)


class AwaitedSteps:
    """`wake` asks for another call of `show`."""

    def __init__(self, journal: Journal, metrics: WorkerMetrics, wake: Callable[[], None]) -> None:
        self._journal, self._metrics, self._wake = journal, metrics, wake
        self._asked: dict[asyncio.Task[None], _Asked] = {}
        self._shown: tuple[str, int | None] = ("", None)

    def __bool__(self) -> bool:
        return bool(self._asked or self._shown[0])

    def track(self, asked: Mapping[asyncio.Task[None], WorkflowCall]) -> None:
        """`asked` has all attempts in progress that should stop."""
        for task in self._asked.keys() - asked.keys():
            self._asked.pop(task).close()
        for task, call in asked.items():
            if task not in self._asked and not task.done():
                one = self._asked[task] = _Asked(call, self._journal, self._metrics, self._wake)
                task.add_done_callback(lambda _, one=one: one.close())  # type: ignore[misc]

    async def show(self, ending: Iterable[WorkflowCall], *, timed_out: bool) -> None:
        """`ending` has the steps in progress if the whole run is ending. The record names those at once."""
        journal, calls = self._journal, list(ending)
        asked = [one for one in self._asked.values() if calls or one.is_slow]
        names = dict.fromkeys(label(call.kind, call.name) for call in (*(one.call for one in asked), *calls))
        text = ", ".join(list(names)[:NAMED_MAX]) + (" (the run has timed out)" if timed_out and names else "")
        since = min((one.since for one in asked), default=None)
        if (text, since) != self._shown:
            self._shown, run = (text, since), replace(journal.run, waiting_for=text, stop_asked_at=since)
            await journal.write(Transition([], [Put(0, journal.keys.record, encode(run))]))
            if journal.stale:
                self._wake()

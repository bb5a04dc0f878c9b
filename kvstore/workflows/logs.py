"""The logger of workflow and step code, and the worker's log of failures.

Invariant: a failure is logged by the worker in which it happens. A replay only reads it, and logs nothing.
Invariant: messages quote ids, names and error texts, so that no formatter lets them begin a line.
"""

import asyncio
import logging
import threading
from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from kvstore.runs.records import Entry, Failure, Message, Run

log = logging.getLogger("kvstore.workflows.worker")
_application = logging.getLogger("kvstore.workflows.run")
_silencing = threading.Lock()  # workers on two threads would restore each other's record factory
TENANT: ContextVar[str] = ContextVar("the keyspace that a worker of several is working for")


def _name_tenant(record: logging.LogRecord) -> bool:
    if keyspace := TENANT.get(""):
        record.__dict__.setdefault("keyspace", keyspace)
    return True


log.addFilter(_name_tenant)
_application.addFilter(_name_tenant)


def is_replaying() -> bool:
    """Whether the caller is workflow code that repeats an earlier execution, or is being unloaded."""
    return getattr(asyncio._get_running_loop(), "replaying", False)


@contextmanager
def silenced() -> Iterator[None]:
    """Keep the records of replaying code from all handlers, whichever logger it uses."""

    def is_real(_: logging.LogRecord) -> bool:
        return not is_replaying()

    def without_arguments(*parts: Any, **named: Any) -> logging.LogRecord:  # a record looks at its first argument
        return factory(*((*parts[:5], (), *parts[6:]) if is_replaying() else parts), **named)

    with _silencing, ExitStack() as undo:
        factory = logging.getLogRecordFactory()
        logging.setLogRecordFactory(without_arguments)
        undo.callback(logging.setLogRecordFactory, factory)
        loggers = [logging.root, *logging.root.manager.loggerDict.values()]
        handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
        for handler in filter(None, {*handlers, logging.lastResort}):
            handler.addFilter(is_real)
            undo.callback(handler.removeFilter, is_real)
        yield


def fields(run_id: str, workflow: str, step: str = "", attempt: int = 0) -> dict[str, str | int]:
    run: dict[str, str | int] = {"run_id": run_id, "workflow": workflow}
    return run | {"step": step, "attempt": attempt} if attempt else run


class RunLogger(logging.LoggerAdapter[logging.Logger]):
    def __init__(self, extra: dict[str, str | int]) -> None:
        super().__init__(_application, extra)

    def isEnabledFor(self, level: int) -> bool:
        return not is_replaying() and super().isEnabledFor(level)

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        kwargs["extra"] = {**(self.extra or {}), **(kwargs.get("extra") or {})}
        return msg, kwargs


def attempt_failed(run: Run, entry: Entry, error: BaseException) -> None:
    assert entry.error is not None
    again = entry.status == "waiting"
    log.log(
        logging.WARNING if again else logging.ERROR,
        "%s %r of run %r failed in attempt %d, and %s: %s",
        entry.kind,
        entry.name,
        run.id,
        entry.attempts,
        "will be retried" if again else "will not be retried",
        _quoted(entry.error),
        exc_info=error,
        extra=fields(run.id, run.name, entry.name, entry.attempts) | {"error_type": entry.error.type},
    )


def run_stopped(
    run: Run,
    status: str,
    failure: Failure,
    error: BaseException | None = None,
    origin: Entry | None = None,
    *,
    confirmed: bool = True,
) -> None:
    """Call this once the write of the status has committed, or has been given up.

    `origin` is the journal entry whose failure ended the run.
    """
    step = (origin.name, origin.attempts) if origin else ("", 0)
    what = status if status == "failed" else f"was {status}"
    log.error(
        "run %r of workflow %r %s: %s",
        run.id,
        run.name,
        what if confirmed else f"{what}, unless another worker continues it",
        _quoted(failure),
        exc_info=error,
        extra=fields(run.id, run.name, *step) | {"status": status, "error_type": failure.type},
    )


def signals_unread(run: Run, what: str, signals: Sequence[Message]) -> None:
    if signals:
        names = sorted({signal.name for signal in signals})[:10]
        text = "run %r %s, and leaves %d of its signals unread: %r"
        log.warning(text, run.id, what, len(signals), names, extra=fields(run.id, run.name))


def signals_unseen(run: Run, names: Sequence[str]) -> None:
    if names:
        text = (
            "run %r has lost %d of its signals to tasks that it never awaited: %r. "
            "Cancel the tasks that lose an `asyncio.wait` at once, or wait for them again"
        )
        log.warning(text, run.id, len(names), sorted(set(names))[:10], extra=fields(run.id, run.name))


def step_outlasts(run: Run, step: str, seconds: float) -> None:
    text = "run %r no longer waits for step %r, which it gave up %g s ago: later steps and runs may overlap it"
    log.warning(text, run.id, step, seconds, extra=fields(run.id, run.name))


def step_does_not_stop(run: Run, step: str, seconds: float) -> None:
    text = (
        "run %r still waits for step %r, which was asked to stop %g s ago. Give the step a `timeout=`, let it check "
        "`current().cancelled`, or declare it `interruptible=True`. `cancel(force=True)` gives it up and ends the run"
    )
    log.warning(text, run.id, step, seconds, extra=fields(run.id, run.name) | {"step": step})


def _quoted(failure: Failure) -> str:
    return f"{repr(failure.type)[1:-1]}({failure.message!r})"

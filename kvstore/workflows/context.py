"""What workflow and step code can know about its run."""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from kvstore.runs.keys import escape_name
from kvstore.runs.limits import EMITTED_BYTES_MAX, PUBLISHED_BYTES_MAX
from kvstore.runs.records import Run
from kvstore.workflows import logs
from kvstore.workflows.awaitables import Done, Waiting
from kvstore.workflows.values.payload import PLAIN, Payloads

Emitter = Callable[[str, bytes], Future[None] | None]  # the step must wait for the future, if there is one


class AttemptState:
    """The part of a context that changes during an attempt. This base class has no worker, and stores nothing."""

    dropped = ""  # a call that the attempt has made, and never awaited

    def __init__(self, details: Any = None, *, cancelled: bool = False) -> None:
        self._details = details
        self._cancelled = cancelled

    def beat(self, details: Any) -> None:
        """Record a heartbeat."""

    def earlier_details(self) -> Any:
        return self._details

    def is_cancelled(self) -> bool:
        return self._cancelled


@dataclass(frozen=True, slots=True)
class RunContext:
    run_id: str
    workflow: str
    idempotency_key: str = ""  # in a step: unique to this call, and the same for all its attempts
    attempt: int = 0  # in a step: 1 plus the number of failed attempts. Interrupted attempts do not count
    keyspace: str = field(default="default", kw_only=True)  # that holds the run
    step: str = field(default="", kw_only=True)  # in a step: its name
    threaded: bool = field(default=False, kw_only=True)  # in a step: whether a worker runs it on a thread
    _kv: Callable[[], Any] | None = field(default=None, kw_only=True, repr=False, compare=False)
    payloads: Payloads = field(default=PLAIN, kw_only=True, repr=False, compare=False)
    publisher: Callable[[str, bytes], None] | None = field(default=None, kw_only=True, repr=False, compare=False)
    emitter: Emitter | None = field(default=None, kw_only=True, repr=False, compare=False)
    progress: AttemptState = field(default=AttemptState(), kw_only=True, repr=False, compare=False)

    def heartbeat(self, details: Any = None) -> None:
        """Report that the step is alive. A later attempt can read `details`; None keeps the previous ones.

        It never blocks, and works on any thread. Raises PayloadError if `details` cannot be stored.
        """
        self.progress.beat(details)

    def emit(self, name: str, value: Any) -> Awaitable[None]:
        """In a step: as `emit`, but it works on any thread, such as those of a pool."""
        if self.emitter is None:
            raise RuntimeError("workflow code cannot use current().emit: call emit()")
        if (room := self.emitter(name, emitted_payload(self.payloads, name, value))) is not None:
            if asyncio._get_running_loop() is not None:
                return Waiting(room)
            room.result()
        return Done()

    def publish(self, name: str, value: Any) -> Awaitable[None]:
        """In a step: as `publish`, but it works on any thread."""
        if self.publisher is None:
            raise RuntimeError("workflow code cannot use current().publish: call publish()")
        self.publisher(name, published_payload(self.payloads, name, value))
        return Done()

    @property
    def heartbeat_details(self) -> Any:
        """In a step: the last details that an earlier attempt stored, or None. A crash may lose the last second's."""
        return self.progress.earlier_details()

    @property
    def cancelled(self) -> bool:
        """In a step: whether it should stop. Once it has read True, its result or exception is discarded.

        True once the run or the code that awaits it is cancelled, times out or fails, or the worker gives up the run.
        """
        return self.progress.is_cancelled()

    @property
    def kv(self) -> Any:
        """In a step: a Client of the run's keyspace, or a SyncClient in a plain function. Do not close it."""
        if self._kv is None:
            raise RuntimeError("workflow code cannot use current().kv: move the call into a step")
        return self._kv()

    @property
    def logger(self) -> logging.LoggerAdapter[logging.Logger]:
        """Adds the run's fields to each record, and drops the records of workflow code while it is `replaying`."""
        return logs.RunLogger(logs.fields(self.run_id, self.workflow, self.step, self.attempt))

    @property
    def replaying(self) -> bool:
        """Whether workflow code repeats an earlier execution, or is being unloaded. It must not affect any call."""
        return logs.is_replaying()


CURRENT: ContextVar[RunContext | None] = ContextVar("workflow run", default=None)


def current() -> RunContext:
    """Describe the calling workflow or step."""
    context = CURRENT.get()
    if context is None:
        raise RuntimeError("current() works only inside a workflow or a step: pass its result to a step's own threads")
    return context


def emitted_payload(payloads: Payloads, name: str, value: Any) -> bytes:
    escape_name(name, "stream name")
    return payloads.encode(value, f"the value for stream {name!r}", EMITTED_BYTES_MAX)


def published_payload(payloads: Payloads, name: str, value: Any) -> bytes:
    escape_name(name, "published value's name")
    return payloads.encode(value, f"the published value {name!r}", PUBLISHED_BYTES_MAX)


def digest(run: Run, *parts: object) -> str:
    """32 hexadecimal digits that differ between runs, even if they reuse an id."""
    return hashlib.sha256(ascii((run.id, run.nonce, *parts)).encode()).hexdigest()[:32]

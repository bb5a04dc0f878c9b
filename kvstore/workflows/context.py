"""What workflow and step code can know about its run."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from kvstore.runs.records import Run
from kvstore.workflows import logs


@dataclass(frozen=True, slots=True)
class RunContext:
    run_id: str
    workflow: str
    idempotency_key: str = ""  # in a step: unique to this call, and the same for all its attempts
    attempt: int = 0  # in a step: 1 plus the number of failed attempts. Interrupted attempts do not count
    step: str = field(default="", kw_only=True)  # in a step: its name
    _kv: Callable[[], Any] | None = field(default=None, kw_only=True, repr=False, compare=False)
    _publish: Callable[[str, bytes], None] | None = field(default=None, kw_only=True, repr=False, compare=False)

    @property
    def kv(self) -> Any:
        """In a step: the worker's Client, or a SyncClient in a plain function. Do not close it."""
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
        raise RuntimeError("current() works only inside a workflow or a step")
    return context


def digest(run: Run, *parts: object) -> str:
    """32 hexadecimal digits that differ between runs, even if they reuse an id."""
    return hashlib.sha256(ascii((run.id, run.nonce, *parts)).encode()).hexdigest()[:32]

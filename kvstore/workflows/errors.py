"""The exceptions of the workflow library."""

from kvstore.runs.errors import RunConflict, RunNotFound, RunReplaced, ScheduleNotFound, UnreadableRecord
from kvstore.runs.records import Failure

__all__ = [
    "CodecError",
    "DroppedCall",
    "FailRun",
    "NonDeterminism",
    "NotPublished",
    "PayloadError",
    "PayloadTooLarge",
    "RunCancelled",
    "RunConflict",
    "RunError",
    "RunFailed",
    "RunNotFound",
    "RunPaused",
    "RunReplaced",
    "ScheduleNotFound",
    "StreamFull",
    "StreamReplaced",
    "UnreadableRecord",
    "WorkflowError",
]


class WorkflowError(Exception):
    """Base class of errors in executing workflows. Refused operations on runs raise a KVError instead."""


class PayloadError(WorkflowError, TypeError):
    """A value cannot be stored, or a stored value does not match its type hint."""


class PayloadTooLarge(PayloadError, ValueError):
    """An encoded value exceeds its size limit."""


class StreamFull(PayloadTooLarge):
    """A step has emitted more than the run's streams can hold. Like any PayloadError, it is not retried."""


class StreamReplaced(WorkflowError):
    """A reader has yielded values of an attempt that then did not complete. Discard all, and read the stream again."""


class FailRun(WorkflowError):
    """Raise it to fail a run on purpose, since a bug pauses it. A step that raises it is not retried."""


def is_deliberate(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_deliberate, error.exceptions))
    return isinstance(error, FailRun)


class DroppedCall(WorkflowError):
    """A step has made a call without awaiting it. It fails the step without a retry, and pauses the run like a bug."""


class CodecError(WorkflowError):
    """The codec is missing, has the wrong key, or failed. On a worker, this pauses the run."""


class NonDeterminism(WorkflowError):
    """The workflow's code no longer matches the run's journal."""


class NotPublished(WorkflowError, LookupError):
    """The run has finished without publishing a value under this name."""


class RunError(WorkflowError):
    """A run, or a child run, stopped without a result."""

    _outcome = "stopped"

    def __init__(self, run_id: str, error: Failure | None = None) -> None:
        super().__init__(run_id, error)
        self.run_id = run_id
        self.error = error

    def __str__(self) -> str:
        cause = (self.error.type, self.error.message) if self.error else ()
        return ": ".join(filter(None, (f"run {self.run_id!r} {self._outcome}", *cause)))


class RunFailed(RunError):
    _outcome = "failed"


class RunCancelled(RunError):
    _outcome = "was cancelled"


class RunPaused(RunError):
    """The run continues after `retry`."""

    _outcome = "is paused"


STOPPED_BY: dict[str, type[RunError]] = {"failed": RunFailed, "cancelled": RunCancelled, "paused": RunPaused}

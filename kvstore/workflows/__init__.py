"""Durable workflows: functions that survive crashes, because their progress is journalled in the store.

Read first: definitions, primitives and client (the API), then engine/ (one run), and worker and dispatching/ (many).
tenants/ serves keyspaces, values/ encodes and copies data, and supervision/ protects the worker from user code.
See docs/workflows.md for usage, and kvstore.runs for the stored format.

Invariant: a journalled step never runs again. An interrupted one may, with the same idempotency key.
Invariant: time and randomness come from the client or the loop, so that workers can be simulated.
"""

from kvstore.runs.views import RunDetail, RunInfo, RunPage, ScheduleDetail, ScheduleInfo, SchedulePage, StreamEvent
from kvstore.workflows.check import CheckReport, RunProblem
from kvstore.workflows.client import Workflows
from kvstore.workflows.context import RunContext, current
from kvstore.workflows.definitions import Step, Workflow, step, workflow
from kvstore.workflows.errors import (
    CodecError,
    DroppedCall,
    FailRun,
    NonDeterminism,
    NotPublished,
    PayloadError,
    PayloadTooLarge,
    RunCancelled,
    RunConflict,
    RunError,
    RunFailed,
    RunNotFound,
    RunPaused,
    RunReplaced,
    ScheduleNotFound,
    StreamFull,
    StreamReplaced,
    UnreadableRecord,
    WorkflowError,
)
from kvstore.workflows.primitives import (
    Cancelled,
    compensate,
    continue_as_new,
    emit,
    now,
    patched,
    publish,
    scheduled_time,
    shield,
    sleep,
    wait_signal,
)
from kvstore.workflows.run_ids import RunId
from kvstore.workflows.streams import RunStream
from kvstore.workflows.testing import step_context
from kvstore.workflows.values.hints import Converter
from kvstore.workflows.values.payload import Codec
from kvstore.workflows.values.secrecy import CodecRequired
from kvstore.workflows.worker import Worker

__all__ = [
    "Cancelled",
    "CheckReport",
    "Codec",
    "CodecError",
    "CodecRequired",
    "Converter",
    "DroppedCall",
    "FailRun",
    "NonDeterminism",
    "NotPublished",
    "PayloadError",
    "PayloadTooLarge",
    "RunCancelled",
    "RunConflict",
    "RunContext",
    "RunDetail",
    "RunError",
    "RunFailed",
    "RunId",
    "RunInfo",
    "RunNotFound",
    "RunPage",
    "RunPaused",
    "RunProblem",
    "RunReplaced",
    "RunStream",
    "ScheduleDetail",
    "ScheduleInfo",
    "ScheduleNotFound",
    "SchedulePage",
    "Step",
    "StreamEvent",
    "StreamFull",
    "StreamReplaced",
    "UnreadableRecord",
    "Worker",
    "Workflow",
    "WorkflowError",
    "Workflows",
    "compensate",
    "continue_as_new",
    "current",
    "emit",
    "now",
    "patched",
    "publish",
    "scheduled_time",
    "shield",
    "sleep",
    "step",
    "step_context",
    "wait_signal",
    "workflow",
]

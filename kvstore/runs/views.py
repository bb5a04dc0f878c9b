"""What users see of runs and schedules, in Python and as JSON.

Times are real times in Unix seconds, and payloads are decoded.
"""

import base64
import math
import re
from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal

import msgspec

from kvstore.base.time_corrections import Corrections
from kvstore.runs import envelope
from kvstore.runs.records import FINISHED, Emitted, Failure, Run, Status

JSON_DEPTH_MAX = 100
UNREADABLE = "<unreadable>"
ENCODED = "<encoded>"  # by a codec
_JSON_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")  # any writer of the key can store a note


class RunInfo(msgspec.Struct, kw_only=True):
    id: str
    name: str
    status: Status
    version: int | None
    created_at: float
    updated_at: float
    finished_at: float | None
    due_at: float | None
    expires_at: float | None
    worker: str | None
    waiting_for: str | None
    retries: int
    parent: str | None
    error: Failure | None
    tags: dict[str, str] = {}
    generation: int = 0  # how often the run has continued as new
    priority: int = 0
    forked_from: str | None = None
    forked_to: str | None = None  # of a failed run: its first fork
    stop_asked_at: float | None = None  # since when a running run has waited for a step in `waiting_for` to stop


class TimelineEntry(msgspec.Struct, kw_only=True):
    position: str
    kind: str
    name: str
    status: str
    started_at: float
    finished_at: float | None
    due_at: float | None
    attempts: int
    result: Any
    error: Failure | None
    child: str | None


class SignalInfo(msgspec.Struct, kw_only=True):
    id: str
    name: str
    sent_at: float
    value: Any
    consumed: bool
    rejected: str | None = None  # why no wait has taken it so far


class RunDetail(RunInfo, kw_only=True):
    input: Any = None
    result: Any = None
    published: dict[str, Any] = {}
    streams: dict[str, int] = {}  # the last position of each
    cancel_requested: bool = False
    slot_holders: list[str] = []  # while it waits for a concurrency limit: some of the runs that hold the slots
    timeline: list[TimelineEntry] = []
    signals: list[SignalInfo] = []
    truncated: bool = False  # entries, signals or published values were left out, because of their size or damage


class RunPage(msgspec.Struct):
    runs: list[RunInfo]  # may be empty although more follow
    cursor: str | None  # None = finished


class StreamEvent(msgspec.Struct, kw_only=True):
    """A value, or a retry: an attempt has not completed, so its step's values from position `since` on are replaced."""

    position: int
    kind: Literal["value", "retry"]
    value: Any
    step: str | None  # its position in the timeline. None for workflow code
    attempt: int | None  # in a retry: the one that begins, or None if the step has ended without a result
    since: int | None


class StreamPage(msgspec.Struct, kw_only=True):
    events: list[StreamEvent]
    position: int  # after which to continue
    more: bool  # further events may be stored already
    status: Status  # of the run, before the events were read


class StreamEnd(msgspec.Struct, kw_only=True):
    status: Status
    error: Failure | None


class ScheduleInfo(msgspec.Struct, kw_only=True):
    name: str
    workflow: str
    cron: str
    timezone: str
    overlap: Literal["allow", "skip"]
    priority: int
    tags: dict[str, str]
    paused: bool
    created_at: float
    updated_at: float  # by a caller, not by a tick
    next_tick: float | None  # None while it is paused. In the past until a worker handles it
    last_tick: float | None  # the last one that started a run
    last_run: str | None  # that run's id
    skipped: int  # ticks that came while the last run was unfinished


class ScheduleDetail(ScheduleInfo, kw_only=True):
    args: Any = None  # named as in a request, where `input` is a single argument


class SchedulePage(msgspec.Struct):
    schedules: list[ScheduleInfo]  # may be empty although more follow
    cursor: str | None  # None = finished


def seconds(time: int | None, corrections: Corrections) -> float | None:
    return None if time is None else corrections.real(time) / 1000


def info_of(run: Run, corrections: Corrections) -> RunInfo:
    return RunInfo(
        id=run.id,
        name=run.name,
        status=run.status,
        version=run.version,
        created_at=corrections.real(run.created_at) / 1000,
        updated_at=corrections.real(run.updated_at) / 1000,
        finished_at=seconds(run.updated_at if run.status in FINISHED else None, corrections),
        due_at=seconds(run.due_at, corrections),
        expires_at=seconds(run.expires_at, corrections),
        worker=run.worker or None,
        waiting_for=run.waiting_for or None,
        retries=run.retries,
        parent=run.parent.id if run.parent else None,
        error=run.error,
        tags=run.tags,
        generation=run.generation,
        priority=run.priority,
        forked_from=run.forked_from or None,
        forked_to=run.forked_to or None,
        stop_asked_at=seconds(run.stop_asked_at, corrections),
    )


def event_of(position: int, event: Emitted, decode: Callable[[bytes], Any]) -> StreamEvent:
    return StreamEvent(
        position=position,
        kind="retry" if event.value is None else "value",
        value=None if event.value is None else decode(event.value),
        step=event.step or None,
        attempt=event.attempt or None,
        since=event.since or None,
    )


def value_of(payload: bytes | None, *, digits: bool = False) -> Any:
    """With `digits`, a number that a float would round is its JSON text, which only a JSON encoder can write."""
    if payload is not None and payload.startswith(envelope.SEALED):
        return ENCODED
    try:
        return None if payload is None else envelope.decode(*envelope.unpack(payload), _as_sent if digits else None)
    except msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError:
        return UNREADABLE


def _as_sent(value: Any, note: envelope.Note) -> Any:
    return msgspec.Raw(note.digits) if _JSON_NUMBER.fullmatch(note.digits) else value


def to_json(value: Any, depth: int = 0) -> Any:
    """Convert a view or decoded payload to JSON types. Bytes become base64; times, NaN and map keys become strings."""
    if depth > JSON_DEPTH_MAX:
        return "<nested too deeply>"
    match value:
        case None | int() | str() | msgspec.Raw():
            return value
        case float():
            return value if math.isfinite(value) else str(value)
        case bytes():
            return base64.b64encode(value).decode()
        case datetime():
            return value.isoformat()
        case list() | tuple():
            return [to_json(one, depth + 1) for one in value]
        case dict():
            return {str(to_json(key, depth + 1)): to_json(one, depth + 1) for key, one in value.items()}
        case Failure():
            return {name: one for name, one in msgspec.structs.asdict(value).items() if name != "sealed"}
        case msgspec.Struct():
            return to_json(msgspec.structs.asdict(value), depth)
    return UNREADABLE

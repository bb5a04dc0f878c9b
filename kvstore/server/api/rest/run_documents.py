"""The request and response documents of /v1/workflows and /v1/schedules."""

import asyncio
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.base.limits import MIB
from kvstore.runs import envelope, json_numbers, records
from kvstore.runs.errors import NeverPublished, NotPublishedYet
from kvstore.runs.limits import (
    CRON_CHARACTERS_MAX,
    DELAY_SECONDS_MAX,
    ID_BYTES_MAX,
    NAME_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    POSITION_BYTES_MAX,
    PRIORITY_MAX,
    SIGNAL_BYTES_MAX,
    TAG_VALUE_BYTES_MAX,
    TAGS_MAX,
)
from kvstore.runs.options import StartOptions
from kvstore.runs.outcomes import Ending, Publication
from kvstore.runs.queries import describe
from kvstore.runs.schedules import Definition, Overlap
from kvstore.runs.store import Store
from kvstore.runs.tags import checked_tags
from kvstore.runs.views import to_json, value_of

BODY_BYTES_MAX = MIB  # JSON is larger than the stored payload
DECODED_BYTES_MAX = 2 * PAYLOAD_BYTES_MAX  # the input and result come first, so they always fit
_ENTRIES_PER_TURN = 250

Id = Annotated[str, msgspec.Meta(min_length=1, max_length=ID_BYTES_MAX)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
TagValue = Annotated[str, msgspec.Meta(max_length=TAG_VALUE_BYTES_MAX)]


class StartRun(msgspec.Struct, forbid_unknown_fields=True):
    """`input` is the workflow's only argument. Use `args` instead for several. `delay` is in seconds.

    With `reuse_id`, the run replaces a finished one that has its id.
    """

    name: Name
    id: Id | msgspec.UnsetType = msgspec.UNSET
    input: Any = msgspec.UNSET
    args: list[Any] | msgspec.UnsetType = msgspec.UNSET
    priority: Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    delay: Annotated[float, msgspec.Meta(ge=0, le=DELAY_SECONDS_MAX)] = 0
    tags: Annotated[dict[Name, TagValue], msgspec.Meta(max_length=TAGS_MAX)] = {}
    reuse_id: bool = False

    def options(self) -> StartOptions:
        return StartOptions(self.priority, self.delay, self.tags)

    def payload(self) -> bytes:
        return _input(self.input, self.args)


class ForkRun(msgspec.Struct, forbid_unknown_fields=True):
    """`from_step` is a step's name, if it is unique, or its position.

    A fork ends a paused source. `force` forks although work of the source may be repeated, or may never be undone.
    """

    from_step: Annotated[str, msgspec.Meta(min_length=1, max_length=POSITION_BYTES_MAX)]
    id: Id | msgspec.UnsetType = msgspec.UNSET
    version: Annotated[int, msgspec.Meta(ge=0, le=2**53)] | msgspec.UnsetType = msgspec.UNSET
    force: bool = False


class PutSchedule(msgspec.Struct, forbid_unknown_fields=True):
    """`cron` has five fields, or six with seconds first. `input`, `args`, `priority` and `tags` apply to each run."""

    workflow: Name
    cron: Annotated[str, msgspec.Meta(max_length=CRON_CHARACTERS_MAX, examples=["0 9 * * MON-FRI"])]
    timezone: Annotated[str, msgspec.Meta(max_length=CRON_CHARACTERS_MAX)] = "UTC"
    overlap: Overlap = "allow"
    input: Any = msgspec.UNSET
    args: list[Any] | msgspec.UnsetType = msgspec.UNSET
    priority: Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    tags: Annotated[dict[Name, TagValue], msgspec.Meta(max_length=TAGS_MAX)] = {}

    def definition(self) -> Definition:
        tags = checked_tags(self.tags)
        return Definition(self.workflow, self.cron, self.timezone, self.overlap, self.priority, tags, noted=True)

    def payload(self) -> bytes:
        return _input(self.input, self.args)


class SignalRun(msgspec.Struct, forbid_unknown_fields=True):
    """A run accepts each `signal_id` once. With `start`, a run that does not exist starts in the same transaction."""

    name: Name
    value: Any = None
    signal_id: Id | msgspec.UnsetType = msgspec.UNSET
    start: StartRun | msgspec.UnsetType = msgspec.UNSET

    def payload(self) -> bytes:
        return _payload(self.value, SIGNAL_BYTES_MAX)


def _input(only: Any, args: list[Any] | msgspec.UnsetType) -> bytes:
    if only is not msgspec.UNSET and args is not msgspec.UNSET:
        raise Invalid("specify either input or args")
    return envelope.as_input(_payload(args or [] if only is msgspec.UNSET else [only], PAYLOAD_BYTES_MAX))


def _payload(value: Any, limit: int) -> bytes:
    try:
        return json_numbers.encode(value, limit)
    except (OverflowError, RecursionError) as error:
        raise Invalid(f"the payload cannot be stored: {error}") from None


def published_document(name: str, publication: Publication) -> Any:
    run, value = publication
    if value is None:
        kind = NeverPublished if run.status in records.FINISHED else NotPublishedYet
        raise kind(f"run {run.id!r} has not published {name!r}; its status is {run.status}")
    return {"id": run.id, "status": run.status, "name": name, "value": to_json(value_of(value))}


async def detail_document(
    store: Store, run_id: str, ending: Ending | None = None, *, digits: bool = False, created_at: int | None = None
) -> Any:
    """Bounds the payloads and converts the timeline in parts, because this event loop also drives Raft.

    `digits` keeps those of long numbers, which only a JSON response can.
    """
    left, omitted = DECODED_BYTES_MAX, False

    def decode(payload: bytes | None) -> Any:
        nonlocal left, omitted
        size = len(payload or b"")
        if size > left:
            omitted = True
            return f"<{size} bytes omitted>"
        left -= size
        return value_of(payload, digits=digits)

    run = await describe(store, run_id, decode=decode, ending=ending, created_at=created_at)
    body = to_json(replace(run, timeline=[], truncated=run.truncated or omitted))
    for start in range(0, len(run.timeline), _ENTRIES_PER_TURN):
        await asyncio.sleep(0)
        body["timeline"] += to_json(run.timeline[start : start + _ENTRIES_PER_TURN])
    return body

"""The request and response documents of /v1/workflows."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.runs.limits import ID_BYTES_MAX, NAME_BYTES_MAX, PAYLOAD_BYTES_MAX
from kvstore.runs.queries import describe
from kvstore.runs.store import Store
from kvstore.runs.views import to_json, value_of

DECODED_BYTES_MAX = 2 * PAYLOAD_BYTES_MAX  # the input and result come first, so they always fit
_ENTRIES_PER_TURN = 250

Id = Annotated[str, msgspec.Meta(min_length=1, max_length=ID_BYTES_MAX)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]


class StartRun(msgspec.Struct, forbid_unknown_fields=True):
    """`input` is the workflow's only argument. Use `args` instead for several."""

    name: Name
    id: Id | msgspec.UnsetType = msgspec.UNSET
    input: Any = msgspec.UNSET
    args: list[Any] | msgspec.UnsetType = msgspec.UNSET

    def payload(self) -> bytes:
        if self.input is msgspec.UNSET:
            return _payload(self.args or [])
        if self.args is not msgspec.UNSET:
            raise Invalid("specify either input or args")
        return _payload([self.input])


class SignalRun(msgspec.Struct, forbid_unknown_fields=True):
    """A run accepts each `signal_id` once."""

    name: Name
    value: Any = None
    signal_id: Id | msgspec.UnsetType = msgspec.UNSET

    def payload(self) -> bytes:
        return _payload(self.value)


def _payload(value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except (OverflowError, RecursionError) as error:
        raise Invalid(f"the payload cannot be stored: {error}") from None


async def detail_document(store: Store, run_id: str) -> Any:
    """Bounds the payloads and converts the timeline in parts, because this event loop also drives Raft."""
    left, omitted = DECODED_BYTES_MAX, False

    def decode(payload: bytes | None) -> Any:
        nonlocal left, omitted
        size = len(payload or b"")
        if size > left:
            omitted = True
            return f"<{size} bytes omitted>"
        left -= size
        return value_of(payload)

    run = await describe(store, run_id, decode=decode)
    body = to_json(replace(run, timeline=[], truncated=run.truncated or omitted))
    for start in range(0, len(run.timeline), _ENTRIES_PER_TURN):
        await asyncio.sleep(0)
        body["timeline"] += to_json(run.timeline[start : start + _ENTRIES_PER_TURN])
    return body

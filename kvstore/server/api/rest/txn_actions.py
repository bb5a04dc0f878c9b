"""Parses a transaction that has actions: operations on queues and runs, whose writes a node must plan.

Invariant: a transaction without actions is decoded once. Only one that fails as such is searched for them.
"""

from typing import Annotated, Any, NamedTuple, get_args

import msgspec
from msgspec import UNSET, UnsetType

from kvstore import operations as ops
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import key_after
from kvstore.base.limits import TXN_OPERATIONS_MAX, Limits
from kvstore.queues.settings import DEFAULTS, SECONDS_MAX, Settings
from kvstore.runs import json_numbers
from kvstore.runs.keys import ROOT, prefix_end
from kvstore.server.api.http.body import CountedObject, decode_document
from kvstore.server.api.rest.run_documents import BODY_BYTES_MAX, Id, Name, SignalRun, StartRun
from kvstore.server.api.rest.run_requests import RUN_PATTERN
from kvstore.server.api.rest.txn_document import (
    ACTIONS,
    JSON_DOCUMENT,
    OBJECTS_MAX,
    PACKED_DOCUMENT,
    Document,
    operation_of,
    txn_of,
)
from kvstore.server.resources.long_work import Steps

Text = Annotated[str, msgspec.Meta(min_length=1)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]


class EnqueueOp[B](msgspec.Struct, tag_field="op", tag="enqueue", forbid_unknown_fields=True):
    """B is `str` in JSON, and `bytes` in MessagePack."""

    queue: Text
    value: B | UnsetType = UNSET
    value_base64: bytes | UnsetType = UNSET
    delay: Seconds = 0
    dedup_id: Text | UnsetType = UNSET
    key: str | UnsetType = UNSET
    dedup_window: Seconds = DEFAULTS.dedup_window
    partitions: int | UnsetType = UNSET

    def settings(self) -> Settings:
        partitions = None if self.partitions is UNSET else self.partitions
        return Settings(dedup_window=self.dedup_window, partitions=partitions)

    def payload(self) -> bytes:
        given = [one for one in (self.value, self.value_base64) if isinstance(one, str | bytes)]
        if len(given) != 1:
            raise Invalid("a message needs either value or value_base64")
        return given[0].encode() if isinstance(given[0], str) else given[0]


class AckOp(msgspec.Struct, tag_field="op", tag="ack", forbid_unknown_fields=True):
    """Deletes a claimed message. If its delivery has ended, the transaction fails with the reason `fence_lost`."""

    queue: Text
    receipt: str


class SignalOp(msgspec.Struct, tag_field="op", tag="signal", forbid_unknown_fields=True):
    """Signals the run `id`, which accepts each `signal_id` once. With a start's `run`, it signals only that run."""

    id: Id
    name: Name
    value: Any = None
    signal_id: Id | UnsetType = UNSET
    run: Annotated[str, msgspec.Meta(pattern=RUN_PATTERN)] | UnsetType = UNSET

    def payload(self) -> bytes:
        return SignalRun(self.name, self.value).payload()


class StartOp(StartRun, tag_field="op", tag="start"):
    """Starts a run. The other fields are those of StartRun."""


class Action(NamedTuple):
    place: int  # in `then`
    fields: EnqueueOp[Any] | AckOp | SignalOp | StartOp
    payload: bytes


class ActionTxn(NamedTuple):
    txn: ops.Txn  # its `then` has only the operations on keys
    actions: list[Action]


class _Kind(CountedObject):
    op: str = ""


class _Kinds(msgspec.Struct):
    then: list[_Kind] = []


_JSON_COMPARE, _JSON_OPERATION = get_args(JSON_DOCUMENT)
_PACKED_COMPARE, _PACKED_OPERATION = get_args(PACKED_DOCUMENT)


class _Document[C, T](Document[C, T]):
    then: list[msgspec.Raw] = msgspec.field(default_factory=list)  # type: ignore[assignment]


_JSON = _Document[_JSON_COMPARE, _JSON_OPERATION]  # type: ignore[valid-type]
_PACKED = _Document[_PACKED_COMPARE, _PACKED_OPERATION]  # type: ignore[valid-type]
_JSON_ACTION = EnqueueOp[str] | AckOp | SignalOp | StartOp
_PACKED_ACTION = EnqueueOp[bytes] | AckOp | SignalOp | StartOp


def kinds_with_actions(body: bytes, content_type: str) -> list[str]:
    """The `op` of each operation in `then`. Empty if none is an action, or if the body is too malformed to tell."""
    try:
        found = decode_document(body, content_type, "transaction", json=_Kinds, packed=_Kinds, objects_max=OBJECTS_MAX)
    except Invalid, TooLarge:
        return []
    kinds = [one.op for one in found.then]
    return kinds if any(kind in ACTIONS for kind in kinds) else []


def decode_actions(body: bytes, content_type: str, kinds: list[str], limits: Limits) -> Steps[ActionTxn]:
    """Raises only Invalid or TooLarge."""
    if len(kinds) > TXN_OPERATIONS_MAX:
        raise TooLarge(f"then has {len(kinds)} entries; at most {TXN_OPERATIONS_MAX} are allowed")
    given = decode_document(body, content_type, "transaction", json=_JSON, packed=_PACKED, objects_max=OBJECTS_MAX)
    parts, given.then = given.then, []
    txn = ops.Txn(0, [], [], results=given.results)
    if given.compare or given.otherwise:
        txn = yield from txn_of(given, limits)
    if not all(isinstance(one, ops.Get | ops.Scan) for one in txn.otherwise):
        raise Invalid("with operations on queues or runs in then, else may only read")
    actions, has_runs = [], "signal" in kinds or "start" in kinds
    for place, (kind, part) in enumerate(zip(kinds, parts, strict=True)):
        yield None
        try:
            if kind in ACTIONS:
                actions.append(_action(place, kind, bytes(part), content_type, limits))
                continue
            fields = decode_document(
                bytes(part), content_type, "operation", json=_JSON_OPERATION, packed=_PACKED_OPERATION, objects_max=1
            )
            txn.then.append(operation := operation_of(fields))
            if has_runs and _changes_runs(operation):
                raise Invalid("a transaction that starts or signals runs cannot also change their keys")
        except (Invalid, TooLarge) as error:
            raise type(error)(f"then[{place}]: {error.message}") from None
    receipts = [one.fields.receipt for one in actions if isinstance(one.fields, AckOp)]
    if len(set(receipts)) < len(receipts):
        raise Invalid("the transaction has a receipt twice")
    ops.check_txn(txn, limits)
    return ActionTxn(txn, actions)


def _action(place: int, kind: str, data: bytes, content_type: str, limits: Limits) -> Action:
    if kind != "enqueue" and len(data) > BODY_BYTES_MAX:
        raise TooLarge(f"the operation has {len(data)} bytes; at most {BODY_BYTES_MAX} are allowed")
    fields = decode_document(
        data, content_type, "operation", json=_JSON_ACTION, packed=_PACKED_ACTION, float_hook=json_numbers.parse
    )
    payload = b"" if isinstance(fields, AckOp) else fields.payload()
    match fields:  # a decoded payload can be much larger than its bytes, so it is not kept
        case EnqueueOp():
            ops.check_value(payload, limits)
        case SignalOp():
            fields.value = None
        case StartOp():
            fields.input = fields.args = UNSET
    return Action(place, fields, payload)


def _changes_runs(operation: ops.TxnOperation) -> bool:
    if isinstance(operation, ops.Get | ops.Scan):
        return False
    start = ops.first_key(operation)
    end = operation.end if isinstance(operation, ops.DeleteRange) else key_after(start)
    return start < prefix_end(ROOT) and (not end or end > ROOT)

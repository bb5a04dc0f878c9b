"""The compare/then/else document and its result, for POST /v1/txn and `kvctl txn`.

Invariant: a field that is unknown, null or out of place is refused, so a mistake never weakens a condition.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Literal, TypeVar, get_args

import msgspec

from kvstore import operations as ops
from kvstore.api.http.body import CountedObject
from kvstore.api.http.encoding import found_json, found_msgpack, item_json, item_msgpack
from kvstore.api.rest.arguments import INT64_MAX, ttl_ms_of
from kvstore.api.rest.cursors import prefix_end
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import TXN_OPERATIONS_MAX, TXN_READ_KEYS_MAX, Limits
from kvstore.base.long_work import Steps

Number = Literal["mod_revision", "create_revision", "version", "lease"]
NUMBERS: tuple[Number, ...] = get_args(Number)
OPERATORS = ("==", "!=", "<", ">")
OBJECTS_MAX = 2 * TXN_READ_KEYS_MAX + 2 * TXN_OPERATIONS_MAX  # conditions, the keys that they list, and both branches
_BOUNDS = ("prefix", "start", "end")

_Fields = dict[str, Any]
"""An object's fields. Each is removed when it is used, and none may remain."""
_T = TypeVar("_T")
_C = TypeVar("_C")


class Document(msgspec.Struct, Generic[_C, _T], forbid_unknown_fields=True):
    compare: list[_C] = []
    then: list[_T] = []
    otherwise: list[_T] = msgspec.field(default_factory=list, name="else")


def _document_type(*, packed: bool) -> Any:
    def shape(*binary: str, **fields: Any) -> Any:
        for name in binary:
            fields |= {name: bytes} if packed else {name: str, f"{name}_base64": bytes}
        optional = [(name, kind, None) for name, kind in fields.items()]
        return msgspec.defstruct("Fields", optional, bases=(CountedObject,), forbid_unknown_fields=True, gc=False)

    keys = list.__class_getitem__(shape("key", mod_revision=int))
    compare = shape("key", "value", *_BOUNDS, op=str, absent=bool, keys=keys, **dict.fromkeys(NUMBERS, int))
    operation = shape("key", "value", *_BOUNDS, op=str, ttl=float, lease=int, limit=int, reverse=bool, all=bool)
    return Document[compare, operation]  # type: ignore[valid-type]


JSON_DOCUMENT = _document_type(packed=False)
PACKED_DOCUMENT = _document_type(packed=True)


def txn_of(document: Document[Any, Any], limits: Limits) -> Steps[ops.Txn]:
    """Validate a decoded JSON_DOCUMENT or PACKED_DOCUMENT. Raises only Invalid or TooLarge."""
    if not (document.compare or document.then):
        raise Invalid("a transaction needs a condition in compare or an operation in then")
    if document.otherwise and not document.compare:
        raise Invalid("a transaction needs a condition in compare, or else would never run")
    if sum(len(one.keys or ()) for one in document.compare) > TXN_READ_KEYS_MAX:
        raise TooLarge(f"compare lists more than {TXN_READ_KEYS_MAX} keys")
    txn = ops.Txn(
        0,
        (yield from _each("compare", document.compare, _condition, TXN_READ_KEYS_MAX)),
        (yield from _each("then", document.then, _operation, TXN_OPERATIONS_MAX)),
        (yield from _each("else", document.otherwise, _operation, TXN_OPERATIONS_MAX)),
    )
    ops.check_txn(txn, limits)
    return txn


def _each(name: str, given: list[msgspec.Struct], convert: Callable[[_Fields], _T], most: int) -> Steps[list[_T]]:
    if len(given) > most:
        raise TooLarge(f"{name} has {len(given)} entries; at most {most} are allowed")
    converted = []
    for index, one in enumerate(given):
        if index % 16 == 15:
            yield None
        try:
            fields = _fields(one)
            if "keys" in fields:
                fields["keys"] = yield from _each("keys", fields["keys"], _listed_key, TXN_READ_KEYS_MAX)
                yield None
            converted.append(convert(fields))
            if fields:
                raise Invalid(f"{', '.join(fields)} cannot be combined with the other fields")
        except (Invalid, TooLarge) as error:
            raise type(error)(f"{name}[{index}]: {error.message}") from None
    return converted


def _fields(given: msgspec.Struct) -> _Fields:
    """The fields that are present, with text and base64 as bytes under the plain name."""
    fields: _Fields = {}
    for spelling, value in msgspec.structs.asdict(given).items():
        if value is None:
            continue
        name = spelling.removesuffix("_base64")
        if name in fields:
            raise Invalid(f"give {name} or {name}_base64, not both")
        least = int(name == "limit")
        if type(value) is int and not least <= value <= INT64_MAX:
            raise Invalid(f"{name} must be {least} to {INT64_MAX}")
        try:
            fields[name] = value.encode() if type(value) is str and name != "op" else value
        except UnicodeEncodeError:
            raise Invalid(f"{name} is not Unicode text; use {name}_base64") from None
    return fields


def _take(fields: _Fields, name: str) -> Any:
    if name not in fields:
        raise Invalid(f"{name} is missing")
    return fields.pop(name)


def _key(fields: _Fields) -> bytes:
    key: bytes = _take(fields, "key")
    ops.check_key(key)
    return key


def _range(fields: _Fields) -> tuple[bytes, bytes]:
    if "prefix" in fields:
        prefix = fields.pop("prefix")
        return prefix, prefix_end(prefix)
    return fields.pop("start", b""), fields.pop("end", b"")


def _listed_key(fields: _Fields) -> tuple[bytes, int]:
    return _key(fields), _take(fields, "mod_revision")


def _condition(fields: _Fields) -> ops.Condition:
    if "keys" in fields:
        return ops.RangeIs(*_range(fields), sorted(fields.pop("keys")))
    key = _key(fields)
    if "absent" in fields:
        return ops.Compare(key, "mod_revision", "==" if fields.pop("absent") else "!=", 0)
    operator = fields.pop("op", "==")
    if operator not in OPERATORS:
        raise Invalid(f"unknown op {operator[:16]!r}: expected one of {', '.join(OPERATORS)}")
    if "value" in fields:
        return ops.Compare(key, "value", operator, fields.pop("value"))
    for target in NUMBERS:
        if target in fields:
            return ops.Compare(key, target, operator, fields.pop(target))
    raise Invalid(f"a condition needs one of value, {', '.join(NUMBERS)} and absent")


def _operation(fields: _Fields) -> ops.TxnOperation:
    match _take(fields, "op"):
        case "put":
            key, value = _key(fields), _take(fields, "value")
            if "lease" in fields:
                return ops.LeasedPut(0, key, value, fields.pop("lease"))
            if "ttl" in fields:
                return ops.TimedPut(0, key, value, ttl_ms_of(fields.pop("ttl")))
            return ops.Put(0, key, value)
        case "delete":
            return ops.Delete(0, _key(fields))
        case "get":
            return ops.Get(0, _key(fields))
        case "scan":
            scan = ops.Scan(0, *_range(fields), reverse=fields.pop("reverse", False))
            scan.limit = fields.pop("limit", scan.limit)
            return scan
        case "delete_range":
            start, end = _range(fields)
            if bool(start or end) == fields.pop("all", False):
                raise Invalid('specify either a range (prefix, start or end) or "all": true to delete every key')
            return ops.DeleteRange(0, start, end)
        case other:
            raise Invalid(f"unknown op {other[:16]!r}: expected put, delete, get, scan or delete_range")


def done_document(done: ops.TxnDone, *, packed: bool = False) -> Steps[dict[str, Any]]:
    results: list[dict[str, Any] | None] = []
    for one in done.results:
        if results:
            yield None
        results.append(result_document(one, packed=packed))
    return {"succeeded": done.failed is None, "failed": done.failed, "results": results}


def result_document(result: ops.Result, *, packed: bool) -> dict[str, Any] | None:
    """The result of one operation of a transaction or batch."""
    match result:
        case None:
            return None
        case ops.Found():
            return found_msgpack(result) if packed else found_json(result)
        case ops.Page():
            items = list(map(item_msgpack if packed else item_json, result.items))
            return {"items": items, "more": result.cursor is not None}
        case ops.RangeDeleted():
            return {"deleted": result.deleted, "revision": result.revision}
        case _:
            return {"revision": result}

"""Parses the operations of a transaction or batch, and renders their results. `kvctl txn` uses it too.

JSON gives bytes as UTF-8 text, or in a field with the suffix `_base64`. MessagePack uses binary strings.

Invariant: a field that is unknown or out of place is refused, so a mistake never weakens a condition. A transaction
           refuses null too; in a batch, null means omitted.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, get_args

import msgspec

from kvstore import operations as ops
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import TXN_OPERATIONS_MAX, TXN_READ_KEYS_MAX, Limits
from kvstore.operations.batches import BatchStep, keeping_ttl
from kvstore.operations.counters import COUNTER_RANGE
from kvstore.server.api.http.body import CountedObject
from kvstore.server.api.http.encoding import found_json, found_msgpack, item_json, item_msgpack
from kvstore.server.api.rest.arguments import INT64_MAX, ttl_ms_of
from kvstore.server.api.rest.conditions import with_ttl
from kvstore.server.resources.long_work import Steps

Number = Literal["mod_revision", "create_revision", "version", "lease"]
NUMBERS: tuple[Number, ...] = get_args(Number)
OPERATORS = ("==", "!=", "<", ">")
ACTIONS = ("enqueue", "ack", "signal", "start")  # see txn_actions.py
OBJECTS_MAX = 2 * TXN_READ_KEYS_MAX + 2 * TXN_OPERATIONS_MAX  # conditions, the keys that they list, and both branches
_BOUNDS = ("prefix", "start", "end")
_CAS_CONDITIONS = ("revision", "expected", "absent")
_LEAST: dict[str, int] = {"limit": 1} | {name: 0 for name in NUMBERS}

_Fields = dict[str, Any]
"""An object's fields. Each is removed when it is used, and none may remain."""


class Document[C, T](msgspec.Struct, forbid_unknown_fields=True):
    compare: list[C] = []
    then: list[T] = []
    otherwise: list[T] = msgspec.field(default_factory=list, name="else")
    results: bool = True


class BatchDocument[T](msgspec.Struct, forbid_unknown_fields=True):
    operations: list[T]


def _shape(*binary: str, packed: bool, nullable: bool = False, **fields: Any) -> Any:
    """The type of an object whose fields are all optional. Those named in `binary` hold bytes."""
    for name in binary:
        fields |= {name: bytes} if packed else {name: str, f"{name}_base64": bytes}
    optional = [(name, kind | None if nullable else kind, None) for name, kind in fields.items()]
    return msgspec.defstruct("Fields", optional, bases=(CountedObject,), forbid_unknown_fields=True, gc=False)


def _document_type(*, packed: bool) -> Any:
    shape: Callable[..., Any] = partial(_shape, packed=packed)
    keys = list.__class_getitem__(shape("key", mod_revision=int))
    compare = shape("key", "value", *_BOUNDS, op=str, absent=bool, keys=keys, **dict.fromkeys(NUMBERS, int))
    expiry = {"ttl": float, "lease": int, "keep_ttl": bool}
    operation = shape("key", "value", *_BOUNDS, op=str, limit=int, reverse=bool, all=bool, delta=int, **expiry)
    return Document[compare, operation]  # type: ignore[valid-type]


def _batch_type(*, packed: bool) -> Any:
    one = _shape(
        "key",
        "value",
        "expected",
        packed=packed,
        nullable=True,
        op=str,
        revision=int,
        delta=int,
        absent=bool,
        ttl=float,
        keep_ttl=bool,
    )
    return BatchDocument[one]  # type: ignore[valid-type]


JSON_BATCH = _batch_type(packed=False)
PACKED_BATCH = _batch_type(packed=True)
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
        results=document.results,
    )
    ops.check_txn(txn, limits)
    return txn


def batch_of(document: BatchDocument[Any], limits: Limits) -> Steps[list[BatchStep]]:
    """Validate a decoded JSON_BATCH or PACKED_BATCH. Raises only Invalid or TooLarge."""
    if not document.operations:
        raise Invalid("the batch is empty")
    convert = partial(_batch_operation, limits)
    return (yield from _each("operations", document.operations, convert, limits.batch_operations_max, "operation {1}"))


def _each[T](
    name: str, given: list[msgspec.Struct], convert: Callable[[_Fields], T], most: int, place: str = "{0}[{1}]"
) -> Steps[list[T]]:
    """Convert the array `name`. `place` formats that name and an index for error messages."""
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
            converted.append(_using_all(fields, convert))
        except (Invalid, TooLarge) as error:
            raise type(error)(f"{place.format(name, index)}: {error.message}") from None
    return converted


def operation_of(given: msgspec.Struct) -> ops.TxnOperation:
    """Convert one entry of `then`. Raises only Invalid or TooLarge."""
    return _using_all(_fields(given), _operation)


def _using_all[T](fields: _Fields, convert: Callable[[_Fields], T]) -> T:
    converted = convert(fields)
    if fields:
        raise Invalid(f"{', '.join(fields)} cannot be combined with the other fields")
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
        if name in _LEAST and not _LEAST[name] <= value <= INT64_MAX:
            raise Invalid(f"{name} must be {_LEAST[name]} to {INT64_MAX}")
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


def check_named_range(given: Mapping[str, object], *, everything: bool) -> None:
    """Raises Invalid unless the fields or query parameters of a delete name either a range or every key."""
    named = [name for name in _BOUNDS if name in given]
    if bool(named) == everything:
        raise Invalid("specify either a range (prefix, start or end), or set all to true to delete every key")
    if empty := [name for name in named if not given[name]]:
        raise Invalid(f"{empty[0]} is empty: omit a bound to leave it open, or set all to true to delete every key")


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
            if fields.pop("keep_ttl", False):
                return ops.KeptPut(0, key, value)
            if "lease" in fields:
                return ops.LeasedPut(0, key, value, fields.pop("lease"))
            if "ttl" in fields:
                return ops.TimedPut(0, key, value, ttl_ms_of(fields.pop("ttl")))
            return ops.Put(0, key, value)
        case "incr":
            return _add(_key(fields), fields)
        case "delete":
            return ops.Delete(0, _key(fields))
        case "get":
            return ops.Get(0, _key(fields))
        case "scan":
            scan = ops.Scan(0, *_range(fields), reverse=fields.pop("reverse", False))
            scan.limit = fields.pop("limit", scan.limit)
            return scan
        case "delete_range":
            check_named_range(fields, everything=fields.pop("all", False))
            return ops.DeleteRange(0, *_range(fields))
        case other:
            raise Invalid(
                f"unknown op {other[:16]!r}: expected put, incr, delete, get, scan or delete_range, "
                f"or in then also {', '.join(ACTIONS)}"
            )


def _batch_operation(limits: Limits, fields: _Fields) -> BatchStep:
    op = _take(fields, "op")
    if op not in ("put", "incr", "delete", "cas", "get"):
        raise Invalid(f"unknown op {op[:16]!r}: expected put, incr, delete, cas or get")
    key = _key(fields)
    for name in ("value", "expected"):
        if name in fields:
            ops.check_value(fields[name], limits)
    ttl_ms = ttl_ms_of(fields.pop("ttl")) if "ttl" in fields else 0
    if ttl_ms and "value" not in fields:
        raise Invalid("ttl needs a put or cas with a value")
    if op == "cas":
        return _with_expiry(_cas(key, fields), ttl_ms, fields)
    if not fields.keys().isdisjoint(_CAS_CONDITIONS):
        raise Invalid(f"{op!r} takes no condition; use cas")
    if op == "put":
        return _with_expiry(ops.Put(0, key, _take(fields, "value")), ttl_ms, fields)
    if op == "incr":
        return _add(key, fields)
    return ops.Delete(0, key) if op == "delete" else ops.Get(0, key)


def _add(key: bytes, fields: _Fields) -> ops.Add:
    if (delta := fields.pop("delta", 1)) not in COUNTER_RANGE:
        raise Invalid(f"delta must be {COUNTER_RANGE[0]} to {COUNTER_RANGE[-1]}")
    return ops.Add(0, key, delta)


def _with_expiry(write: ops.Put | ops.Cas, ttl_ms: int, fields: _Fields) -> ops.Put | ops.Cas:
    write = with_ttl(write, ttl_ms)
    return keeping_ttl(write) if fields.pop("keep_ttl", False) else write


def _cas(key: bytes, fields: _Fields) -> ops.Cas:
    if len(fields.keys() & _CAS_CONDITIONS) != 1:
        raise Invalid("cas needs exactly one of revision, expected and absent")
    if not fields.pop("absent", True):
        raise Invalid("absent must be true or omitted")
    revision = None if "expected" in fields else fields.pop("revision", 0)  # 0 means absent
    if revision is not None and not 0 <= revision <= INT64_MAX:
        raise Invalid(f"a revision must be 0 to {INT64_MAX}")
    return ops.Cas(0, key, fields.pop("value", None), revision, fields.pop("expected", None))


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

"""The JSON schemas of the REST API's documents, for /openapi.json. Administration has openapi_documents."""

from dataclasses import asdict
from typing import Any

import msgspec

from kvstore.base.errors import REASONS, Code, Retry
from kvstore.base.limits import FACTOR_PREFIX, LONG_KEY_BYTES_MAX, TTL_MS_MAX, TXN_OPERATIONS_MAX, Limits
from kvstore.base.policy_document import CredentialUpdate, NewCredential, PolicyDocument, Rotation
from kvstore.base.site import Opening, SiteChange
from kvstore.queues.settings import PARTITIONS_MAX, SECONDS_MAX
from kvstore.runs.views import RunDetail, RunPage, ScheduleDetail, SchedulePage, StreamEnd, StreamPage
from kvstore.server.api.rest.openapi_documents import REFERENCE, administrative_schemas
from kvstore.server.api.rest.queue_documents import Delivery, Rejection
from kvstore.server.api.rest.run_documents import ForkRun, PutSchedule, SignalRun, StartRun
from kvstore.server.api.rest.txn_actions import AckOp, SignalOp, StartOp
from kvstore.server.api.rest.txn_document import NUMBERS, OPERATORS
from kvstore.server.meta.archives import ArchiveReport, RestoredFrom
from kvstore.server.meta.settings import Thresholds

Json = dict[str, Any]

RAW = "application/octet-stream"
JSON = "application/json"
MSGPACK = "application/msgpack"
BACKUP = "application/vnd.kvstore.backup"

TTL: Json = {"type": "number", "exclusiveMinimum": 0, "maximum": TTL_MS_MAX // 1_000}
_COUNT: Json = {"type": "integer", "minimum": 0}
_TEXT: Json = {"type": "string"}
TIME: Json = {"type": "string", "format": "date-time"}
_BASE64: Json = {"type": "string", "contentEncoding": "base64"}
_REVISION_MAX = (1 << 63) - 1
_EXPIRY: Json = {"ttl": TTL, "keep_ttl": {"type": "boolean", "description": "Keep the key's TTL or lease."}}


def reference(name: str) -> Json:
    return {"$ref": REFERENCE.format(name=name)}


def _object(required: dict[str, Json], optional: dict[str, Json] | None = None) -> Json:
    return {
        "type": "object",
        "properties": {**required, **(optional or {})},
        "required": list(required),
        "additionalProperties": False,
    }


def _one_of(*names: str) -> Json:
    """Require exactly one of the fields."""
    return {"oneOf": [{"required": [name]} for name in names]}


def with_explicit_types(node: Any) -> Any:
    """A copy that states what validators infer and generators do not.

    Without a format, generators for Java and Go use 32 bits, which a time in milliseconds overflows. An enum without
    a type becomes an untyped object, and an object without properties a type that has no fields.
    """
    if isinstance(node, list):
        return [with_explicit_types(one) for one in node]
    if not isinstance(node, dict):
        return node
    node = {name: with_explicit_types(one) for name, one in node.items()}
    kinds = node["type"] if isinstance(node.get("type"), list) else [node.get("type")]
    if "integer" in kinds and node.get("maximum", _REVISION_MAX) >= 1 << 31:
        node["format"] = "int64"
    if "object" in kinds and "properties" not in node:
        node.setdefault("additionalProperties", True)
    if "type" not in node and all(isinstance(one, str) for one in node.get("enum", [node.get("const")])):
        node["type"] = "string"
    return node


def schemas(limits: Limits) -> Json:
    named = {
        **_data_schemas(),
        **_batch_schemas(limits),
        **_txn_schemas(limits),
        **_lease_schemas(),
        **_queue_schemas(),
        **_workflow_schemas(),
        **_struct_schemas(
            NewCredential, CredentialUpdate, Rotation, PolicyDocument, ArchiveReport, RestoredFrom, SiteChange, Opening
        ),
        **administrative_schemas(),
        "SettingChanges": _setting_changes(),
        "Limits": _object({name: {"type": "integer"} for name in asdict(limits)}),
        "Object": {"type": "object"},  # for the clients that were generated while some responses had no other schema
        **_watch_schemas(),
        "Problem": _problem_schema(),
    }
    return {name: with_explicit_types(schema) for name, schema in named.items()}


def _watch_schemas() -> Json:
    key, value = _binary("key"), _binary("value")
    change = {
        **dict.fromkeys(("mod_revision", "create_revision", "version"), _COUNT),
        "initial": {"type": "boolean", "description": "True for the keys that initial=true lists first."},
    }
    before = {"oneOf": [reference("Found"), {"type": "null"}], "description": "Only with previous=true."}
    put = _object({"type": {"const": "put"}, **change}, {**key, **value, "previous": before})
    return {
        "PutEvent": {**put, "allOf": [_one_of(*key), _one_of(*value)]},
        "DeleteEvent": {
            **_object({"type": {"const": "delete"}, **change}, {**key, "previous": before}),
            **_one_of(*key),
        },
        "ProgressEvent": _object({"type": {"const": "progress"}}),
        "WatchEvent": {"oneOf": [reference(name) for name in ("PutEvent", "DeleteEvent", "ProgressEvent")]},
        "WatchMessage": {
            "oneOf": [reference("WatchEvent"), reference("Problem")],
            "description": "The JSON in the `data` of one server-sent event: a Problem if its name is `error`.",
        },
    }


def _struct_schemas(*structs: type[msgspec.Struct]) -> Json:
    schemas = msgspec.json.schema_components(structs, ref_template=REFERENCE)[1]
    if "Failure" in schemas:
        del schemas["Failure"]["properties"]["sealed"]  # only stored
    return schemas


def _queue_schemas() -> Json:
    flag, value, fence = {"type": "boolean"}, _binary("value"), _binary("fence")
    message = _object({"id": _TEXT, "attempt": _COUNT, "receipt": _TEXT}, value | fence)
    name = {**_TEXT, "minLength": 1}
    seconds = {"type": "number", "minimum": 0, "maximum": SECONDS_MAX}
    partitions = {"type": "integer", "minimum": 1, "maximum": PARTITIONS_MAX}
    options = {"delay": seconds, "dedup_id": name, "key": _TEXT, "dedup_window": seconds, "partitions": partitions}
    return {
        **_struct_schemas(Delivery, Rejection, AckOp),
        "Enqueued": _object({"id": _TEXT, "created": {**flag, "description": "False for a known dedup_id."}}),
        "QueueMessage": {**message, "allOf": [_one_of(*value), _one_of(*fence)]},
        "Acknowledged": _object({"id": _TEXT, "deleted": {**flag, "description": "False if it was already gone."}}),
        "Rejected": _object({"id": _TEXT, "retried": {**flag, "description": "False if it is now a dead letter."}}),
        "Extended": _object({"id": _TEXT, "visibility": {"type": "number"}}),
        "EnqueueOp": {**_object({"op": {"const": "enqueue"}, "queue": name}, value | options), **_one_of(*value)},
        "QueueCounts": _object(dict.fromkeys(("ready", "delayed", "claimed", "dead"), _COUNT)),
        "DeadLetter": {**_object({"id": _TEXT, "attempts": _COUNT, "error": _TEXT}, value), **_one_of(*value)},
        "DeadLetterPage": _object({"letters": _array(reference("DeadLetter")), "cursor": {"type": ["string", "null"]}}),
        "Requeued": _object({"requeued": _COUNT}),
        "Purged": _object({"purged": _COUNT}),
    }


def _workflow_schemas() -> Json:
    flag = {"type": "boolean"}
    return {
        **_struct_schemas(StartRun, SignalRun, ForkRun, RunPage, RunDetail, PutSchedule, SchedulePage, ScheduleDetail),
        **_struct_schemas(StreamPage, StreamEnd, SignalOp, StartOp),
        "StreamMessage": {
            "anyOf": [reference(name) for name in ("StreamEvent", "StreamEnd", "Problem")],
            "description": "The JSON in the `data` of one server-sent event: `value` or `retry`, `end`, or `error`.",
        },
        "RunStarted": _object(
            {
                "id": _TEXT,
                "created": flag,
                "run": {**_TEXT, "description": "Tells this run from others with its id. Pass it as ?run=."},
                "url": {**_TEXT, "description": "The path and query that read this run, and never another."},
            }
        ),
        "RunForked": _object({"id": _TEXT, "created": flag}),
        "RunSignalled": _object({"id": _TEXT, "signal_id": _TEXT, "created": flag}),
        "RunCancelled": _object({"id": _TEXT, "cancel_requested": flag}),
        "RunPublished": _object({"id": _TEXT, "status": _TEXT, "name": _TEXT, "value": {}}),
        "RunRetried": _object({"id": _TEXT}),
        "RunDeleted": _object({"id": _TEXT, "deleted": flag}),
        "ScheduleDeleted": _object({"name": _TEXT, "deleted": flag}),
    }


def _range_history_schema(revisions: Json, key: Json, value: Json, cursor: Json) -> Json:
    time = {**TIME, "type": ["string", "null"], "description": "Null if it was made before cluster version 0.4.0."}
    both = {"time": time, "previous": {"oneOf": [reference("Found"), {"type": "null"}]}}
    put = _object({"type": {"const": "put"}, **both, **revisions}, {**key, **value})
    delete = _object({"type": {"const": "delete"}, **both, "mod_revision": _COUNT}, key)
    change = {"oneOf": [{**put, "allOf": [_one_of(*key), _one_of(*value)]}, {**delete, **_one_of(*key)}]}
    oldest = {**TIME, "description": "The oldest readable time. No change from then on is missing."}
    return _object({"changes": {"type": "array", "items": change}, "cursor": cursor, "oldest": oldest})


def _data_schemas() -> Json:
    revisions = {"mod_revision": _COUNT, "create_revision": _COUNT, "version": _COUNT}
    value = {"value": _TEXT, "value_base64": _BASE64}
    key = {"key": _TEXT, "key_base64": _BASE64}
    found = {**_object(revisions, value), **_one_of("value", "value_base64")}
    item = {
        **_object(revisions, {**key, **value}),
        "allOf": [_one_of("key", "key_base64"), _one_of("value", "value_base64")],
    }
    cursor = {"type": ["string", "null"], "description": "Pass it with the same query to continue. Null at the end."}
    # These match no value. TypeScript lets code read a field of a scan's item only if every kind of page declares it.
    no_value = {name: {**schema, "not": {}} for name, schema in value.items()}
    page = {"cursor": cursor, "revision": _COUNT}
    loose = {"consistent": {"const": False, "description": "Present if the pages together may not be one moment."}}
    ttl = {"type": ["number", "null"], "description": "Seconds left, or null if the key does not expire."}
    put = {**_object({"type": {"const": "put"}, **revisions}, value), **_one_of(*value)}
    delete = _object({"type": {"const": "delete"}, "mod_revision": _COUNT})
    return {
        "Found": found,
        "KeyValue": item,
        "PutDone": _object({"revision": _COUNT}),
        "DeleteDone": _object({"deleted": {"type": "boolean"}, "revision": {**_COUNT, "description": "0 = absent"}}),
        "Page": _object({"items": {"type": "array", "items": reference("KeyValue")}, **page}, loose),
        "KeyPage": _object({"items": {"type": "array", "items": reference("KeyOnly")}, **page}, loose),
        "KeyOnly": {**_object(revisions, key | no_value), **_one_of(*key)},
        "Counted": _object({"count": _COUNT, "cursor": cursor}, loose),
        "Folder": {**_object({}, key), **_one_of(*key), "description": "A prefix that ends with the delimiter."},
        "FolderPage": _object(
            {
                "items": {"type": "array", "items": {**_object(revisions, {**key, **value}), **_one_of(*key)}},
                "folders": _array(reference("Folder")),
                "cursor": cursor,
            },
            loose,
        ),
        "ScanResult": {"anyOf": [reference(name) for name in ("Page", "KeyPage", "FolderPage", "Counted")]},
        "Ttl": _object({"ttl": ttl}, {"lease": _COUNT}),
        "TtlDone": _object({"ttl": ttl, "revision": _COUNT}),
        "IncrDone": _object({"value": {"type": "integer"}, "revision": _COUNT}),
        "HistoryPage": _object(
            {
                "changes": {"type": "array", "items": {"oneOf": [put, delete]}},
                "cursor": {**cursor, "type": ["integer", "null"]},
                "compacted": {**_COUNT, "description": "Changes up to this revision are no longer retained."},
            }
        ),
        "RangeHistoryPage": _range_history_schema(revisions, key, value, cursor),
        "Snapshot": _object({"snapshot": _TEXT}, {"time_ms": _COUNT}),
        "CutChanged": _object({"changed": {"type": "boolean"}, "time_ms": _COUNT}),
        "WatchBody": _object({}, {"resume": {"type": ["string", "null"]}}),
        "Restored": _object({"revision": _COUNT}, {"end": _TEXT, "end_base64": _BASE64}),
        "RangeDeleted": _object({"deleted": _COUNT, "revision": _COUNT, "cursor": cursor}),
    }


def _batch_schemas(limits: Limits) -> Json:
    key = {
        "key": {"type": "string", "minLength": 1, "maxLength": LONG_KEY_BYTES_MAX},
        "key_base64": {**_BASE64, "minLength": 4},
    }
    value = {"value": _TEXT, "value_base64": _BASE64}
    one_key = _one_of("key", "key_base64")

    def operation(name: str, fields: Json, *rules: Json) -> Json:
        return {**_object({"op": {"const": name}}, fields), "allOf": list(rules)}

    condition = {
        "revision": {"type": "integer", "minimum": 0, "maximum": _REVISION_MAX},
        "expected": _TEXT,
        "expected_base64": _BASE64,
        "absent": {"const": True},
    }
    delta = {"type": "integer", "minimum": -(1 << 63), "maximum": (1 << 63) - 1, "description": "1 if omitted."}
    set_or_delete = {"not": {"required": ["value", "value_base64"]}}
    return {
        "Batch": _object(
            {
                "operations": {
                    "type": "array",
                    "minItems": 1,
                    "maxItems": limits.batch_operations_max,
                    "items": {"oneOf": [reference(name) for name in ("PutOp", "IncrOp", "DeleteOp", "CasOp", "GetOp")]},
                }
            }
        ),
        "PutOp": operation("put", {**key, **value, **_EXPIRY}, one_key, _one_of("value", "value_base64")),
        "IncrOp": operation("incr", {**key, "delta": delta}, one_key),
        "DeleteOp": operation("delete", key, one_key),
        "GetOp": operation("get", key, one_key),
        "CasOp": {
            **operation("cas", {**key, **value, **condition, **_EXPIRY}, one_key, _one_of(*condition), set_or_delete),
            "description": "If the condition holds, sets the value, or deletes the key when no value is given.",
        },
        "BatchDone": _object(
            {
                "revision": _COUNT,
                "results": {
                    "type": "array",
                    "description": "One per operation: a write's revision, a get's value, or null for a missing key.",
                    "items": {
                        "oneOf": [{"type": "null"}, _object({"revision": _COUNT}), reference("Found")],
                    },
                },
            }
        ),
    }


def _array(*items: Json) -> Json:
    return {"type": "array", "items": {"oneOf": list(items)} if len(items) > 1 else items[0]}


def _binary(*names: str) -> Json:
    return {**dict.fromkeys(names, _TEXT), **{f"{name}_base64": _BASE64 for name in names}}


def _with_key(required: Json, optional: Json, *rules: Json) -> Json:
    key = {"key": {**_TEXT, "minLength": 1}, "key_base64": {**_BASE64, "minLength": 4}}
    return {**_object(required, key | optional), "allOf": [_one_of(*key), *rules]}


def _txn_schemas(limits: Limits) -> Json:
    number, flag = {**_COUNT, "maximum": _REVISION_MAX}, {"type": "boolean"}
    value, bounds = _binary("value"), _binary("prefix", "start", "end")
    targets: Json = {**value, **{name: number for name in NUMBERS}, "absent": flag}
    limit = {**number, "minimum": 1, "maximum": limits.scan_keys_max}
    operations = [*map(reference, ("TxnPutOp", "IncrOp", "DeleteOp", "GetOp", "ScanOp", "DeleteRangeOp"))]
    actions = map(reference, ("EnqueueOp", "AckOp", "SignalOp", "StartOp"))
    branch = {**_array(*operations), "maxItems": TXN_OPERATIONS_MAX}
    results = _array(
        {"type": "null"},
        reference("Found"),
        _object({"revision": _COUNT}, {"deleted": _COUNT}),
        _object({"items": _array(reference("KeyValue")), "more": flag}),
        _object({"id": _TEXT}, {"created": flag, "signal_id": _TEXT, "run": _TEXT}),
    )
    operator = {"enum": list(OPERATORS), "description": "Values are ordered as numbers if both are integers."}
    failed = {"type": ["integer", "null"], "description": "The index of the first condition that did not hold."}
    wanted = {**flag, "description": "If false, no results are returned, and a commit across shards responds sooner."}
    return {
        "Txn": _object(
            {},
            {
                "compare": _array(reference("Compare"), reference("RangeIs")),
                "then": branch | _array(*operations, *actions),
                "else": branch,
                "results": wanted,
            },
        ),
        "Compare": _with_key({}, {**targets, "op": operator}, _one_of(*targets)),
        "RangeIs": _object({"keys": _array(_with_key({"mod_revision": number}, {}))}, bounds),
        "TxnPutOp": _with_key(
            {"op": {"const": "put"}}, {**value, **_EXPIRY, "lease": {**number, "minimum": 1}}, _one_of(*value)
        ),
        "ScanOp": _object({"op": {"const": "scan"}}, {**bounds, "limit": limit, "reverse": flag}),
        "DeleteRangeOp": _object({"op": {"const": "delete_range"}}, {**bounds, "all": flag}),
        "TxnDone": _object({"succeeded": flag, "failed": failed, "results": results}),
    }


def _lease_schemas() -> Json:
    granted, cursor = {"id": _COUNT, "ttl": TTL}, {"type": ["string", "null"]}
    lease = {**granted, "remaining": {"type": "number", "description": "Seconds until it expires."}, "owner": _TEXT}
    return {
        "LeaseGranted": _object(granted),
        "Lease": _object(lease, {"keys": _array(_with_key({}, {})), "cursor": cursor}),
        "LeasePage": _object({"leases": _array(_object(lease)), "cursor": cursor}),
        "LeaseRevoked": _object({"id": _COUNT, "revoked": {"type": "boolean"}}),
    }


def _setting_changes() -> Json:
    """Derived from the type that validates settings."""
    fields: dict[str, Json] = msgspec.json.schema(Thresholds)["$defs"]["Thresholds"]["properties"]
    settings = {}
    for name, field in fields.items():
        bounds = {
            key: value for key, value in field.items() if key in ("type", "minimum", "maximum", "exclusiveMinimum")
        }
        settings[name] = {"anyOf": [bounds, {"type": "null"}]}
    # TypeScript applies a pattern's type to the named fields too, and some are booleans. This choice matches no value.
    factor = {"anyOf": [*settings["replication_factor"]["anyOf"], {"type": "boolean", "not": {}}]}
    return {
        "type": "object",
        "minProperties": 1,
        "properties": settings,
        "patternProperties": {f"^{FACTOR_PREFIX}.+$": factor},
        "additionalProperties": False,
    }


def _problem_schema() -> Json:
    return _object(
        {
            "type": _TEXT,
            "title": _TEXT,
            "status": {"type": "integer", "minimum": 400, "maximum": 599},
            "code": {"enum": [code.name for code in Code]},
            "detail": _TEXT,
            "definite": {"type": "boolean", "description": "True if the operation did not and will not take effect."},
            "outcome": {"enum": ["failed", "unknown"]},
            "retry": {"enum": [str(retry) for retry in Retry]},
            "retry_after_ms": _COUNT,
            "hint": _TEXT,
        },
        {
            "reason": {**_TEXT, "description": f"One of {', '.join(REASONS)}."},
            "index": {**_COUNT, "description": "CONFLICT: the failed operation's position in the batch."},
            "current": {
                "description": "CONFLICT: the current value, or null if the key does not exist.",
                "oneOf": [{"type": "null"}, reference("Found")],
            },
            "routes": {"type": "array", "items": {"type": "object"}, "description": "Routes to retry with."},
        },
    )

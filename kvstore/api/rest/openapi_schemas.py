"""The JSON schemas of the REST API's documents, for /openapi.json."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import msgspec

from kvstore.api.rest.arguments import NAME_PATTERN
from kvstore.api.rest.run_documents import SignalRun, StartRun
from kvstore.api.rest.txn_document import NUMBERS, OPERATORS
from kvstore.base.damage import Repair
from kvstore.base.errors import REASONS, Code, Retry
from kvstore.base.health import Ailment
from kvstore.base.limits import LONG_KEY_BYTES_MAX, TTL_MS_MAX, TXN_OPERATIONS_MAX, Limits
from kvstore.base.policy_document import DURATION_SECONDS_MAX, CredentialUpdate, NewCredential, PolicyDocument, Rotation
from kvstore.meta.archives import ArchiveReport, RestoredFrom
from kvstore.meta.desired_state import FACTOR_PREFIX
from kvstore.meta.settings import Thresholds
from kvstore.runs.views import RunDetail, RunPage

Json = dict[str, Any]

RAW = "application/octet-stream"
JSON = "application/json"
MSGPACK = "application/msgpack"
BACKUP = "application/vnd.kvstore.backup"

TTL: Json = {"type": "number", "exclusiveMinimum": 0, "maximum": TTL_MS_MAX // 1_000}
_COUNT: Json = {"type": "integer", "minimum": 0}
_TEXT: Json = {"type": "string"}
TIME: Json = {"type": "string", "format": "date-time"}
_NOT_REPORTING: Json = {
    "type": "array",
    "items": _TEXT,
    "description": "Live nodes that are not reporting, so the shards they lead are unknown.",
}
_BASE64: Json = {"type": "string", "contentEncoding": "base64"}
_REVISION_MAX = (1 << 63) - 1


def reference(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def _object(required: dict[str, Json], optional: dict[str, Json] | None = None, *, closed: bool = True) -> Json:
    return {
        "type": "object",
        "properties": {**required, **(optional or {})},
        "required": list(required),
        "additionalProperties": not closed,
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
        **_workflow_schemas(),
        **_credential_schemas(),
        **_archive_schemas(),
        **_cluster_schemas(limits),
        "Defrag": _object(
            {"node": _TEXT, "released_bytes": _COUNT, "file_bytes": _COUNT, "seconds": {"type": "number"}}
        ),
        **_status_schemas(),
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


def _status_schemas() -> Json:
    seconds = {"type": "number", "minimum": 0}
    finding = {
        "file": _TEXT | {"description": "Relative to the data directory."},
        "shard": _COUNT | {"description": "0 if the finding concerns the whole file."},
        "detail": _TEXT | {"description": "May quote a key, so it is empty unless the caller has the admin role."},
        "found_ms": _COUNT,
        "repair": {"type": "string", "enum": [repair.value for repair in Repair]},
        "repaired_ms": _COUNT | {"description": "0 until the repair is complete."},
    }
    scrub = {
        "finished_ms": _COUNT | {"description": "The end of the last full pass; 0 if there was none."},
        "protected": {"type": "boolean", "description": "False until an earlier release's records are all covered."},
        "passes": _COUNT | {"description": "Since the node started."},
        "interval_seconds": seconds | {"description": "0 if the periodic scrub is off."},
        "age_seconds": seconds | {"description": "Since the last full pass, or else since the node started."},
        "age_limit_seconds": seconds | {"description": "The age at which a pass is overdue; 0 if the scrub is off."},
    }
    disk = _object({"findings": {"type": "array", "items": reference("DiskFinding")}, "scrub": _object(scrub)})
    reason = _object({"kind": {"type": "string", "enum": [kind.value for kind in Ailment]}, "text": _TEXT})
    health: dict[str, Json] = {
        "state": {"type": "string", "enum": ["healthy", "recovering", "unhealthy"]},
        "reasons": {"type": "array", "items": reason},
        "probation_seconds": _COUNT | {"description": "How much longer the node gets no leaders."},
    }
    optional = {"disk": disk | {"description": "Absent before 0.5."}, "health": _object({}, health, closed=False)}
    optional["isolated"] = {"type": "boolean", "description": "Whether it hears none of its peers. Absent before 0.5."}
    optional["store_time"] = _object({"ahead_ms": _COUNT, "behind_ms": _COUNT}) | {
        "description": "Its largest distances from the clocks, in the shards that the node leads. Absent before 0.5."
    }
    optional["trust"] = _object(dict.fromkeys(("secrets", "issuers", "cas"), _array(_TEXT))) | {
        "description": "Hashes of the loaded secrets, its certificate's CAs and the trusted CAs. Absent before 0.5."
    }
    store_time = {
        "time": _TEXT,
        "right": {"type": "boolean", "description": "Whether every shard was measured, and follows the clocks."},
        "ahead_ms": _COUNT,
        "behind_ms": _COUNT,
        "obstacles": {"type": "array", "items": _TEXT, "description": "What prevents a check or a correction."},
        "corrections": {"type": "array", "items": _object({"time": _TEXT, "offset_ms": {"type": "integer"}})},
    }
    return {
        "Status": _object({"name": _TEXT}, optional, closed=False),
        "StoreTime": _object(store_time, {"corrected": {"type": "boolean"}}),
        "DiskFinding": _object(finding),
    }


def _workflow_schemas() -> Json:
    _, documents = msgspec.json.schema_components(
        (StartRun, SignalRun, RunPage, RunDetail), ref_template="#/components/schemas/{name}"
    )
    flag = {"type": "boolean"}
    return {
        **documents,
        "RunStarted": _object({"id": _TEXT, "created": flag}),
        "RunSignalled": _object({"id": _TEXT, "signal_id": _TEXT, "created": flag}),
        "RunCancelled": _object({"id": _TEXT, "cancel_requested": flag}),
        "RunPublished": _object({"id": _TEXT, "status": _TEXT, "name": _TEXT, "value": {}}),
        "RunRetried": _object({"id": _TEXT}),
        "RunDeleted": _object({"id": _TEXT, "deleted": flag}),
    }


def _archive_schemas() -> Json:
    _, bodies = msgspec.json.schema_components(
        (ArchiveReport, RestoredFrom), ref_template="#/components/schemas/{name}"
    )
    seconds = {"type": "number", "minimum": 0}
    cut = _object({"name": _TEXT, "has_cut": {"type": "boolean"}, "age_seconds": seconds})
    cuts = {
        "type": "array",
        "items": cut,
        "description": "Oldest first. Without a cut, the time spent waiting.",
    }
    row = _object(
        {"location": _TEXT, "interval_seconds": seconds, "age_limit_seconds": seconds, "keyspaces": cuts},
        {
            "prune_error": {"type": ["string", "null"]},
            "restored": {"type": "boolean"},
            "replaced_seconds": {
                "type": ["number", "null"],
                "description": "For how long the follower has written to another archive than the first one here.",
            },
        },
    )
    return {
        **bodies,
        "Archives": {"type": "array", "items": row},
        "RestoreMark": _object({"name": _TEXT, "restoring": {"type": "boolean"}}),
        "ArchiveDone": _object({"location": _TEXT}),
        "Ancestors": _object({"clusters": {"type": "array", "items": _TEXT}}),
    }


def _credential_schemas() -> Json:
    _, bodies = msgspec.json.schema_components(
        (NewCredential, CredentialUpdate, Rotation, PolicyDocument), ref_template="#/components/schemas/{name}"
    )
    flag, time = {"type": "boolean"}, {"type": ["integer", "null"], "description": "Unix time in milliseconds."}
    row = {name: bodies["NewCredential"]["properties"][name] for name in ("name", "role", "grants", "certificate")}
    row |= {"created_ms": time, "expires_ms": time, "expired": flag, "grace_until_ms": time}
    token = {"type": ["string", "null"], "description": "Returned only once. Null for a certificate credential."}
    access = bodies["GrantEntry"]["properties"]["access"]
    grants = _array(_object({"keyspace": _TEXT, "access": access}, _binary("prefix")))
    return {
        **bodies,
        "Caller": _object({"name": _TEXT, "role": _TEXT, "grants": grants, "authentication": flag}),
        "Credential": _object(row),
        "Credentials": {"type": "array", "items": _object(row)},
        "IssuedToken": _object({**row, "token": token}),
        "Revoked": _object({"name": _TEXT, "revoked": flag}),
        "PolicyImported": _object({"skipped": {"type": "array", "items": _TEXT}}),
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
    page = {"cursor": cursor, "revision": _COUNT}
    ttl = {"type": ["number", "null"], "description": "Seconds left, or null if the key does not expire."}
    put = {**_object({"type": {"const": "put"}, **revisions}, value), **_one_of(*value)}
    delete = _object({"type": {"const": "delete"}, "mod_revision": _COUNT})
    return {
        "Found": found,
        "KeyValue": item,
        "PutDone": _object({"revision": _COUNT}),
        "DeleteDone": _object({"deleted": {"type": "boolean"}, "revision": {**_COUNT, "description": "0 = absent"}}),
        "Page": _object({"items": {"type": "array", "items": reference("KeyValue")}, **page}),
        "KeyPage": _object({"items": {"type": "array", "items": reference("KeyOnly")}, **page}),
        "KeyOnly": {**_object(revisions, key), **_one_of(*key)},
        "Counted": _object({"count": _COUNT, "cursor": cursor}),
        "Folder": {**_object({}, key), **_one_of(*key), "description": "A prefix that ends with the delimiter."},
        "FolderPage": _object(
            {
                "items": {"type": "array", "items": {**_object(revisions, {**key, **value}), **_one_of(*key)}},
                "folders": _array(reference("Folder")),
                "cursor": cursor,
            }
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
    set_or_delete = {"not": {"required": ["value", "value_base64"]}}
    return {
        "Batch": _object(
            {
                "operations": {
                    "type": "array",
                    "minItems": 1,
                    "maxItems": limits.batch_operations_max,
                    "items": {"oneOf": [reference(name) for name in ("PutOp", "DeleteOp", "CasOp", "GetOp")]},
                }
            }
        ),
        "PutOp": operation("put", {**key, **value, "ttl": TTL}, one_key, _one_of("value", "value_base64")),
        "DeleteOp": operation("delete", key, one_key),
        "GetOp": operation("get", key, one_key),
        "CasOp": {
            **operation("cas", {**key, **value, **condition, "ttl": TTL}, one_key, _one_of(*condition), set_or_delete),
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
    operations = map(reference, ("TxnPutOp", "DeleteOp", "GetOp", "ScanOp", "DeleteRangeOp"))
    branch = {**_array(*operations), "maxItems": TXN_OPERATIONS_MAX}
    results = _array(
        {"type": "null"},
        reference("Found"),
        _object({"revision": _COUNT}, {"deleted": _COUNT}),
        _object({"items": _array(reference("KeyValue")), "more": flag}),
    )
    failed = {"type": ["integer", "null"], "description": "The index of the first condition that did not hold."}
    wanted = {**flag, "description": "If false, no results are returned, and a commit across shards responds sooner."}
    return {
        "Txn": _object(
            {},
            {
                "compare": _array(reference("Compare"), reference("RangeIs")),
                "then": branch,
                "else": branch,
                "results": wanted,
            },
        ),
        "Compare": _with_key({}, {**targets, "op": {"enum": list(OPERATORS)}}, _one_of(*targets)),
        "RangeIs": _object({"keys": _array(_with_key({"mod_revision": number}, {}))}, bounds),
        "TxnPutOp": _with_key(
            {"op": {"const": "put"}}, {**value, "ttl": TTL, "lease": {**number, "minimum": 1}}, _one_of(*value)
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


def _cluster_schemas(limits: Limits) -> Json:
    anything = {"type": "object"}
    filled = {"type": "string", "minLength": 1, "maxLength": 255}
    name_or_null = {"type": ["string", "null"]}
    replica = _object({"node": _TEXT, "role": _TEXT}, closed=False)
    bounds = {"start": _TEXT, "start_base64": _BASE64, "end": _TEXT, "end_base64": _BASE64}
    route = _object(
        {
            "id": _COUNT,
            "keyspace": _TEXT,
            "epoch": _object({"version": _COUNT, "conf": _COUNT}),
            "term": _COUNT,
            "leader": name_or_null,
            "address": name_or_null,
            "replicas": {"type": "array", "items": replica},
        },
        bounds,
    )
    return {
        "Object": anything,
        "Routes": _object(
            {
                "version": _COUNT,
                "cluster_id": _TEXT,
                "cluster_version": _TEXT,
                "time_ms": _COUNT,
                "shards": {"type": "array", "items": route},
                "nodes": {"type": "array", "items": _object({"name": _TEXT, "address": _TEXT})},
            },
            {"time_offset_ms": {"type": "integer"}},
        ),
        "Members": {"type": "array", "items": _member_schema()},
        "Shards": {"type": "array", "items": _shard_schema()},
        "Operators": {"type": "array", "items": reference("Operator")},
        **_placement_schemas(),
        "Limits": _object({name: {"type": "integer"} for name in asdict(limits)}),
        "Health": _object({"status": {"const": "alive"}, "node": _TEXT}),
        "NodeBody": _object({"node": filled}),
        "SplitBody": _object({}, {"at": {"type": ["string", "null"]}, "at_base64": {"type": ["string", "null"]}}),
        "ConsistencyReport": _object(
            {
                "shard": _COUNT,
                "index": _COUNT,
                "status": {"type": "string", "enum": ["consistent", "inconsistent", "incomplete"]},
                "majority_hash": {"type": ["string", "null"]},
                "replicas": {"type": "array", "items": reference("ReplicaHash")},
            }
        ),
        "ReplicaHash": _object(
            {"node": _TEXT, "replica_id": _COUNT, "index": _COUNT}
            | {name: {"type": ["string", "null"]} for name in ("hash", "error")}
            | {name: {"type": "boolean"} for name in ("voter", "corrupt", "forked", "rebuild")}
        ),
        "MergeBody": _object({}, {"absorb": {"type": ["integer", "null"], "minimum": 0}}),
        "Merge": _object({"shard": _COUNT, "absorbed": _COUNT}),
        "Split": _object({"shard": _COUNT, "child": {"type": ["integer", "null"]}, "at": _TEXT, "at_base64": _TEXT}),
        "Join": _object(
            {"name": {"type": "string", "pattern": NAME_PATTERN}, "node_id": filled, "address": filled},
            {"labels": {"type": "object", "additionalProperties": _TEXT}},
        ),
    }


def _shard_schema() -> Json:
    """A local replica's view of its shard."""
    led = "Leader only"
    match = {"type": ["integer", "null"], "minimum": 0, "description": f"{led}: the highest replicated log index."}
    group = _object({"name": _TEXT, "name_base64": _BASE64, "bytes": _COUNT})
    return _object(
        {
            "id": _COUNT,
            "keyspace": _TEXT,
            "start": _TEXT,
            "start_base64": _BASE64,
            "end": {**_TEXT, "description": 'Exclusive; "" = no upper bound.'},
            "end_base64": _BASE64,
            "epoch": _object({"version": _COUNT, "conf": _COUNT}),
            "leader": {"type": ["string", "null"], "description": "The leader's name, if this node knows it."},
            "term": _COUNT,
            "joint": {"type": "boolean", "description": "A membership change is in progress."},
            "replicas": {
                "type": "array",
                "items": _object({"node": _TEXT, "replica_id": _COUNT, "role": _TEXT, "match": match}),
            },
            "revision": _COUNT,
            "applied": {**_COUNT, "description": "This replica's applied index."},
            "approximate_bytes": _COUNT,
            "large_group": {
                **group,
                "type": ["object", "null"],
                "description": f"{led}: the largest key group if it is too large for a shard, otherwise null.",
            },
            "taken_in_by": {"type": ["integer", "null"], "description": "The shard that it is being merged into."},
            "indivisible": {"type": "boolean", "description": f"{led}: no valid split key was found."},
            "reads_per_second": {**_COUNT, "description": f"{led}, over about the last second; 0 elsewhere."},
            "writes_per_second": {**_COUNT, "description": f"{led}, over about the last second; 0 elsewhere."},
            "log_bytes": _COUNT,
        }
    )


def _member_schema() -> Json:
    def or_null(kind: str, description: str) -> Json:
        return {"type": [kind, "null"], "minimum": 0, "description": f"{description}; null if unknown."}

    return _object(
        {
            "name": _TEXT,
            "node_id": _TEXT,
            "address": {"type": "string", "description": "HOST:PORT"},
            "state": {
                "enum": ["alive", "suspect", "dead", "left"],
                "description": "The state according to gossip. A member that gossip has never seen is dead.",
            },
            "incarnation": or_null("integer", "Increases when the node starts or refutes a failure report"),
            "labels": {"type": "object", "additionalProperties": _TEXT},
            "version": _TEXT,
            "round_trip_ms": or_null("number", "Smoothed round-trip time of this node's probes"),
            "state_age_ms": or_null("integer", "How long the member has been in this state"),
            "heard_age_ms": or_null("integer", "Time since the member last answered this node's probe"),
            "ailments": {
                "type": ["array", "null"],
                "items": _TEXT,
                "description": "The kinds of reason in its health record; null unless this node hears it as a peer",
            },
        },
        closed=False,
    )


_SECONDS_LEFT = {
    "type": ["number", "null"],
    "description": "Estimate for unblocked shards, from the last five minutes. Null if unknown.",
}
_STOPPING: Json = {
    "nodes": {"type": "array", "items": _TEXT},
    "can_stop": {"type": "boolean", "description": "Whether every shard keeps a majority if these nodes stop now."},
    "needed_by": {"type": "array", "items": _COUNT, "description": "Up to ten shards that would not."},
}


def _placement_schemas() -> Json:
    seconds: Json = {"type": "number", "minimum": 0}
    flag: Json = {"type": "boolean"}
    setting = {"type": ["boolean", "number"]}
    step = _object({"kind": _TEXT, "node": _TEXT, "done": flag}, {"other": _TEXT})
    return {
        "Operator": _object(
            {
                "id": _COUNT,
                "kind": _TEXT,
                "shard": _COUNT,
                "reason": _TEXT,
                "state": {"enum": ["running", "done", "failed", "cancelled", "abandoned"]},
                "error": {"type": "string", "description": "Why it failed, or the current step's last error."},
                "age_seconds": {**seconds, "description": "Time since it started."},
                "seconds": {**seconds, "description": "Total duration, or the duration so far."},
                "steps": {"type": "array", "items": step},
                "history": {"type": "array", "items": _object({"seconds": seconds, "event": _TEXT})},
            },
        ),
        **_keyspace_schemas(),
        "ScatterBody": _object(
            {},
            {
                "shards": {
                    "type": "array",
                    "items": {"type": "integer", "minimum": 1, "maximum": _REVISION_MAX},
                    "maxItems": 4_096,
                },
                "keyspace": {"type": ["string", "null"], "pattern": NAME_PATTERN},
            },
        ),
        "Scatter": _object(
            {
                "shards": {"type": "array", "items": _COUNT},
                "operators": {
                    "type": "array",
                    "items": reference("Operator"),
                    "description": "Operators started so far. More follow as limits allow.",
                },
            }
        ),
        "Drain": _object(
            {
                "node": _TEXT,
                "draining": flag,
                "ready": {**flag, "description": "False while a new placement driver collects node reports."},
                "done": flag,
                "leaders": _COUNT,
                "replicas": _COUNT,
                "bytes": _COUNT,
                "moving": _COUNT,
                "blocked": {"type": "array", "items": _object({"shard": _COUNT, "reason": _TEXT})},
                "unheard": _NOT_REPORTING,
                "seconds_left": _SECONDS_LEFT,
            },
            _STOPPING,
        ),
        "Settings": _object(
            {
                "settings": {
                    "type": "array",
                    "items": _object({"name": _TEXT, "value": setting, "default": setting, "changed": flag}),
                }
            }
        ),
        "SettingChanges": _setting_changes(),
    }


def _keyspace_schemas() -> Json:
    factor: Json = {"type": "integer", "minimum": 1, "maximum": 7}
    row = {"name": _TEXT, "number": _COUNT, "replication_factor": factor}
    created = {"type": "boolean", "description": "False if the keyspace already existed."}
    limit = {"type": "integer", "minimum": 0, "maximum": 2**53 - 1, "description": "0 means unlimited."}
    history = {
        "history_seconds": {**_COUNT, "maximum": DURATION_SECONDS_MAX, "description": "0 turns history off."},
        "history_bytes": {**limit, "minimum": 1, "description": "The most history that each shard retains."},
    }
    kind: Json = {"enum": ["standard", "etcd"], "description": "An etcd keyspace is one shard that never splits."}
    initial: Json = {
        **history,
        "kind": kind,
        "long_keys": {"type": "boolean", "description": "Allows keys of up to 4 KiB."},
    }
    limits: Json = {"quota_bytes": limit, "rate_limit": limit, "suspended": {"type": "boolean"}, **history}
    rate = {"type": "number", "minimum": 0}
    usage: Json = {"used_bytes": _COUNT, "operations_per_second": rate, "refused_per_second": rate}
    disarm: Json = {"type": "boolean", "description": "True ends all alarms that were raised through the etcd API."}
    restoring: Json = {"restoring": {"const": True, "description": "A restore has begun, and has not finished."}}
    load: Json = {
        **restoring,
        "alarms": {"type": "array", "items": {"enum": ["CORRUPT", "NOSPACE"]}, "description": "Raised etcd alarms."},
        "cost_per_second": {**rate, "description": "Work accepted. Writing one small key costs 1."},
        "shed_per_second": {**rate, "description": "Cost of the work refused for overload or the rate limit."},
        "leases": _COUNT,
        "watches": _COUNT,
        "sessions": {**_COUNT, "description": "Client sessions, summed over the shards."},
        "pins": {**_COUNT, "description": "Pins of open snapshots and backups, summed over the shards."},
    }
    return {
        "Keyspaces": {"type": "array", "items": _object({**row, **limits, **initial, **usage}, load)},
        "LimitsBody": _object({}, {**limits, "disarm": disarm}),
        "KeyspaceLimits": _object({"name": _TEXT, "number": _COUNT, **limits, **initial}),
        "KeyspaceBody": _object({}, {"replication_factor": {**factor, "type": ["integer", "null"]}, **initial}),
        "KeyspaceDeleted": _object({"name": _TEXT, "number": _COUNT}),
        "KeyspaceDone": _object({**row, "created": created}, {**initial, **restoring}),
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

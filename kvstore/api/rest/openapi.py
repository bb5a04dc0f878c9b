"""GET /openapi.json: OpenAPI 3.1, made from tables of operations, parameters and schemas, and from errors.CODES.

Invariant: it describes every route of app.py and no other, every status and every field (tests compare routes, and
           run schemathesis against it).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from kvstore import __version__
from kvstore.api.rest.arguments import IDEMPOTENCY_KEY_CHARS_MAX, NAME_PATTERN, STALENESS_MS_DEFAULT, STALENESS_MS_MAX
from kvstore.api.rest.openapi_schemas import BACKUP, JSON, MSGPACK, RAW, TTL, reference, schemas
from kvstore.base.errors import CODES, Code
from kvstore.base.limits import DEADLINE_MS_DEFAULT, KEY_BYTES_MAX, LONG_KEY_BYTES_MAX, ROUTES_WAIT_MS_MAX, Limits
from kvstore.operations.leases import LEASE_PAGE_MAX
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS, SNAPSHOT_TTL_MS_MAX, SNAPSHOT_TTL_MS_MIN
from kvstore.runs.limits import ID_BYTES_MAX, LIST_RUNS_MAX, NAME_BYTES_MAX
from kvstore.runs.records import STATUSES

Json = dict[str, Any]

_ETAGS = r'^([*]|(W/)?"[^",]*"(, *(W/)?"[^",]*")*)$'
_REVISION_MAX = (1 << 63) - 1

# Errors of all data operations. Writes add more.
_DATA_CODES = (
    Code.INVALID, Code.NOT_FOUND, Code.TOO_LARGE, Code.NOT_LEADER, Code.STALE_ROUTE, Code.OVERLOADED,
    Code.UNAVAILABLE, Code.TIMEOUT, Code.UNAUTHENTICATED, Code.FORBIDDEN,
)  # fmt: skip
_WRITE_CODES = (*_DATA_CODES, Code.CONFLICT, Code.DISK_FULL, Code.SESSION_EXPIRED)
_ADMIN_CODES = (
    Code.INVALID, Code.NOT_FOUND, Code.TOO_LARGE, Code.NOT_LEADER, Code.CONFLICT, Code.OVERLOADED, Code.UNAVAILABLE,
    Code.TIMEOUT, Code.DUPLICATE_NAME, Code.UNAUTHENTICATED, Code.FORBIDDEN, Code.STALE_ROUTE, Code.DISK_FULL,
)  # fmt: skip
_LIST_CODES = (Code.INVALID, Code.UNAVAILABLE, Code.TIMEOUT, Code.NOT_LEADER, Code.UNAUTHENTICATED, Code.FORBIDDEN)
_RELAY_CODES = (*_LIST_CODES, Code.NOT_FOUND, Code.OVERLOADED)


def openapi_document(limits: Limits) -> Json:
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "kvstore",
            "version": __version__,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            "description": (
                "A strongly consistent, replicated key-value store. Any node serves any key. Bytes are "
                "percent-encoded in paths and queries. In JSON, valid UTF-8 is a string, and other bytes use a "
                "field with the suffix `_base64`. `Accept: application/msgpack` returns the same documents with "
                "binary strings. Errors are problem details (RFC 9457) with a stable `code`; `outcome` says "
                "whether the operation definitely failed or may have taken effect."
            ),
        },
        "servers": [{"url": "/"}],
        "paths": _paths(limits),
        "security": [{}, {"token": []}],
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas(limits),
            "parameters": _parameters(limits),
            "responses": _responses(),
            "headers": _headers(),
        },
    }


_POSITIVE: Json = {"type": "integer", "minimum": 1}


def _parameters(limits: Limits) -> Json:
    return {
        **_path_parameters(),
        **_query_parameters(limits),
        **_data_parameters(limits),
        **_header_parameters(limits),
        **_workflow_parameters(),
    }


def _path_parameters() -> Json:
    return {
        "keyspace": _path("keyspace", {"type": "string", "pattern": NAME_PATTERN}, "Keyspace name, such as `default`."),
        "key": _path(
            "key",
            {"type": "string", "minLength": 1, "maxLength": LONG_KEY_BYTES_MAX},
            f"1 to {KEY_BYTES_MAX} arbitrary bytes ({LONG_KEY_BYTES_MAX} with long keys), percent-encoded. "
            "Encode slashes too: proxies rewrite paths with empty or dot segments.",
        ),
        "shard": _path("id", {**_POSITIVE, "maximum": _REVISION_MAX}, "Shard id."),
        "leaseId": _path("id", {**_POSITIVE, "maximum": _REVISION_MAX}, "Lease id."),
        "operator": _path("id", {**_POSITIVE, "maximum": _REVISION_MAX}, "Operator id."),
        "keyspaceName": _path("name", {"type": "string", "pattern": NAME_PATTERN}, "The keyspace's name."),
        "credential": _path("name", {"type": "string", "pattern": NAME_PATTERN}, "A credential's name."),
        "member": _path("name", {"type": "string", "pattern": NAME_PATTERN}, "A node's name."),
        "node": _path("node", {"type": "string", "pattern": NAME_PATTERN}, "A node's name."),
    }


def _query_parameters(limits: Limits) -> Json:
    return {
        "timeout": _query(
            "timeout_ms",
            {**_POSITIVE, "maximum": limits.deadline_ms_max, "default": DEADLINE_MS_DEFAULT},
            "Request deadline. Can also be set with the Kv-Timeout-Ms header.",
        ),
        "consistency": _query(
            "consistency",
            {"type": "string", "enum": ["linearizable", "stale"], "default": "linearizable"},
            "Any replica may serve a `stale` read. Kv-Applied-Index and Kv-Age-Ms report its staleness.",
        ),
        "staleness": _query(
            "max_staleness_ms",
            {"type": "integer", "minimum": 0, "maximum": STALENESS_MS_MAX, "default": STALENESS_MS_DEFAULT},
            "Maximum acceptable age of the data. Requires consistency=stale.",
        ),
        "ofMember": _query("member", {"type": "string", "pattern": NAME_PATTERN}, "Relay the request to this member."),
        "dryRun": _query("dry_run", {"type": "string", "enum": ["true", "false"]}, "Only check the request."),
        "expect": _query("expect", {"type": "string"}, "Write only if this is the current value."),
        "expectBase64": _query(
            "expect_base64",
            {"type": "string", "contentEncoding": "base64", "pattern": "^([A-Za-z0-9+/]{4})*$"},
            "Like expect, but base64-encoded.",
        ),
        "prefix": _query(
            "prefix", {"type": "string", "maxLength": LONG_KEY_BYTES_MAX}, "Select keys with this prefix."
        ),
        "start": _query("start", {"type": "string", "maxLength": LONG_KEY_BYTES_MAX}, "Start of the range, inclusive."),
        "end": _query("end", {"type": "string", "maxLength": LONG_KEY_BYTES_MAX}, "End of the range, exclusive."),
        "cursor": _query(
            "cursor", {"type": "string"}, "The previous page's cursor. Keep the other parameters the same."
        ),
        "reverse": _query("reverse", {"type": "boolean", "default": False}, "Return keys in descending order."),
        "all": _query("all", {"type": "boolean", "default": False}, "Delete every key in the keyspace."),
        "scanLimit": _query("limit", {**_POSITIVE, "maximum": limits.scan_keys_max}, "Maximum keys per page."),
        "deleteLimit": _query(
            "limit", {**_POSITIVE, "maximum": limits.delete_range_keys_max}, "Maximum keys to delete in this request."
        ),
        "nodeId": _query(
            "node_id",
            {"type": "string", "pattern": "^[0-9a-f]{32}$"},
            "Remove the member only if it has this id, so a delayed request cannot remove its replacement.",
        ),
        "routesKeyspace": _query("keyspace", {"type": "string"}, "Only the shards of this keyspace."),
        "routesVersion": _query(
            "version", {"type": "integer", "minimum": 0, "maximum": (1 << 63) - 1}, "The last routes version seen."
        ),
        "routesWait": _query(
            "wait_ms",
            {"type": "integer", "minimum": 0, "maximum": ROUTES_WAIT_MS_MAX},
            "How long to wait for the routes to change from `version`.",
        ),
    }


def _data_parameters(limits: Limits) -> Json:
    revision = {**_POSITIVE, "maximum": _REVISION_MAX}
    flag = {"type": "boolean", "default": False}
    kept = {"minimum": SNAPSHOT_TTL_MS_MIN, "default": SNAPSHOT_TTL_MS, "maximum": SNAPSHOT_TTL_MS_MAX}
    snapshot_ttl = {"type": "number", **{name: ms // 1_000 for name, ms in kept.items()}}
    return {
        "snapshot": _query("snapshot", {"type": "string"}, "Read as of the snapshot with this token."),
        "snapshotTtl": _query("ttl", snapshot_ttl, "Seconds that the snapshot lasts without a renewal."),
        "backupRevision": _query("revision", {**revision, "minimum": 0}, "Read as of this revision of a snapshot."),
        "ttl": _query("ttl", TTL, "Seconds until the key expires. Without it, the key's TTL is removed."),
        "newTtl": {**_query("ttl", TTL, "Seconds from now until the key expires."), "required": True},
        "incrTtl": _query("ttl", TTL, "Seconds until the key expires, if this request creates it."),
        "lease": _query("lease", revision, "Delete the key when this lease ends. Without it, the key is detached."),
        "leaseTtl": {**_query("ttl", TTL, "Seconds that the lease lasts without a renewal."), "required": True},
        "leaseKeys": _query("keys", flag, "Include a page of the attached keys."),
        "leaseLimit": _query("limit", {**_POSITIVE, "maximum": LEASE_PAGE_MAX}, "Maximum leases or keys per page."),
        "fence": _query(
            "fence",
            {"type": "string", "pattern": r"^[0-9]{1,19}:[\s\S]"},
            "TOKEN:KEY. Write only while the create revision of KEY is TOKEN.",
        ),
        "delta": _query("delta", {**revision, "minimum": -_REVISION_MAX - 1, "default": 1}, "The amount to add."),
        "revision": _query("revision", revision, "Read the key as of this revision."),
        "keysOnly": _query("keys_only", flag, "Omit the values."),
        "count": _query("count", flag, "Return the number of keys instead of a page."),
        "historyLimit": _query("limit", {**_POSITIVE, "maximum": limits.scan_keys_max}, "Maximum changes per page."),
        "historyCursor": _query("cursor", revision, "The previous page's cursor: list changes below this revision."),
        "watchKey": _query(
            "key", {"type": "string", "minLength": 1, "maxLength": LONG_KEY_BYTES_MAX}, "Watch only this key."
        ),
        "resume": _query("resume", {"type": "string"}, "Continue after the event that had this id."),
        "lastEventId": _header("Last-Event-ID", "Like resume, which it overrides.", pattern="^[A-Za-z0-9_-]*$"),
        "initial": _query("initial", flag, "List the current keys first."),
        "previous": _query("previous", flag, "Include each key's previous value."),
        "progress": _query("progress", flag, "Send progress events. The first one ends the initial listing."),
        "allIds": _query("all_ids", flag, "Give every event an id, however long the resume token is."),
    }


def _workflow_parameters() -> Json:
    text = {"type": "string", "minLength": 1}
    return {
        "runId": _path("id", {**text, "maxLength": ID_BYTES_MAX}, "Run id, percent-encoded, including its slashes."),
        "runStatus": _query("status", {"type": "string", "enum": list(STATUSES)}, "Only runs with this status."),
        "runName": _query("name", {**text, "maxLength": NAME_BYTES_MAX}, "Only runs of this workflow."),
        "runLimit": _query("limit", {**_POSITIVE, "maximum": LIST_RUNS_MAX}, "Maximum runs per page."),
        "runForce": _query("force", {"type": "boolean"}, "Also delete an unfinished run, without compensation."),
        "retryForce": _query("force", {"type": "boolean"}, "Retry even if cleanup steps ran after the failure."),
        "runKey": {
            "name": "Idempotency-Key",
            "in": "header",
            "schema": {**text, "maxLength": IDEMPOTENCY_KEY_CHARS_MAX},
            "description": "Determines the id of the new run or signal, if the body has none.",
        },
    }


def _header_parameters(limits: Limits) -> Json:
    return {
        "ifMatch": _header("If-Match", "Write only if this is the key's ETag.", pattern='^"[1-9][0-9]{0,18}"$'),
        "ifNoneMatch": _header("If-None-Match", "Write only if the key does not exist.", pattern="^[*]$"),
        "ifMatchRead": _header("If-Match", "Return 412 unless the key's ETag is listed.", pattern=_ETAGS),
        "ifNoneMatchRead": _header("If-None-Match", "Return 304 if the key's ETag is listed.", pattern=_ETAGS),
        "idempotencyKey": {
            "name": "Idempotency-Key",
            "in": "header",
            "schema": {"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_CHARS_MAX},
            "description": (
                f"Unique per write. Retries with the same key within {limits.session_window_ms // 60_000} minutes "
                "are applied once and return the original result."
            ),
        },
        "issuedAt": {
            "name": "Kv-Issued-At",
            "in": "header",
            "schema": {"type": "integer", "minimum": 1, "maximum": _REVISION_MAX},
            "description": (
                "With Idempotency-Key: the time of the first attempt in Unix milliseconds, unchanged on retries. A "
                "late retry then fails with SESSION_EXPIRED instead of being applied again."
            ),
        },
    }


def _path(name: str, schema: Json, text: str) -> Json:
    return {"name": name, "in": "path", "required": True, "schema": schema, "description": text}


def _query(name: str, schema: Json, text: str) -> Json:
    return {"name": name, "in": "query", "schema": schema, "description": text}


def _header(name: str, text: str, *, pattern: str) -> Json:
    return {"name": name, "in": "header", "schema": {"type": "string", "pattern": pattern}, "description": text}


def _headers() -> Json:
    integer = {"type": "integer", "minimum": 0}
    return {
        "ETag": {"schema": {"type": "string", "pattern": '^"[0-9]+"$'}, "description": "The key's mod_revision."},
        "Kv-Mod-Revision": {"schema": integer, "description": "Revision of the last change."},
        "Kv-Create-Revision": {"schema": integer, "description": "Revision at which the key was created."},
        "Kv-Version": {"schema": integer, "description": "Writes since the key was created, starting at 1."},
        "Kv-Applied-Index": {"schema": integer, "description": "Stale reads only: the replica's applied index."},
        "Kv-Age-Ms": {"schema": integer, "description": "Stale reads only: an upper bound on the data's age."},
        "Retry-After": {"schema": integer, "description": "Seconds to wait before a retry."},
        "Allow": {"schema": {"type": "string"}, "description": "The methods that are allowed."},
    }


def _responses() -> Json:
    """One reusable response per HTTP status. Several codes may share a status."""
    by_status: dict[int, list[Code]] = {}
    for info in CODES.values():
        by_status.setdefault(info.http_status, []).append(info.code)
    responses = {
        f"Problem{status}": _problem_response(" / ".join(f"{code.name}: {CODES[code].meaning}" for code in codes))
        for status, codes in by_status.items()
    }
    responses["Problem405"] = _problem_response("The method is not allowed on this path.")
    responses["Problem500"] = _problem_response("Internal error. The outcome is unknown.")
    return responses


def _problem_response(text: str) -> Json:
    return {
        "description": text,
        "headers": {"Retry-After": {"$ref": "#/components/headers/Retry-After"}},
        "content": {"application/problem+json": {"schema": reference("Problem")}},
    }


def _problems(codes: Iterable[Code]) -> Json:
    statuses = sorted({CODES[code].http_status for code in codes} | {500})
    return {str(status): {"$ref": f"#/components/responses/Problem{status}"} for status in statuses}


def _document(text: str, schema: str, *headers: str) -> Json:
    return {
        "description": text,
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in headers},
        "content": {JSON: {"schema": reference(schema)}, MSGPACK: {"schema": {}}},
    }


def _operation(
    identifier: str,
    tag: str,
    summary: str,
    *,
    parameters: Iterable[str] = (),
    success: dict[str, Json],
    codes: Iterable[Code] = (),
    body: Json | None = None,
    body_required: bool = True,
) -> Json:
    operation: Json = {
        "operationId": identifier,
        "tags": [tag],
        "summary": summary,
        "parameters": [{"$ref": f"#/components/parameters/{name}"} for name in parameters],
        "responses": {**success, **_problems(dict.fromkeys((*codes, Code.UNAUTHENTICATED, Code.FORBIDDEN)))},
    }
    if body is not None:
        operation["requestBody"] = {"required": body_required, "content": body}
    return operation


def _paths(limits: Limits) -> Json:
    return {
        "/v1/kv/{keyspace}/{key}": _key_operations(limits),
        "/v1/kv/{keyspace}": _range_operations(),
        "/v1/batch/{keyspace}": {
            "post": _operation(
                "batch", "data", "Run several operations atomically.",
                parameters=("keyspace", "fence", "timeout", "idempotencyKey", "issuedAt"),
                body={JSON: {"schema": reference("Batch")}, MSGPACK: {"schema": {}}},
                success={"200": _document("All operations were applied.", "BatchDone", "ETag")},
                codes=_WRITE_CODES,
            )
        },
        "/v1/txn/{keyspace}": {
            "post": _operation(
                "txn", "data", "Atomically apply `then` if all conditions hold, and `else` otherwise.",
                parameters=("keyspace", "fence", "timeout", "idempotencyKey", "issuedAt"),
                body={JSON: {"schema": reference("Txn")}, MSGPACK: {"schema": {}}},
                success={"200": _document("One branch was applied; `succeeded` says which.", "TxnDone")},
                codes=_WRITE_CODES,
            )
        },
        **_lease_operations(),
        **_workflow_operations(),
        "/v1/snapshots/{keyspace}": _snapshot_operations(),
        **_ttl_and_counter_operations(),
        **_history_operations(),
        **_backup_operations(),
        **_shard_operations(),
        **_credential_operations(),
        **_admin_operations(),
        **_node_operations(),
    }  # fmt: skip


def _lease_operations() -> Json:
    def operation(identifier: str, summary: str, result: str, *parameters: str) -> Json:
        return _operation(
            identifier, "data", summary, parameters=("keyspace", *parameters, "timeout"),
            success={"200": _document("Done.", result)}, codes=_WRITE_CODES,
        )  # fmt: skip

    once, page = ("idempotencyKey", "issuedAt"), ("leaseLimit", "cursor")
    return {
        "/v1/leases/{keyspace}": {
            "post": operation("grantLease", "Grant a lease.", "LeaseGranted", "leaseTtl", *once),
            "get": operation("listLeases", "List one page of the caller's leases.", "LeasePage", *page),
        },
        "/v1/leases/{keyspace}/{id}": {
            "get": operation("inspectLease", "Read a lease.", "Lease", "leaseId", "leaseKeys", *page),
            "delete": operation("revokeLease", "End a lease and delete its keys.", "LeaseRevoked", "leaseId", *once),
        },
        "/v1/leases/{keyspace}/{id}/renew": {
            "post": operation("renewLease", "Restart a lease's TTL.", "LeaseGranted", "leaseId")
        },
    }


def _workflow_operations() -> Json:
    def operation(identifier: str, summary: str, result: str, *parameters: str, body: str = "") -> Json:
        return _operation(
            identifier, "workflows", summary, parameters=("keyspace", *parameters, "timeout"),
            body={JSON: {"schema": reference(body)}, MSGPACK: {"schema": {}}} if body else None,
            success={"200": _document("Done.", result)}, codes=_WRITE_CODES,
        )  # fmt: skip

    start = operation("startRun", "Start a run, unless its id exists.", "RunStarted", "runKey", body="StartRun")
    start["responses"]["201"] = _document("The run is new.", "RunStarted")
    run, page = "/v1/workflows/{keyspace}/{id}", ("runStatus", "runName", "runLimit", "cursor")
    return {
        "/v1/workflows/{keyspace}": {
            "get": operation("listRuns", "List one page of runs, newest first.", "RunPage", *page),
            "post": start,
        },
        run: {
            "get": operation("showRun", "Read a run with its timeline. Times are Unix seconds.", "RunDetail", "runId"),
            "delete": operation("deleteRun", "Delete a finished run.", "RunDeleted", "runId", "runForce"),
        },
        f"{run}/signal": {
            "post": operation("signalRun", "Send a signal.", "RunSignalled", "runId", "runKey", body="SignalRun")
        },
        f"{run}/cancel": {"post": operation("cancelRun", "Request cancellation.", "RunCancelled", "runId")},
        f"{run}/retry": {
            "post": operation("retryRun", "Continue a failed or paused run.", "RunRetried", "runId", "retryForce")
        },
    }


def _snapshot_operations() -> Json:
    def operation(identifier: str, summary: str, *parameters: str, new: bool = False) -> Json:
        return _operation(
            identifier, "data", summary, parameters=("keyspace", *parameters, "timeout"),
            body=None if new else {JSON: {"schema": reference("Snapshot")}},
            success={"200": _document("Done.", "Snapshot" if new else "Ttl")}, codes=(*_WRITE_CODES, Code.COMPACTED),
        )  # fmt: skip

    return {
        "post": operation("takeSnapshot", "Take a snapshot.", "prefix", "start", "end", "snapshotTtl", new=True),
        "put": operation("renewSnapshot", "Restart a snapshot's TTL.", "snapshotTtl"),
        "delete": operation("releaseSnapshot", "Release a snapshot."),
    }


def _key_operations(limits: Limits) -> Json:
    revisions = ("ETag", "Kv-Mod-Revision", "Kv-Create-Revision", "Kv-Version", "Kv-Applied-Index", "Kv-Age-Ms")
    headers = {name: {"$ref": f"#/components/headers/{name}"} for name in revisions}
    found = {
        "description": "The value, as raw bytes or as a document.",
        "headers": headers,
        "content": {RAW: {"schema": {}}, JSON: {"schema": reference("KeyValue")}, MSGPACK: {"schema": {}}},
    }
    read = ("keyspace", "key", "revision", "consistency", "staleness", "timeout", "ifMatchRead", "ifNoneMatchRead",
            "snapshot")  # fmt: skip
    write = ("keyspace", "key", "expect", "expectBase64", "timeout", "ifMatch", "ifNoneMatch", "idempotencyKey",
             "issuedAt", "fence")  # fmt: skip
    not_modified = {"description": "The key's ETag matches If-None-Match.", "headers": headers}
    return {
        "get": _operation(
            "get", "data", "Read a key.",
            parameters=read, success={"200": found, "304": not_modified},
            codes=(*_DATA_CODES, Code.CONFLICT, Code.COMPACTED),
        ),
        "head": _operation(
            "head", "data", "Read a key's revision.",
            parameters=read,
            success={"200": {"description": "The key exists.", "headers": headers}, "304": not_modified},
            codes=(*_DATA_CODES, Code.CONFLICT, Code.COMPACTED),
        ),
        "put": _operation(
            "put", "data",
            f"Set a key; the body is the value, up to {limits.value_bytes_max} bytes (1.5 MiB in an etcd keyspace).",
            parameters=(*write, "ttl", "lease"),
            body={RAW: {"schema": {"maxLength": limits.for_keyspace(etcd=True).value_bytes_max}}},
            success={"200": _document("The write is durable on a majority of replicas.", "PutDone", "ETag")},
            codes=_WRITE_CODES,
        ),
        "delete": _operation(
            "delete", "data", "Delete a key. Deleting a missing key succeeds and changes nothing.",
            parameters=write,
            success={"200": _document("Done.", "DeleteDone")},
            codes=_WRITE_CODES,
        ),
    }  # fmt: skip


def _range_operations() -> Json:
    return {
        "get": _operation(
            "scan", "data", "List one page of a range in key order. Each page is a separate snapshot.",
            parameters=("keyspace", "prefix", "start", "end", "scanLimit", "cursor", "reverse", "consistency",
                        "staleness", "keysOnly", "count", "snapshot", "timeout"),
            success={"200": _document("A page, or a count.", "ScanResult", "Kv-Applied-Index", "Kv-Age-Ms")},
            codes=(*_DATA_CODES, Code.COMPACTED),
        ),
        "delete": _operation(
            "deleteRange", "data", "Delete one page of a range or prefix. Repeat with the cursor to continue.",
            parameters=("keyspace", "prefix", "start", "end", "all", "deleteLimit", "cursor", "timeout",
                        "idempotencyKey", "issuedAt"),
            success={"200": _document("Done.", "RangeDeleted")},
            codes=_WRITE_CODES,
        ),
    }  # fmt: skip


def _ttl_and_counter_operations() -> Json:
    def write(identifier: str, summary: str, success: Json, *parameters: str) -> Json:
        parameters = ("keyspace", "key", *parameters, "timeout", "idempotencyKey", "issuedAt")
        return _operation(
            identifier, "data", summary, parameters=parameters, success={"200": success}, codes=_WRITE_CODES
        )

    changed = _document("The new TTL, and the key's unchanged revision.", "TtlDone")
    return {
        "/v1/ttl/{keyspace}/{key}": {
            "get": _operation(
                "getTtl", "data", "Read a key's remaining time to live.", parameters=("keyspace", "key", "timeout"),
                success={"200": _document("The key exists.", "Ttl")}, codes=_DATA_CODES,
            ),
            "put": write("setTtl", "Set or restart a key's TTL.", changed, "newTtl"),
            "delete": write("removeTtl", "Remove a key's TTL, so that it does not expire.", changed),
        },
        "/v1/incr/{keyspace}/{key}": {
            "post": write(
                "incr", "Atomically add to a decimal 64-bit integer. A missing key counts as 0.",
                _document("The new value.", "IncrDone", "ETag"), "delta", "incrTtl",
            )
        },
    }  # fmt: skip


def _history_operations() -> Json:
    def watch(identifier: str, summary: str, body: Json | None = None) -> Json:
        stream = {"description": "Events: put, delete, progress and error.", "content": {"text/event-stream": {}}}
        return _operation(
            identifier, "data", summary,
            parameters=("keyspace", "watchKey", "prefix", "start", "end", "resume", "initial", "previous", "progress",
                        "allIds", "timeout", "lastEventId"),
            body=body, body_required=False, success={"200": stream}, codes=(*_DATA_CODES, Code.COMPACTED),
        )  # fmt: skip

    return {
        "/v1/history/{keyspace}/{key}": {
            "get": _operation(
                "history", "data", "List one page of a key's retained changes, newest first.",
                parameters=("keyspace", "key", "historyLimit", "historyCursor", "timeout"),
                success={"200": _document("A page.", "HistoryPage")}, codes=(*_DATA_CODES, Code.COMPACTED),
            )
        },
        "/v1/watch/{keyspace}": {
            "get": watch("watch", "Watch a key, prefix or range as server-sent events. See docs/http.md."),
            "post": watch(
                "resumeWatch", "Watch with the resume token in the body.", {JSON: {"schema": reference("WatchBody")}}
            ),
        },
    }  # fmt: skip


def _backup_operations() -> Json:
    return {
        "/v1/restore/{keyspace}": {
            "post": _operation(
                "restore", "data", "Restore backup records with their revisions, where keys are missing or older.",
                parameters=("keyspace", "timeout"),
                body={MSGPACK: {"schema": {}}},
                success={"200": _document("The shard's revision and end key.", "Restored")},
                codes=_WRITE_CODES,
            )
        },
        "/v1/shards/{id}/backup": {
            "get": _operation(
                "backupShard", "cluster", "Stream a snapshot of a shard or part of it. See docs/backup.md.",
                parameters=("shard", "start", "end", "backupRevision"),
                success={"200": {"description": "A stream of frames.", "content": {BACKUP: {"schema": {}}}}},
                codes=(*_ADMIN_CODES, Code.COMPACTED),
            )
        },
    }  # fmt: skip


def _credential_operations() -> Json:
    def operation(identifier: str, summary: str, result: str, *parameters: str, body: str = "") -> Json:
        return _operation(
            identifier, "credentials", summary, parameters=parameters, codes=_ADMIN_CODES,
            body={JSON: {"schema": reference(body)}} if body else None, body_required=body != "Rotation",
            success={"200": _document("The request succeeded.", result)},
        )  # fmt: skip

    return {
        "/v1/tokens": {
            "get": operation("listTokens", "List credentials, without tokens or hashes.", "Credentials"),
            "post": operation("createToken", "Create a credential.", "IssuedToken", body="NewCredential"),
        },
        "/v1/tokens/{name}": {
            "patch": operation("updateToken", "Set the expiry.", "Credential", "credential", body="CredentialUpdate"),
            "delete": operation("revokeToken", "Delete a credential.", "Revoked", "credential"),
        },
        "/v1/tokens/{name}/rotate": {
            "post": operation("rotateToken", "Replace a token.", "IssuedToken", "credential", body="Rotation")
        },
        "/v1/policy": {
            "get": operation("exportPolicy", "Export hashed credentials and tenant limits.", "PolicyDocument"),
            "put": operation(
                "importPolicy", "Add credentials, skipping names in use, and set the listed tenants' limits.",
                "PolicyImported", "dryRun", body="PolicyDocument",
            ),
        },
    }  # fmt: skip


def _shard_operations() -> Json:
    return {
        "/v1/shards/{id}/split": {
            "post": _operation(
                "splitShard", "cluster", "Split a shard at a key, or in the middle of its data.",
                parameters=("shard",), body={JSON: {"schema": reference("SplitBody")}},
                success={"200": _document("The shard is split. `child` is null if it already was.", "Split")},
                codes=(*_ADMIN_CODES, Code.CONFLICT),
            )
        },
        "/v1/shards/{id}/check": {
            "post": _operation(
                "checkShard", "cluster", "Compare a shard's replicas, and rebuild those that differ from the majority.",
                parameters=("shard",), success={"200": _document("The check ran; see `status`.", "ConsistencyReport")},
                codes=_ADMIN_CODES,
            )
        },
        "/v1/shards/{id}/merge": {
            "post": _operation(
                "mergeShard", "cluster", "Merge a shard's right neighbour into it.",
                parameters=("shard",), body={JSON: {"schema": reference("MergeBody")}},
                success={"200": _document("The shards were merged.", "Merge")},
                codes=(*_ADMIN_CODES, Code.CONFLICT),
            )
        },
    }  # fmt: skip


def _keyspace_operations(placement: Callable[..., Json]) -> Json:
    return {
        "/v1/keyspaces": {"get": placement("listKeyspaces", "List keyspaces.", "Keyspaces")},
        "/v1/keyspaces/{name}": {
            "delete": placement("deleteKeyspace", "Delete a keyspace and its data.", "KeyspaceDeleted", "keyspaceName"),
            "patch": placement(
                "updateKeyspace", "Set a keyspace's limits or history retention, or suspend it.", "KeyspaceLimits",
                "keyspaceName", body={JSON: {"schema": reference("LimitsBody")}},
            ),
            "put": placement(
                "createKeyspace", "Create a keyspace if it does not exist.", "KeyspaceDone",
                "keyspaceName", body={JSON: {"schema": reference("KeyspaceBody")}}, body_required=False,
            )
        },
    }  # fmt: skip


def _admin_operations() -> Json:
    node_body = {JSON: {"schema": reference("NodeBody")}}
    done = {"200": _document("The change was accepted.", "Object")}

    def listing(identifier: str, summary: str, schema: str, *parameters: str, codes: tuple[Code, ...]) -> Json:
        success = {"200": _document("This node's view.", schema)}
        return {"get": _operation(identifier, "cluster", summary, parameters=parameters, success=success, codes=codes)}

    def change(identifier: str, summary: str, *parameters: str, body: Json | None = None) -> Json:
        return _operation(
            identifier, "cluster", summary, parameters=parameters, body=body, success=done, codes=_ADMIN_CODES
        )

    def placement(
        identifier: str,
        summary: str,
        schema: str,
        *parameters: str,
        body: Json | None = None,
        body_required: bool = True,
    ) -> Json:
        return _operation(
            identifier, "cluster", summary, parameters=parameters, body=body, body_required=body_required,
            success={"200": _document("The placement driver's view.", schema)}, codes=_ADMIN_CODES,
        )  # fmt: skip

    return {
        "/v1/routes": listing(
            "listRoutes", "List each shard's key range and leader.", "Routes", "routesKeyspace",
            "routesVersion", "routesWait", codes=(*_LIST_CODES, Code.NOT_FOUND, Code.OVERLOADED),
        ),
        **_keyspace_operations(placement),
        "/v1/members": {
            **listing("listMembers", "List members and their states.", "Members", codes=_LIST_CODES),
            "post": change("joinMember", "Add a node to the cluster.", body={JSON: {"schema": reference("Join")}}),
        },
        "/v1/members/{name}": {"delete": change("removeMember", "Remove a node permanently.", "member", "nodeId")},
        "/v1/shards": listing("listShards", "List the shards on this node.", "Shards", "ofMember", codes=_RELAY_CODES),
        "/v1/shards/{id}/transfer": {
            "post": change("transferLeadership", "Transfer leadership to a replica.", "shard", body=node_body)
        },
        "/v1/shards/{id}/replicas": {"post": change("addReplica", "Add a replica.", "shard", body=node_body)},
        "/v1/shards/{id}/replicas/{node}": {"delete": change("removeReplica", "Remove a replica.", "shard", "node")},
        "/v1/shards/scatter": {
            "post": placement(
                "scatterShards", "Spread the given shards, or a keyspace's shards, over all nodes.", "Scatter",
                body={JSON: {"schema": reference("ScatterBody")}},
            )
        },
        "/v1/operators": listing("listOperators", "List running and recent operators.", "Operators", codes=_LIST_CODES),
        "/v1/operators/{id}": {"delete": placement("cancelOperator", "Cancel an operator.", "Operator", "operator")},
        "/v1/members/{name}/drain": {
            "get": placement("drainProgress", "Get a drain's progress and what blocks it.", "Drain", "member"),
            "post": placement("drainMember", "Move all leaders and replicas off a node.", "Drain", "member"),
            "delete": placement("undrainMember", "Stop draining a node.", "Object", "member"),
        },
        "/v1/settings": {
            "get": placement("listSettings", "List cluster settings.", "Settings"),
            "patch": placement(
                "changeSettings", "Change settings atomically. Null restores the default.", "Settings",
                body={JSON: {"schema": reference("SettingChanges")}},
            ),
        },
    }  # fmt: skip


def _node_operations() -> Json:
    def plain(identifier: str, summary: str, success: Json, codes: tuple[Code, ...] = (), *parameters: str) -> Json:
        return {
            "get": _operation(identifier, "node", summary, parameters=parameters, success={"200": success}, codes=codes)
        }

    text = {media: {"schema": {"type": "string"}} for media in ("text/plain", "application/openmetrics-text")}
    stream = _operation(
        "stream", "data", "Open a client stream: MessagePack frames over a WebSocket. See docs/protocol.md.",
        success={"101": {"description": "Upgraded to a WebSocket."}}, codes=(Code.INVALID,),
    )  # fmt: skip
    defrag = _operation(
        "defragmentMember", "node", "Return a node's unused disk space to the file system.", parameters=("member",),
        success={"200": _document("The files were rewritten.", "Defrag")}, codes=_ADMIN_CODES,
    )  # fmt: skip
    return {
        "/v1/members/{name}/defrag": {"post": defrag},
        "/v1/status": plain(
            "status", "Get this node's status.", _document("The status.", "Object"), _RELAY_CODES, "ofMember"
        ),
        "/v1/limits": plain("limits", "Get request limits.", _document("The limits.", "Limits"), (Code.INVALID,)),
        "/v1/whoami": plain(
            "whoami", "Get the caller's name, role and grants.", _document("The caller.", "Object"), _LIST_CODES
        ),
        "/v1/stream": {"get": stream},
        "/v1/events": plain(
            "events",
            "Stream the dashboard's server-sent events: hello, map and beat. See docs/dashboard.md.",
            {"description": "An open-ended event stream.", "content": {"text/event-stream": {}}},
            (Code.INVALID, Code.OVERLOADED),
        ),
        "/metrics": plain(
            "metrics", "Prometheus metrics.", {"description": "Metrics.", "content": text}, _RELAY_CODES, "ofMember"
        ),
        "/healthz": plain("healthz", "Check that the process is alive.", _document("Alive.", "Health")),
        "/readyz": plain(
            "readyz",
            "Check that the node can commit and read.",
            _document("Ready.", "Object"),
            (Code.UNAVAILABLE, Code.TIMEOUT),
        ),
        "/openapi.json": plain("openapi", "This document.", {"description": "OpenAPI.", "content": {JSON: {}}}),
        "/": plain("index", "The dashboard.", {"description": "HTML.", "content": {"text/html": {}}}),
    }

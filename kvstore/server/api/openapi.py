"""The OpenAPI 3.1 document, made from the routes, the parameters defined here, rest/openapi_schemas and errors.CODES.

Invariant: it describes every status and every field. Tests run schemathesis against it.
"""

from collections.abc import Iterable

from kvstore import __version__
from kvstore.base.errors import CODES, Code
from kvstore.base.ids import NAME_PATTERN
from kvstore.base.limits import (
    ARCHIVE_LOCATION_CHARS_MAX,
    DEADLINE_MS_DEFAULT,
    ETCD_REQUEST_BYTES_MAX,
    KEY_BYTES_MAX,
    LONG_KEY_BYTES_MAX,
    ROUTES_WAIT_MS_MAX,
    Limits,
)
from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.operations.leases import LEASE_PAGE_MAX
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS, SNAPSHOT_TTL_MS_MAX, SNAPSHOT_TTL_MS_MIN
from kvstore.queues import settings
from kvstore.queues.partition import MESSAGE_ID, PAGE_KEYS
from kvstore.runs.limits import (
    ID_BYTES_MAX,
    LIST_RUNS_MAX,
    LIST_SCHEDULES_MAX,
    NAME_BYTES_MAX,
    STREAM_PAGE_MAX,
    STREAM_POSITION_MAX,
    WAIT_SECONDS_MAX,
)
from kvstore.runs.records import STATUSES
from kvstore.server.api.rest.arguments import (
    IDEMPOTENCY_KEY_CHARS_MAX,
    STALENESS_MS_DEFAULT,
    STALENESS_MS_MAX,
)
from kvstore.server.api.rest.openapi_schemas import JSON, RAW, TIME, TTL, Json, reference, schemas, with_explicit_types
from kvstore.server.api.rest.run_requests import RUN_PATTERN
from kvstore.server.api.routes import BY_TAG, VALUE, Route
from kvstore.server.config.security import PROTECTIONS

_ETAGS = r'^([*]|(W/)?"[^",]*"(, *(W/)?"[^",]*")*)$'
_REVISION_MAX = (1 << 63) - 1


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
            "parameters": with_explicit_types(_parameters(limits)),
            "responses": _responses(),
            "headers": with_explicit_types(_headers()),
        },
    }


_POSITIVE: Json = {"type": "integer", "minimum": 1}


def _parameters(limits: Limits) -> Json:
    return {
        **_path_parameters(),
        **_query_parameters(limits),
        **_admin_parameters(),
        **_data_parameters(limits),
        **_header_parameters(limits),
        **_queue_parameters(),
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
        "protection": _path("name", {"type": "string", "enum": list(PROTECTIONS)}, "A protection."),
        "member": _path("name", {"type": "string", "pattern": NAME_PATTERN}, "A node's name."),
        "host": _path("name", {"type": "string", "minLength": 1}, "A host label, or the name of a node without one."),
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
            "limit", {**_POSITIVE, "maximum": limits.delete_range_keys_max}, "Delete only one page of this many keys."
        ),
    }


def _admin_parameters() -> Json:
    return {
        "archiveLocation": {
            **_query(
                "location", {"type": "string", "minLength": 1, "maxLength": ARCHIVE_LOCATION_CHARS_MAX}, "As listed."
            ),
            "required": True,
        },
        "ofMember": _query("member", {"type": "string", "pattern": NAME_PATTERN}, "Relay the request to this member."),
        "partial": _query("partial", {"type": "boolean"}, "Succeed if the node can read from any shard."),
        "active": _query("active", {"type": "boolean"}, "Fail unless the cluster serves clients."),
        "dryRun": _query("dry_run", {"type": "string", "enum": ["true", "false"]}, "Only check the request."),
        "restoredCopy": _query(
            "copy", {"type": "string", "enum": ["true", "false"]}, "Also mark it as a copy that workers' patterns skip."
        ),
        "timeOffset": _query(
            "offset_ms",
            {"type": "integer", "minimum": -DURATION_SECONDS_MAX * 1_000, "maximum": DURATION_SECONDS_MAX * 1_000},
            "Set the offset to this, after a restore of corrected data.",
        ),
        "nodeId": _query(
            "node_id",
            {"type": "string", "pattern": "^[0-9a-f]{32}$"},
            "Remove the member only if it has this id, so a delayed request cannot remove its replacement.",
        ),
        "forceRemoval": _query(
            "force", {"type": "boolean", "default": False}, "Remove a node that is down even if a shard needs its disk."
        ),
        "hostNodeId": _query(
            "node_id",
            {"type": "string", "pattern": "^[0-9a-f]{32}$"},
            "Remove the host only if this node is on it, so a delayed request cannot remove its replacement.",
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
        "backupSince": _query("since", {**revision, "minimum": 0}, "Only the changes after this revision of a cut."),
        "backupPin": _query(
            "pin",
            {"type": "string", "pattern": "^[0-9a-f]{32}$"},
            "Characters 2 to 33 of the token of the cut at `since`, which requires it, or else at `revision`.",
        ),
        "archive": _query("archive", {"type": "boolean"}, "Take a cut: a snapshot that also fixes TTLs and leases."),
        "ttl": _query("ttl", TTL, "Seconds until the key expires. Without it, the key's TTL is removed."),
        "newTtl": {**_query("ttl", TTL, "Seconds from now until the key expires."), "required": True},
        "incrTtl": _query("ttl", TTL, "Seconds until the key expires, if this request creates it."),
        "lease": _query("lease", revision, "Delete the key when this lease ends. Without it, the key is detached."),
        "keepTtl": _query(
            "keep_ttl", flag, "Keep the TTL or lease of the key, which must exist. Not with ttl or lease."
        ),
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
        "delimiter": _query(
            "delimiter",
            {"type": "string", "minLength": 1, "maxLength": LONG_KEY_BYTES_MAX},
            "List keys that contain this after the prefix as `folders`, without reading them.",
        ),
        "count": _query("count", flag, "Return the number of keys instead of a page."),
        "historyLimit": _query("limit", {**_POSITIVE, "maximum": limits.scan_keys_max}, "Maximum changes per page."),
        "historyCursor": _query("cursor", revision, "The previous page's cursor: list changes below this revision."),
        "at": _query("at", TIME, "Read from history as of just before this time."),
        "consistent": _query(
            "consistent",
            {**flag, "default": True},
            "With false, each page has its own moment, and a read at a past time may show a part of a transaction.",
        ),
        "changesSince": _query("since", TIME, "List the changes from this time on."),
        "changesUntil": _query("until", TIME, "List the changes before this time."),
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


def _queue_parameters() -> Json:
    name = {"type": "string", "minLength": 1, "maxLength": settings.NAME_BYTES_MAX}
    seconds = {"type": "number", "minimum": 0, "maximum": settings.SECONDS_MAX}
    period = {**seconds, "minimum": settings.SECONDS_MIN}
    message_id = {"type": "string", "pattern": f"^{MESSAGE_ID.pattern}$"}

    def setting(name: str, schema: Json, text: str) -> Json:
        """The schema has no default, which a generated client might send in place of the claim's setting."""
        return _query(name, schema, f"{text} The default is the claim's, or else {getattr(settings.DEFAULTS, name)}.")

    return {
        "queueName": _path("name", name, "The queue's name, percent-encoded, including its slashes."),
        "visibility": setting("visibility", period, "Seconds until a claimed message can be claimed again."),
        "maxAttempts": setting(
            "max_attempts", {**_POSITIVE, "maximum": settings.ATTEMPTS_MAX}, "Deliveries before a dead letter."
        ),
        "backoff": setting("backoff", seconds, "Seconds before the first retry. It doubles with each attempt."),
        "maxBackoff": setting("max_backoff", seconds, "The most seconds before a retry."),
        "dedupWindow": _query(
            "dedup_window", {**period, "default": settings.DEFAULTS.dedup_window}, "Seconds to remember a dedup_id."
        ),
        "partitions": _query(
            "partitions", {**_POSITIVE, "maximum": settings.PARTITIONS_MAX}, "Fixed by the first enqueue or claim."
        ),
        "messageDelay": _query("delay", seconds, "Seconds until the message is ready."),
        "dedupId": _query("dedup_id", name, "Add nothing if a message had this id within dedup_window."),
        "messageKey": _query("key", {"type": "string"}, "Messages with the same key share a partition."),
        "claimWait": _query(
            "wait", {**seconds, "maximum": WAIT_SECONDS_MAX}, "Wait up to this many seconds for a message."
        ),
        "letterLimit": _query("limit", {**_POSITIVE, "maximum": PAGE_KEYS}, "Maximum dead letters per page."),
        "letterCursor": _query("cursor", message_id, "The previous page's cursor."),
        "letterId": _query("id", message_id, "The dead letter's id."),
        "allLetters": _query("all", {"type": "boolean", "default": False}, "Every dead letter, instead of one id."),
    }


def _workflow_parameters() -> Json:
    text, wait = {"type": "string", "minLength": 1}, {"type": "number", "minimum": 0, "maximum": WAIT_SECONDS_MAX}
    return {
        "runId": _path("id", {**text, "maxLength": ID_BYTES_MAX}, "Run id, percent-encoded, including its slashes."),
        "runStatus": _query("status", {"type": "string", "enum": list(STATUSES)}, "Only runs with this status."),
        "runName": _query("name", {**text, "maxLength": NAME_BYTES_MAX}, "Only runs of this workflow."),
        "runTag": _query(
            "tag",
            {"type": "array", "items": {"type": "string"}},
            "NAME=VALUE: only runs with this tag. Repeat the parameter to require several.",
        ),
        "publishedName": _path("name", {**text, "maxLength": NAME_BYTES_MAX}, "The value's name, percent-encoded."),
        "runIdentity": _query(
            "run", {"type": "string", "pattern": RUN_PATTERN}, "From a start's response: it means only that run."
        ),
        "runWait": _query("wait", wait, "Wait up to this many seconds for the run to finish or pause."),
        "publishedWait": _query("wait", wait, "Wait up to this many seconds for the first value."),
        "streamName": _path("name", {**text, "maxLength": NAME_BYTES_MAX}, "The stream's name, percent-encoded."),
        "streamAfter": _query(
            "after", {"type": "integer", "minimum": 0, "maximum": STREAM_POSITION_MAX}, "Begin after this position."
        ),
        "streamLimit": _query("limit", {**_POSITIVE, "maximum": STREAM_PAGE_MAX}, "Maximum events per page."),
        "streamReplaced": _query("replaced", {"type": "boolean"}, "Include the values that have been replaced."),
        "streamEventId": _header("Last-Event-ID", "Like after, which it overrides.", pattern="^[0-9]{0,9}$"),
        "runLimit": _query("limit", {**_POSITIVE, "maximum": LIST_RUNS_MAX}, "Maximum runs per page."),
        "scheduleName": _path(
            "name", {**text, "maxLength": NAME_BYTES_MAX}, "Schedule name, percent-encoded, including its slashes."
        ),
        "schedulePrefix": _query(
            "prefix", {"type": "string", "maxLength": NAME_BYTES_MAX}, "Only schedules whose names begin with this."
        ),
        "scheduleLimit": _query("limit", {**_POSITIVE, "maximum": LIST_SCHEDULES_MAX}, "Maximum schedules per page."),
        "runForce": _query("force", {"type": "boolean"}, "Also delete an unfinished run, without compensation."),
        "retryForce": _query(
            "force",
            {"type": "boolean"},
            "Retry even if cleanup steps ran after the failure, or if a compensation's arguments have changed.",
        ),
        "cancelForce": _query(
            "force",
            {"type": "boolean"},
            "Give up steps in progress, children, shields and cleanup, and end the run even if it cannot be undone.",
        ),
        "runTrace": {
            "name": "traceparent",
            "in": "header",
            "schema": {"type": "string"},
            "description": "With tracestate, the W3C trace that the run's spans join. A malformed value is ignored.",
        },
        "runKey": {
            "name": "Idempotency-Key",
            "in": "header",
            "schema": {**text, "maxLength": IDEMPOTENCY_KEY_CHARS_MAX},
            "description": (
                "Retries with the same key are applied once. It also determines the id of the new run or signal, if "
                "the body has none."
            ),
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
                "are applied once. They return the original result, or SESSION_EXPIRED if that is no longer kept."
            ),
        },
        "issuedAt": {
            "name": "Kv-Issued-At",
            "in": "header",
            "schema": {"type": "integer", "minimum": 1, "maximum": _REVISION_MAX},
            "description": (
                "With Idempotency-Key: the time of the first attempt in Unix milliseconds, unchanged on retries. A "
                "retry after the key's period then fails with SESSION_EXPIRED instead of being applied again."
            ),
        },
    }


def _path(name: str, schema: Json, text: str) -> Json:
    return {"name": name, "in": "path", "required": True, "schema": schema, "description": text}


def _query(name: str, schema: Json, text: str) -> Json:
    return {"name": name, "in": "query", "schema": schema, "description": text}


def _header(name: str, text: str, *, pattern: str) -> Json:
    return {"name": name, "in": "header", "schema": {"type": "string", "pattern": pattern}, "description": text}


def _accept(offered: list[str]) -> Json:
    """It is required, or a generated client would expect a document and get the raw value."""
    return {
        "name": "Accept",
        "in": "header",
        "required": True,
        "schema": {"type": "string", "enum": offered},
        "description": "The form of the response. A request without it gets the raw value.",
    }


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
        "Location": {"schema": {"type": "string"}, "description": "The same as `url` in the body."},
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


def _paths(limits: Limits) -> Json:
    paths: Json = {}
    for tag, routes in BY_TAG.items():
        for route in routes:
            paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, tag, limits)
    return paths


def _operation(route: Route, tag: str, limits: Limits) -> Json:
    operation: Json = {
        "operationId": route.operation_id,
        "tags": [tag],
        "summary": route.summary.format(limits=limits),
        "parameters": [{"$ref": f"#/components/parameters/{name}"} for name in route.parameters.split()],
        "responses": {**route.success, **_problems((*route.codes, Code.UNAUTHENTICATED, Code.FORBIDDEN))},
    }
    offered = route.success.get("200", {}).get("content", {})
    if RAW in offered and JSON in offered:
        operation["parameters"].append(_accept(list(offered)))
    body = route.body
    if body is VALUE:
        body = {RAW: {"schema": {"maxLength": limits.raised_to(ETCD_REQUEST_BYTES_MAX).value_bytes_max}}}
    if body is not None:
        operation["requestBody"] = {"required": route.body_required, "content": body}
    return operation

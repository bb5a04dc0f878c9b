"""Every HTTP route, declared once. The router (app), the access rules (access) and /openapi.json (openapi) follow.

`service.principal` has the rules for the operations inside a request.

Invariant: with authentication on, a route that is not in RULES is refused, even for root.
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto

from aiohttp.typedefs import Handler

from kvstore.base.errors import Code
from kvstore.server.api.dashboard import page
from kvstore.server.api.dashboard.events import EventsEndpoint
from kvstore.server.api.rest.admin import AdminEndpoint
from kvstore.server.api.rest.archives import ArchiveEndpoint
from kvstore.server.api.rest.backup import BackupEndpoint
from kvstore.server.api.rest.keyspaces import KeyspaceEndpoint
from kvstore.server.api.rest.kv import KeyEndpoint
from kvstore.server.api.rest.leases import LeaseEndpoint
from kvstore.server.api.rest.openapi_schemas import BACKUP, JSON, MSGPACK, RAW, Json, reference
from kvstore.server.api.rest.placement import PlacementEndpoint
from kvstore.server.api.rest.queues import QueueEndpoint
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.requirements import RequirementEndpoint
from kvstore.server.api.rest.restore import RestoreEndpoint
from kvstore.server.api.rest.run_streams import RunStreamEndpoint
from kvstore.server.api.rest.schedules import ScheduleEndpoint
from kvstore.server.api.rest.snapshots import SnapshotEndpoint
from kvstore.server.api.rest.standby import StandbyEndpoint
from kvstore.server.api.rest.tokens import TokenEndpoint, whoami
from kvstore.server.api.rest.txn import TxnEndpoint
from kvstore.server.api.rest.watch import WatchEndpoint
from kvstore.server.api.rest.workflows import WorkflowEndpoint
from kvstore.server.api.stream.socket import StreamEndpoint


class Need(Enum):
    """What a route requires of its caller."""

    NOTHING = auto()
    CLUSTER_SECRET = auto()  # the handler verifies it
    IDENTITY = auto()  # any valid credential; the response shows only what the caller may see
    GRANT = auto()  # some grant on the keyspace in the path; the service then checks each operation
    SHARD_GRANT = auto()  # read access to the shard's whole keyspace
    MONITOR = auto()  # or admin
    ADMIN = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoints:
    """One node's handlers."""

    keys: KeyEndpoint
    ranges: RangeEndpoint
    txn: TxnEndpoint
    leases: LeaseEndpoint
    snapshots: SnapshotEndpoint
    watch: WatchEndpoint
    workflows: WorkflowEndpoint
    run_streams: RunStreamEndpoint
    schedules: ScheduleEndpoint
    queues: QueueEndpoint
    backup: BackupEndpoint
    restore: RestoreEndpoint
    admin: AdminEndpoint
    placement: PlacementEndpoint
    keyspaces: KeyspaceEndpoint
    archives: ArchiveEndpoint
    standby: StandbyEndpoint
    tokens: TokenEndpoint
    requirements: RequirementEndpoint
    streams: StreamEndpoint
    events: EventsEndpoint
    openapi: Handler


@dataclass(frozen=True, slots=True)
class Route:
    name: str  # "METHOD /path"
    need: Need
    handler: Callable[[Endpoints], Handler]
    operation_id: str
    summary: str  # a format string that may use `limits`
    success: Json  # OpenAPI responses, by status
    codes: tuple[Code, ...]  # its errors; UNAUTHENTICATED and FORBIDDEN are implied
    parameters: str = ""  # separated by spaces: keys of the table in openapi.py, which has each one's public name
    _: KW_ONLY
    body: Json | None = None  # OpenAPI content, by media type
    body_required: bool = True
    streaming: bool = False  # a streaming GET has no HEAD
    changes_credentials: bool = False  # never anonymous: a credential planted during a rollout would outlast it
    periodic: bool = False  # sent every few seconds, so it is audited only when it is denied

    @property
    def method(self) -> str:
        return self.name.partition(" ")[0]

    @property
    def path(self) -> str:
        return self.name.partition(" ")[2]


def _headers(*names: str) -> Json:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}


def _json(schema: str) -> Json:
    return {JSON: {"schema": reference(schema)}}


def _document(schema: str) -> Json:
    """MessagePack has the same schema: generators unite the types of all media, so an empty one would erase them."""
    return {media: {"schema": reference(schema)} for media in (JSON, MSGPACK)}


def _ok(schema: str, text: str = "Done.", *headers: str) -> Json:
    return {"200": {"description": text, "headers": _headers(*headers), "content": _document(schema)}}


def _media(text: str, content: Json) -> Json:
    return {"200": {"description": text, "content": content}}


def _local(schema: str) -> Json:
    return _ok(schema, "This node's view.")


def _driver(schema: str) -> Json:
    return _ok(schema, "The placement driver's view.")


def _succeeded(schema: str) -> Json:
    return _ok(schema, "The request succeeded.")


VALUE: Json = {RAW: {"schema": {}}}
"""A body that is a key's value, and so has the limits of one."""

_READ = (
    Code.INVALID, Code.NOT_FOUND, Code.TOO_LARGE, Code.NOT_LEADER, Code.STALE_ROUTE, Code.OVERLOADED, Code.UNAVAILABLE,
    Code.TIMEOUT,
)  # fmt: skip
_PAST_READ = (*_READ, Code.COMPACTED)
_WRITE = (*_READ, Code.CONFLICT, Code.DISK_FULL, Code.SESSION_EXPIRED)
_ADMIN = (*_READ, Code.CONFLICT, Code.DISK_FULL, Code.DUPLICATE_NAME)
_LIST = (Code.INVALID, Code.UNAVAILABLE, Code.TIMEOUT, Code.NOT_LEADER)
_RELAY = (*_LIST, Code.NOT_FOUND, Code.OVERLOADED)

_ONCE = "idempotencyKey issuedAt"
_KEY_READ = "keyspace key revision consistency staleness timeout ifMatchRead ifNoneMatchRead snapshot"
_KEY_WRITE = f"keyspace key expect expectBase64 timeout ifMatch ifNoneMatch {_ONCE} fence"
_WATCH = "keyspace watchKey prefix start end resume initial previous progress allIds timeout lastEventId"

_REVISIONS = _headers("ETag", "Kv-Mod-Revision", "Kv-Create-Revision", "Kv-Version", "Kv-Applied-Index", "Kv-Age-Ms")
_FOUND = {
    "description": "The value, as a document or as raw bytes, depending on Accept.",
    "headers": _REVISIONS,
    "content": _document("KeyValue") | VALUE,  # some generators use the first
}
_NOT_MODIFIED = {"description": "The key's ETag matches If-None-Match.", "headers": _REVISIONS}
_TTL_CHANGED = _ok("TtlDone", "The new TTL, and the key's unchanged revision.")
_WATCHING = _media(
    "Events: put, delete, progress and error.", {"text/event-stream": {"schema": reference("WatchMessage")}}
)
_FOLLOWING = _media(
    "Events: value, retry, end and error.", {"text/event-stream": {"schema": reference("StreamMessage")}}
)
_METRICS = {media: {"schema": {"type": "string"}} for media in ("text/plain", "application/openmetrics-text")}

# fmt: off
_DATA = (
    Route("GET /v1/kv/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.get, "get",
          "Read a key.",
          {"200": _FOUND, "304": _NOT_MODIFIED}, (*_PAST_READ, Code.CONFLICT), _KEY_READ),
    Route("HEAD /v1/kv/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.get, "head",
          "Read a key's revision.",
          {"200": {"description": "The key exists.", "headers": _REVISIONS}, "304": _NOT_MODIFIED},
          (*_PAST_READ, Code.CONFLICT), _KEY_READ),
    Route("PUT /v1/kv/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.put, "put",
          "Set a key; the body is the value, up to {limits.value_bytes_max} bytes (or an etcd keyspace's limit).",
          _ok("PutDone", "The write is durable on a majority of replicas.", "ETag"), _WRITE,
          f"{_KEY_WRITE} ttl lease keepTtl", body=VALUE),
    Route("DELETE /v1/kv/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.delete, "delete",
          "Delete a key. Deleting a missing key succeeds and changes nothing.",
          _ok("DeleteDone"), _WRITE, _KEY_WRITE),
    Route("GET /v1/kv/{keyspace}", Need.GRANT, lambda api: api.ranges.scan, "scan",
          "List one page of a range in key order. All pages show one moment, unless they say otherwise.",
          _ok("ScanResult", "A page, a page with folders, or a count.", "Kv-Applied-Index", "Kv-Age-Ms"), _PAST_READ,
          "keyspace prefix start end scanLimit cursor reverse consistency staleness keysOnly count snapshot at "
          "delimiter consistent timeout"),
    Route("DELETE /v1/kv/{keyspace}", Need.GRANT, lambda api: api.ranges.delete, "deleteRange",
          "Delete a range or prefix. With `limit`, delete one page, and repeat with the cursor to continue.",
          _ok("RangeDeleted"), _WRITE, f"keyspace prefix start end all deleteLimit cursor timeout {_ONCE}"),
    Route("POST /v1/batch/{keyspace}", Need.GRANT, lambda api: api.txn.batch, "batch",
          "Run several operations atomically.",
          _ok("BatchDone", "All operations were applied.", "ETag"), _WRITE,
          f"keyspace fence timeout {_ONCE}", body=_document("Batch")),
    Route("POST /v1/txn/{keyspace}", Need.GRANT, lambda api: api.txn.txn, "txn",
          "Atomically apply `then` if all conditions hold, and `else` otherwise. "
          "`then` may also add and acknowledge messages, and start and signal runs.",
          _ok("TxnDone", "One branch was applied; `succeeded` says which."), _WRITE,
          f"keyspace fence timeout {_ONCE}", body=_document("Txn")),

    Route("POST /v1/leases/{keyspace}", Need.GRANT, lambda api: api.leases.grant, "grantLease",
          "Grant a lease.",
          _ok("LeaseGranted"), _WRITE, f"keyspace leaseTtl {_ONCE} timeout"),
    Route("GET /v1/leases/{keyspace}", Need.GRANT, lambda api: api.leases.listing, "listLeases",
          "List one page of the caller's leases.",
          _ok("LeasePage"), _WRITE, "keyspace leaseLimit cursor timeout"),
    Route("GET /v1/leases/{keyspace}/{id}", Need.GRANT, lambda api: api.leases.inspect, "inspectLease",
          "Read a lease.",
          _ok("Lease"), _WRITE, "keyspace leaseId leaseKeys leaseLimit cursor timeout"),
    Route("DELETE /v1/leases/{keyspace}/{id}", Need.GRANT, lambda api: api.leases.revoke, "revokeLease",
          "End a lease and delete its keys.",
          _ok("LeaseRevoked"), _WRITE, f"keyspace leaseId {_ONCE} timeout"),
    Route("POST /v1/leases/{keyspace}/{id}/renew", Need.GRANT, lambda api: api.leases.renew, "renewLease",
          "Restart a lease's TTL.",
          _ok("LeaseGranted"), _WRITE, "keyspace leaseId timeout"),

    Route("POST /v1/snapshots/{keyspace}", Need.GRANT, lambda api: api.snapshots.take, "takeSnapshot",
          "Take a snapshot.",
          _ok("Snapshot"), (*_WRITE, Code.COMPACTED), "keyspace prefix start end snapshotTtl archive timeout"),
    Route("PUT /v1/snapshots/{keyspace}", Need.GRANT, lambda api: api.snapshots.renew, "renewSnapshot",
          "Restart a snapshot's TTL.",
          _ok("Ttl"), (*_WRITE, Code.COMPACTED), "keyspace snapshotTtl timeout", body=_json("Snapshot")),
    Route("DELETE /v1/snapshots/{keyspace}", Need.GRANT, lambda api: api.snapshots.release, "releaseSnapshot",
          "Release a snapshot.",
          _ok("Ttl"), (*_WRITE, Code.COMPACTED), "keyspace timeout", body=_json("Snapshot")),
    Route("POST /v1/snapshots/{keyspace}/changed", Need.GRANT, lambda api: api.snapshots.changed, "checkCut",
          "Check whether a key, TTL or lease has changed since a cut, without waking any shard.",
          _ok("CutChanged"), (*_READ, Code.COMPACTED), "keyspace timeout", body=_json("Snapshot")),

    Route("GET /v1/ttl/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.get_ttl, "getTtl",
          "Read a key's remaining time to live.",
          _ok("Ttl", "The key exists."), _READ, "keyspace key timeout"),
    Route("PUT /v1/ttl/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.set_ttl, "setTtl",
          "Set or restart a key's TTL.",
          _TTL_CHANGED, _WRITE, f"keyspace key newTtl timeout {_ONCE}"),
    Route("DELETE /v1/ttl/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.remove_ttl, "removeTtl",
          "Remove a key's TTL, so that it does not expire.",
          _TTL_CHANGED, _WRITE, f"keyspace key timeout {_ONCE}"),
    Route("POST /v1/incr/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.incr, "incr",
          "Atomically add to a decimal 64-bit integer. A missing key counts as 0.",
          _ok("IncrDone", "The new value.", "ETag"), _WRITE, f"keyspace key delta incrTtl timeout {_ONCE}"),
    Route("GET /v1/history/{keyspace}/{key}", Need.GRANT, lambda api: api.keys.history, "history",
          "List one page of a key's retained changes, newest first.",
          _ok("HistoryPage", "A page."), _PAST_READ, "keyspace key historyLimit historyCursor timeout"),
    Route("GET /v1/history/{keyspace}", Need.GRANT, lambda api: api.ranges.history, "rangeHistory",
          "List one page of a range's retained changes, newest first. Each shard's own clock gives their times.",
          _ok("RangeHistoryPage", "A page."), _PAST_READ,
          "keyspace prefix start end changesSince changesUntil historyLimit cursor timeout"),

    Route("GET /v1/watch/{keyspace}", Need.GRANT, lambda api: api.watch.handle, "watch",
          "Watch a key, prefix or range as server-sent events. See docs/http.md.",
          _WATCHING, _PAST_READ, _WATCH, streaming=True),
    Route("POST /v1/watch/{keyspace}", Need.GRANT, lambda api: api.watch.handle, "resumeWatch",
          "Watch with the resume token in the body.",
          _WATCHING, _PAST_READ, _WATCH, body=_json("WatchBody"), body_required=False, streaming=True),
    Route("POST /v1/restore/{keyspace}", Need.GRANT, lambda api: api.restore.restore, "restore",
          "Restore backup records with their revisions, where keys are missing or older.",
          _ok("Restored", "The shard's revision and end key."), _WRITE,
          "keyspace timeout", body={MSGPACK: {"schema": {}}}),
    Route("PUT /v1/restore/{keyspace}", Need.GRANT, lambda api: api.restore.mark, "beginRestore",
          "Mark a keyspace as being restored. With the header Kv-Restore, close it to requests without that header.",
          _ok("RestoreMark"), _WRITE, "keyspace timeout restoredCopy"),
    Route("DELETE /v1/restore/{keyspace}", Need.GRANT, lambda api: api.restore.mark, "endRestore",
          "Remove the mark of an unfinished restore, which opens the keyspace.",
          _ok("RestoreMark"), _WRITE, "keyspace timeout"),
    Route("GET /v1/stream", Need.IDENTITY, lambda api: api.streams.handle, "stream",
          "Open a client stream: MessagePack frames over a WebSocket. See docs/internals/protocol.md.",
          {"101": {"description": "Upgraded to a WebSocket."}}, (Code.INVALID,), streaming=True),
)

_QUEUE = "keyspace queueName timeout"
_QUEUE_SETTINGS = "visibility maxAttempts backoff maxBackoff dedupWindow partitions"
_QUEUES = (
    Route("POST /v1/queues/{keyspace}/{name}", Need.GRANT, lambda api: api.queues.enqueue, "enqueue",
          "Add a message; the body is its value, up to {limits.value_bytes_max} bytes.",
          _ok("Enqueued"), _WRITE, f"{_QUEUE} messageDelay dedupId messageKey {_QUEUE_SETTINGS} {_ONCE}", body=VALUE),
    Route("POST /v1/queues/{keyspace}/{name}/claim", Need.GRANT, lambda api: api.queues.claim, "claim",
          "Take a message, and hide it from other consumers for `visibility` seconds.",
          {**_ok("QueueMessage", "A message."), "204": {"description": "No message was ready in time."}}, _WRITE,
          f"{_QUEUE} claimWait {_QUEUE_SETTINGS}"),
    Route("POST /v1/queues/{keyspace}/{name}/ack", Need.GRANT, lambda api: api.queues.ack, "ack",
          "Delete a claimed message.",
          _ok("Acknowledged"), _WRITE, f"{_QUEUE} {_QUEUE_SETTINGS} {_ONCE}", body=_document("Delivery")),
    Route("POST /v1/queues/{keyspace}/{name}/nack", Need.GRANT, lambda api: api.queues.nack, "nack",
          "Deliver a claimed message again later, or make it a dead letter after its last attempt.",
          _ok("Rejected"), _WRITE, f"{_QUEUE} {_QUEUE_SETTINGS} {_ONCE}", body=_document("Rejection")),
    Route("POST /v1/queues/{keyspace}/{name}/extend", Need.GRANT, lambda api: api.queues.extend, "extendClaim",
          "Restart a claimed message's visibility timeout.",
          _ok("Extended"), _WRITE, f"{_QUEUE} {_QUEUE_SETTINGS}", body=_document("Delivery")),
    Route("GET /v1/queues/{keyspace}/{name}", Need.GRANT, lambda api: api.queues.counts, "countMessages",
          "Count a queue's messages in each state, at one moment.",
          _ok("QueueCounts"), _PAST_READ, _QUEUE),
    Route("GET /v1/queues/{keyspace}/{name}/dead", Need.GRANT, lambda api: api.queues.dead_letters, "listDeadLetters",
          "List one page of dead letters, in the order of their ids.",
          _ok("DeadLetterPage"), _READ, f"{_QUEUE} letterLimit letterCursor"),
    Route("POST /v1/queues/{keyspace}/{name}/requeue", Need.GRANT, lambda api: api.queues.requeue, "requeueDead",
          "Deliver one dead letter again, or all, with no attempts used.",
          _ok("Requeued"), _WRITE, f"{_QUEUE} letterId allLetters"),
    Route("POST /v1/queues/{keyspace}/{name}/purge", Need.GRANT, lambda api: api.queues.purge, "purgeDead",
          "Delete one dead letter, or all.",
          _ok("Purged"), _WRITE, f"{_QUEUE} letterId allLetters"),
)

_WORKFLOWS = (
    Route("GET /v1/workflows/{keyspace}", Need.GRANT, lambda api: api.workflows.listing, "listRuns",
          "List one page of runs, newest first.",
          _ok("RunPage"), _WRITE, "keyspace runStatus runName runTag runLimit cursor timeout"),
    Route("POST /v1/workflows/{keyspace}", Need.GRANT, lambda api: api.workflows.start, "startRun",
          "Start a run. An id that was used with other arguments is a conflict.",
          {**_ok("RunStarted", "Done.", "Location"), "201": _ok("RunStarted", "The run is new.", "Location")["200"]},
          _WRITE, "keyspace runKey runTrace timeout", body=_document("StartRun")),
    Route("GET /v1/workflows/{keyspace}/{id}", Need.GRANT, lambda api: api.workflows.show, "showRun",
          "Read a run with its timeline. Times are Unix seconds.",
          _ok("RunDetail"), _WRITE, "keyspace runId runIdentity runWait timeout"),
    Route("GET /v1/workflows/{keyspace}/{id}/published/{name}", Need.GRANT, lambda api: api.workflows.published,
          "readPublished", "Read the value that a run last published under a name.",
          _ok("RunPublished"), _WRITE, "keyspace runId runIdentity publishedName publishedWait timeout"),
    Route("GET /v1/workflows/{keyspace}/{id}/streams/{name}", Need.GRANT, lambda api: api.run_streams.page,
          "readStream", "Read one page of the values that a run has emitted, without waiting for more.",
          _ok("StreamPage"), _WRITE,
          "keyspace runId runIdentity streamName streamAfter streamLimit streamReplaced timeout"),
    Route("GET /v1/workflows/{keyspace}/{id}/streams/{name}/events", Need.GRANT, lambda api: api.run_streams.follow,
          "followStream", "Follow a run's stream as server-sent events, until the run finishes or pauses.",
          _FOLLOWING, _WRITE, "keyspace runId runIdentity streamName streamAfter streamEventId timeout",
          streaming=True),
    Route("DELETE /v1/workflows/{keyspace}/{id}", Need.GRANT, lambda api: api.workflows.delete, "deleteRun",
          "Delete a finished run.",
          _ok("RunDeleted"), _WRITE, "keyspace runId runIdentity runForce timeout"),
    Route("POST /v1/workflows/{keyspace}/{id}/signal", Need.GRANT, lambda api: api.workflows.signal, "signalRun",
          "Send a signal.",
          _ok("RunSignalled"), _WRITE, "keyspace runId runIdentity runKey timeout", body=_document("SignalRun")),
    Route("POST /v1/workflows/{keyspace}/{id}/cancel", Need.GRANT, lambda api: api.workflows.cancel, "cancelRun",
          "Request cancellation, which awaits the run's steps. Repeating the request changes nothing.",
          _ok("RunCancelled"), _WRITE, "keyspace runId runIdentity cancelForce runKey timeout"),
    Route("POST /v1/workflows/{keyspace}/{id}/retry", Need.GRANT, lambda api: api.workflows.retry, "retryRun",
          "Continue a failed or paused run.",
          _ok("RunRetried"), _WRITE, "keyspace runId runIdentity retryForce timeout"),
    Route("POST /v1/workflows/{keyspace}/{id}/fork", Need.GRANT, lambda api: api.workflows.fork, "forkRun",
          "Start a new run with the results that a finished or paused run had before a step.",
          {**_ok("RunForked"), "201": _ok("RunForked", "The run is new.")["200"]}, _WRITE,
          "keyspace runId runIdentity runKey runTrace timeout", body=_document("ForkRun")),
    Route("GET /v1/schedules/{keyspace}", Need.GRANT, lambda api: api.schedules.listing, "listSchedules",
          "List one page of schedules, in order of name.",
          _ok("SchedulePage"), _WRITE, "keyspace schedulePrefix scheduleLimit cursor timeout"),
    Route("PUT /v1/schedules/{keyspace}/{name}", Need.GRANT, lambda api: api.schedules.put, "putSchedule",
          "Create a schedule, or replace its definition. A paused one stays paused.",
          {**_ok("ScheduleInfo"), "201": _ok("ScheduleInfo", "The schedule is new.")["200"]}, _WRITE,
          "keyspace scheduleName timeout", body=_document("PutSchedule")),
    Route("GET /v1/schedules/{keyspace}/{name}", Need.GRANT, lambda api: api.schedules.show, "showSchedule",
          "Read a schedule with its input. Times are Unix seconds.",
          _ok("ScheduleDetail"), _WRITE, "keyspace scheduleName timeout"),
    Route("DELETE /v1/schedules/{keyspace}/{name}", Need.GRANT, lambda api: api.schedules.delete, "deleteSchedule",
          "Delete a schedule, and leave its runs.",
          _ok("ScheduleDeleted"), _WRITE, "keyspace scheduleName timeout"),
    Route("POST /v1/schedules/{keyspace}/{name}/pause", Need.GRANT, lambda api: api.schedules.pause, "pauseSchedule",
          "Start no more runs.",
          _ok("ScheduleInfo"), _WRITE, "keyspace scheduleName timeout"),
    Route("POST /v1/schedules/{keyspace}/{name}/resume", Need.GRANT, lambda api: api.schedules.resume, "resumeSchedule",
          "Continue with the next tick.",
          _ok("ScheduleInfo"), _WRITE, "keyspace scheduleName timeout"),
)

_CLUSTER = (
    Route("GET /v1/routes", Need.IDENTITY, lambda api: api.admin.routes, "listRoutes",
          "List each shard's key range and leader.",
          _local("Routes"), _RELAY, "routesKeyspace routesVersion routesWait"),
    Route("GET /v1/keyspaces", Need.IDENTITY, lambda api: api.keyspaces.listing, "listKeyspaces",
          "List keyspaces.",
          _driver("Keyspaces"), _ADMIN),
    Route("PUT /v1/keyspaces/{name}", Need.ADMIN, lambda api: api.keyspaces.create, "createKeyspace",
          "Create a keyspace if it does not exist.",
          _driver("KeyspaceDone"), _ADMIN, "keyspaceName", body=_json("KeyspaceBody"), body_required=False),
    Route("PATCH /v1/keyspaces/{name}", Need.ADMIN, lambda api: api.keyspaces.update, "updateKeyspace",
          "Set a keyspace's limits or history retention, suspend it, or declare a restored copy live.",
          _driver("KeyspaceLimits"), _ADMIN, "keyspaceName", body=_json("LimitsBody")),
    Route("DELETE /v1/keyspaces/{name}", Need.ADMIN, lambda api: api.keyspaces.delete, "deleteKeyspace",
          "Delete a keyspace and its data.",
          _driver("KeyspaceDeleted"), _ADMIN, "keyspaceName"),

    Route("GET /v1/archives", Need.MONITOR, lambda api: api.archives.listing, "listArchives",
          "List monitored archives, with the age of each keyspace's newest cut.",
          _driver("Archives"), _LIST),
    Route("POST /v1/archives", Need.ADMIN, lambda api: api.archives.report, "reportArchive",
          "Report an archive follower's progress.",
          _ok("ArchiveDone"), _ADMIN, body=_json("ArchiveReport"), periodic=True),
    Route("DELETE /v1/archives", Need.ADMIN, lambda api: api.archives.forget, "forgetArchive",
          "Stop monitoring an archive.",
          _ok("ArchiveDone"), _ADMIN, "archiveLocation"),
    Route("GET /v1/ancestors", Need.IDENTITY, lambda api: api.archives.ancestors, "listAncestors",
          "List the clusters that this one was restored from, and whose archives it may continue.",
          _driver("Ancestors"), _LIST),
    Route("POST /v1/ancestors", Need.ADMIN, lambda api: api.archives.note_restore, "addAncestors",
          "Record that a restore has begun or finished.",
          _ok("Ancestors"), _ADMIN, body=_json("RestoredFrom")),
    Route("GET /v1/standby", Need.MONITOR, lambda api: api.standby.status, "getStandby",
          "Show the cluster's role, and a standby's lag in each keyspace.",
          _driver("Standby"), _LIST),
    Route("PATCH /v1/standby", Need.ADMIN, lambda api: api.standby.change, "changeRole",
          "Change the cluster's role, or a standby's credentials, limits and keyspaces. For kvctl standby.",
          _ok("SiteChanged"), _ADMIN, body=_json("SiteChange"), changes_credentials=True),
    Route("PUT /v1/standby", Need.ADMIN, lambda api: api.standby.open, "openSite",
          "Let a paired site serve, once the archive shows that it is still the active one. For its follower.",
          _ok("Standby"), _ADMIN, body=_json("Opening")),
    Route("POST /v1/standby", Need.ADMIN, lambda api: api.standby.report, "reportStandby",
          "Record the progress of a standby's applier.",
          _ok("SiteChanged"), _ADMIN, body=_json("SiteChange"), periodic=True),
    Route("POST /v1/standby/{keyspace}", Need.ADMIN, lambda api: api.standby.write, "mirror",
          "Apply part of a cut, or a change of role, in one shard. For kvctl standby.",
          _ok("Restored", "The shard's revision, and the key at which to continue."), _WRITE,
          "keyspace timeout", body={MSGPACK: {"schema": {}}}, periodic=True),

    Route("GET /v1/members", Need.MONITOR, lambda api: api.admin.members, "listMembers",
          "List members and their states.",
          _local("Members"), _LIST),
    Route("POST /v1/members", Need.ADMIN, lambda api: api.admin.join, "joinMember",
          "Add a node to the cluster.",
          _succeeded("Joined"), _ADMIN, body=_json("Join")),
    Route("DELETE /v1/members/{name}", Need.ADMIN, lambda api: api.admin.remove_node, "removeMember",
          "Remove a node permanently.",
          _succeeded("MemberRemoved"), _ADMIN, "member nodeId forceRemoval"),
    Route("GET /v1/members/{name}/drain", Need.MONITOR, lambda api: api.placement.drain_progress, "drainProgress",
          "Get a drain's progress, what blocks it, and whether the node can stop.",
          _driver("Drain"), _ADMIN, "member"),
    Route("POST /v1/members/{name}/drain", Need.ADMIN, lambda api: api.placement.drain, "drainMember",
          "Move all leaders and replicas off a node.",
          _driver("Drain"), _ADMIN, "member"),
    Route("DELETE /v1/members/{name}/drain", Need.ADMIN, lambda api: api.placement.undrain, "undrainMember",
          "Stop draining a node.",
          _driver("DrainEnded"), _ADMIN, "member"),
    Route("DELETE /v1/hosts/{name}", Need.ADMIN, lambda api: api.admin.remove_node, "removeHost",
          "Remove all nodes of a host permanently.",
          _succeeded("HostRemoved"), _ADMIN, "host hostNodeId forceRemoval"),
    Route("GET /v1/hosts/{name}/drain", Need.MONITOR, lambda api: api.placement.drain_progress, "hostDrainProgress",
          "Get a host's drain progress, what blocks it, and whether the host can stop.",
          _driver("Drain"), _ADMIN, "host"),
    Route("POST /v1/hosts/{name}/drain", Need.ADMIN, lambda api: api.placement.drain, "drainHost",
          "Move all leaders and replicas off a host.",
          _driver("Drain"), _ADMIN, "host"),
    Route("DELETE /v1/hosts/{name}/drain", Need.ADMIN, lambda api: api.placement.undrain, "undrainHost",
          "Stop draining a host.",
          _driver("DrainEnded"), _ADMIN, "host"),

    Route("GET /v1/shards", Need.MONITOR, lambda api: api.admin.shards, "listShards",
          "List the shards on this node.",
          _local("Shards"), _RELAY, "ofMember"),
    Route("GET /v1/shards/{id}/backup", Need.SHARD_GRANT, lambda api: api.backup.backup, "backupShard",
          "Stream a snapshot of a shard or part of it. See docs/backup.md.",
          _media("A stream of frames.", {BACKUP: {"schema": {}}}), (*_ADMIN, Code.COMPACTED),
          "shard start end backupRevision backupSince backupPin", streaming=True),
    Route("POST /v1/shards/{id}/split", Need.ADMIN, lambda api: api.admin.split, "splitShard",
          "Split a shard at a key, or in the middle of its data.",
          _ok("Split", "The shard is split. `child` is null if it already was."), _ADMIN,
          "shard", body=_json("SplitBody")),
    Route("POST /v1/shards/{id}/merge", Need.ADMIN, lambda api: api.admin.merge, "mergeShard",
          "Merge a shard's right neighbour into it.",
          _ok("Merge", "The shards were merged."), _ADMIN, "shard", body=_json("MergeBody")),
    Route("POST /v1/shards/{id}/check", Need.ADMIN, lambda api: api.admin.check, "checkShard",
          "Compare a shard's replicas, and rebuild those that differ from the majority.",
          _ok("ConsistencyReport", "The check ran; see `status`."), _ADMIN, "shard"),
    Route("POST /v1/shards/{id}/transfer", Need.ADMIN, lambda api: api.admin.transfer, "transferLeadership",
          "Transfer leadership to a replica.",
          _succeeded("LeaderTransferred"), _ADMIN, "shard", body=_json("NodeBody")),
    Route("POST /v1/shards/{id}/replicas", Need.ADMIN, lambda api: api.admin.add_replica, "addReplica",
          "Add a replica.",
          _succeeded("ReplicaAdded"), _ADMIN, "shard", body=_json("NodeBody")),
    Route("DELETE /v1/shards/{id}/replicas/{node}", Need.ADMIN, lambda api: api.admin.remove_replica, "removeReplica",
          "Remove a replica.",
          _succeeded("ReplicaRemoved"), _ADMIN, "shard node"),
    Route("POST /v1/shards/scatter", Need.ADMIN, lambda api: api.placement.scatter, "scatterShards",
          "Spread the given shards, or a keyspace's shards, over all nodes.",
          _driver("Scatter"), _ADMIN, body=_json("ScatterBody")),

    Route("GET /v1/operators", Need.MONITOR, lambda api: api.admin.operators, "listOperators",
          "List running and recent operators.",
          _local("Operators"), _LIST),
    Route("DELETE /v1/operators/{id}", Need.ADMIN, lambda api: api.placement.cancel_operator, "cancelOperator",
          "Cancel an operator.",
          _driver("Operator"), _ADMIN, "operator"),
    Route("GET /v1/settings", Need.MONITOR, lambda api: api.placement.settings, "listSettings",
          "List cluster settings.",
          _driver("Settings"), _ADMIN),
    Route("PATCH /v1/settings", Need.ADMIN, lambda api: api.placement.set_settings, "changeSettings",
          "Change settings atomically. Null restores the default.",
          _driver("Settings"), _ADMIN, body=_json("SettingChanges")),
    Route("GET /v1/time", Need.MONITOR, lambda api: api.admin.time, "getTime",
          "Compare the store's time in every shard with the nodes' clocks.",
          _local("StoreTime"), _LIST),
    Route("POST /v1/time/correct", Need.ADMIN, lambda api: api.admin.correct_time, "correctTime",
          "Correct the store's time after most clocks were wrong, unless it is right.",
          _ok("StoreTime", "The time is right."), _ADMIN, "timeOffset"),
)

_CREDENTIALS = (
    Route("GET /v1/tokens", Need.ADMIN, lambda api: api.tokens.listing, "listTokens",
          "List credentials, without tokens or hashes.",
          _succeeded("Credentials"), _ADMIN),
    Route("POST /v1/tokens", Need.ADMIN, lambda api: api.tokens.create, "createToken",
          "Create a credential.",
          _succeeded("IssuedToken"), _ADMIN, body=_json("NewCredential"), changes_credentials=True),
    Route("PATCH /v1/tokens/{name}", Need.ADMIN, lambda api: api.tokens.update, "updateToken",
          "Add and remove grants, or set the expiry.",
          _succeeded("Credential"), _ADMIN, "credential", body=_json("CredentialUpdate"), changes_credentials=True),
    Route("DELETE /v1/tokens/{name}", Need.ADMIN, lambda api: api.tokens.revoke, "revokeToken",
          "Delete a credential.",
          _succeeded("Revoked"), _ADMIN, "credential", changes_credentials=True),
    Route("POST /v1/tokens/{name}/rotate", Need.ADMIN, lambda api: api.tokens.rotate, "rotateToken",
          "Replace a token.",
          _succeeded("IssuedToken"), _ADMIN,
          "credential", body=_json("Rotation"), body_required=False, changes_credentials=True),
    Route("GET /v1/policy", Need.ADMIN, lambda api: api.tokens.export_policy, "exportPolicy",
          "Export hashed credentials and tenant limits.",
          _succeeded("PolicyDocument"), _ADMIN),
    Route("PUT /v1/policy", Need.ADMIN, lambda api: api.tokens.import_policy, "importPolicy",
          "Add credentials, skipping names in use, and set the listed tenants' limits.",
          _succeeded("PolicyImported"), _ADMIN, "dryRun", body=_json("PolicyDocument"), changes_credentials=True),
    Route("GET /v1/requirements", Need.MONITOR, lambda api: api.requirements.listing, "listRequirements",
          "List the protections without which each member refuses to start.",
          _succeeded("Requirements"), _LIST),
    Route("DELETE /v1/requirements/{name}", Need.ADMIN, lambda api: api.requirements.remove, "removeRequirement",
          "Let the members restart without a protection.",
          _succeeded("Requirements"), _LIST, "protection", changes_credentials=True),
)

_NODE = (
    Route("POST /v1/members/{name}/defrag", Need.ADMIN, lambda api: api.admin.defrag, "defragmentMember",
          "Return a node's unused disk space to the file system.",
          _ok("Defrag", "The files were rewritten."), _ADMIN, "member"),
    Route("GET /v1/status", Need.MONITOR, lambda api: api.admin.status, "status",
          "Get this node's status.",
          _ok("Status", "The status."), _RELAY, "ofMember"),
    Route("GET /v1/verdict", Need.MONITOR, lambda api: api.events.verdict.handle, "verdict",
          "Get the cluster's verdict, from the records of all members. See docs/health.md.",
          _ok("Verdict", "The verdict, whatever its state."), _LIST),
    Route("GET /v1/limits", Need.IDENTITY, lambda api: api.admin.limits, "limits",
          "Get request limits.",
          _ok("Limits", "The limits."), (Code.INVALID,)),
    Route("GET /v1/whoami", Need.IDENTITY, lambda api: whoami, "whoami",
          "Get the caller's name, role and grants.",
          _ok("Caller", "The caller."), _LIST),
    Route("GET /v1/events", Need.MONITOR, lambda api: api.events.handle, "events",
          "Stream the dashboard's server-sent events: hello, map and beat. See docs/dashboard.md.",
          _media("An open-ended event stream.", {"text/event-stream": {}}), (Code.INVALID, Code.OVERLOADED),
          streaming=True),
    Route("GET /metrics", Need.MONITOR, lambda api: api.admin.metrics, "metrics",
          "Prometheus metrics.",
          _media("Metrics.", _METRICS), _RELAY, "ofMember"),
    Route("GET /healthz", Need.NOTHING, lambda api: api.admin.healthz, "healthz",
          "Check that the process is alive.",
          _ok("Health", "Alive."), ()),
    Route("GET /readyz", Need.NOTHING, lambda api: api.admin.readyz, "readyz",
          "Check that the node can commit and read.",
          _ok("Ready", "Ready."), (Code.INVALID, Code.UNAVAILABLE, Code.TIMEOUT), "partial active"),
    Route("GET /openapi.json", Need.IDENTITY, lambda api: api.openapi, "openapi",
          "This document.",
          _media("OpenAPI.", {JSON: {}}), ()),
    Route("GET /", Need.NOTHING, lambda api: page.handle, "index",
          "The dashboard.",
          _media("HTML.", {"text/html": {}}), ()),
)
# fmt: on

BY_TAG = {
    "data": _DATA,
    "queues": _QUEUES,
    "workflows": _WORKFLOWS,
    "cluster": _CLUSTER,
    "credentials": _CREDENTIALS,
    "node": _NODE,
}
ROUTES = {route.name: route for routes in BY_TAG.values() for route in routes}
assert len(ROUTES) == sum(map(len, BY_TAG.values())), "a route is declared twice"

_PEER_ROUTES = (
    "GET /v1/peer/founding",
    "POST /v1/peer/admin",
    "GET /v1/peer/raft",
    "GET /v1/peer/snapshot",
    "GET /v1/peer/gossip",
)
"""The node supplies their handlers. They are not part of the public API."""

RULES = {name: route.need for name, route in ROUTES.items() if route.method != "HEAD"}
RULES |= dict.fromkeys(_PEER_ROUTES, Need.CLUSTER_SECRET)


def route_name(method: str, template: str) -> str:
    """The key in RULES. HEAD has the rule of GET."""
    return f"{'GET' if method == 'HEAD' else method} {template}"

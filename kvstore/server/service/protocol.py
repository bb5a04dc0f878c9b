"""What a front end may call: data operations (`service.Service`) and administration (`admin.NodeAdmin`).

Invariant: `reply` is called exactly once, on the event loop, within the frame's timeout. It may be called before the
           method returns.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from msgspec import UnsetType

from kvstore.backup_format.frames import Attributes, LeaseGrant
from kvstore.base import documents
from kvstore.base.limits import DEADLINE_MS_DEFAULT
from kvstore.base.policy_document import CredentialUpdate, NewCredential, PolicyDocument
from kvstore.base.shards import Route, ShardDescriptor
from kvstore.base.site import Site, SiteChange
from kvstore.base.time_corrections import Corrections
from kvstore.base.versions import Feature
from kvstore.operations import Mutation, ReadOperation, Restored, Result
from kvstore.operations.standby import StandbyWrite
from kvstore.server.meta.archives import ArchiveReport, RestoredFrom
from kvstore.server.meta.policy import Access, Alarm
from kvstore.server.resources.long_work import Slices
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.watch.watcher import Sink, Watcher
from kvstore.storage.protocol import ShardImage
from kvstore.wire.events import Event
from kvstore.wire.stream import Gets, Mutate, Poll, Read, Refused, Results, Routes, Watch, Writes, Written

ReplyTo = Callable[[Results | Refused], None]


Resume = Callable[[int], Awaitable[Results]]
"""Finishes a request whose first attempt was not final, within the given milliseconds. Raises KVError."""
Continue = Callable[[Results | Refused | Resume], None]


class EventSource(Protocol):
    """An open watch. Its buffer is bounded, so a slow reader only falls behind."""

    @property
    def token(self) -> str:
        """Resumes after everything that `next` has returned."""

    async def next(self) -> list[Event]:
        """Wait for one or more events, including progress events. Safe to cancel. Raises KVError at the end."""

    def close(self) -> None: ...


class DataService(Protocol):
    waited_ms: int
    """A stream sets it while it dispatches frames from its backlog: how long they have waited there."""
    node_frames: bool
    """Whether to offer Gets and Writes to this caller."""

    # -- access control
    def acting_for(self, caller: Caller) -> DataService:
        """The same service with the caller's permissions. Without this, reads and writes are anonymous."""

    def check_range(self, keyspace: str, access: Access, start: bytes, end: bytes) -> None:
        """Authorize a whole range before its first page is read or deleted. Raises KVError."""

    def allows(self, feature: Feature) -> bool:
        """Whether every member supports the feature, as far as this node knows."""

    def may_back_up(self, shard: int) -> bool:
        """Raises KVError."""

    def require_restored(self, keyspace: str) -> None:
        """Raises KeyspaceRestoring. For a copy that does not pass the gate, and cannot say that it is partial."""

    def max_request_bytes(self, keyspace: str) -> int:
        """That setting, or 0 unless this node knows the name as that of an etcd keyspace."""

    def slices(self, keyspace: str) -> Slices:
        """Paces a long job that a front end does for the keyspace, such as parsing or encoding."""

    def count_shed(self, keyspace: str, cost: int) -> None:
        """Record work that a front end refused for lack of capacity, before it reached the service."""

    # -- stream frames
    def mutate(self, frame: Mutate, reply: ReplyTo) -> None:
        """Stage at the local leader, or refuse (NOT_LEADER, STALE_ROUTE, OVERLOADED, ...)."""

    def read(self, frame: Read, reply: ReplyTo) -> None:
        """Respond at once, or queue the read until `begin_reads`."""

    def get_keys(self, frame: Gets, reply: ReplyTo) -> None:
        """Like `read`, for any shards that this node leads."""

    def write_keys(self, frame: Writes, reply: Callable[[Written | Refused, bool], None]) -> None:
        """Like `mutate`, for any shards that this node leads. `reply` is called until its second argument is true."""

    def begin_reads(self) -> None:
        """Start one ReadIndex round for all queued reads."""

    def begin_reads_soon(self) -> None:
        """Likewise, once the current loop iteration has queued its reads."""

    def begin_writes(self) -> None:
        """Propose the staged writes now if the node is idle. Otherwise the next iteration does."""

    def after_iteration(self, callback: Callable[[], None]) -> None:
        """Run `callback` after the responses of the current Ready loop iteration, or soon if none is running."""

    # -- requests routed by key; these retry, forward and raise KVError
    async def execute(
        self,
        keyspace: str,
        operations: Sequence[Mutation],
        *,
        timeout_ms: int,
        session: bytes = b"",
        low: int = 0,
        issued_at: int = 0,
        request: Mutation | None = None,
        keyed: bool = True,
    ) -> list[Result]:
        """Send all operations to the shard of the first key. `issued_at` 0 means now.

        A `keyed` session stands for one request: the first operation, or `request` if the operation is only a part of
        it. Its shard remembers it for the whole window. Any other session serves only this node's own retries.
        """

    async def recall(
        self, keyspace: str, seq: int, key: bytes, *, timeout_ms: int, session: bytes, request: Mutation
    ) -> Result:
        """What the shard of `key` has stored for a keyed session under `seq`, or None. Needs write access to the key.

        Raises SessionExpired if the session has lost a result.
        """

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
        since: int | None = None,
    ) -> tuple[list[Result], int, int]:
        """(results, applied index, age in ms) ; the last two are 0 for linearizable reads.

        With `since`, a stale read of an etcd keyspace goes to any replica that has applied that revision.
        """

    # -- watches
    async def watch(
        self,
        keyspace: str,
        start: bytes,
        end: bytes,
        *,
        resume: str | None = None,
        initial: bool = False,
        previous: bool = False,
        progress: bool = False,
        timeout_ms: int = DEADLINE_MS_DEFAULT,
    ) -> EventSource:
        """Open a watch, which the caller must close. The arguments are those of `stream.Watch`. Raises KVError."""

    def open_watch(self, request: Watch, sink: Sink) -> Watcher:
        """The form of `watch` that pushes encoded deltas. Raises KVError, or calls the sink later."""

    def poll(self, frame: Poll, reply: ReplyTo) -> None: ...

    # -- the fast path, which needs no task
    def throttled(self, keyspace: str) -> Refused | None:
        """The refusal if the keyspace is over its rate limit. Lets any node refuse without a task."""

    def submit(
        self,
        keyspace: str,
        operations: list[Any],
        reply: Continue,
        *,
        timeout_ms: int,
        session: bytes = b"",
        low: int = 0,
        issued_at: int = 0,
        keyed: bool = True,
    ) -> bool:
        """Begin `execute`, or a linearizable `query`, if this node leads the shard of the operations' single keys.
        Otherwise return False, without any effect.

        `reply` gets the final answer, or what continues through the router. It may run inside MultiRaft, which an
        exception would stop. The operations wait for `begin_reads`, `begin_writes` or the next loop iteration.
        """

    # -- the routing table
    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        """(version, keyspace names to numbers, routes of all shards in key order)."""

    def routing(self, since: int = 0) -> Routes:
        """The routes and nodes as a frame, or only the changes since a version that this node issued.

        After `acting_for`, it is what the caller's stream may show (see `key_view`), and can raise KVError.
        """

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        """Call `wake` once: on a change, after `seconds` or at shutdown. Returns a canceller. Raises Overloaded."""

    async def wait_routes(self, version: int, seconds: float) -> None:
        """The awaitable form of `watch_routes`."""

    def end_watches(self) -> None:
        """End all watches and waits for route changes, because the node is stopping."""

    def stamp_ms(self) -> int:
        """What a client should count `issued_at` and its timers from."""

    @property
    def time_corrections(self) -> Corrections: ...


class StoreTime(Protocol):
    """Implemented by `admin.store_time`."""

    async def show(self) -> documents.StoreTime: ...
    async def correct(self, offset_ms: int | None = None) -> documents.StoreTime: ...


class Placement(Protocol):
    """Requests to the placement driver, from any node. Implemented by `admin.placement`."""

    async def drain(self, name: str, *, host: bool = False) -> documents.Drain:
        """With `host`, `name` is a host label and selects all of its nodes."""

    async def undrain(self, name: str, *, host: bool = False) -> documents.DrainEnded: ...
    async def drain_progress(self, name: str, *, host: bool = False) -> documents.Drain: ...
    async def settings(self) -> documents.Settings: ...
    async def set_settings(self, changes: Mapping[str, Any]) -> documents.Settings:
        """A value of None goes back to the default."""

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> documents.Scatter:
        """Spread these shards, or a keyspace's, over all nodes."""

    async def keep_in_place(self, shard: int) -> None:
        """Exempt the shard from balancing by count or size for a few minutes."""

    async def cancel_operator(self, operator: int) -> documents.Operator: ...


class Observation(Protocol):
    """The dashboard's data. Implemented by `admin.monitoring.observation`."""

    async def census(self) -> documents.Census:
        """Raises KVError."""

    async def pulses(self) -> dict[str, documents.Pulse | None]:
        """By node id; None if the node is unreachable."""

    def events(self, after: int) -> Sequence[documents.Event]:
        """The event log after that number, oldest first."""


class BackupSource(Protocol):
    """A point-in-time view of a range of a shard; see multiraft/backup."""

    descriptor: ShardDescriptor
    revision: int
    stamp: int
    taken_ms: int  # Unix time
    start: bytes  # full keys
    end: bytes
    image: ShardImage

    def chunk(self, number: int) -> bytes | None:
        """Raises SnapshotLost, DamagedRecord."""

    async def rewind(self, revision: int, pin: bytes | None = None) -> None:
        """Go back to a snapshot's revision before the first read. This may lower `end`. Raises KVError."""

    def attributes(self, keys: Sequence[bytes]) -> Attributes | None:
        """The TTLs and leases of a chunk's stored keys. Raises like `chunk`."""

    def leases(self) -> Iterator[list[LeaseGrant]]:
        """The leases whose home is in the range, in steps. Raises like `chunk`."""

    def close(self) -> None: ...


class Backups(Protocol):
    async def open(self, shard: int, start: bytes, end: bytes) -> BackupSource:
        """A view of the local replica with every acknowledged write. An empty `end` means the shard's end."""

    async def open_increment(
        self, shard: int, start: bytes, end: bytes, *, since: int, revision: int, pin: bytes
    ) -> BackupSource:
        """Likewise for the changes between two cuts, of which the earlier has `pin`."""


class Credentials(Protocol):
    """Implemented by `admin.credentials`."""

    async def all(self) -> list[documents.Credential]: ...
    async def create(self, new: NewCredential) -> documents.IssuedToken: ...
    async def revoke(self, name: str) -> documents.Revoked: ...
    async def update(self, name: str, update: CredentialUpdate) -> documents.UpdatedCredential: ...
    async def rotate(
        self, name: str, grace_seconds: int, expires_seconds: int | UnsetType | None
    ) -> documents.IssuedToken: ...
    async def export_policy(self) -> PolicyDocument: ...
    async def import_policy(self, document: PolicyDocument, *, dry_run: bool) -> documents.PolicyImported: ...


class KeyspaceActions(Protocol):
    """Implemented by `admin.keyspaces`."""

    async def all(self) -> list[documents.KeyspaceRecord]: ...
    async def create(
        self, name: str, factor: int | None, settings: Mapping[str, int] | None = None
    ) -> documents.KeyspaceDone:
        """Raises Conflict if it exists with another factor."""

    async def delete(self, name: str) -> documents.KeyspaceDeleted:
        """Raises NotFound, or Invalid for the default keyspace."""


class TenantActions(Protocol):
    """Implemented by `admin.tenants`."""

    def describe(self, number: int) -> documents.KeyspaceUsage:
        """A keyspace's limits and cluster-wide usage."""

    async def update(self, name: str, changes: dict[str, int]) -> documents.KeyspaceLimits:
        """Raises NotFound."""

    def alarms(self, number: int) -> tuple[Alarm, ...]:
        """Those that were raised, as far as this node knows."""

    async def set_alarm(self, number: int, alarm: Alarm, *, raised: bool) -> bool:
        """Raise or disarm it on all nodes. Returns whether that changed anything. Raises KVError."""


class Archives(Protocol):
    """Implemented by `admin.archives`. Each raises KVError."""

    async def all(self) -> list[documents.Archive]: ...
    async def report(self, report: ArchiveReport) -> None: ...
    async def forget(self, location: str) -> None: ...
    async def ancestors(self) -> documents.Ancestors: ...
    async def note_restore(self, restored: RestoredFrom) -> None: ...
    async def set_restoring(self, keyspace: str, *, restoring: bool, closes: bool, copy: bool) -> None: ...
    def cluster_version(self) -> str: ...

    def time_ms(self) -> int:
        """Unix time by the majority of the nodes' clocks."""


class Sites(Protocol):
    """Implemented by `admin.sites`. Each coroutine raises KVError."""

    @property
    def site(self) -> Site:
        """As far as this node knows."""

    @property
    def serves(self) -> bool:
        """Whether the cluster is active, and this node is not closed."""

    @property
    def is_closed(self) -> bool:
        """Whether the cluster is active and paired, and this node has yet to learn that it was not replaced."""

    def require_serving(self) -> None:
        """Raises NotActive."""

    def require_informed(self) -> None:
        """Raises Unavailable if this node is closed, and no meta leader has answered it since its start."""

    def on_inactive(self, callback: Callable[[], None]) -> None:
        """Call it whenever this node has stopped serving."""

    async def open(self, ticket: str) -> None: ...
    async def describe(self) -> documents.Standby: ...
    async def change(self, change: SiteChange) -> documents.SiteChanged: ...
    async def write(self, keyspace: str, operation: StandbyWrite, *, timeout_ms: int) -> Restored:
        """No grant, limit or suspension applies, so the caller must have the admin role."""


class Requirements(Protocol):
    async def describe(self) -> documents.Requirements: ...
    async def remove(self, protection: str) -> documents.Requirements: ...


class Admin(Protocol):
    """What the administrative endpoints ask of the node. Each raises KVError."""

    @property
    def placement(self) -> Placement: ...

    @property
    def store_time(self) -> StoreTime: ...
    @property
    def tenants(self) -> TenantActions: ...
    @property
    def keyspaces(self) -> KeyspaceActions: ...
    @property
    def credentials(self) -> Credentials: ...
    @property
    def observation(self) -> Observation: ...
    @property
    def backups(self) -> Backups: ...
    @property
    def archives(self) -> Archives: ...
    @property
    def sites(self) -> Sites: ...
    @property
    def requirements(self) -> Requirements: ...

    def status(self) -> documents.Status: ...
    async def members(self, *, seconds: float | None = None) -> list[documents.Member]:
        """`seconds` limits the wait for another node's member records. The states are always current."""

    def shards(self) -> list[documents.Shard]: ...
    async def operators(self) -> list[documents.Operator]:
        """Running and recently finished operators, newest first."""

    async def member_report(self, name: str, path: str, address: str = "") -> Any:
        """The member's own answer to GET /v1/status, /v1/shards or /metrics. `address` must be from `members`."""

    async def defragment(self, name: str) -> documents.Defrag: ...
    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> documents.Joined: ...
    async def remove_node(
        self, name: str, node_id: str | None = None, *, force: bool = False
    ) -> documents.MemberRemoved:
        """With `node_id`, raises Conflict if the name now belongs to another node.

        `force` removes a node that is down even if a shard needs its disk.
        """

    async def remove_host(self, name: str, node_id: str | None = None, *, force: bool = False) -> documents.HostRemoved:
        """With `node_id`, raises Conflict unless that node is on the host."""

    async def add_replica(self, shard: int, node: str) -> documents.ReplicaAdded: ...
    async def remove_replica(self, shard: int, node: str) -> documents.ReplicaRemoved: ...
    async def transfer(self, shard: int, node: str) -> documents.LeaderTransferred: ...
    async def split(self, shard: int, key: bytes | None) -> documents.Split:
        """Split at `key`, or in the middle."""

    async def check_consistency(self, shard: int) -> documents.ConsistencyReport:
        """Compare the shard's replicas now."""

    async def merge(self, shard: int, absorb: int | None) -> documents.Merge:
        """Merge the right-hand neighbour, which must be `absorb` if given, into the shard."""

    async def ready(self, *, partial: bool = False) -> documents.Ready:
        """Raises Unavailable unless this node can commit and read, or with `partial`, read from some shard."""

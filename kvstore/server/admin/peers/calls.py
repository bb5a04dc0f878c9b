"""Every operation that one node asks of another: its name, arguments, reply, time limit and whether it has an effect.

`calls.drain(name="n1")` builds a request for `NodeAdmin.at_leader` or `PeerClient.admin`.

Invariant: the names of operations, arguments and reply fields are the wire format. New ones need a default.
Invariant: a reply that is passed on to the API's caller is a TypedDict, which keeps the fields of a newer node.
"""

# mypy: disable-error-code="empty-body"

from typing import Any, TypedDict

from msgspec import Struct

from kvstore.base import documents
from kvstore.base.limits import DEFRAG_SECONDS_MAX, SNAPSHOT_SECONDS_MAX
from kvstore.base.policy_document import CredentialEntry, Grants, TenantEntry
from kvstore.base.shards import ShardDescriptor
from kvstore.base.site import SiteChange
from kvstore.server.admin.peers.rpc import operation
from kvstore.server.gossip.member import Member
from kvstore.server.meta.archives import ArchiveReport, Origin, RestoredFrom
from kvstore.server.meta.bootstrap import ASK_SECONDS
from kvstore.server.meta.members import MemberRecord
from kvstore.server.meta.policy import AlarmKind
from kvstore.server.meta.replacement import ReplacementAnswer
from kvstore.server.multiraft.hashes import POLL_SECONDS, HashProgress, Position
from kvstore.server.quotas.tenant_usage import Report as UsageReport
from kvstore.server.quotas.tenant_usage import Usage

META_TIMEOUT_MS = 5_000  # one read or write in the meta group
META_SECONDS_MAX = META_TIMEOUT_MS / 1_000 + 1.0  # an operation on the meta leader, including its final attempt
CHANGE_SECONDS_MAX = 60.0  # a membership change
HASH_SECONDS_MAX = 6 * SNAPSHOT_SECONDS_MAX  # hashing the largest shard

Settings = dict[str, Any]
"""By name. The handler validates the values, with messages meant for users."""

# -- members ---------------------------------------------------------------------------------------------------------


class Admitted(Struct):
    cluster: str = ""
    name: str = ""


class MemberRecords(Struct):
    records: str  # base64 of msgpack


class Unconfirmed(Struct):
    shards: list[int]


class Restored(Struct):
    restored: bool


class Whereabouts(Struct):
    """The node that was asked about gives its `boot` and `uptime_ms`. Any other gives what gossip knows of it."""

    boot: str = ""
    uptime_ms: int = 0
    member: Member | None = None


class MemberReport(Struct):
    report: Any


class Defragmenting(Struct):
    busy: bool


class Lagging(Struct):
    shards: dict[str, list[int]]  # by node id


class Applied(Struct):
    applied: bool


class EtcdUrls(Struct):
    urls: dict[str, list[str]] = {}


@operation(META_SECONDS_MAX + 1.0)  # from a joining node to any member, which sends `join` to the meta leader
def admit(*, name: str, node_id: str, address: str, labels: dict[str, str]) -> Admitted: ...
@operation(META_SECONDS_MAX)
def join(
    *, name: str, node_id: str, address: str, labels: dict[str, str], etcd_urls: dict[str, list[str]] | None = None
) -> Admitted: ...
@operation(META_SECONDS_MAX + 1.0)  # likewise, from a node that has lost its directory
def admit_replacement(*, cluster: str, former: str, member: MemberRecord, dry_run: bool) -> ReplacementAnswer: ...
@operation(META_SECONDS_MAX)
def replace_member(*, cluster: str, former: str, member: MemberRecord, dry_run: bool) -> ReplacementAnswer: ...
@operation(4.0, effect=False)
def confirm_majorities(*, node: str, shards: list[int], without: str) -> Unconfirmed: ...
@operation(META_SECONDS_MAX, effect=False)
def replicas_restored(*, cluster: str) -> Restored: ...
@operation(META_SECONDS_MAX)
def spare_member(*, cluster: str, node: str) -> ReplacementAnswer: ...
@operation(ASK_SECONDS, effect=False)
def whereabouts(*, cluster: str, node: str) -> Whereabouts: ...
@operation(ASK_SECONDS)
def note_duplicate(*, cluster: str, node: str, second: str, address: str = "") -> None: ...
@operation(META_SECONDS_MAX)
def remove_node(*, name: str, node_id: str | None = None, force: bool = False) -> documents.MemberRemoved: ...
@operation(META_SECONDS_MAX)
def remove_host(*, name: str, node_id: str | None = None, force: bool = False) -> documents.HostRemoved: ...
@operation(ASK_SECONDS, effect=False)
def records() -> MemberRecords: ...
@operation(DEFRAG_SECONDS_MAX)
def defrag(*, name: str) -> documents.Defrag: ...
@operation(1.0, effect=False)
def is_defragmenting() -> Defragmenting: ...
@operation(5.0, effect=False)
def member_report(*, name: str, path: str) -> MemberReport: ...
@operation(5.0, effect=False)
def pulse() -> documents.Pulse: ...
@operation(5.0, effect=False)
def census() -> documents.Census: ...
@operation(2.0, effect=False)
def lagging_voters() -> Lagging: ...
@operation(2.0, effect=False)
def has_applied(*, shard: int, index: int) -> Applied: ...
@operation(0.5, effect=False)
def etcd_urls() -> EtcdUrls: ...
@operation(max(DEFRAG_SECONDS_MAX, HASH_SECONDS_MAX + 60.0))  # the longest of the operations that it may carry
def relay(*, address: str, name: str, arguments: dict[str, Any], seconds: float) -> dict[str, Any]: ...


# -- shards ----------------------------------------------------------------------------------------------------------


class Split(Struct):
    shard: int
    child: int | None  # None if the boundary already existed
    key: str  # hexadecimal


class ShardId(Struct):
    shard: int


class MergeTarget(Struct):
    descriptor: ShardDescriptor


class Damage(Struct):
    damaged: bool


class Rebuild(Struct):
    allowed: bool


class Verified(Struct):
    intact: bool


class Barred(Struct):
    taken_in: bool


@operation(CHANGE_SECONDS_MAX)
def add_replica(*, shard: int, node: str, conf: int | None = None) -> documents.ReplicaAdded: ...
@operation(CHANGE_SECONDS_MAX, always=["conf"])
def remove_replica(*, shard: int, node: str, conf: int | None = None) -> documents.ReplicaRemoved: ...
@operation(META_SECONDS_MAX)
def transfer(*, shard: int, node: str, lasting: bool = False) -> documents.LeaderTransferred: ...
@operation(60.0)  # finding the midpoint of a large shard requires a scan
def split(*, shard: int, key: str | None, version: int | None, by_load: bool = False) -> Split: ...
@operation(META_SECONDS_MAX, effect=False)
def new_shard_id() -> ShardId: ...
@operation(20.0)
def merge(*, shard: int, version: int, target: int, target_version: int) -> documents.Merge: ...
@operation(3.0, effect=False)
def merge_target(*, shard: int) -> MergeTarget: ...
@operation(3.0)
def take_in(*, shard: int, commit: str) -> documents.Merge: ...
@operation(3.0)
def bar_merge(*, shard: int, merging: str, source: str) -> Barred: ...
@operation(3.0)
def disk_full(*, node: str) -> None: ...
@operation(1.0)
def renewal_backlog(*, shard: int) -> None: ...
@operation(HASH_SECONDS_MAX + 60.0)
def check_consistency(*, shard: int) -> documents.ConsistencyReport: ...
@operation(HASH_SECONDS_MAX + 60.0)
def allow_rebuild(*, shard: int, replica: int) -> Rebuild: ...
@operation(1.0, effect=False)
def has_damage(*, shard: int) -> Damage: ...
@operation(HASH_SECONDS_MAX, effect=False)
def verify_copy(*, node: str, shard: int) -> Verified: ...
@operation(POLL_SECONDS + 3.0)
def hash_start(*, node: str, shard: int, check: str, after: int | None, scheme: int) -> Position: ...
@operation(POLL_SECONDS + 3.0, effect=False)
def hash_poll(*, node: str, shard: int, check: str) -> HashProgress: ...
@operation(POLL_SECONDS + 3.0)
def hash_finish(*, node: str, shard: int, check: str, report: documents.ConsistencyReport) -> None: ...


# -- placement -------------------------------------------------------------------------------------------------------


class Reported(Struct):
    """`placement.reports.Answer`, and the keyspaces."""

    full: bool = False
    gone: tuple[tuple[int, int], ...] = ()
    version: str = ""
    snapshot_bytes_per_second: int = 0
    keyspaces: dict[str, int] = {}  # empty if the node knows them all


class Operators(TypedDict):
    operators: list[documents.Operator]


class Draining(Struct):
    draining: str


class Running(Struct):
    operator: int  # 0 if none is needed, or it has finished


class TakingOff(Running):
    conf: int | None = None
    warnings: list[str] = []


class Seen(Struct):
    seen: str = ""  # a packed ShardReport; empty if the node no longer leads the shard


@operation(META_SECONDS_MAX)
def report(*, report: str, keyspaces: int = 0) -> Reported: ...
@operation(META_SECONDS_MAX, effect=False)
def operators() -> Operators: ...
@operation(META_SECONDS_MAX)
def cancel_operator(*, operator: int) -> documents.Operator: ...
@operation(META_SECONDS_MAX)
def scatter(*, shards: list[int], keyspace: str | None) -> documents.Scatter: ...
@operation(1.0)
def keep_in_place(*, shard: int) -> None: ...
@operation(META_SECONDS_MAX)
def take_off(*, shard: int, node: str, operator: int) -> TakingOff: ...
@operation(META_SECONDS_MAX)
def merge_apart(*, shard: int, target: int, operator: int) -> Running: ...
@operation(META_SECONDS_MAX)
def drain(*, name: str, host: bool = False) -> Draining: ...
@operation(META_SECONDS_MAX)
def undrain(*, name: str, host: bool = False) -> documents.DrainEnded: ...
@operation(META_SECONDS_MAX, effect=False)
def drain_progress(*, name: str, host: bool = False) -> documents.Drain: ...
@operation(META_SECONDS_MAX, effect=False)
def settings() -> documents.Settings: ...
@operation(META_SECONDS_MAX)
def set_settings(*, changes: Settings) -> documents.Settings: ...
@operation(CHANGE_SECONDS_MAX)
def add_learner(*, shard: int, node: str, conf: int) -> Seen: ...
@operation(CHANGE_SECONDS_MAX)
def promote(*, shard: int, node: str, conf: int, other: str) -> Seen: ...
@operation(CHANGE_SECONDS_MAX)
def remove(*, shard: int, node: str, conf: int) -> Seen: ...


# -- keyspaces -------------------------------------------------------------------------------------------------------


class Keyspace(Struct):
    name: str
    number: int


class Keyspaces(TypedDict):
    keyspaces: list[documents.KeyspaceRecord]


class AlarmSet(Struct):
    changed: bool


class Deletions(Struct):
    cluster: str = ""
    keyspaces: list[int] = []
    groups: list[int] = []
    names: dict[str, int] = {}  # of the keyspaces that exist, as far as the node knows


@operation(META_SECONDS_MAX, effect=False)
def keyspaces() -> Keyspaces: ...
@operation(2 * META_SECONDS_MAX)
def create_keyspace(*, name: str, factor: int | None, settings: Settings | None = None) -> documents.KeyspaceDone: ...
@operation(5.0)
def found_shard(*, record: str, policy: int = 0) -> None: ...
@operation(1.0)
def learn_keyspaces(*, numbers: dict[str, int]) -> None: ...
@operation(META_SECONDS_MAX, effect=False)
def resolve_keyspace(*, name: str) -> Keyspace: ...
@operation(2 * META_SECONDS_MAX)
def delete_keyspace(*, name: str, number: int) -> None: ...
@operation(2.0, effect=False)
def deletions(*, groups: list[int]) -> Deletions: ...
@operation(CHANGE_SECONDS_MAX)
def set_tenant(*, name: str, changes: Settings) -> documents.KeyspaceLimits: ...
@operation(META_SECONDS_MAX)
def set_alarm(*, number: int, member: int, kind: AlarmKind, raised: bool) -> AlarmSet: ...
@operation(1.0)
def tenant_usage(*, report: UsageReport) -> dict[int, Usage]: ...


# -- archives --------------------------------------------------------------------------------------------------------


class Archives(TypedDict):
    archives: list[documents.Archive]


class Ancestors(Struct):
    ancestors: list[str]
    origins: list[Origin] = []


@operation(META_SECONDS_MAX, effect=False)
def archives() -> Archives: ...
@operation(META_SECONDS_MAX)
def report_archive(*, report: ArchiveReport) -> None: ...
@operation(META_SECONDS_MAX)
def forget_archive(*, location: str) -> None: ...
@operation(META_SECONDS_MAX, effect=False)
def ancestors() -> Ancestors: ...
@operation(META_SECONDS_MAX)
def note_restore(*, restored: RestoredFrom) -> None: ...
@operation(META_SECONDS_MAX)
def set_restoring(*, name: str, restoring: bool, closes: bool = False, copy: bool = False) -> None: ...
@operation(META_SECONDS_MAX, effect=False)
def site() -> documents.Standby: ...
@operation(3 * META_SECONDS_MAX)
def change_site(*, change: SiteChange) -> documents.SiteChanged: ...
@operation(META_SECONDS_MAX)
def open_site(*, ticket: str) -> None: ...


# -- the store's time ------------------------------------------------------------------------------------------------


class TimeReport(Struct):
    clocks_ms: list[int]  # the node's own, and its views of the majority's
    corrected: int  # the stamp of the last correction that it knows
    clients_offset_ms: int  # the time that it gives to clients, minus the clock
    furthest_offset_ms: int  # the highest stamp that one of its leaders cannot stay below, minus the clock
    shards: list[tuple[int, int, int]]  # that it leads: id, error of the next stamp, stamp of the last correction


@operation(2.0, effect=False)
def time_report() -> TimeReport: ...
@operation(META_SECONDS_MAX)
def correct_time(*, after: int, stamp: int, offset_ms: int, lead_ms: int) -> None: ...


# -- policy ----------------------------------------------------------------------------------------------------------


class NewerPolicy(Struct, omit_defaults=True):
    """The first three are empty if the caller's version is current."""

    cluster: str | None = None
    policy: str | None = None  # base64 of msgpack
    cluster_version: str = ""  # as the meta leader knows it
    ticket: str = ""  # only if the site is paired, and the leader is closed; see meta/site_door.py


class Required(Struct):
    protections: list[str]


class Added(Struct):
    skipped: list[str]


@operation(1.0, effect=False)
def policy(*, known: int) -> NewerPolicy: ...
@operation(1.0)
def policy_changed() -> None: ...
@operation(META_SECONDS_MAX)
def add_credentials(*, entries: list[CredentialEntry]) -> Added: ...
@operation(META_SECONDS_MAX)
def revoke_credential(*, name: str, created_ms: int) -> None: ...
@operation(META_SECONDS_MAX)
def rotate_token(
    *, name: str, old: str, new: str, grace_until_ms: int, expires_ms: int | None = None
) -> documents.Credential: ...
@operation(META_SECONDS_MAX)  # and its grants; the name is that of 0.6
def set_credential_expiry(
    *, name: str, created_ms: int, expires_ms: int | None, added: Grants = (), removed: Grants = ()
) -> documents.Credential: ...
@operation(META_SECONDS_MAX)
def import_limits(*, entries: list[TenantEntry]) -> None: ...
@operation(3.0)
def requirements(*, node: str, remove: str = "") -> Required: ...

"""The cluster version, and the features that it gates.

A replica stops on a log entry that it cannot decode, so a new command may be proposed only when every member supports
it. The cluster version is a meta group record that the placement driver raises once all members report that release
(meta/cluster_version). Nodes learn it from the replies to their reports, and reject newer features until then.

Invariant: a node's view of the cluster version never decreases, even across restarts once it is stored. It never
           exceeds the record, except in a new cluster, which starts at the lowest version of its initial members.
Invariant: released rows of SINCE never change. Each new command or command field gets a new row.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import StrEnum

from kvstore import __version__
from kvstore.base.errors import UpgradePending

OLDEST = "0.1.0"
"""Assumed for nodes that report no version, as 0.1 does not."""

_NUMBERS = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,6})")


class Feature(StrEnum):
    """A feature that every member must support. The value is its name in error messages."""

    RESTORE = "restoring a backup"
    MERGE = "merging shards"
    KEYSPACES = "creating a keyspace"
    CONSISTENCY_CHECK = "checking the consistency of replicas"
    GOSSIP_ENCRYPTION = "encrypting gossip"
    SECRET_COMMENTS = "ignoring a leading comment in the secret file"
    REQUEST_FINGERPRINT = "detecting a reused idempotency key"
    POLICY = "managing credentials and tenants"
    HISTORY = "using history, watches, TTLs, counters, transactions, leases, snapshots or long keys"
    FAIRNESS = "keeping the history of large revisions, and the limits that protect other callers"
    LEASE_SCOPE = "checking a lease's keys against the caller's grants"
    CREDENTIAL_EXPIRY = "changing a credential's expiry"
    ARCHIVE = "archiving a keyspace"
    ALARMS = "raising an etcd alarm"
    HOSTS = "draining, checking or removing a whole host"
    SELF_REPLACEMENT = "replacing a node that has lost its data directory"
    INVENTORY = "requiring an inventory in every data file, and verifying a leader's copy before a rebuild"
    YIELDING_PINS = "keeping history for a backup or a rewind without refusing writes"
    LINEAGE = "recording the cluster that a restore came from, and a follower's failures"
    DETOURS = "relaying watches and administrative requests around a cut link"
    LASTING_TRANSFERS = "refusing a leader transfer that its target would undo"
    TIME_CORRECTION = "checking or correcting the store's time"
    WATCHED_DELETES = "keeping a large etcd delete for its watches across a compaction"
    FORCED_REMOVAL = "requiring force to remove a stopped node that a shard needs"
    DELETE_PAGES = "recognizing a retried REST range delete after a split or merge"
    LOST_RECORDS = "continuing without a damaged record in a shard's only copy"
    ETCD_LIMITS = "changing an etcd keyspace's limits on transactions and requests"
    MEMBER_URLS = "recording the etcd URLs of members"
    ORIGINS = "recording when a restore or recovery began, and that an archive has two writers"
    STANDBY = "running a standby, or promoting or demoting a cluster"
    PUT_ALL = "applying an etcd transaction of plain puts as one operation"


SINCE: Mapping[Feature, str] = {
    Feature.RESTORE: "0.2.0",
    Feature.MERGE: "0.2.0",
    Feature.KEYSPACES: "0.2.0",
    Feature.CONSISTENCY_CHECK: "0.3.0",
    Feature.GOSSIP_ENCRYPTION: "0.3.0",
    Feature.SECRET_COMMENTS: "0.3.0",
    Feature.REQUEST_FINGERPRINT: "0.3.0",
    Feature.POLICY: "0.3.0",
    Feature.HISTORY: "0.3.0",
    Feature.FAIRNESS: "0.4.0",
    Feature.LEASE_SCOPE: "0.4.0",
    Feature.CREDENTIAL_EXPIRY: "0.4.0",
    Feature.ARCHIVE: "0.4.0",
    Feature.ALARMS: "0.4.0",
    Feature.HOSTS: "0.4.0",
    Feature.SELF_REPLACEMENT: "0.5.0",
    Feature.INVENTORY: "0.5.0",
    Feature.YIELDING_PINS: "0.5.0",
    Feature.LINEAGE: "0.5.0",
    Feature.DETOURS: "0.5.0",
    Feature.LASTING_TRANSFERS: "0.5.0",
    Feature.TIME_CORRECTION: "0.5.0",
    Feature.WATCHED_DELETES: "0.5.0",
    Feature.FORCED_REMOVAL: "0.5.0",
    Feature.DELETE_PAGES: "0.5.0",
    Feature.LOST_RECORDS: "0.6.0",
    Feature.ETCD_LIMITS: "0.6.0",
    Feature.MEMBER_URLS: "0.6.0",
    Feature.ORIGINS: "0.6.0",
    Feature.STANDBY: "0.6.0",
    Feature.PUT_ALL: "0.6.0",
}
assert set(SINCE) == set(Feature)


def order(version: str) -> tuple[int, ...]:
    """A sort key for versions. Suffixes are ignored, and an unparsable version sorts as OLDEST."""
    found = _NUMBERS.match(version)
    return tuple(map(int, found.groups())) if found else order(OLDEST)


assert order(__version__) >= max(map(order, SINCE.values())), "SINCE names a version newer than this one"


class ClusterVersion:
    """This node's view of the lowest version that any member runs."""

    def __init__(
        self,
        text: str = OLDEST,
        persist: Callable[[str], None] | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """`persist` stores each new version before any later log write, so that no restart finds data of a feature
        that is turned off."""
        self._persist = persist
        self._on_change = on_change
        self._set(text)

    def learn(self, text: str) -> bool:
        """Raise the version to `text`. Returns whether it changed."""
        if self.at_least(text):
            return False
        if self._persist is not None:
            self._persist(text)
        self._set(text)
        self._on_change()
        return True

    def _set(self, text: str) -> None:
        self.text = text
        self._allowed = {feature for feature in Feature if self.at_least(SINCE[feature])}

    def at_least(self, text: str) -> bool:
        return order(self.text) >= order(text)

    def allows(self, feature: Feature) -> bool:
        return feature in self._allowed

    @property
    def is_beyond(self) -> bool:
        """Whether the cluster version is newer than this program."""
        return order(self.text) > order(__version__)

    def require(self, feature: Feature) -> None:
        if not self.allows(feature):
            raise UpgradePending(self.refusal(feature))

    def refusal(self, feature: Feature) -> str:
        """The error message for a feature that is not enabled yet."""
        return (
            f"{feature} requires {SINCE[feature]} or later on every member, but the cluster version known to this "
            f"node is {self.text}: upgrade the remaining nodes (see `kvctl members`), or retry if the node has just "
            "started"
        )

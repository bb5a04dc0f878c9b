"""Versions of the program, what it takes for all nodes of a cluster to have, and what they are known to have.

A log entry that one node does not understand stops that node's replica, so nothing new may be proposed before every
member can read it. The *cluster version* says how far that is: a record of the meta group that the placement driver
raises once every member has reported at least it (kvstore/meta/cluster_version). Each node is told with the answers to
its reports, and refuses what `SINCE` lists until then, where it would be staged.

Invariant: what a node believes of the cluster's version only rises, across restarts too. It is never above the
           record, except in a new cluster, which starts at the lowest version among its founders.
Invariant: a row of SINCE is never changed once the version is out; a new kind of command, or a new field in an old one,
           gets a row with the version that brings it.
Called by: replica (staging), router (keyspaces), placement (upgrades).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import StrEnum

from kvstore import __version__

OLDEST = "0.1.0"
"""What a node that says nothing runs: 0.1 does not report its version."""

_NUMBERS = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,6})")


class Feature(StrEnum):
    """What a cluster does only when all its members can; the value is how a refusal calls it."""

    RESTORE = "restoring a backup"
    MERGE = "merging shards"
    KEYSPACES = "creating a keyspace"
    CONSISTENCY_CHECK = "checking the consistency of replicas"
    REQUEST_FINGERPRINT = "detecting a reused idempotency key"


SINCE: Mapping[Feature, str] = {
    Feature.RESTORE: "0.2.0",
    Feature.MERGE: "0.2.0",
    Feature.KEYSPACES: "0.2.0",
    Feature.CONSISTENCY_CHECK: "0.3.0",
    Feature.REQUEST_FINGERPRINT: "0.3.0",
}
assert set(SINCE) == set(Feature)


def order(version: str) -> tuple[int, ...]:
    """For comparisons; what is no version, or none at all, counts as the oldest. What follows the three numbers (a
    development build's suffix) does not count."""
    found = _NUMBERS.match(version)
    return tuple(map(int, found.groups())) if found else order(OLDEST)


assert order(__version__) >= max(map(order, SINCE.values())), "this program lacks what it says to have"


class ClusterVersion:
    """What all members run at least, as far as this node has heard."""

    def __init__(self, text: str = OLDEST, persist: Callable[[str], None] | None = None) -> None:
        """`persist` stores each new version durably, so that a restart does not turn features off again."""
        self._persist = persist
        self._set(text)

    def learn(self, text: str) -> bool:
        """Raise the version to `text`. Returns whether it changed."""
        if self.at_least(text):
            return False
        if self._persist is not None:
            self._persist(text)
        self._set(text)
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
        """Whether the cluster may already do what this program does not understand."""
        return order(self.text) > order(__version__)

    def refusal(self, feature: Feature) -> str:
        """For people."""
        return (
            f"{feature} requires {SINCE[feature]} or later on every member, but the cluster version known to this "
            f"node is {self.text}: upgrade the remaining nodes (see `kvctl members`), or retry if the node has just "
            "started"
        )

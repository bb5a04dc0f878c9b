"""The cluster's verdict, which base/verdict computes."""

from enum import StrEnum
from typing import Annotated, TypedDict

from kvstore.base.documents.fields import Count, about, one_of


class VerdictState(StrEnum):
    HEALTHY = "healthy"
    UNKNOWN = "unknown"  # no fault was seen, but not everything was checked
    DEGRADED = "degraded"
    UNAVAILABLE = "unavailable"  # some keys, or the cluster's own records, cannot be read or written


class Fault(StrEnum):
    """The kinds of reason, in the order in which a verdict lists them."""

    NO_LEADER = "no_leader"
    NO_QUORUM = "no_quorum"
    NO_REPLICA = "no_replica"
    DOWN = "down"
    REPLACING = "replacing"
    DISK_FULL = "disk_full"
    DAMAGE = "damage"
    UNHEALTHY = "unhealthy"
    ISOLATED = "isolated"
    NOT_FOLLOWING = "not_following"
    DUPLICATE = "duplicate"
    FOREIGN = "foreign"
    MEMORY = "memory"
    UNCHECKED = "unchecked"


class VerdictReason(TypedDict):
    kind: Annotated[str, one_of(Fault)]
    text: str
    nodes: Annotated[list[str], about("The names of the nodes that it concerns.")]
    shards: Annotated[list[Count], about("The ids of the shards that it concerns.")]


class Verdict(TypedDict):
    state: Annotated[str, one_of(VerdictState)]
    text: Annotated[str, about("The state, with the numbers of nodes and shards.")]
    reasons: Annotated[list[VerdictReason], about("The most severe first. Empty only if the state is healthy.")]
    unreached: Annotated[list[str], about("The members whose records are missing from this verdict.")]

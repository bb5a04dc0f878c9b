"""A cluster's role, and the progress of a standby."""

from typing import Annotated, Any, TypedDict, get_args

from kvstore.base.documents.fields import Amount, Count, about, one_of
from kvstore.base.site import Role

SiteRole = Annotated[str, one_of(get_args(Role))]


class StandbyKeyspace(TypedDict):
    name: str
    number: Annotated[Count | None, about("Null until the standby has created it.")]
    state: Annotated[str, one_of(("whole", "applying", "loading", "missing"))]
    lag_seconds: Annotated[Amount, about("Since the active site's keyspace last equalled this one.")]
    cut: Annotated[dict[str, Any] | None, about("The applier's record.")]


class Standby(TypedDict):
    role: SiteRole
    since_ms: Annotated[Count, about("When the cluster took the role; 0 if it has always been active.")]
    location: Annotated[str | None, about("The archive that a standby follows.")]
    problem: Annotated[str | None, about("Why the applier's last round failed.")]
    promotable: Annotated[bool, about("Whether the cluster can be promoted without reading more of the archive.")]
    lag_limit_seconds: Amount
    keyspaces: Annotated[list[StandbyKeyspace], about("Of a standby, furthest behind first.")]
    epoch: Count
    turn: Count
    following: Annotated[dict[str, Any] | None, about("The applier's record.")]


class SiteChanged(TypedDict):
    role: SiteRole
    epoch: Count

"""A cluster's role, and the progress of a standby."""

from typing import Annotated, Any, NotRequired, TypedDict, get_args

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
    paired: NotRequired[Annotated[str | None, about("The id of the archive that it shares with another site.")]]
    closed: NotRequired[Annotated[bool, about("It is paired, and has yet to learn that it is still the active site.")]]
    period: NotRequired[Annotated[Count, about("Names its last active period; 0 for the first.")]]
    since_ms: Annotated[Count, about("When the cluster took the role; 0 if it has always been active.")]
    location: Annotated[str | None, about("The archive that a standby follows.")]
    problem: Annotated[str | None, about("Why the applier's last round failed.")]
    promotable: Annotated[bool, about("Whether it is a standby that a planned switch can promote.")]
    obstacle: NotRequired[Annotated[str | None, about("Why it is not.")]]
    lag_limit_seconds: Amount
    keyspaces: Annotated[list[StandbyKeyspace], about("Of a standby, furthest behind first.")]
    epoch: Count
    turn: Count
    ticket: NotRequired[Annotated[str, about("For opening the site. Absent until every member can pair it.")]]
    next_keyspace: NotRequired[Annotated[Count, about("The lowest number that no keyspace has had.")]]
    policy_version: NotRequired[Annotated[Count, about("Rises with every change of credentials or limits.")]]
    own: NotRequired[Annotated[list[str], about("The credentials that each site has for itself.")]]
    following: Annotated[dict[str, Any] | None, about("The applier's record.")]


class SiteChanged(TypedDict):
    role: SiteRole
    epoch: Count

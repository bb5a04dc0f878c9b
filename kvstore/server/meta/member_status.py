"""The member list: the meta group's records joined with gossip's liveness information.

Invariant: the records define membership. A registered node unknown to gossip is listed as dead; a removed node is not
           listed.
Invariant: liveness comes from gossip and is only a hint.
Called by: admin/members/membership.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Protocol

from kvstore.base import documents
from kvstore.server.gossip.events import MemberView
from kvstore.server.gossip.member import Member, MemberState
from kvstore.server.meta.members import MemberRecord, Records


class Gossip(Protocol):
    """The gossip interface used by placement and admin; implemented by `gossip.driver.GossipDriver`."""

    def now(self) -> float:
        """The current time in seconds, on the clock that `members` uses."""

    def members(self) -> list[MemberView]:
        """All known members in any state, including this node."""

    def member(self, node: str) -> Member | None: ...
    def alive(self, node: str) -> bool:
        """Whether the node is alive or merely suspect."""

    def declare_left(self, node: str) -> None:
        """Announce that the node was permanently removed."""


def census(records: Records | None, views: Iterable[MemberView], now: float) -> list[documents.Member]:
    """List the members by name. A node without a record is included only if it is alive, as it is then joining.

    Without records, because they are unavailable or the founders' are not written yet, list every node known to gossip,
    including dead and possibly removed ones, except those whose name a live node has taken over.
    """
    known = {view.member.node: view for view in views}
    bound = [] if records is None else [member.record for member in records.members]
    rows = [_of_record(record, known.pop(record.node, None), now) for record in bound]
    live = [view for view in known.values() if not view.member.is_gone]
    if records is None or not bound:
        taken = {view.member.name for view in live}
        unbound = [*live, *(view for view in known.values() if view.member.name not in taken)]
    else:
        unbound = [view for view in live if view.member.node not in records.removed]
    rows += [_of_view(view, now) for view in unbound]
    return sorted(rows, key=lambda row: (row["name"], row["node_id"]))


def count_states(rows: Iterable[documents.Member]) -> dict[str, float]:
    counted = Counter(row["state"] for row in rows)
    return {state.name.lower(): counted[state.name.lower()] for state in MemberState}


def _of_record(record: MemberRecord, view: MemberView | None, now: float) -> documents.Member:
    if view is not None:
        return _of_view(view, now)
    return documents.Member(
        name=record.name,
        node_id=record.node,
        address=record.address,
        state=MemberState.DEAD.name.lower(),
        incarnation=None,
        labels=record.labels,
        version=record.version,
        round_trip_ms=None,
        state_age_ms=None,
        heard_age_ms=None,
    )


def _of_view(view: MemberView, now: float) -> documents.Member:
    member = view.member
    return documents.Member(
        name=member.name,
        node_id=member.node,
        address=member.address,
        state=member.state.name.lower(),
        incarnation=member.incarnation,
        labels=member.labels,
        version=member.version,
        round_trip_ms=None if view.rtt is None else round(view.rtt * 1_000, 3),
        state_age_ms=_age_ms(view.since, now),
        heard_age_ms=None if view.heard is None else _age_ms(view.heard, now),
    )


def _age_ms(then: float, now: float) -> int:
    return max(0, round((now - then) * 1_000))

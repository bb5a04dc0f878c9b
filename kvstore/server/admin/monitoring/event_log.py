"""A bounded log of the cluster changes that this node has seen: leaders, splits, merges, replicas, members, damage.

Events are derived by comparing routes and members with the previous sample, so a change that is reverted between two
samples is missed. Similar changes, such as thousands of shards losing the same leader, become one event.

Damage is never missed in that way: a node keeps its findings across restarts, with the times of discovery and repair.
Their events carry those times, so they can be older than events with lower numbers.

Pure: time, routes, members and findings are arguments.

Invariant: events are numbered consecutively from 1, and only the newest EVENTS_MAX are kept.
Invariant: the first sample of routes and members produces no events, because there is nothing to compare it with.
Invariant: a finding's discovery and its repair are each recorded once, without its detail, which may quote a key.
Called by: admin/monitoring/observation, once per second.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec

from kvstore.base import documents
from kvstore.base.damage import NO_SHARD, Repair
from kvstore.base.damage_text import place_text, repair_text
from kvstore.base.shards import ReplicaRole, Route

EVENTS_MAX = 500
SHARDS_NAMED_MAX = 8  # shard ids listed per event; `count` has the total


class Kind(StrEnum):
    LEADER = "leader"  # the leader changed
    LEADERLESS = "leaderless"
    SPLIT = "split"
    MERGE = "merge"
    REPLICAS = "replicas"
    MEMBER = "member"
    DAMAGE = "damage"  # found on a disk, or repaired


class Level(StrEnum):
    GOOD = "good"
    INFO = "info"
    WARNING = "warning"
    BAD = "bad"


class MemberSeen(msgspec.Struct, frozen=True):
    node: str  # id
    name: str
    state: str  # alive, suspect, dead, left
    boots: int  # changes when the node restarts


_STATES = {
    "alive": (Level.GOOD, "is alive again"),
    "suspect": (Level.WARNING, "is suspect: it does not answer probes"),
    "dead": (Level.BAD, "is dead"),
    "left": (Level.INFO, "has left"),
}


class EventLog:
    """Turns successive samples of routes and members into events."""

    def __init__(self) -> None:
        self._events: deque[documents.Event] = deque(maxlen=EVENTS_MAX)
        self._number = 0
        self._now_ms = 0
        self._routes: dict[int, Route] = {}  # by shard, as last seen
        self._leaders: dict[int, str] = {}  # last known leader, by shard
        self._members: dict[str, MemberSeen] | None = None  # by id; None before the first sample
        self._repairs: dict[str, dict[tuple[str, int, int], str]] = {}  # by node name, then (file, shard, found_ms)

    def since(self, number: int) -> list[documents.Event]:
        """Return the events after `number`, oldest first; 0 returns all retained events."""
        return [event for event in self._events if event["number"] > number]

    def look(self, now_ms: int, changed: Sequence[Route], members: Iterable[MemberSeen]) -> None:
        """Process a sample. `changed` must include every route that changed since the previous one."""
        self._now_ms = now_ms
        self._diff_members({one.node: one for one in members})
        if changed:
            self._diff_ranges(changed)
            self._diff_leaders(changed)
            self._diff_replicas(changed)
            self._routes |= {route.id: route for route in changed}

    def forget_keyspaces(self, deleted: set[int]) -> None:
        self._routes = {shard: route for shard, route in self._routes.items() if route.keyspace not in deleted}
        self._leaders = {shard: leader for shard, leader in self._leaders.items() if shard in self._routes}

    # -- members ---------------------------------------------------------------------------------------------------

    def _diff_members(self, members: dict[str, MemberSeen]) -> None:
        before, self._members = self._members, members
        if self._repairs:
            names = {one.name for one in members.values()}
            self._repairs = {name: repairs for name, repairs in self._repairs.items() if name in names}
        if before is None:
            return
        for node, seen in members.items():
            old = before.get(node)
            if old is None and seen.state in ("alive", "suspect"):
                self._record(Kind.MEMBER, Level.GOOD, f"{seen.name} has joined", node=seen.name)
            elif old is not None and old.boots != seen.boots and seen.state == "alive":
                self._record(Kind.MEMBER, Level.INFO, f"{seen.name} restarted", node=seen.name)
            elif old is not None and old.state != seen.state:
                level, what = _STATES[seen.state]
                self._record(Kind.MEMBER, level, f"{seen.name} {what}", node=seen.name)

    # -- damage ----------------------------------------------------------------------------------------------------

    def look_at_disk(self, name: str, findings: Iterable[documents.Damage]) -> None:
        """Process all current findings of a node. Its name identifies it, because a repair can change its id."""
        before = self._repairs.pop(name, {})
        current = {(one["file"], one["shard"], one["found_ms"]): one for one in findings}
        for key, one in current.items():
            if before.get(key) != one["repair"]:
                self._record_damage(name, one, is_new=key not in before)
        if current:
            self._repairs[name] = {key: one["repair"] for key, one in current.items()}

    def _record_damage(self, name: str, finding: documents.Damage, *, is_new: bool) -> None:
        place, repair = place_text(finding["file"], finding["shard"]), repair_text(finding["repair"])
        shards = () if finding["shard"] == NO_SHARD else (finding["shard"],)

        def record(level: Level, text: str, at_ms: int | None = None) -> None:
            self._record(Kind.DAMAGE, level, f"{name} {text}", node=name, shards=shards, at_ms=at_ms)

        if is_new:
            record(Level.WARNING, f"found damage in {place}", finding["found_ms"])
        if finding["repaired_ms"]:
            record(Level.GOOD, f"repaired the damage in {place}: {repair}", finding["repaired_ms"])
        elif finding["repair"] == Repair.NO_COPY:
            record(Level.BAD, f"cannot repair the damage in {place}: {repair}", finding["found_ms"] if is_new else None)

    # -- shards ----------------------------------------------------------------------------------------------------

    def _diff_ranges(self, changed: Sequence[Route]) -> None:
        for route in changed:
            old = self._routes.get(route.id)
            if old is None or (old.start, old.end) == (route.start, route.end):
                continue
            if _covers(old, route):
                self._record_split(old, route, changed)
            elif _covers(route, old):
                self._record_merge(old, route)

    def _record_split(self, old: Route, route: Route, changed: Sequence[Route]) -> None:
        cut = route.end if route.end != old.end else route.start
        others = [one.id for one in changed if one.id != route.id and _covers(old, one)]
        other = f", the other half is shard {others[0]}" if others else ""
        text = f"shard {route.id} was split at {key_text(cut)}{other}"
        self._record(Kind.SPLIT, Level.INFO, text, node=route.leader or "", shards=[route.id, *others])

    def _record_merge(self, old: Route, route: Route) -> None:
        absorbed = [one.id for one in self._routes.values() if one.id != route.id and _covers(route, one)]
        for shard in absorbed:
            del self._routes[shard]
            self._leaders.pop(shard, None)
        what = f"shard {absorbed[0]}" if len(absorbed) == 1 else f"{len(absorbed)} shards"
        text = f"shard {route.id} absorbed {what} in a merge"
        self._record(Kind.MERGE, Level.INFO, text, node=route.leader or "", shards=[route.id, *absorbed])

    def _diff_leaders(self, changed: Sequence[Route]) -> None:
        lost: dict[str, list[int]] = {}  # by previous leader
        won: dict[tuple[str, str], list[int]] = {}  # by (new leader, previous leader)
        for route in changed:
            last = self._leaders.get(route.id)
            old = self._routes.get(route.id)
            if route.leader is None:
                if old is not None and old.leader is not None:
                    lost.setdefault(old.leader, []).append(route.id)
                continue
            self._leaders[route.id] = route.leader
            if last is not None and (last != route.leader or (old is not None and old.leader is None)):
                won.setdefault((route.leader, last), []).append(route.id)
        for last, shards in lost.items():
            has = "has" if len(shards) == 1 else "have"
            text = f"{_shards_text(shards)} {has} no leader; the previous leader was {last}"
            self._record(Kind.LEADERLESS, Level.BAD, text, node=last, shards=shards)
        for (leader, last), shards in won.items():
            after = f", replacing {last}" if leader != last else " again"
            text = f"{leader} leads {_shards_text(shards)}{after}"
            self._record(Kind.LEADER, Level.INFO, text, node=leader, shards=shards)

    def _diff_replicas(self, changed: Sequence[Route]) -> None:
        moves: dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = {}  # by (gained, lost)
        for route in changed:
            old = self._routes.get(route.id)
            if old is None or not old.replicas or not route.replicas or old.conf == route.conf:
                continue
            before, after = _voters(old), _voters(route)
            gained = tuple([name for name in after if name not in before])
            lost = tuple([name for name in before if name not in after])
            if gained or lost:
                moves.setdefault((gained, lost), []).append(route.id)
        for (gained, lost), shards in moves.items():
            what = f"{_shards_text(shards)}: "
            if gained and lost:
                what += f"a replica moved from {', '.join(lost)} to {', '.join(gained)}"
            elif gained:
                what += f"a replica was added on {', '.join(gained)}"
            else:
                what += f"a replica was removed from {', '.join(lost)}"
            self._record(Kind.REPLICAS, Level.INFO, what, node=(gained or lost)[0], shards=shards)

    def _record(
        self, kind: Kind, level: Level, text: str, *, node: str, shards: Sequence[int] = (), at_ms: int | None = None
    ) -> None:
        self._number += 1
        self._events.append(
            documents.Event(
                number=self._number,
                at_ms=self._now_ms if at_ms is None else at_ms,
                kind=kind,
                level=level,
                text=text,
                node=node,
                shards=list(shards[:SHARDS_NAMED_MAX]),
                count=len(shards),
            )
        )


def key_text(key: bytes) -> str:
    """Quote a key for display, truncating it if it is long. `text.without_keys` finds it by the quotes."""
    try:
        text = repr(key.decode())
    except UnicodeDecodeError:
        text = repr(key)
    return text if len(text) <= 48 else text[:45] + "..."


def _shards_text(shards: Sequence[int]) -> str:
    return f"shard {shards[0]}" if len(shards) == 1 else f"{len(shards)} shards"


def _voters(route: Route) -> list[str]:
    return [name for name, _, role in route.replicas if role == ReplicaRole.VOTER]


def _covers(outer: Route, inner: Route) -> bool:
    """Whether the range of `outer` contains that of `inner`. An empty end means the end of the keyspace."""
    if outer.keyspace != inner.keyspace or inner.start < outer.start:
        return False
    return not outer.end or (bool(inner.end) and inner.end <= outer.end)

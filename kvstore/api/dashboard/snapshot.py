"""What a page about the cluster is told: the map of all shards when it changes, and a beat each second.

Pure: what the node knows comes in as values; rates come from two pulses of one node.

Invariant: a beat's `heat` has the order of the shards in the map whose version it names.
Invariant: keys stand as one character a byte (Latin-1), so that comparing texts compares keys.
Called by: events.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kvstore.base.shards import ReplicaRole, Route
from kvstore.base.stream import Routes

Json = dict[str, Any]


class MapMaker:
    """Makes maps one after the other; of many shards few have changed, and only their rows are made anew.

    A shard is [id, keyspace, start, end, version, conf, term, leader, voters, learners]; nodes by their place in
    `nodes`, -1 = none known. A place, once given, stays.
    """

    def __init__(self) -> None:
        self._places: dict[str, int] = {}  # by name; few names ever come
        self._rows: dict[int, tuple[Route, tuple[Any, ...]]] = {}  # by shard

    def make(self, routing: Routes) -> Json:
        before, self._rows = self._rows, {}
        for route in routing.routes:
            known = before.get(route.id)
            self._rows[route.id] = known if known is not None and known[0] is route else (route, self._row(route))
        return {
            "version": routing.version,
            "keyspaces": {str(number): name for name, number in routing.keyspaces.items()},
            "nodes": list(self._places),
            "shards": [row for _, row in self._rows.values()],
        }

    def _row(self, route: Route) -> tuple[Any, ...]:
        voters = [self._place(name) for name, _, role in route.replicas if role == ReplicaRole.VOTER]
        learners = [self._place(name) for name, _, role in route.replicas if role != ReplicaRole.VOTER]
        return (
            route.id,
            route.keyspace,
            route.start.decode("latin-1"),
            route.end.decode("latin-1"),
            route.version,
            route.conf,
            route.term,
            -1 if route.leader is None else self._place(route.leader),
            voters,
            learners,
        )

    def _place(self, name: str) -> int:
        return self._places.setdefault(name, len(self._places))


def heat(shard_ids: Sequence[int], census: Mapping[str, Any]) -> Json:
    """Sizes and loads in the order of `shard_ids`; 0 where the placement driver has not heard of a shard."""
    shards = census.get("shards") or {"id": []}
    place = {shard: number for number, shard in enumerate(shards["id"])}
    order = [place.get(shard, -1) for shard in shard_ids]
    return {
        name: [shards[name][number] if number >= 0 else 0 for number in order] if place else []
        for name in ("data_bytes", "reads", "writes")
    }


@dataclass(slots=True)
class Rates:
    """Of one node, since its pulse before. Seconds; None: not known."""

    reads: float | None = None  # operations a second
    writes: float | None = None
    commits: tuple[int, ...] = ()  # by bucket, of the time between
    fsyncs: tuple[int, ...] = ()
    stalls: tuple[int, ...] = ()


class RateMeter:
    """Remembers the last pulse of every node."""

    def __init__(self) -> None:
        self._last: dict[str, Mapping[str, Any]] = {}

    def forget(self) -> None:
        """Nobody has looked for a while: what is asked next begins anew."""
        self._last.clear()

    def take(self, node: str, pulse: Mapping[str, Any] | None) -> Rates:
        last = self._last.pop(node, None)
        if not pulse:
            return Rates()
        self._last[node] = pulse
        if last is None or last["boot"] != pulse["boot"]:
            return Rates()
        seconds = (pulse["at_ms"] - last["at_ms"]) / 1_000
        if seconds <= 0:
            return Rates()
        return Rates(
            reads=(pulse["reads"] - last["reads"]) / seconds,
            writes=(pulse["writes"] - last["writes"]) / seconds,
            commits=_difference(pulse["commit"], last["commit"]),
            fsyncs=_difference(pulse["fsync"], last["fsync"]),
            stalls=_difference(pulse["stall"], last["stall"]),
        )


def _difference(after: Sequence[int], before: Sequence[int]) -> tuple[int, ...]:
    return tuple([max(0, new - old) for new, old in zip(after, before, strict=True)])


def add_up(counts: Sequence[Sequence[int]]) -> list[int]:
    """Of histograms with the same buckets; those that are empty count for nothing."""
    return [sum(column) for column in zip(*[one for one in counts if one], strict=True)]


def quantile_ms(counts: Sequence[int], bounds: Sequence[float], fraction: float) -> float | None:
    """Milliseconds, straight through the bucket in which it lies, as Prometheus does; None: nothing was counted."""
    total = sum(counts)
    if not total:
        return None
    rank, seen, low = fraction * total, 0, 0.0
    for bound, count in zip(bounds, counts, strict=False):
        if count and seen + count >= rank:
            return round((low + (bound - low) * (rank - seen) / count) * 1_000, 3)
        seen, low = seen + count, bound
    return round(bounds[-1] * 1_000, 3)


def node_rows(
    members: Sequence[Mapping[str, Any]],
    pulses: Mapping[str, Mapping[str, Any] | None],
    census: Mapping[str, Any],
    rates: Mapping[str, Rates],
) -> list[Json]:
    """One row a member, in the order given. `answers`: None = it was not asked."""
    placed = census.get("nodes", {})
    rows = []
    for member in members:
        node = member["node_id"]
        pulse, rate, place = pulses.get(node), rates.get(node, Rates()), placed.get(node, {})
        bounds = (pulse or {}).get("bounds", ())
        rows.append(
            {
                "name": member["name"],
                "address": member["address"],
                "state": member["state"],
                "state_age_ms": member["state_age_ms"],
                "round_trip_ms": member["round_trip_ms"],
                "labels": member["labels"],
                "version": member["version"],
                "answers": pulse is not None if node in pulses else None,
                "draining": place.get("draining", False),
                "disk_full": place.get("disk_full", False) or bool((pulse or {}).get("disk_full")),
                "disk_slow": bool((pulse or {}).get("disk_slow")),
                "capacity_bytes": place.get("capacity_bytes", 0),
                "used_bytes": place.get("used_bytes", 0),
                "uptime_ms": (pulse or {}).get("uptime_ms"),
                "clock_ms": pulse["clock_ms"] if pulse else None,  # its clock is ahead of this node's by so much
                "reads": _rounded(rate.reads),
                "writes": _rounded(rate.writes),
                "commit_p50_ms": quantile_ms(rate.commits, bounds, 0.5),
                "commit_p99_ms": quantile_ms(rate.commits, bounds, 0.99),
                "fsync_p99_ms": quantile_ms(rate.fsyncs, bounds, 0.99),
                "stall_p99_ms": quantile_ms(rate.stalls, bounds, 0.99),
                "failed": (pulse or {}).get("failed", []),
                "damaged": (pulse or {}).get("damaged", []),
            }
        )
    return rows


def totals(
    pulses: Mapping[str, Mapping[str, Any] | None], rates: Mapping[str, Rates], *, at_ms: int
) -> Json:  # one point of the charts
    known = [rate for rate in rates.values() if rate.reads is not None]
    commits = add_up([rate.commits for rate in known])
    bounds: Sequence[float] = next((pulse["bounds"] for pulse in pulses.values() if pulse), ())
    return {
        "at_ms": at_ms,
        "reads": _rounded(sum(rate.reads or 0.0 for rate in known)) if known else None,
        "writes": _rounded(sum(rate.writes or 0.0 for rate in known)) if known else None,
        "p50_ms": quantile_ms(commits, bounds, 0.5),
        "p99_ms": quantile_ms(commits, bounds, 0.99),
    }


def _rounded(rate: float | None) -> float | None:
    return None if rate is None else round(rate, 1)

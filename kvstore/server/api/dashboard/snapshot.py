"""Builds the dashboard's shard maps and status updates, without I/O.

Rates are the difference between two consecutive samples of a node's stats (`pulse`).

Invariant: an update's `heat` is in the shard order of the map whose version it names.
Invariant: keys are decoded as Latin-1, so string order equals key order.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from kvstore.base import documents
from kvstore.base.shards import ReplicaRole, Route
from kvstore.wire.stream import Routes

_UNPLACED = documents.PlacedNode(draining=False, disk_full=False, capacity_bytes=0, used_bytes=0)


class MapMaker:
    """Builds shard maps, reusing the rows of unchanged shards and the indexes of the nodes."""

    def __init__(self) -> None:
        self._node_indexes: dict[str, int] = {}  # by node name; stays small
        self._rows: dict[int, tuple[Route, documents.MapRow]] = {}  # by shard

    def make(self, routing: Routes) -> documents.ShardMap:
        before, self._rows = self._rows, {}
        for route in routing.routes:
            known = before.get(route.id)
            self._rows[route.id] = known if known is not None and known[0] is route else (route, self._row(route))
        return {
            "version": routing.version,
            "keyspaces": {str(number): name for name, number in routing.keyspaces.items()},
            "nodes": list(self._node_indexes),
            "shards": [row for _, row in self._rows.values()],
        }

    def _row(self, route: Route) -> documents.MapRow:
        voters = [self._node_index(name) for name, _, role in route.replicas if role == ReplicaRole.VOTER]
        learners = [self._node_index(name) for name, _, role in route.replicas if role != ReplicaRole.VOTER]
        return (
            route.id,
            route.keyspace,
            route.start.decode("latin-1"),
            route.end.decode("latin-1"),
            route.version,
            route.conf,
            route.term,
            -1 if route.leader is None else self._node_index(route.leader),
            voters,
            learners,
        )

    def _node_index(self, name: str) -> int:
        return self._node_indexes.setdefault(name, len(self._node_indexes))


def heat(
    shard_ids: Sequence[int], census: documents.Census | None, pulses: Iterable[documents.Pulse | None] = ()
) -> documents.Heat:
    """Shard sizes and loads in the order of `shard_ids`; 0 if unknown.

    Loads come from the leaders that answered, so those of a dead leader end with it.
    """
    shards = census["shards"] if census else documents.PlacedShards(id=[], data_bytes=[], reads=[], writes=[])
    sizes = dict(zip(shards["id"], shards["data_bytes"], strict=True))
    answers = [pulse for pulse in pulses if pulse]
    rows = [row for pulse in answers for row in pulse.get("loads", ())]
    loads = {shard: (reads, writes) for shard, reads, writes in rows}
    ordered = [loads.get(shard, (0, 0)) for shard in shard_ids]
    return {
        "data_bytes": [sizes.get(shard, 0) for shard in shard_ids],
        "reads": [reads for reads, _ in ordered],
        "writes": [writes for _, writes in ordered],
    }


@dataclass(slots=True)
class Rates:
    """One node's activity since its previous sample. None means unknown."""

    reads: float | None = None  # operations per second
    writes: float | None = None
    commits: tuple[int, ...] = ()  # bucket counts for the interval
    fsyncs: tuple[int, ...] = ()
    stalls: tuple[int, ...] = ()


class RateMeter:
    """Computes rates from each node's consecutive samples."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[documents.Pulse, Rates]] = {}

    def forget(self) -> None:
        """Discard old samples after a period without subscribers."""
        self._last.clear()

    def take(self, node: str, pulse: documents.Pulse | None) -> Rates:
        last, rates = self._last.pop(node, (None, Rates()))
        if not pulse or "boot" not in pulse:
            return Rates()
        if not (last and pulse.get("slow") and pulse["at_ms"] == last["at_ms"]):  # otherwise, the same sample again
            rates = self._between(last, pulse)
        self._last[node] = pulse, rates
        return rates

    @staticmethod
    def _between(last: documents.Pulse | None, pulse: documents.Pulse) -> Rates:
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
    """Sum histograms that have the same buckets, skipping empty ones."""
    return [sum(column) for column in zip(*[one for one in counts if one], strict=True)]


def quantile_ms(counts: Sequence[int], bounds: Sequence[float], fraction: float) -> float | None:
    """A quantile in ms, interpolated within its bucket as in Prometheus. None if there are no samples."""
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
    members: Sequence[documents.Member],
    pulses: Mapping[str, documents.Pulse | None],
    census: documents.Census | None,
    rates: Mapping[str, Rates],
) -> list[documents.NodeRow]:
    """One row per member, in order. `answers` is None if the node was not polled."""
    placed = census["nodes"] if census else {}
    replacing = {node for pulse in pulses.values() if pulse for node in pulse.get("replacing", ())}
    rows: list[documents.NodeRow] = []
    for member in members:
        node = member["node_id"]
        pulse, rate = pulses.get(node) or documents.Pulse(), rates.get(node, Rates())
        place = placed.get(node, _UNPLACED)
        bounds, space = pulse.get("bounds", ()), pulse.get("space")
        rows.append(
            {
                "name": member["name"],
                "node_id": node,
                "address": member["address"],
                "state": member["state"],
                "state_age_ms": member["state_age_ms"],
                "round_trip_ms": member["round_trip_ms"],
                "labels": member["labels"],
                "version": member["version"],
                "answers": pulses[node] is not None if node in pulses else None,
                "replacing": node in replacing,
                "slow": bool(pulse.get("slow")),
                "draining": place["draining"],
                "disk_full": place["disk_full"] or bool(pulse.get("disk_full")),
                "disk_slow": bool(pulse.get("disk_slow")),
                "health": pulse.get("health"),
                "disk": pulse.get("disk"),
                "security_warnings": pulse.get("security_warnings", []),
                "capacity_bytes": space["size_bytes"] if space else place["capacity_bytes"],
                "used_bytes": space["size_bytes"] - space["free_bytes"] if space else place["used_bytes"],
                "space": space,
                "uptime_ms": pulse.get("uptime_ms"),
                "clock_ms": pulse.get("clock_ms"),
                "reads": _rounded(rate.reads),
                "writes": _rounded(rate.writes),
                "commit_p50_ms": quantile_ms(rate.commits, bounds, 0.5),
                "commit_p99_ms": quantile_ms(rate.commits, bounds, 0.99),
                "fsync_p99_ms": quantile_ms(rate.fsyncs, bounds, 0.99),
                "stall_p99_ms": quantile_ms(rate.stalls, bounds, 0.99),
                "failed": pulse.get("failed", []),
                "damaged": pulse.get("damaged", []),
            }
        )
    return rows


def totals(
    pulses: Mapping[str, documents.Pulse | None], rates: Mapping[str, Rates], *, at_ms: int
) -> documents.ChartPoint:
    known = [rate for rate in rates.values() if rate.reads is not None]
    commits = add_up([rate.commits for rate in known])
    bounds: Sequence[float] = next((pulse["bounds"] for pulse in pulses.values() if pulse and "bounds" in pulse), ())
    return {
        "at_ms": at_ms,
        "reads": _rounded(sum(rate.reads or 0.0 for rate in known)) if known else None,
        "writes": _rounded(sum(rate.writes or 0.0 for rate in known)) if known else None,
        "p50_ms": quantile_ms(commits, bounds, 0.5),
        "p99_ms": quantile_ms(commits, bounds, 0.99),
    }


def _rounded(rate: float | None) -> float | None:
    return None if rate is None else round(rate, 1)

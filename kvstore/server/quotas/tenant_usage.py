"""Adds up the nodes' reports into each keyspace's cluster-wide usage, and divides its rate limit. No I/O.

Invariant: a shard counts once, however many replicas report it, and keeps its last size while none does.
Invariant: older nodes ignore the fields that they do not know, and new fields have defaults.
Invariant: for one set of reports, the members' shares of a rate limit are positive and add up to 1.
Invariant: bulk work on one node does not take the half of a limit that small requests on another may use,
           or the reverse.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from kvstore.server.quotas.latency import Latency

REPORT_SECONDS_MAX = 7.0  # after this, a node's load is forgotten and followers' sizes replace a leader's
IDLE_PART = 0.05  # of a rate limit: added to the nodes' demand, so that an idle node can admit its first requests
LEASE_BYTES = 256  # counted towards the quota for each lease, so that the quota also bounds their number
KEYSPACE_LEASES_MAX = 1_000_000  # bounds that memory for a keyspace without a quota, however many shards it has
SMOOTHING_SECONDS = 1.0
RATE_MIN = 0.01  # per second; a lower rate is left out of a report

Rates = dict[int, tuple[float, float]]
"""By keyspace: work accepted and work refused, per second."""


class ShardSize(msgspec.Struct, array_like=True, frozen=True, gc=False):
    shard: int
    leader: bool
    flushed_bytes: int  # may be negative after a split; the other half is then too large by as much
    unflushed_bytes: int  # includes overwrites
    leases: int = 0
    sessions: int = 0
    pins: int = 0
    complete: bool = True  # False: the replica is still loading its leases, so the size may be too small


class Report(msgspec.Struct, frozen=True):
    node: str
    sizes: list[ShardSize]
    rates: Rates  # in operations, at the gate
    costs: Rates = {}  # in the units of `traits.cost`
    watches: dict[int, int] = {}  # by keyspace
    drawn: dict[int, dict[str, int]] | msgspec.UnsetType = msgspec.UNSET  # `Meter.drawn`, by keyspace
    bulk: dict[int, float] = {}  # by keyspace with a rate limit: the part of both `rates` that came in bulk frames
    timed: Rates = {}  # requests, and the microseconds that they took

    def drawn_by(self, keyspace: int) -> dict[str, int]:
        return {} if self.drawn is msgspec.UNSET else self.drawn.get(keyspace, {})

    def demand(self, keyspace: int) -> tuple[float, float]:
        """Operations per second in small and in bulk frames, admitted or not."""
        bulk = self.bulk.get(keyspace, 0.0)
        return max(0.0, sum(self.rates.get(keyspace, ())) - bulk), bulk


class Usage(msgspec.Struct, omit_defaults=True):
    """One keyspace, over the whole cluster."""

    used_bytes: int = 0
    unflushed_bytes: int = 0
    complete: bool = True  # False: some shards are missing from the sizes, or incomplete
    admitted_rate: float = 0.0
    refused_rate: float = 0.0
    share: float = 0.0  # the receiving node's part of the rate limit; 0 = not assigned
    cost_rate: float = 0.0
    shed_rate: float = 0.0
    leases: int = 0  # their LEASE_BYTES are part of used_bytes
    watches: int = 0
    sessions: int = 0  # a client has one in each shard that it writes to
    pins: int = 0  # a snapshot or backup has one in each shard
    overdrawn: dict[str, int] | None = None  # bytes by kind of work; None until the collector has reported them
    small_part: float = 0.5  # of `share`, what small frames can rely on
    request_rate: float = 0.0
    request_us_rate: float = 0.0  # the microseconds that those requests take, per second

    @property
    def latency_ms(self) -> float | None:
        """The mean of recent requests, if there are any."""
        return self.request_us_rate / self.request_rate / 1_000 if self.request_rate >= RATE_MIN else None


@dataclass(slots=True)
class Meter:
    """One keyspace on this node: operations counted by the gate, and the latest cluster-wide usage."""

    admitted: int = 0
    refused: int = 0
    bulk: int = 0  # of both, those that came to a rate limit in bulk frames
    usage: Usage = field(default_factory=Usage)
    drawn: Counter[str] = field(default_factory=Counter)  # bytes admitted at the quota and not yet reported, by work
    latency: Latency = field(default_factory=Latency)

    def learn(self, usage: Usage) -> None:
        if not usage.complete:
            usage.used_bytes = max(usage.used_bytes, self.usage.used_bytes)
            usage.leases = max(usage.leases, self.usage.leases)
            if self.usage.overdrawn is not None:
                usage.overdrawn = dict(Counter(usage.overdrawn) | Counter(self.usage.overdrawn))
        self.usage = usage


class Meters(dict[int, Meter]):
    """By keyspace number."""

    equal_share = 1.0  # applies where no share is assigned

    def __missing__(self, keyspace: int) -> Meter:
        return self.setdefault(keyspace, Meter())


class Smoother:
    """Turns pairs of counters into moving averages of their rates."""

    def __init__(self) -> None:
        self._counts: Mapping[int, tuple[int, int]] = {}
        self._rates: Rates = {}

    def rates(self, counts: Mapping[int, tuple[int, int]], seconds: float) -> Rates:
        """`seconds` have passed since the last call. Keyspaces that are not in `counts` are forgotten."""
        kept = math.exp(-seconds / SMOOTHING_SECONDS)
        rates = {}
        for number, count in counts.items():
            before, old = self._counts.get(number, (0, 0)), self._rates.get(number, (0.0, 0.0))
            accepted, refused = (
                kept * old[at] + (1 - kept) * max(0, count[at] - before[at]) / seconds for at in (0, 1)
            )
            if accepted + refused >= RATE_MIN:
                rates[number] = accepted, refused
        self._counts, self._rates = counts, rates
        return rates


class Ledger:
    """The collector's state. One round of reports rebuilds it on any node."""

    def __init__(self) -> None:
        self._sizes: dict[int, tuple[float, ShardSize]] = {}
        self._reports: dict[str, tuple[float, Report]] = {}
        self._storage: dict[int, Usage] = {}

    def add(self, report: Report, now: float) -> None:
        self._reports = {node: one for node, one in self._reports.items() if now - one[0] < REPORT_SECONDS_MAX}
        self._reports[report.node] = now, report
        for size in report.sizes:
            known = self._sizes.get(size.shard)
            if size.leader or known is None or not known[1].leader or now - known[0] >= REPORT_SECONDS_MAX:
                self._sizes[size.shard] = now, size

    def sum_sizes(self, shards: Iterable[tuple[int, int]]) -> None:
        """`shards`: the id and keyspace of every current shard. Others, such as merged ones, are forgotten."""
        known, self._sizes, self._storage = self._sizes, {}, {}
        for shard, keyspace in shards:
            total = self._storage.setdefault(keyspace, Usage())
            if shard in known:
                _, size = self._sizes[shard] = known[shard]
                total.used_bytes += size.flushed_bytes
                total.unflushed_bytes += size.unflushed_bytes
                total.leases += size.leases
                total.sessions += size.sessions
                total.pins += size.pins
                total.complete &= size.complete
            else:
                total.complete = False

    def usage_for(self, node: str, limits: Mapping[int, int], members: int) -> dict[int, Usage]:
        """The cluster's usage, with this node's share of each rate limit."""
        totals = {keyspace: replace(one, used_bytes=max(0, one.used_bytes)) for keyspace, one in self._storage.items()}
        for _, report in self._reports.values():
            for keyspace in report.rates.keys() & totals.keys():
                totals[keyspace].admitted_rate += report.rates[keyspace][0]
                totals[keyspace].refused_rate += report.rates[keyspace][1]
            for keyspace in report.costs.keys() & totals.keys():
                totals[keyspace].cost_rate += report.costs[keyspace][0]
                totals[keyspace].shed_rate += report.costs[keyspace][1]
            for keyspace in report.timed.keys() & totals.keys():
                totals[keyspace].request_rate += report.timed[keyspace][0]
                totals[keyspace].request_us_rate += report.timed[keyspace][1]
            for keyspace in report.watches.keys() & totals.keys():
                totals[keyspace].watches += report.watches[keyspace]
        for keyspace in limits.keys() & totals.keys():
            demands = {name: report.demand(keyspace) for name, (_, report) in self._reports.items()}
            total = totals[keyspace]
            total.share, total.small_part = _divide(limits[keyspace], demands, node, members)
        return totals


def _divide(limit: int, demands: Mapping[str, tuple[float, float]], node: str, members: int) -> tuple[float, float]:
    """A node's share of the limit, and the part of it for small frames.

    Small and bulk demand each get what the other leaves, and at least half. Within a kind, shares are proportional to
    demand, so a request has the same chance on every node.
    """
    idle = IDLE_PART * limit
    small, bulk = sum(one[0] for one in demands.values()) + idle, sum(one[1] for one in demands.values())
    of_small, of_bulk = (demands[node][0] + idle / members) / small, (demands[node][1] + idle / members) / (bulk + idle)
    for_small, for_bulk = min(small, max(limit / 2, limit - bulk)), min(bulk, max(limit / 2, limit - small))
    return (of_small * for_small + of_bulk * for_bulk) / (for_small + for_bulk), of_small / (of_small + of_bulk)

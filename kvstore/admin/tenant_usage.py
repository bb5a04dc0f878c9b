"""Adds up the nodes' reports into each keyspace's cluster-wide usage, and divides its rate limit. No I/O.

Invariant: a shard counts once, however many replicas report it, and keeps its last size while none does.
Invariant: for one set of reports, the members' shares of a rate limit are positive and add up to 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

REPORT_SECONDS_MAX = 7.0  # after this, a node's load is forgotten and followers' sizes replace a leader's
IDLE_PART = 0.05  # of a rate limit: added to the nodes' demand, so that an idle node can admit its first requests


class ShardSize(msgspec.Struct, array_like=True, frozen=True, gc=False):
    shard: int
    leader: bool
    flushed_bytes: int  # may be negative after a split; the other half is then too large by as much
    unflushed_bytes: int  # includes overwrites


class Report(msgspec.Struct, frozen=True):
    node: str
    sizes: list[ShardSize]
    rates: dict[int, tuple[float, float]]  # by keyspace: operations admitted and refused per second


class Usage(msgspec.Struct, omit_defaults=True):
    """One keyspace, over the whole cluster."""

    used_bytes: int = 0
    unflushed_bytes: int = 0
    complete: bool = True  # False: some shards are missing from the sizes
    admitted_rate: float = 0.0
    refused_rate: float = 0.0
    share: float = 0.0  # the receiving node's part of the rate limit; 0 = not assigned


@dataclass(slots=True)
class Meter:
    """One keyspace on this node: operations counted by the gate, and the latest cluster-wide usage."""

    admitted: int = 0
    refused: int = 0
    usage: Usage = field(default_factory=Usage)


class Meters(dict[int, Meter]):
    """By keyspace number."""

    equal_share = 1.0  # applies where no share is assigned

    def __missing__(self, keyspace: int) -> Meter:
        return self.setdefault(keyspace, Meter())


class Ledger:
    """The collector's state. One round of reports rebuilds it on any node."""

    def __init__(self) -> None:
        self._sizes: dict[int, tuple[float, ShardSize]] = {}
        self._rates: dict[str, tuple[float, dict[int, tuple[float, float]]]] = {}
        self._storage: dict[int, Usage] = {}

    def add(self, report: Report, now: float) -> None:
        self._rates = {node: one for node, one in self._rates.items() if now - one[0] < REPORT_SECONDS_MAX}
        self._rates[report.node] = now, report.rates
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
            else:
                total.complete = False

    def usage_for(self, node: str, limits: Mapping[int, int], members: int) -> dict[int, Usage]:
        """Shares are proportional to demand, so a request has the same chance on every node."""
        totals = {
            keyspace: Usage(max(0, one.used_bytes), one.unflushed_bytes, one.complete)
            for keyspace, one in self._storage.items()
        }
        for _, rates in self._rates.values():
            for keyspace in rates.keys() & totals.keys():
                totals[keyspace].admitted_rate += rates[keyspace][0]
                totals[keyspace].refused_rate += rates[keyspace][1]
        for keyspace in limits.keys() & totals.keys():
            total, own = totals[keyspace], sum(self._rates[node][1].get(keyspace, ()))
            idle = IDLE_PART * limits[keyspace]
            total.share = (own + idle / members) / (total.admitted_rate + total.refused_rate + idle)
        return totals

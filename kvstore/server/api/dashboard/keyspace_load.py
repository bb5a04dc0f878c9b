"""Ranks keyspaces by load, for the dashboard, `kvctl top` and `kvctl doctor`.

Invariant: tenants.js applies the same rules.
"""

from collections.abc import Iterable

from kvstore.base import documents
from kvstore.server.api.dashboard.warn_levels import WARN

HEAVIEST_MAX = 8  # keyspaces in each status update


def is_throttled(row: documents.KeyspaceUsage) -> bool:
    return bool(row["rate_limit"]) and row["refused_per_second"] >= 1


def is_shedding(row: documents.KeyspaceUsage) -> bool:
    """Whether its work is refused for overload. A rate limit that refuses work does what it was set for."""
    return row["shed_per_second"] > WARN.shed_cost and not is_throttled(row)


def demand(row: documents.KeyspaceUsage) -> float:
    """The cost per second that it asks of the replicas."""
    return float(row["cost_per_second"] + (0 if is_throttled(row) else row["shed_per_second"]))


def heaviest(rows: Iterable[documents.KeyspaceLoad]) -> list[documents.KeyspaceLoad]:
    """The keyspaces with the most demand, in that order. One that is shedding is included if there is any."""
    ranked = sorted(rows, key=lambda row: (-demand(row), row["name"]))
    shedding = [row for row in ranked if is_shedding(row)]
    if shedding and shedding[0] not in ranked[:HEAVIEST_MAX]:
        return [*ranked[: HEAVIEST_MAX - 1], shedding[0]]
    return ranked[:HEAVIEST_MAX]

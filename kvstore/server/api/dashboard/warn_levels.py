"""Warning thresholds shared by the dashboard, `kvctl top` and `kvctl doctor`.

Invariant: the alert rules in deploy/prometheus use the same values (tests/deploy/test_files), so the tools agree.
"""

from dataclasses import dataclass

from kvstore.base import documents
from kvstore.storage.disk_space import LOW_FRACTION


@dataclass(frozen=True, slots=True)
class WarnLevels:
    """Values above these produce a warning."""

    clock_ms: int = 1_000  # offset from the median of the nodes' clocks
    store_time_ms: int = 5_000  # distance of the store's time from the clocks
    disk_used: float = 1 - LOW_FRACTION  # for a node that does not report its own level
    stall_ms: int = 250  # p99 event loop lag
    fsync_ms: int = 100  # p99 log commit duration
    shed_cost: int = 1  # cost per second of one keyspace's work that is refused for overload


WARN = WarnLevels()


def is_short_of_space(row: documents.NodeRow) -> bool:
    if space := row["space"]:
        return space["free_bytes"] < space["low_bytes"]
    return row["used_bytes"] > WARN.disk_used * row["capacity_bytes"] > 0

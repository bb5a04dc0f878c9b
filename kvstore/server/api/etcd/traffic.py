"""What each keyspace's clients have asked of this node: plain counters, which `metrics` renders on a scrape.

Invariant: counters are kept by keyspace number, so a keyspace that is created again does not inherit them.
Invariant: every call that is counted as started is counted as handled exactly once.
"""

from collections import defaultdict
from collections.abc import Collection

from kvstore.server.metrics import Histogram

HANDLING_BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)  # seconds; etcd's


class MethodCounts:
    __slots__ = ("handled", "received_bytes", "seconds", "sent_bytes", "started")

    def __init__(self) -> None:
        self.started = 0
        self.handled: defaultdict[str, int] = defaultdict(int, OK=0)  # by the name of a Status
        self.seconds = Histogram(HANDLING_BOUNDS)
        self.received_bytes = self.sent_bytes = 0  # over gRPC

    def finish(self, code: str, seconds: float | None) -> None:
        self.handled[code] += 1
        if seconds is not None:
            self.seconds.observe(seconds)


class Traffic:
    """One keyspace's counters, over all listeners."""

    __slots__ = ("methods", "txn_steps", "writes_failed", "writes_pending")

    def __init__(self) -> None:
        self.methods: defaultdict[str, MethodCounts] = defaultdict(MethodCounts)  # by the path of a known method
        self.txn_steps: defaultdict[type, int] = defaultdict(int)  # executed operations, by class
        self.writes_pending = 0
        self.writes_failed = 0  # for lack of a leader or of time


class NodeTraffic:
    def __init__(self) -> None:
        self._keyspaces: dict[int, Traffic] = {}

    def of(self, number: int, existing: Collection[int]) -> Traffic:
        """Adding a keyspace drops those that are no longer among the `existing`."""
        if number not in self._keyspaces:
            self._keyspaces = {one: traffic for one, traffic in self._keyspaces.items() if one in existing}
            self._keyspaces[number] = Traffic()
        return self._keyspaces[number]

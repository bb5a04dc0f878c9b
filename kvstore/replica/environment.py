"""What a replica sees of its node: clocks, stores, limits, names of nodes, and whether the node takes writes.

Invariant: nothing here is a way to reach another replica; replicas meet only through messages. But for one: the shard
           that a merge has ended is handed over to the replica beside it that takes it in.
"""

from __future__ import annotations

import random
from collections import UserDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvstore import __version__
from kvstore.base.clock import Clock
from kvstore.base.config import NodeConfig
from kvstore.base.errors import Code
from kvstore.base.limits import MEMTABLE_BYTES_MAX, MEMTABLE_COMMANDS_MAX
from kvstore.base.metrics import Metrics
from kvstore.base.shards import Route
from kvstore.base.versions import ClusterVersion
from kvstore.replica.cluster_time import ClusterTime
from kvstore.replica.long_work import LongWork
from kvstore.replica.slow_requests import SlowLog
from kvstore.storage.protocol import LogStore, StateStore


@dataclass(frozen=True, slots=True)
class NodeAddress:
    name: str
    address: str  # HOST:PORT


class NodeAddresses(UserDict[str, NodeAddress]):
    """By node id; only a hint. Whoever shows names hears of each change."""

    def __init__(self) -> None:
        super().__init__()
        self.on_change: Callable[[str], None] = lambda node: None

    def __setitem__(self, node: str, place: NodeAddress) -> None:
        if self.data.get(node) != place:
            self.data[node] = place
            self.on_change(node)

    def __delitem__(self, node: str) -> None:
        del self.data[node]
        self.on_change(node)


def _no_routes(_keyspace: int, _keys: Sequence[bytes]) -> tuple[Route, ...]:
    return ()


@dataclass(slots=True)
class Environment:
    config: NodeConfig
    node: str  # NodeId of this node
    boot: str
    clock: Clock
    rng: random.Random
    metrics: Metrics
    log_store: LogStore
    state_store: StateStore
    addresses: NodeAddresses = field(default_factory=NodeAddresses)
    disk_full: bool = False
    disk_slow: bool = False  # or was a moment ago, see slow_disk
    cluster_version: ClusterVersion = field(default_factory=lambda: ClusterVersion(__version__))
    """A node begins with the oldest, and is told; without a placement driver all are taken to be like this one."""
    stopped: list[int] = field(default_factory=list)  # groups whose replica was stopped, for the host to look at
    flush_wanted: bool = False  # somebody waits until what is applied here is on the disk
    held: dict[int, None] = field(default_factory=dict)  # by group; they wait for another replica here
    apply_left: int = 0  # operations that may still be executed, or keys changed, in this turn
    apply_until: float = 0.0  # by the clock's `perf`; entries behind that wait for the next turn
    behind: dict[int, None] = field(default_factory=dict)  # by group; they go on in the next turn
    find_routes: Callable[[int, Sequence[bytes]], tuple[Route, ...]] = _no_routes
    """(keyspace, user keys) -> routes of the shards that hold them, as far as this node knows; only a hint."""
    long_work: LongWork = field(default_factory=LongWork)
    slow: SlowLog = field(init=False)
    cluster_time: ClusterTime = field(init=False)

    def __post_init__(self) -> None:
        self.slow = SlowLog(self.config.slow_request_ms, self.clock, self.metrics)
        self.cluster_time = ClusterTime(self.clock)

    def may_apply(self) -> bool:
        """Whether this turn has time for another entry."""
        return self.apply_left > 0 and self.clock.perf() <= self.apply_until

    def refuses_writes(self, *, only_deletes: bool) -> Code | None:
        """Whether a write must be refused before it is staged, and why."""
        if self.disk_full and not only_deletes:
            return Code.DISK_FULL
        store = self.state_store
        if store.table_bytes > MEMTABLE_BYTES_MAX or store.table_commands > MEMTABLE_COMMANDS_MAX:
            return Code.OVERLOADED
        return None

    def address_of(self, node: str | None) -> NodeAddress | None:
        return self.addresses.get(node) if node is not None else None

"""The node-wide services that replicas share: clocks, stores, configuration, addresses and the apply budget.

Invariant: the environment holds no replicas. A replica asks for the host's attention by recording its group id.
"""

from __future__ import annotations

import random
from collections import UserDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from kvstore import __version__
from kvstore.base.clock import Clock
from kvstore.base.config import NodeConfig
from kvstore.base.limits import MEMTABLE_BYTES_MAX, MEMTABLE_COMMANDS_MAX, SLICE_SECONDS
from kvstore.base.long_work import LongWork
from kvstore.base.metrics import Metrics
from kvstore.base.shards import Route
from kvstore.base.shares import Shares
from kvstore.base.versions import ClusterVersion
from kvstore.replica.backlog import BULK, NODE_WINDOW
from kvstore.replica.cluster_time import ClusterTime
from kvstore.replica.slow_requests import SlowLog
from kvstore.state.history import Settings
from kvstore.storage.protocol import LogStore, StateStore

BULK_MEMTABLE_PART = 0.875  # bulk writes stop here, which leaves the rest to small ones


@dataclass(frozen=True, slots=True)
class NodeAddress:
    name: str
    address: str  # HOST:PORT


class NodeAddresses(UserDict[str, NodeAddress]):
    """Last known addresses by node id. Every change calls `on_change`."""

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


class Instant(msgspec.Struct, frozen=True, gc=False):
    """One reading of the clocks, shared by all proposals of an iteration."""

    wall_ms: int
    boot_ms: int
    perf: float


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
    deleted_keyspaces: set[int] = field(default_factory=set)  # only grows; see host/keyspace_purge
    disk_full: bool = False
    disk_slow: bool = False  # now or recently; see host/slow_disk
    cluster_version: ClusterVersion = field(default_factory=lambda: ClusterVersion(__version__))
    """A real node starts at the oldest version until the placement driver reports one. The default is this version."""
    stopped: list[int] = field(default_factory=list)  # groups whose replica has stopped; drained by the host
    flush_wanted: bool = False  # flush at the next tick, because something is waiting for it
    held: dict[int, None] = field(default_factory=dict)  # groups whose CommitMerge waits for the local source
    apply_left: int = 0  # operations or changed keys left in this iteration's budget
    apply_until: float = 0.0  # end of this iteration's time budget, by `clock.perf`
    large_seconds_left: float = SLICE_SECONDS  # for applying large entries; the driver refills it after a pause
    behind: dict[int, None] = field(default_factory=dict)  # groups that ran out of budget, in resume order
    backlog: Shares = field(default_factory=lambda: Shares(NODE_WINDOW))  # the cost of queued writes
    bulk_reading: dict[int, None] = field(default_factory=dict)  # groups whose bulk reads wait for a turn
    bulk_seconds_left: float = SLICE_SECONDS  # for bulk reads, until the next iteration
    find_routes: Callable[[int, Sequence[bytes]], tuple[Route, ...]] = _no_routes
    """(keyspace, user keys) -> the last known routes of the shards that hold them."""
    settings_of: Callable[[int], Settings | None] = lambda keyspace: None
    """What a keyspace's shards should use; None = leave them alone. Replaced whenever the policy changes."""
    upkeep_wanted: dict[int, None] = field(default_factory=dict)  # groups that host/upkeep should visit, in order
    unresolved: dict[int, None] = field(default_factory=dict)  # groups that may have locks or commit records
    sweep_lease: Callable[[int, int, Callable[[], None]], None] = lambda keyspace, lease, done: done()
    """`LeaseSweeper.request`, once the node's service has started."""
    long_work: LongWork = field(init=False)
    slow: SlowLog = field(init=False)
    cluster_time: ClusterTime = field(init=False)

    def __post_init__(self) -> None:
        self.long_work = LongWork(self.clock.perf)
        self.slow = SlowLog(self.config.slow_request_ms, self.clock, self.metrics)
        self.cluster_time = ClusterTime(self.clock)

    def instant(self) -> Instant:
        clock = self.clock
        return Instant(clock.wall_ms(), clock.boot_ms(), clock.perf())

    def may_apply(self) -> bool:
        """Whether this iteration's budget allows another entry."""
        return self.apply_left > 0 and self.clock.perf() <= self.apply_until

    def memtable_is_full(self, lane: int) -> bool:
        store, part = self.state_store, BULK_MEMTABLE_PART if lane == BULK else 1
        return store.table_bytes > part * MEMTABLE_BYTES_MAX or store.table_commands > part * MEMTABLE_COMMANDS_MAX

    def address_of(self, node: str | None) -> NodeAddress | None:
        return self.addresses.get(node) if node is not None else None

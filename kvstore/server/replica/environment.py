"""The node-wide services that replicas share: clocks, stores, configuration, addresses and the scheduler.

Invariant: the environment holds no replicas. A replica asks for MultiRaft's attention by putting its group id on one of
           the `WorkLists`.
Invariant: it calls higher layers only through `RouteTable` and `Sweeper`. MultiRaft also runs without them.
"""

import random
import time
from collections import UserDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from kvstore import __version__
from kvstore.base.clock import Clock, SystemClock
from kvstore.base.damage import DiskHealth
from kvstore.base.errors import DamagedRecord
from kvstore.base.health import NodeHealth
from kvstore.base.limits import MEMTABLE_COMMANDS_MAX, MIB
from kvstore.base.shards import Route
from kvstore.base.trust import Trust
from kvstore.base.versions import ClusterVersion
from kvstore.server.config.node import NodeConfig
from kvstore.server.metrics import Metrics
from kvstore.server.replica.cluster_time import ClusterTime
from kvstore.server.replica.slow_requests import SlowLog
from kvstore.server.replica.timer_queue import TimerPool
from kvstore.server.resources.long_work import LongWork
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import BULK, SMALL
from kvstore.server.state.history import Settings
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.protocol import LogStore, StateStore

BULK_MEMTABLE_PART = 0.875  # bulk writes stop here, which leaves the rest to small ones
JOINED_PART = 0.75  # of that rest, for small writes in large frames
MEMTABLE_OVERSHOOT_BYTES = 16 * MIB  # a few entries that were short, but moved many deleted values to history
SMALL_WRITE_BYTES = 512  # of a key and its history in the memory table, besides their text


@dataclass(frozen=True, slots=True)
class NodeAddress:
    name: str
    address: str  # HOST:PORT


class RouteTable(Protocol):
    """The node's knowledge of all shards: router/shard_map."""

    def find_routes(self, keyspace: int, keys: Sequence[bytes]) -> tuple[Route, ...]:
        """The last known routes of the shards that hold the user keys."""

    def on_address(self, node: str) -> None:
        """The node's name or address was added, changed or removed."""


class Sweeper(Protocol):
    """Deletes the keys of an ended lease from all shards: service/lease_sweeper."""

    def request(self, keyspace: int, lease: int, done: Callable[[], None]) -> None:
        """Calls `done` after the attempt, whether or not it succeeded."""


class NodeAddresses(UserDict[str, NodeAddress]):
    """Last known addresses by node id."""

    def __init__(self) -> None:
        super().__init__()
        self._routes: RouteTable | None = None

    def report_to(self, routes: RouteTable) -> None:
        self._routes = routes

    def __setitem__(self, node: str, place: NodeAddress) -> None:
        if self.data.get(node) != place:
            self.data[node] = place
            self._report(node)

    def __delitem__(self, node: str) -> None:
        del self.data[node]
        self._report(node)

    def _report(self, node: str) -> None:
        if self._routes is not None:
            self._routes.on_address(node)


@dataclass(frozen=True, slots=True, eq=False)
class KeyspaceSettings:
    """The settings that each keyspace's shards should use, under one version of the policy."""

    known: Mapping[int, Settings | None] = field(default_factory=dict)
    default: Settings | None = None

    def of(self, keyspace: int) -> Settings | None:
        """None means that the shards keep the settings they have."""
        return self.known.get(keyspace, self.default)


@dataclass(slots=True)
class WorkLists:
    """Ids of the groups that need attention, in order of arrival. A dict serves as an ordered set."""

    stopped: list[int] = field(default_factory=list)
    """The replica has stopped. Filled by `Replica.fail`; drained by multiraft/core."""
    damaged: dict[int, DamagedRecord] = field(default_factory=dict)
    """A read met damage. Filled by `Replica.report_damage`; drained by multiraft/damage/repair."""
    changed: dict[int, None] = field(default_factory=dict)
    """The replica's condition has changed. Filled by `Replica.on_event`; drained by multiraft/damage/repair."""
    held: dict[int, None] = field(default_factory=dict)
    """A CommitMerge waits for the local source. `ApplyQueue` fills and drains it; multiraft/core retries."""
    behind: dict[int, None] = field(default_factory=dict)
    """Out of budget in this iteration. Filled by apply and read_path; drained by multiraft/core."""
    unflushed: dict[int, None] = field(default_factory=dict)
    """Apply waits for room in the memory tables. Filled by apply; drained by multiraft/flush."""
    large_entries: dict[int, None] = field(default_factory=dict)
    """A large entry needs a slice. Filled by apply; drained by multiraft/paused_work."""
    bulk_reading: dict[int, None] = field(default_factory=dict)
    """Bulk reads need a slice. Filled by read_path; drained by multiraft/paused_work."""
    upkeep_wanted: dict[int, None] = field(default_factory=dict)
    """Timers or settings need a check. Filled by whatever changes them; drained by multiraft/upkeep."""
    unresolved: dict[int, None] = field(default_factory=dict)
    """May have locks or commit records. Filled by `Replica.note_locks`; drained by service/commit/resolver."""


class Instant(msgspec.Struct, frozen=True, gc=False):
    """One reading of the clocks, shared by all proposals of an iteration."""

    wall_ms: int
    boot_ms: int
    perf: float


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

    # What the node knows
    addresses: NodeAddresses = field(default_factory=NodeAddresses)  # from node/gossip and the member records
    siblings: set[str] = field(default_factory=set)  # nodes with this node's host label; from node/gossip
    keyspace_settings: KeyspaceSettings = field(default_factory=KeyspaceSettings)  # replaced by admin/retention
    deleted_keyspaces: set[int] = field(default_factory=set)  # only grows; see multiraft/keyspace_purge
    health: NodeHealth = field(default_factory=NodeHealth)  # from multiraft/health/monitor
    trust: Callable[[], Trust] = Trust  # the current one, since secrets and certificates are reloaded
    disk_full: bool = False  # writes are refused; from multiraft/health/monitor
    disk_space: DiskSpace = field(default_factory=DiskSpace)  # measured by the node every second
    cluster_version: ClusterVersion = field(default_factory=lambda: ClusterVersion(__version__))
    """A real node starts at the oldest version until the placement driver reports one. The default is this version."""

    # What waits for MultiRaft
    work: WorkLists = field(default_factory=WorkLists)
    flush_wanted: bool = False  # set by anything that waits for a flush; multiraft/flush starts one at the next tick
    on_healed: Callable[[], None] = lambda: None  # a flush has replaced a damaged record; set by multiraft/damage/scrub

    # Memory that replicas share
    crowded_bytes: int = 0  # of the small writes that were admitted since the memory table had room for bulk ones
    executed_bytes: int = 0  # of all replicas' executed keys; from multiraft/result_trim
    timer_pool: TimerPool = field(default_factory=TimerPool)  # for the timers of TTLs; balanced by multiraft/upkeep

    _routes: RouteTable | None = field(default=None, init=False)
    _sweeper: Sweeper | None = field(default=None, init=False)
    memory: Memory = field(init=False)
    long_work: LongWork = field(init=False)
    slow: SlowLog = field(init=False)
    cluster_time: ClusterTime = field(init=False)
    disk_health: DiskHealth = field(init=False)

    def __post_init__(self) -> None:
        self.memory = Memory(self.config.memory_bytes)
        self.timer_pool.bytes_max = min(self.timer_pool.bytes_max, self.memory.timer_bytes)
        self.long_work = LongWork(self.clock.perf, time.thread_time if isinstance(self.clock, SystemClock) else None)
        self.slow = SlowLog(self.config.slow_request_ms, self.clock, self.metrics)
        self.cluster_time = ClusterTime(self.clock, host=self.config.labels.get("host", ""))
        self.disk_health = DiskHealth(self.clock.wall_ms)

    def attach_routes(self, routes: RouteTable) -> None:
        self._routes = routes
        self.addresses.report_to(routes)

    def attach_sweeper(self, sweeper: Sweeper | None) -> None:
        self._sweeper = sweeper

    def find_routes(self, keyspace: int, keys: Sequence[bytes]) -> tuple[Route, ...]:
        return () if self._routes is None else self._routes.find_routes(keyspace, keys)

    def sweep_lease(self, keyspace: int, lease: int, done: Callable[[], None]) -> None:
        """Without a sweeper, the attempt ends at once and the lease clock repeats it later."""
        if self._sweeper is None:
            done()
        else:
            self._sweeper.request(keyspace, lease, done)

    def instant(self) -> Instant:
        clock = self.clock
        return Instant(clock.wall_ms(), clock.boot_ms(), clock.perf())

    def memtable_is_full(self, lane: int) -> bool:
        store, part = self.state_store, BULK_MEMTABLE_PART if lane == BULK else 1
        bytes_max = self.memory.table_bytes_max
        return store.table_bytes > part * bytes_max or store.table_commands > part * MEMTABLE_COMMANDS_MAX

    def admit_to_full_memtable(self, lane: int, operations: int, size: int, *, is_joined: bool = False) -> bool:
        """For a write that finds no room for bulk work. `is_joined`: small writes that a client has sent together.

        Invariant: small writes get their part even if other entries have overshot theirs. The effect of a delete is not
                   known before it is applied, and followers must apply what other nodes have admitted.
        """
        store, bytes_max = self.state_store, self.memory.table_bytes_max
        allowance = (1 - BULK_MEMTABLE_PART) * bytes_max
        if lane != SMALL and not (is_joined and self.crowded_bytes + size < JOINED_PART * allowance):
            return not self.memtable_is_full(lane)
        may_overshoot = (
            self.crowded_bytes < allowance
            and store.table_bytes < bytes_max + MEMTABLE_OVERSHOOT_BYTES
            and store.table_commands <= MEMTABLE_COMMANDS_MAX
        )
        if self.memtable_is_full(SMALL) and not may_overshoot:
            return False
        self.crowded_bytes += size + operations * SMALL_WRITE_BYTES
        return True

    def address_of(self, node: str | None) -> NodeAddress | None:
        return self.addresses.get(node) if node is not None else None

    def name_of(self, node: str) -> str:
        """The node's name, or its id if that is not known."""
        place = self.address_of(node)
        return place.name if place is not None else node

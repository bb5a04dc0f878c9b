"""Connects a node's components: who hears of which event, and which modules serve requests across shards."""

from dataclasses import dataclass

from kvstore.node.components import NodeStores
from kvstore.node.gossip import NodeGossip
from kvstore.operations import Batch, Txn
from kvstore.operations.snapshots import CheckCut, KeepHistory, RenewSnapshot, TakeCut, TakeMoment, TakeSnapshot
from kvstore.operations.turns import TakeTurn
from kvstore.server.admin.merges import MergeAdmin
from kvstore.server.placement.coordinator import Coordinator as NodeCoordinator
from kvstore.server.placement.service import PlacementService
from kvstore.server.resources.memory import Memory
from kvstore.server.router.shard_map import ShardMap
from kvstore.server.service.commit.admission import CommitAdmission
from kvstore.server.service.commit.coordinator import Coordinator
from kvstore.server.service.commit.finisher import Finisher
from kvstore.server.service.commit.resolver import Resolver
from kvstore.server.service.commit.turn_queue import TurnQueue
from kvstore.server.service.gate import Gate
from kvstore.server.service.handlers import Handlers
from kvstore.server.service.lease_sweeper import LeaseSweeper
from kvstore.server.service.moments import Moments
from kvstore.server.service.shards import Shards
from kvstore.server.service.snapshots import Snapshots
from kvstore.server.state.past_scan import limit_overlays


@dataclass(frozen=True, slots=True)
class NodeEvents:
    """Implements `MultiRaftObserver` and `GossipObserver`."""

    gossip: NodeGossip
    shard_map: ShardMap
    placement: PlacementService
    coordinator: NodeCoordinator
    merges: MergeAdmin

    def on_leader_change(self) -> None:
        self.gossip.on_leader_change()
        self.placement.wake()

    def on_routes_change(self) -> None:
        self.shard_map.touch()

    def on_frozen(self) -> None:
        self.merges.resume_frozen()

    def on_peers_change(self) -> None:
        self.coordinator.connect()

    def on_health_change(self) -> None:
        self.placement.wake()

    def on_members(self) -> None:
        self.shard_map.on_members()

    def on_address(self) -> None:
        self.coordinator.connect()


def limit_stores(stores: NodeStores, memory: Memory) -> None:
    stores.log.limit_memory(cache_bytes=memory.log_cache_bytes, journal_bytes=memory.journal_bytes_max)
    stores.state.limit_memory(cache_bytes=memory.record_cache_bytes, page_bytes=memory.table_bytes_max)
    limit_overlays(stores.state, memory.overlay_cache_bytes)


def start_modules(shards: Shards, gate: Gate, cluster: str) -> Handlers:
    """Their tasks end when the node stops."""
    handlers = Handlers(shards)
    admission = CommitAdmission(shards.environment.metrics)

    # Transactions
    coordinator = Coordinator(shards, admission)
    for kind in (Txn, Batch):
        handlers.add(kind, coordinator.commit, when=coordinator.is_needed)
    handlers.complete = coordinator.complete
    handlers.add(TakeTurn, TurnQueue().take)
    shards.spawn(Resolver(shards, Finisher(shards, background=True)).run())

    # Leases
    shards.spawn(LeaseSweeper(shards).run())

    # Snapshots
    snapshots = Snapshots(shards, admission, cluster)
    handlers.add(TakeSnapshot, snapshots.take)
    handlers.add(RenewSnapshot, snapshots.renew)
    handlers.add(TakeCut, snapshots.take)
    handlers.add(CheckCut, snapshots.check)
    handlers.add(KeepHistory, snapshots.take)
    handlers.add(TakeMoment, Moments(shards).take)

    return handlers

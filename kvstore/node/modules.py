"""Starts the service modules that work across shards. Their tasks end when the node stops."""

from __future__ import annotations

from kvstore.operations import Batch, Txn
from kvstore.operations.snapshots import RenewSnapshot, TakeSnapshot
from kvstore.operations.turns import TakeTurn
from kvstore.service.commit.admission import CommitAdmission
from kvstore.service.commit.coordinator import Coordinator
from kvstore.service.commit.finisher import Finisher
from kvstore.service.commit.resolver import Resolver
from kvstore.service.commit.turn_queue import TurnQueue
from kvstore.service.gate import Gate
from kvstore.service.handlers import Handlers
from kvstore.service.lease_sweeper import LeaseSweeper
from kvstore.service.shards import Shards
from kvstore.service.snapshots import Snapshots


def start_modules(shards: Shards, gate: Gate, cluster: str) -> Handlers:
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

    return handlers

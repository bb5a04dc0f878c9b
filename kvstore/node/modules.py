"""Starts the service modules that work across shards. Their tasks end when the node stops."""

from __future__ import annotations

from kvstore.service.gate import Gate
from kvstore.service.handlers import Handlers
from kvstore.service.lease_sweeper import LeaseSweeper
from kvstore.service.shards import Shards


def start_modules(shards: Shards, gate: Gate) -> Handlers:
    handlers = Handlers(shards)
    # Transactions

    # Leases
    shards.spawn(LeaseSweeper(shards).run())

    # Snapshots

    return handlers

"""Transfers leaderships and refuses writes while the node's disk is nearly full."""

from __future__ import annotations

import asyncio
import logging

from kvstore.host.backup import ShardBackups
from kvstore.host.driver import HostDriver
from kvstore.node.components import NodeStores
from kvstore.replica.environment import Environment

logger = logging.getLogger(__name__)

DISK_WATCH_SECONDS = 1.0
DISK_HAND_OVER_SECONDS = 5.0
"""The interval between leadership transfers away from a full disk, which repeat if every disk is full."""


async def watch_disk(host: HostDriver, environment: Environment, stores: NodeStores, backups: ShardBackups) -> None:
    since_hand_over = 0.0
    while True:
        full = stores.is_full()
        backups.protect_disk(stores.room_bytes())
        since_hand_over += DISK_WATCH_SECONDS
        if full and (not environment.disk_full or since_hand_over >= DISK_HAND_OVER_SECONDS):
            # Transfer first, so that clients see no error if another node has space. Repeat, because an election
            # may have made this node a leader again.
            await host.hand_over()
            since_hand_over = 0.0
        if full != environment.disk_full:
            environment.disk_full = full
            logger.warning("the disk is nearly full: writes are refused" if full else "the disk has room again")
        await asyncio.sleep(DISK_WATCH_SECONDS)

"""Divides a transaction among the shards that it touches."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from kvstore.base.errors import TooLarge
from kvstore.base.shards import Route
from kvstore.operations import Txn
from kvstore.operations.clipping import Clipped, clip
from kvstore.operations.traits import footprint
from kvstore.service.shards import Shards

TXN_SHARDS_MAX = 256
STEP_ACCESSES = 2_000  # examined per event loop iteration


class Part(NamedTuple):
    route: Route
    clipped: Clipped


async def divide(shards: Shards, keyspace: int, txn: Txn) -> list[Part]:
    """The parts in key order, from one version of the routing table. Raises StaleRoute or TooLarge."""
    ranges = sorted([(access.start, access.end) for access in footprint(txn)])
    routes: list[Route] = []
    for start, end in ranges:
        reached = routes[-1].end if routes else b""
        if routes and (not reached or (start < reached and b"" < end <= reached)):
            continue
        routes += shards.routes(keyspace, max(start, reached), end)
    if len(routes) > TXN_SHARDS_MAX:
        raise TooLarge(f"the transaction spans {len(routes)} shards; at most {TXN_SHARDS_MAX} are allowed")
    parts = []
    for route in routes:
        parts.append(Part(route, clip(txn, route.start, route.end)))
        if len(parts) % max(1, STEP_ACCESSES // len(ranges)) == 0:
            await asyncio.sleep(0)
    return parts

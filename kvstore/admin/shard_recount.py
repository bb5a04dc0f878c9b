"""Corrects the sizes of shards that count towards a quota.

Each replica divides its size at a split by its own estimate. The errors cancel out on one node, but not between leaders
on different nodes, and could keep an emptied keyspace over its quota. Flushes count exactly, so one scan is enough.

Invariant: a count is used only if the shard did not change during the scan and has nothing left to flush.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Container
from functools import partial

from kvstore.base.errors import DamagedRecord
from kvstore.host.driver import HostDriver
from kvstore.placement.execution.split_point import record_sizes
from kvstore.replica.replica import Replica
from kvstore.state.shard import ShardState

CHECK_SECONDS = 1.0
SLICE_PAUSE_SECONDS = 0.005


class ShardRecount:
    def __init__(self, host: HostDriver, keyspaces: Callable[[], Container[int]]) -> None:
        self._host = host
        self._keyspaces = keyspaces
        self._counted: dict[int, int] = {}  # the shard version, for groups that this node has led since their count

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            keyspaces = self._keyspaces()
            led = [one for one in self._host.core.replicas.values() if one.is_leader] if keyspaces else []
            self._counted = {one.group: self._counted[one.group] for one in led if one.group in self._counted}
            for replica in led:
                if replica.state is not None and replica.state.descriptor.keyspace in keyspaces:
                    with contextlib.suppress(DamagedRecord):  # reads and consistency checks report it
                        await self._count(replica, replica.state)

    async def _count(self, replica: Replica, state: ShardState) -> None:
        shard, applied = state.descriptor, state.applied_index

        def unchanged() -> bool:
            return replica.is_leader and replica.state is state and state.applied_index == applied

        if state.dirty or self._counted.get(replica.group) == shard.version:
            return
        total, pause = 0, partial(asyncio.sleep, SLICE_PAUSE_SECONDS)
        async for _, size in record_sizes(self._host.environment.state_store, shard.start, shard.end, pause):
            if not unchanged():
                return
            total += size
        if unchanged() and not self._host.flusher.in_flight:
            state.grow(total - state.flushed_bytes)
            self._counted[replica.group] = shard.version

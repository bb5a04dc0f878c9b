"""Key groups that have become too large: no cut ever parts one, and people should know in time.

With `split_bytes` at its default a group that has outgrown a shard is all of it: whatever else was there was cut off.
To know that, and its size, two keys are read. Where shards may be larger, a large group can lie beside other keys: then
the shard is walked through, at a slow pace, and what was found holds until the shard has changed a lot.

Invariant: a shard is one group exactly if its first and its last key are in the same one (a group is a range of keys).
Invariant: only shards that could hold a group of that size are walked through, one at a time on a node.
Called by: admin/node_admin (GET /v1/shards), admin/placement (metrics), node (run).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_groups import group_of
from kvstore.base.limits import KEY_GROUP_REPORTED_BYTES, KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import ShardDescriptor
from kvstore.placement.execution.split_point import record_sizes
from kvstore.replica.replica import Replica
from kvstore.state.shard import ShardState
from kvstore.storage.protocol import StateStore

LOOK_SECONDS = 30.0  # long enough for a shard that is to be split to be so before it is looked at
SLICE_PAUSE_SECONDS = 0.02  # a slice takes the loop about a millisecond; a gigabyte takes some minutes
CHANGED_PART = 8  # a shard that has grown or shrunk by one part of so many is walked through again,
WRITTEN_SECONDS = 3_600.0  # and one that is only written to, after so long


@dataclass(frozen=True, slots=True)
class LargeGroup:
    name: bytes  # what its keys begin with
    data_bytes: int


@dataclass(frozen=True, slots=True)
class _Walk:
    """What was found in a shard, and how it was then."""

    largest: LargeGroup | None
    version: int
    data_bytes: int
    revision: int
    ended: float  # loop time

    def holds_for(self, state: ShardState) -> bool:
        changed = abs(state.data_bytes - self.data_bytes) * CHANGED_PART > self.data_bytes
        written = state.revision != self.revision
        late = asyncio.get_running_loop().time() - self.ended > WRITTEN_SECONDS
        return state.descriptor.version == self.version and not changed and not (written and late)


class LargeGroups:
    """Of the shards that are led on one node."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the host's, by group."""
        self._replicas = replicas
        self._walks: dict[int, _Walk] = {}

    def find(self, replica: Replica) -> LargeGroup | None:
        """The largest group of a shard that is led here, if it is to be told of."""
        state = replica.state
        if state is None or not _may_hold_one(replica):
            return None
        try:
            name = _only_group(replica.environment.state_store, state.descriptor)
        except DamagedRecord:
            return None  # whoever reads it next deals with that
        if name is not None:
            return LargeGroup(name, state.data_bytes)
        walk = self._walks.get(replica.group)
        return walk.largest if walk is not None and walk.version == state.descriptor.version else None

    def sizes(self) -> dict[str, float]:
        """For metrics. largest: of the groups led here that are reported, 0 = there is none."""
        found = [group.data_bytes for replica in self._replicas.values() if (group := self.find(replica)) is not None]
        return {"largest": max(found, default=0), "reported_from": KEY_GROUP_REPORTED_BYTES}

    async def run(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            able = [replica for replica in self._replicas.values() if _may_hold_one(replica)]
            self._walks = {one.group: self._walks[one.group] for one in able if one.group in self._walks}
            for replica in able:
                await self._look(replica)

    async def _look(self, replica: Replica) -> None:
        state, store = replica.state, replica.environment.state_store
        walk = self._walks.get(replica.group)
        if state is None or (walk is not None and walk.holds_for(state)):
            return
        descriptor, data_bytes, revision = state.descriptor, state.data_bytes, state.revision
        try:
            alone = _only_group(store, descriptor) is not None
            largest = None if alone else await _largest_group(store, descriptor)
        except DamagedRecord:
            return
        if not alone:
            now = asyncio.get_running_loop().time()
            self._walks[replica.group] = _Walk(largest, descriptor.version, data_bytes, revision, now)


def _may_hold_one(replica: Replica) -> bool:
    state = replica.state
    return state is not None and replica.is_leader and state.data_bytes >= KEY_GROUP_REPORTED_BYTES


def _only_group(store: StateStore, descriptor: ShardDescriptor) -> bytes | None:
    ends = []
    for reverse in (False, True):
        pairs, _ = store.page(descriptor.start, descriptor.end, limit=1, bytes_max=1, reverse=reverse)
        if not pairs:  # or so many were deleted at this end that it takes a walk to know
            return None
        ends.append(group_of(pairs[0][0][KEYSPACE_PREFIX_BYTES:]))
    first, last = ends
    return first if first == last else None


async def _largest_group(store: StateStore, descriptor: ShardDescriptor) -> LargeGroup | None:
    """Of those that are to be told of."""
    name: bytes | None = None  # of the group that the last key was in
    largest, most, total = b"", KEY_GROUP_REPORTED_BYTES - 1, 0
    give_way = partial(asyncio.sleep, SLICE_PAUSE_SECONDS)
    async for key, size in record_sizes(store, descriptor.start, descriptor.end, give_way):
        group = group_of(key[KEYSPACE_PREFIX_BYTES:])
        total = total + size if group == name else size
        name = group
        if name is not None and total > most:
            largest, most = name, total
    return LargeGroup(largest, most) if largest else None

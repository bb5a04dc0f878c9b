"""Detects oversized key groups, so that administrators get a warning: a key group can never be split.

A group above the split size ends up alone in its shard, which reading two keys reveals. A smaller one may sit among
other keys; the shard is then scanned in the background, and the result is cached until it changes significantly.

Invariant: a group is a key range, so a shard is one group exactly if its first and last keys are in the same group.
Invariant: only shards large enough to hold an oversized group are scanned, one at a time per node.
Called by: admin/monitoring/status (GET /v1/shards), admin/placement (metrics), node (run).
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.base.errors import DamagedRecord, ReplicaStopped
from kvstore.base.limits import KEY_BYTES_MAX, KEY_GROUP_REPORTED_BYTES, KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import ShardDescriptor
from kvstore.server.placement.execution.split_point import GiveWay, record_sizes
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.splits import may_split
from kvstore.server.state.key_groups import group_of
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import StateStore

LOOK_SECONDS = 30.0  # long enough for a pending split to happen first
CHANGED_PART = 8  # rescan when the size has changed by 1/CHANGED_PART
WRITTEN_SECONDS = 3_600.0  # rescan after this long if there has been any write


@dataclass(frozen=True, slots=True)
class LargeGroup:
    name: bytes  # the common prefix of its keys, cut to KEY_BYTES_MAX
    data_bytes: int


@dataclass(frozen=True, slots=True)
class _Scan:
    """A scan result, with the state of the shard at that time."""

    largest: LargeGroup | None
    version: int
    data_bytes: int
    revision: int
    ended: float  # loop time

    def is_valid_for(self, state: ShardState) -> bool:
        changed = abs(state.data_bytes - self.data_bytes) * CHANGED_PART > self.data_bytes
        written = state.revision != self.revision
        late = asyncio.get_running_loop().time() - self.ended > WRITTEN_SECONDS
        return state.descriptor.version == self.version and not changed and not (written and late)


class LargeGroups:
    """Tracks oversized key groups in the shards that this node leads."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the node's replicas by group id."""
        self._replicas = replicas
        self._scans: dict[int, _Scan] = {}

    def find(self, replica: Replica) -> LargeGroup | None:
        """Return the shard's largest group, if this node is the leader and the group reaches the reporting
        threshold."""
        state = replica.state
        if state is None or not _may_hold_one(replica):
            return None
        try:
            name = _only_group(replica.environment.state_store, state.descriptor)
        except DamagedRecord as error:
            replica.report_damage(error)
            return None
        if name is not None:
            return LargeGroup(name[:KEY_BYTES_MAX], state.data_bytes)
        scan = self._scans.get(replica.group)
        return scan.largest if scan is not None and scan.version == state.descriptor.version else None

    def sizes(self) -> dict[str, float]:
        """For metrics: the size of the largest oversized group (0 if none) and the reporting threshold."""
        found = [group.data_bytes for replica in self._replicas.values() if (group := self.find(replica)) is not None]
        return {"largest": max(found, default=0), "reported_from": KEY_GROUP_REPORTED_BYTES}

    async def run(self) -> None:
        """Scan periodically until cancelled."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            candidates = [replica for replica in self._replicas.values() if _may_hold_one(replica)]
            self._scans = {one.group: self._scans[one.group] for one in candidates if one.group in self._scans}
            for replica in candidates:
                await self._scan_if_stale(replica)

    async def _scan_if_stale(self, replica: Replica) -> None:
        state, store = replica.state, replica.environment.state_store
        scan = self._scans.get(replica.group)
        if state is None or (scan is not None and scan.is_valid_for(state)):
            return
        descriptor, data_bytes, revision = state.descriptor, state.data_bytes, state.revision
        try:
            with reading(replica):
                alone = _only_group(store, descriptor) is not None
                give_way = replica.environment.long_work.background.next_slice
                largest = None if alone else await _largest_group(store, descriptor, give_way)
        except ReplicaStopped:
            return
        if not alone:
            now = asyncio.get_running_loop().time()
            self._scans[replica.group] = _Scan(largest, descriptor.version, data_bytes, revision, now)


def _may_hold_one(replica: Replica) -> bool:
    state = replica.state
    return state is not None and replica.is_leader and may_split(state) and state.data_bytes >= KEY_GROUP_REPORTED_BYTES


def _only_group(store: StateStore, descriptor: ShardDescriptor) -> bytes | None:
    ends = []
    for reverse in (False, True):
        pairs, _ = store.page(descriptor.start, descriptor.end, limit=1, bytes_max=1, reverse=reverse)
        if not pairs:  # empty, or too many deleted keys at this end to know without a scan
            return None
        ends.append(group_of(pairs[0][0][KEYSPACE_PREFIX_BYTES:]))
    first, last = ends
    return first if first == last else None


async def _largest_group(store: StateStore, descriptor: ShardDescriptor, give_way: GiveWay) -> LargeGroup | None:
    """Scan for the largest group that reaches the reporting threshold."""
    name: bytes | None = None  # group of the previous key
    largest, most, total = b"", KEY_GROUP_REPORTED_BYTES - 1, 0
    async for key, size in record_sizes(store, descriptor.start, descriptor.end, give_way):
        group = group_of(key[KEYSPACE_PREFIX_BYTES:])
        total = total + size if group == name else size
        name = group
        if name is not None and total > most:
            largest, most = name, total
    return LargeGroup(largest[:KEY_BYTES_MAX], most) if largest else None

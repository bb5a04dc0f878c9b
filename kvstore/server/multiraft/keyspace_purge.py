"""Destroys this node's replicas and data of deleted keyspaces.

A replica stops as soon as the deletion is known, and is destroyed once no unflushed split or merge depends on it.
Nothing here is persisted: after a restart the node learns the deleted keyspaces again and continues.

Invariant: a purged group's tombstone covers every replica id, so no message, snapshot or split can revive it.
Invariant: a group is purged only on proof that it belongs to a deleted keyspace: its range, its parent, its merge
           target, or such a tombstone on another node.
"""

from collections.abc import Iterable

from kvstore.base.errors import DamagedRecord
from kvstore.base.ids import DEFAULT_KEYSPACE
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import keyspace_range
from kvstore.server.multiraft import ranges
from kvstore.server.multiraft.lifecycle import EVERY_REPLICA, Lifecycle
from kvstore.server.multiraft.snapshots import Snapshots
from kvstore.server.replica.replica import Replica
from kvstore.storage.planes import plane_ranges
from kvstore.storage.protocol import nobody_waits

SCAN_MS = 1_000  # finds replicas that were still being created at the last scan
STEPS_PER_TICK = 32
SWEEP_GROUP = 1 << 62  # no shard has this id; marks a keyspace's range in the state store while it is cleared


class KeyspacePurge:
    def __init__(self, lifecycle: Lifecycle, snapshots: Snapshots) -> None:
        self._core = lifecycle.core
        self._environment = lifecycle.environment
        self._lifecycle = lifecycle
        self._snapshots = snapshots
        self._groups: set[int] = set()  # still to be purged
        self._unswept: set[int] = set()  # keyspaces whose range may still hold data
        self._scan_at_ms = 0

    def add_keyspaces(self, numbers: Iterable[int]) -> None:
        """Stop the keyspaces' replicas now, and destroy them over the next ticks."""
        deleted = self._environment.deleted_keyspaces
        new = {number for number in numbers if number > DEFAULT_KEYSPACE} - deleted
        if new:
            deleted |= new
            self._unswept |= new
            self.stop_replicas()

    def add_groups(self, groups: Iterable[int]) -> None:
        """Schedule groups that are known to belong to a deleted keyspace."""
        self._groups.update(group for group in groups if not self.is_purged(group))

    def is_purged(self, group: int) -> bool:
        return self._core.tombstones.get(group) == EVERY_REPLICA

    def stop_replicas(self) -> None:
        for group, replica in list(self._core.replicas.items()):
            if self._keyspace_of(replica) not in self._environment.deleted_keyspaces:
                continue
            self._groups.add(group)
            if replica.state is not None:
                self.add_groups(one.shard for one in replica.state.absorbed)
            if not replica.installing and not replica.failed:
                replica.stop("the keyspace was deleted")
                self._core.mark(replica)
        for child, identity in sorted(self._lifecycle.split_apply.awaiting_replay.items()):
            if identity.parent in self._groups:
                self._groups.add(child)

    def tick(self, now_ms: int) -> None:
        if not self._environment.deleted_keyspaces:
            return
        if self._groups or now_ms >= self._scan_at_ms:
            self._scan_at_ms = now_ms + SCAN_MS
            self.stop_replicas()
        # Children go first: after a crash, only its parent shows which keyspace an unflushed child belongs to.
        for group in sorted(self._groups, reverse=True)[:STEPS_PER_TICK]:
            self._snapshots.abort_interrupted(group)
            if self._lifecycle.purge(group):
                self._groups.remove(group)
        if not self._groups:
            for _ in range(min(len(self._unswept), STEPS_PER_TICK)):
                number = self._unswept.pop()
                if not self._sweep(number):
                    self._unswept.add(number)

    def _keyspace_of(self, replica: Replica) -> int | None:
        if replica.state is not None:
            return replica.state.descriptor.keyspace
        bounds = replica.installing or self._environment.state_store.incomplete().get(replica.group)
        return int.from_bytes(bounds[0][:KEYSPACE_PREFIX_BYTES]) if bounds else None

    def _sweep(self, number: int) -> bool:
        """Clear data that no replica owns, which a crash during a split or merge leaves to the range's next owner.
        Return False to be called again."""
        store = self._environment.state_store
        start, end = keyspace_range(number)
        if store.flushing or SWEEP_GROUP in store.incomplete():
            return False
        try:
            pages = [store.page(low, high, limit=1, bytes_max=1) for low, high in plane_ranges(start, end)]
            empty = not any(pairs or more for pairs, more in pages)
        except DamagedRecord:
            empty = False
        if empty:
            return True
        if ranges.overlapping(self._core, SWEEP_GROUP, start, end):
            return False
        store.destroy_shard(SWEEP_GROUP, start, end, nobody_waits)
        return True

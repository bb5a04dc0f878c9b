"""Flushes applied state to disk and compacts the Raft logs.

A flush is a consistent cut: it freezes the memtables of all shards in one step, together with each changed shard's
image and client sessions (up to 200,000 results, encoded later on the state thread). Apply can run ahead of the local
disk, so the flush first waits for a barrier in the log thread's queue.

Invariant: one flush runs at a time.
Invariant: one flush writes both halves of a split. Likewise, one flush writes a merge target and drops its source.
Invariant: a log is compacted only up to a flushed index. Entries that a snapshot receiver needs are kept unless the log
           exceeds both the shard's size, history included, and SNAPSHOT_LOG_KEEP_BYTES.
"""

import logging
from bisect import bisect_left
from collections.abc import Mapping

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import LOG_KEEP_BYTES, MEMTABLE_COMMANDS_MAX, MIB, SNAPSHOT_LOG_KEEP_BYTES
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.merge_apply import MergeApply
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.membership import image_conf_state
from kvstore.server.replica.replica import Replica
from kvstore.server.resources.pool import BULK
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import LogWrite, ShardChange
from raft import SnapshotMeta

logger = logging.getLogger(__name__)

FLUSH_COMMANDS = MEMTABLE_COMMANDS_MAX // 2
TRIMMED_LOG_BYTES = MIB  # replaces LOG_KEEP_BYTES when disk space is reclaimed
PUT_OFF_INTERVALS = 5
"""Flush intervals by which a flush may be postponed to reduce write amplification: each 4 KiB page is written once,
however many of its keys have changed."""
LOOK_MS = 1_000
GROWTH_FRACTION = 256
"""A flush stays postponed only while the memtables grow by 1/GROWTH_FRACTION per LOOK_MS. When writes stop, the idle
machine flushes right away."""


class Flusher:
    """Flushes and compacts for one node."""

    def __init__(self, core: MultiRaftCore, environment: Environment, merge_apply: MergeApply) -> None:
        self.core = core
        self.merge_apply = merge_apply
        self.environment = environment
        self.in_flight = False
        self.pins: dict[int, list[int]] = {}  # group -> snapshot indexes after which receivers need the log
        self._next_ms = environment.clock.boot_ms() + environment.config.flush_interval_ms
        self._look_ms = 0  # time of the next growth check
        self._looked_at = 0  # changes in the memtables at the last check

    def tick(self, now_ms: int) -> None:
        """Flush on request, when the memtables are large, or when the interval has passed."""
        environment, work = self.environment, self.environment.work
        if work.unflushed and not environment.memtable_is_full(BULK):
            work.behind |= work.unflushed
            work.unflushed.clear()
        if self.in_flight:
            return
        if self._is_due(now_ms):
            self._next_ms = now_ms + environment.config.flush_interval_ms
            environment.flush_wanted = False  # callers that need a later flush set it again
            self.begin()

    def _is_due(self, now_ms: int) -> bool:
        environment = self.environment
        store = environment.state_store
        flush_bytes = environment.memory.table_bytes_max // 2
        if environment.flush_wanted or store.table_bytes > flush_bytes or store.table_commands > FLUSH_COMMANDS:
            return True
        if store.frees_pages:
            return True
        late_ms = now_ms - self._next_ms
        if late_ms < 0:
            return False
        put_off_ms = PUT_OFF_INTERVALS * environment.config.flush_interval_ms
        return late_ms >= put_off_ms or not store.shares_pages or self._writes_cease(now_ms, store.table_commands)

    def _writes_cease(self, now_ms: int, changes: int) -> bool:
        if now_ms < self._look_ms:
            return False
        grown, self._looked_at = changes - self._looked_at, changes
        is_recent = now_ms < self._look_ms + LOOK_MS  # otherwise the last check predates the last flush
        self._look_ms = now_ms + LOOK_MS
        return is_recent and grown < changes // GROWTH_FRACTION

    def begin(self) -> bool:
        """Start a flush. Return False if there is nothing to do or a flush is in progress."""
        environment = self.environment
        store = environment.state_store
        changed = [
            replica
            for replica in self.core.replicas.values()
            if replica.state is not None and not replica.installing and replica.state.dirty
        ]
        nothing = not changed and not self.merge_apply.to_drop() and not store.has_garbage
        if self.in_flight or store.flushing or nothing:
            return False
        self.in_flight = True
        began = environment.clock.perf()
        store.freeze()
        states = {replica.group: replica.state for replica in changed if replica.state is not None}
        changes = {
            group: state.change(is_only_copy=self.core.replicas[group].losses.begin_flush(state))
            for group, state in states.items()
        }
        drop = self.merge_apply.to_drop()

        def written() -> None:
            environment.metrics.flush_seconds.observe(environment.clock.perf() - began)
            self.in_flight = False
            if not environment.memtable_is_full(BULK):
                environment.crowded_bytes = 0
            self.merge_apply.on_flushed(drop)
            self._take_findings(states, changes)
            self._on_flushed(changed, changes)

        # Barrier: every applied entry was submitted earlier, so it is durable when this callback runs.
        environment.log_store.submit([], lambda: store.write_frozen(changes, written, drop=drop))
        return True

    def _take_findings(self, states: Mapping[int, ShardState], changes: Mapping[int, ShardChange]) -> None:
        """Process what the flush discovered: changes in shard sizes, and corrupt records."""
        store = self.environment.state_store
        flushed = store.shards()
        for group, state in states.items():
            before, after = changes[group].image, flushed.get(group)
            if after is not None and after.applied_index == before.applied_index:
                state.grow((after.data_bytes or 0) - (before.data_bytes or 0))
        for key in store.take_damaged():
            for replica in self.core.replicas.values():
                if replica.state is not None and replica.state.descriptor.covers(key):
                    replica.report_damage(DamagedRecord(f"the data record {key!r} is damaged", data_key=key))
                    if replica.group in changes and changes[replica.group].is_only_copy:
                        replica.losses.on_healed(changes[replica.group].image.applied_index)

    def _on_flushed(self, replicas: list[Replica], changes: dict[int, ShardChange]) -> None:
        writes = []
        for replica in replicas:
            image = changes[replica.group].image
            if self.core.replicas.get(replica.group) is not replica or replica.state is None:
                continue
            if replica.losses.on_flushed(image.applied_index):
                self.environment.on_healed()
            known = replica.log.snapshot()
            if known is not None and known.index >= image.applied_index:
                continue  # a snapshot was installed meanwhile, so the store skipped this image
            replica.log.set_snapshot(SnapshotMeta(image.applied_index, image.applied_term, image_conf_state(image)))
            compact_to = self._compact_to(replica, image.applied_index)
            if compact_to >= replica.log.first_index() and self._may_begin_behind(replica, compact_to):
                writes.append(LogWrite(group=replica.group, compact_to=compact_to))
        if writes:
            self.environment.log_store.submit(writes, lambda: None)

    def trim_logs(self) -> None:
        """Compact every log to a short tail. The usual tails add up, and still hold the values of deleted keys."""
        writes = []
        for group, image in self.environment.state_store.shards().items():
            replica = self.core.replicas.get(group)
            if replica is None or replica.state is None or replica.installing or replica.failed:
                continue
            compact_to = self._compact_to(replica, min(image.applied_index, replica.log.last_index()), trim=True)
            if compact_to >= replica.log.first_index() and self._may_begin_behind(replica, compact_to):
                writes.append(LogWrite(group=replica.group, compact_to=compact_to))
        if writes:
            self.environment.log_store.submit(writes, lambda: None)

    def _compact_to(self, replica: Replica, flushed: int, *, trim: bool = False) -> int:
        """The compaction index that leaves a tail for lagging followers. The limit for a pinned log scales with the
        shard's size: under a fixed one, a large snapshot would always be obsolete on arrival."""
        log, state = replica.log, replica.state
        assert state is not None
        behind = log.bytes_behind(flushed)
        keep_bytes = TRIMMED_LOG_BYTES if trim else LOG_KEEP_BYTES
        if behind <= keep_bytes:
            return 0
        entries = flushed - log.first_index() + 1
        kept = entries * (keep_bytes // 2) // behind
        compact_to = flushed - kept
        if trim:  # the estimate above assumes entries of equal size
            compact_to = bisect_left(range(flushed), behind - keep_bytes, key=log.bytes_behind)
        pins = self.pins.get(replica.group)
        snapshot_bytes = state.data_bytes + (state.history.size if state.history else 0)
        if pins and behind <= max(SNAPSHOT_LOG_KEEP_BYTES, snapshot_bytes):
            compact_to = min(compact_to, min(pins))
        return compact_to

    def _may_begin_behind(self, replica: Replica, index: int) -> bool:
        """Whether the term at `index`, which compaction retains, is readable. A corrupt entry does not affect the
        flushed state, and the next flush picks another index."""
        try:
            replica.log.term(index)
        except DamagedRecord as error:
            self.environment.metrics.damaged_records += 1
            logger.warning("group %d: cannot compact the log to index %d: %s", replica.group, index, error)
            return False
        return True

    def pin(self, group: int, index: int) -> None:
        """Keep the entries after `index` for a snapshot receiver, until `unpin`."""
        self.pins.setdefault(group, []).append(index)

    def unpin(self, group: int, index: int) -> None:
        pins = self.pins[group]
        pins.remove(index)
        if not pins:
            del self.pins[group]

"""Turns each entry's changes into history, under the shard's retention settings and pins, and reports them to watches.

Most entries only lengthen the last span. That growth is kept as three numbers, and the immutable History is rebuilt
when it is read.

Invariant: the value of `history` does not depend on when or how often it was read.
Invariant: whoever changes the settings also assigns `history`, which discards the headroom.
Invariant: the observer hears of an entry only once it can no longer be rolled back.
"""

from collections.abc import Callable

import msgspec

from kvstore.operations import (
    Delta,
    Failure,
)
from kvstore.operations.snapshots import UNSETTLED, ChangePin, Lifetime
from kvstore.operations.traits import Access
from kvstore.server.state import change_limits, change_log, pins
from kvstore.server.state.apply import STALE_ROUTE, Executor
from kvstore.server.state.change_log import BLOCK_OVERHEAD_BYTES, ChangeLog, EtcdChangeLog
from kvstore.server.state.history import GRACE_MS, History, Renumbered
from kvstore.server.state.maintenance import RULES_0_4, RULES_0_5, Compact, Configure
from kvstore.server.state.reader import NOT_ACTIVATED

_NO_GROWTH = (0, 0, 0)


class Recorder:
    __slots__ = (
        "_before",
        "_executor",
        "_growth",
        "_history",
        "_observed",
        "_replaced",
        "_revision_max",
        "_room",
        "_stamp_max",
        "_version",
        "observer",
    )

    def __init__(self, executor: Executor, history: History | None) -> None:
        self._executor = executor
        self._history = history
        self._growth = _NO_GROWTH  # the arguments of `History.grown` that `_history` still lacks
        self._before = history, self._growth  # at the start of the entry
        self._room = self._stamp_max = self._revision_max = 0  # what is left of `History.headroom`
        self._replaced = 0  # bytes of old values that the entry has stored so far
        self._version = 0  # the shard version for which that holds
        self.observer: Callable[[Delta | None], None] | None = None
        """Local to this replica. Gets each entry's changes once it is applied, or None if they are not in memory."""
        self._observed: list[Delta | None] = []  # of the entry being applied

    @property
    def history(self) -> History | None:
        if self._growth is not _NO_GROWTH:
            assert self._history is not None
            self._history, self._growth = self._history.grown(*self._growth), _NO_GROWTH
        return self._history

    @history.setter
    def history(self, history: History | None) -> None:
        self._history, self._growth, self._room = history, _NO_GROWTH, 0

    def begin_entry(self) -> None:
        self._before = self._history, self._growth
        self._replaced = 0
        self.begin_changes()

    def begin_changes(self) -> None:
        executor, history = self._executor, self._history
        settings = executor.settings
        pinned = () if history is None else history.pins
        # Headroom implies retention, and is cheaper to check.
        if settings is None or not (self._room > 0 or self.observer is not None or settings.retains or pinned):
            return
        timed = executor.rules >= RULES_0_4
        lifetimes: dict[tuple[bytes, int], Lifetime] | None = {} if pinned or timed else None
        if settings.etcd:
            log: ChangeLog = EtcdChangeLog(executor.revision, lifetimes, lease_of=executor.lease_of)
        else:
            log = ChangeLog(executor.revision, lifetimes)
        executor.open_log(log)
        if pinned:
            log.takes_notes = any([pin.cut for pin in pinned])
        if timed:
            log.divides, log.stamp = True, executor.stamp
            if self._room > 0 or settings.retains or pinned:
                log.full_bytes = change_limits.ENTRY_REPLACED_BYTES_MAX - self._replaced
            if history is not None and pinned:
                firm = tuple([pin for pin in pinned if not pin.yields]) if executor.rules >= RULES_0_5 else pinned
                log.pin_room = history.pin_room(settings, firm) - self._growth[2]  # exact within the headroom
        elif settings.etcd and settings.retains:
            log.full_bytes = change_log.PREVIOUS_BYTES_MAX - change_log.REVISION_BYTES_MAX

    def end_changes(self) -> None:
        """Store the changes since `begin_changes`. The resulting state must not depend on `observer`."""
        executor, history = self._executor, self._history
        log = executor.close_log()
        settings, revision = executor.settings, executor.revision
        if settings is None or history is None:
            return
        kept = self._room > 0 or settings.retains or history.pins
        blocks = log.blocks(executor.descriptor.id) if log is not None and (kept or not log.divides) else []
        if log is None or not log.complete or not kept:
            empty = History.empty(executor.descriptor, revision)
            self.history = empty.timed(executor.stamp) if history.since else empty
        elif blocks:
            shard, stamp, size = executor.descriptor, executor.stamp, 0
            self._replaced += log.previous_bytes
            for key, block in blocks:
                executor.put_internal(key, block)
                size += len(block.value) + BLOCK_OVERHEAD_BYTES
            if (
                size < self._room
                and stamp < self._stamp_max
                and revision < self._revision_max
                and shard.version == self._version
            ):
                self._room -= size
                self._growth = revision, stamp, self._growth[2] + size
            else:
                current = self.history_or_empty()
                self.history = new = current.extended(
                    shard, settings, after=log.after, upto=revision, stamp=stamp, size=size, grace=log.divides,
                    ages_from=executor.corrected.stamp,
                )  # fmt: skip
                self._room, self._stamp_max, self._revision_max = new.headroom(shard, settings)
                self._version = shard.version
        if log is not None and self.observer is not None and revision > log.after:
            delta = Delta(history.floors[0][0], history.end, log.after, revision, log.events())
            self._observed.append(delta if log.complete else None)

    def retain(self, step: Configure | Compact) -> None:
        self.end_changes()  # earlier writes of the entry fall under the earlier settings
        if isinstance(step, Configure):
            self._executor.configure(step)
        settings = self._executor.settings
        if isinstance(step, Compact) and settings is not None and step.keep_ms is not None:
            size = min(settings.history_bytes, step.keep_bytes or settings.history_bytes)
            settings = msgspec.structs.replace(settings, history_ms=step.keep_ms, history_bytes=size)
        if settings is not None:
            disk_full = isinstance(step, Compact) and step.keep_bytes > 0
            grace = self._executor.rules >= RULES_0_4
            history = self.history_or_empty().timed(self._executor.stamp) if grace else self.history_or_empty()
            stamp, ages_from = self._executor.stamp, self._executor.corrected.stamp
            self.history = history.compacted(settings, stamp, disk_full=disk_full, grace=grace, ages_from=ages_from)
        self.begin_changes()
        if settings is not None and settings.etcd:
            self._executor.raise_revision(1)  # that of an empty etcd

    def add_divided(self, size: int, renumbered: Renumbered | None, *, is_watched: bool) -> None:
        """Add the current revision, which a large delete has stored in `size` bytes, or not at all.

        Call between `end_changes` and `begin_changes`. The observer has to read the revision from the history.
        """
        executor, history = self._executor, self.history_or_empty()
        shard, settings, revision, stamp = executor.descriptor, executor.settings, executor.revision, executor.stamp
        assert settings is not None
        if size:
            if is_watched and settings.retains:
                kept = pins.for_watches(history.pins, after=revision - 1, stamp=stamp, ttl_ms=GRACE_MS)
                history = msgspec.structs.replace(history, pins=kept)
            if renumbered is not None:
                history = msgspec.structs.replace(history, renumbered=(*history.renumbered, renumbered))
            self.history = history.extended(
                shard, settings, after=revision - 1, upto=revision, stamp=stamp, size=size, grace=True,
                ages_from=executor.corrected.stamp,
            )  # fmt: skip
        else:
            self.history = History.empty(shard, revision).timed(stamp)
        if self.observer is not None:
            self._observed.append(None)

    def compact_to(self, revision: int) -> None:
        """Make this the oldest revision of an etcd keyspace that can be read or watched, unless a later one is."""
        assert revision <= self._executor.revision
        self.end_changes()
        history = self.history_or_empty()
        self.history = msgspec.structs.replace(history, compaction=max(history.compaction, revision)).trimmed()
        self.begin_changes()

    def change_pin(self, operation: ChangePin) -> int | Failure:
        if not self._executor.covers(operation):
            return STALE_ROUTE
        if self.history is None:
            return NOT_ACTIVATED
        self.end_changes()  # pins decide what is recorded
        revision, stamp = self._executor.revision, self._executor.stamp
        floor, shared = self.history.floor(), self._executor.rules >= RULES_0_5
        changed = pins.changed(self.history.pins, operation, revision=revision, floor=floor, stamp=stamp, shared=shared)
        if not isinstance(changed, Failure):
            self.history = msgspec.structs.replace(self.history, pins=changed).trimmed()
        self.begin_changes()
        if isinstance(changed, Failure):
            return changed
        return (
            UNSETTLED
            if self._executor.locks.blocks([Access(operation.start, operation.end, False)])
            else self._executor.revision
        )

    def postpone_pins(self, stamp: int, pause_ms: int) -> None:
        history = self.history_or_empty()
        self.history = msgspec.structs.replace(history, pins=pins.postponed(history.pins, stamp, pause_ms))

    def history_or_empty(self) -> History:
        return self.history or History.empty(self._executor.descriptor, self._executor.revision)

    def publish(self) -> None:
        while self._observed:
            delta = self._observed.pop(0)
            if self.observer is not None:
                self.observer(delta)

    def roll_back(self) -> None:
        self._history, self._growth = self._before
        self._room = 0
        self._observed.clear()

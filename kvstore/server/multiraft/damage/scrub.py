"""Reads both LMDB files in the background, so that damage to cold data is repaired while other copies are intact.

A pass checks every page and record in short steps (storage/inspection). It is due periodically, after each repair, and
at once whenever damage is met. The first pass over the records of an earlier release also puts them in the inventory.

Invariant: a pass reads at most its rate, and works for at most half of the time.
Invariant: a step's finding counts only if a second reading, with the replicas unchanged, repeats it.
Invariant: the files stay suspect until a pass that began after the suspicion has ended.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from kvstore.base.limits import KIB
from kvstore.server.multiraft.damage.damaged_names import DamagedNames
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.replica import Replica
from kvstore.storage.errors import FileDamaged
from kvstore.storage.inspection import Inspection, Inspections
from kvstore.storage.inventory.audit import Audited
from kvstore.storage.inventory.blocks import BOUND_BYTES_MAX, END, LOG_LAYOUT, STATE_LAYOUT
from kvstore.storage.keys import COUNTS, DATA, LONG, SESSION, VALUE, parse_log_key, shard_of
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.planes import HISTORY, block_ranges, in_ranges, without_plane
from kvstore.storage.state.long_keys import heads_of
from kvstore.storage.state.store import EnvStateStore

logger = logging.getLogger(__name__)

STEP_BYTES = 256 * KIB
URGENT_RATE_FACTOR = 16  # while a rebuild waits for the pass, or records are not yet protected
RETRY_SECONDS = 60.0  # after a pass that lacked resources, such as a file descriptor
STALL_SECONDS = 30.0  # a writer that commits nothing for this long may be looping in LMDB


class _Interrupted(Exception):
    """The pass must begin again."""


class Scrubber:
    """One per node. Make it before MultiRaft starts. `run` ends with FileDamaged if a file has to be written again."""

    def __init__(self, multiraft: MultiRaft, log: EnvLogStore, state: EnvStateStore, *, suspect: bool) -> None:
        self._environment = multiraft.environment
        self._health = multiraft.environment.disk_health
        self._replicas = multiraft.core.replicas
        self._repairs = multiraft.repairs
        self._log, self._state = log, state
        self._wanted = asyncio.Event()  # a pass that begins after this moment
        self._is_urgent = False  # the running pass holds rebuilds back
        self._seen: dict[int, DamagedNames] = {}  # by group: the damage that this pass has found
        self._damaged_values: set[bytes] = set()  # that this pass has found
        self._health.scrub.protected = state.listed_to == END
        self._repairs.on_damage = self._environment.on_healed = self.suspect
        self._repairs.on_repaired = self._wanted.set
        if suspect or self._health.unrepaired():
            self.suspect()

    def suspect(self) -> None:
        """Check the files now, and hold rebuilds back until then."""
        self._repairs.files_suspect = True
        self._wanted.set()

    async def run(self) -> None:
        if self._health.unrepaired():  # loading the replicas may have found more
            self.suspect()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._seconds_until_due()):
                    await self._wanted.wait()
            self._wanted.clear()
            try:
                await self._pass()
            except _Interrupted:
                self._wanted.set()
            except OSError as error:
                logger.warning("the scrub cannot read the data files: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                self._wanted.set()

    async def watch_writers(self) -> None:
        """Suspect the files once per stall. If they are damaged, closing them meets the limit of `crash_guard`."""
        stores = self._log, self._state
        before: list[int | None] = [None, None]
        reported = before
        while True:
            await asyncio.sleep(STALL_SECONDS)
            now = [_transaction(store.inspections) if store.is_writing else None for store in stores]
            stalled = [one if one == earlier else None for one, earlier in zip(now, before, strict=True)]
            if stalled != reported and any(stalled):
                self.suspect()
            before, reported = now, stalled

    def _seconds_until_due(self) -> float | None:
        interval, scrub = self._environment.config.scrub_seconds, self._health.scrub
        if not scrub.protected:
            return RETRY_SECONDS if self._health.scrub_passes else 0.0  # a full disk has kept the inventory short
        if not interval:
            return None
        return min(interval - (self._environment.clock.wall_ms() - scrub.finished_ms) / 1_000, interval)

    async def _pass(self) -> None:
        self._is_urgent = self._repairs.files_suspect
        self._seen.clear()
        self._damaged_values.clear()
        known = self._repairs.damaged_groups()
        for inspections in (self._log.inspections, self._state.inspections):
            await self._check_allocation(inspections)
            position = b""
            while position < END:
                position = await self._check_records(inspections, position)
        if self._damaged_values and not self._seen and not self._environment.disk_full:
            await self._recount_values()
        self._repairs.take_reports()  # taken later, a report would keep the finding open, and start no pass
        self._conclude(known)
        if not self._wanted.is_set():
            self._repairs.files_suspect = False
        if not self._health.unrepaired():
            for store in (self._log, self._state):
                store.inspections.discard_damaged_file()
        self._health.scrub.protected = self._state.listed_to == END
        self._health.on_scrubbed()

    def _conclude(self, known: list[int]) -> None:
        """`known`: the groups that had damage when the pass began. An only copy's finding says what is left to heal."""
        self._repairs.found_intact([group for group in known if group not in self._seen])
        for group, replica in self._replicas.items():
            if group in self._seen and replica.is_only_voter:
                self._health.describe(group, self._seen[group].text())
            elif group not in self._seen and replica.state is not None and not replica.failed:
                replica.losses.end_all(replica.state)

    async def _recount_values(self) -> None:
        """Repair what belongs to no shard: the counts of shared values, and values that no record names."""
        logger.warning("%s has damaged counts or unused values; counting its shared values again", STATE_LAYOUT.file)
        self._environment.metrics.damaged_records += 1
        counted = asyncio.Event()
        self._state.recount_values(counted.set)
        await counted.wait()

    async def _check_allocation(self, inspections: Inspections) -> None:
        failed = False
        while True:
            with inspections.open() as inspection:
                steps = inspection.check_allocation(STEP_BYTES)
                try:
                    while await self._step(inspection, partial(_advance, steps)) and not inspection.lost:
                        pass
                except FileDamaged:
                    if failed and not inspection.lost:
                        raise
                    failed = not inspection.lost
                    continue
                if not inspection.lost:
                    return

    async def _check_records(self, inspections: Inspections, position: bytes) -> bytes:
        """Run one step, and return the position of the next."""
        step = position, STEP_BYTES, self._damaged_values
        with inspections.open() as inspection, suppress(FileDamaged):
            result = await self._step(inspection, partial(inspection.check_records, *step))
            if not (result.faults or inspection.lost):
                return await self._end_step(inspection, result)
        states = {group: replica.state for group, replica in self._replicas.items()}
        with inspections.open() as inspection:
            try:
                result = await self._step(inspection, partial(inspection.check_records, *step))
                heads = await self._step(inspection, partial(heads_of, result.faults, inspection.links))
            except FileDamaged:
                if inspection.lost:
                    return position
                raise
            if inspection.lost:
                return position
            replicas = {
                group: replica
                for group, replica in self._replicas.items()
                if replica.state is not None and replica.state is states.get(group)
            }
            result.note_values(self._damaged_values)
            for key, head in heads.items():
                self._report(inspection, key, head, result.faults[key], replicas)
            return await self._end_step(inspection, result)

    async def _end_step(self, inspection: Inspection, result: Audited) -> bytes:
        inspection.close()
        state = self._state
        if inspection.layout is STATE_LAYOUT and state.listed_to < END and not self._environment.disk_full:
            end = END if result.end > STATE_LAYOUT.commit_key else result.end[:BOUND_BYTES_MAX]
            listed = asyncio.Event()
            state.extend_inventory(end, listed.set)
            await listed.wait()
        return result.end

    async def _step[T](self, inspection: Inspection, work: Callable[[], T]) -> T:
        """Do the work off the loop, then pause for as long as the rate requires."""
        if self._repairs.files_suspect and not self._is_urgent:
            raise _Interrupted
        loop, before = asyncio.get_running_loop(), inspection.read_bytes
        began = loop.time()
        result = await asyncio.to_thread(work) if inspection.reads_disk else work()
        worked, read_bytes = loop.time() - began, inspection.read_bytes - before
        self._health.scrubbed_bytes += read_bytes
        rate = self._environment.config.scrub_bytes_per_second
        if self._is_urgent or not self._health.scrub.protected:
            rate *= URGENT_RATE_FACTOR
        await asyncio.sleep(max(read_bytes / rate - worked, worked))
        return result

    def _report(
        self, inspection: Inspection, key: bytes, head: bytes, how: str, replicas: Mapping[int, Replica]
    ) -> None:
        """A record that no replica needs is garbage, which is deleted before its key is used again."""
        error = inspection.layout.differs(key, how)
        is_new = False
        if inspection.layout is LOG_LAYOUT:
            group, _, index = parse_log_key(key)
            replica = replicas.get(group)
            if replica is not None and replica.log.first_index() <= index <= replica.log.last_index():
                is_new = self._repairs.report_entry(replica, index, error)
            else:
                self._log.journaled.store_now()
        elif not key.startswith((COUNTS, VALUE)):  # the records that name a value are reported instead
            for replica in replicas.values():
                if _needs(replica, head):
                    self._seen.setdefault(replica.group, DamagedNames()).add(head)
                    is_new |= self._repairs.report(replica, error)
        if is_new:
            self._environment.metrics.damaged_records += 1
            if not self._is_urgent:
                self.suspect()


def _needs(replica: Replica, stored: bytes) -> bool:
    state = replica.state
    assert state is not None and not stored.startswith(LONG)
    if stored.startswith(SESSION):
        return shard_of(stored) == replica.group
    key = stored.removeprefix(DATA)
    if key.startswith(HISTORY):
        return in_ranges(key, block_ranges(state.image().history))
    return state.descriptor.covers(without_plane(key))


def _advance(steps: Iterator[None]) -> bool:
    return next(steps, False) is None


def _transaction(inspections: Inspections) -> int:
    with inspections.open() as inspection:
        return inspection.transaction

"""Starts the runs of the schedules that are stored in the keyspace: see kvstore.runs.schedules.

Their `fire` keys reach a worker as the keys of due runs do, through heads and a dispatcher. It therefore has no timer
and reads nothing for a schedule that is not due. Of the ticks that have passed, only the latest starts a run.

Invariant: only a worker that serves the workflow handles a tick, so no runs pile up while none does.
Invariant: a `fire` key is only a reminder. What happens follows from the record, and is conditional on it.
"""

from contextlib import suppress

from msgspec.structs import replace

from kvstore.client import Client, Delete, Invalid
from kvstore.recipes.bridge import wait_for_correction
from kvstore.runs import keys, schedule_control, schedules
from kvstore.runs.errors import UnreadableRecord
from kvstore.runs.options import StartOptions
from kvstore.runs.records import Run
from kvstore.runs.schedules import CORRECTION_APPLIED, RECORDS, ScheduleKeys, StoredSchedule
from kvstore.runs.store import scan
from kvstore.runs.ticks import tick_run
from kvstore.runs.transitions import Transition, create
from kvstore.workflows import origins
from kvstore.workflows.definitions import Catalog
from kvstore.workflows.dispatching.cron import commit_tick, note_skipped, unfinished
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.engine.continuation import next_version
from kvstore.workflows.errors import CodecError
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.worker_tasks import now_ms


class Schedules:
    def __init__(self, kv: Client, catalog: Catalog, metrics: WorkerMetrics, payloads: Payloads) -> None:
        self._kv = kv
        self._catalog = catalog
        self._metrics = metrics
        self._payloads = payloads

    async def fire(self, due: Due) -> None:
        """If another change comes first, that one writes the next `fire` key."""
        kv = self._kv
        old, guard = await schedule_control.read(kv, due.run_id)
        if old is None or schedules.fire_key(old) != due.key:
            if await kv.get_record(due.key):  # usually another worker was faster, and has deleted it
                await kv.txn([guard], [Delete(0, due.key)])
            return
        now = max(due.time, now_ms(kv))  # the clock may have stepped back since the key became due
        tick = schedules.due_tick(old, now, kv.time_corrections)
        new = schedules.handled(old, now, kv.time_corrections)

        def advance(to: StoredSchedule) -> Transition:
            return Transition([guard], schedules.move(old, to))

        if tick is None:
            await kv.txn(*advance(new))
        elif old.definition.overlap == "skip" and (busy := await unfinished(kv, old.run_id(old.last_tick))):
            if (await kv.txn(*advance(replace(new, skipped=old.skipped + 1)))).failed is None:
                note_skipped(self._metrics, old.run_id(tick), busy, self._catalog[old.definition.workflow])
        else:
            if (arguments := await kv.get(ScheduleKeys(old.name).input)) is not None:
                run = scheduled_run(old, tick, arguments, self._catalog, self._payloads, now=now_ms(kv))
                start = create(run, arguments)
                await commit_tick(kv, self._metrics, advance(replace(new, last_tick=tick)), start, tick)
            elif (await kv.txn([guard], [])).failed is None:  # otherwise the schedule has just been deleted
                raise UnreadableRecord("the schedule's input is missing: create the schedule again")

    async def follow_corrections(self) -> None:
        """A correction of the store's time shifts the real time at which each `fire` key is due, so move them all.

        Invariant: it does not poll. A simulation skips time only while no timer is near.
        """
        applied = 0
        while True:
            await wait_for_correction(self._kv, applied)
            stamp = self._kv.time_corrections.last.stamp
            if await self._kv.get(CORRECTION_APPLIED) != b"%d" % stamp:
                async for item in scan(self._kv, RECORDS, keys_only=True):
                    with suppress(Invalid):  # `fire` reports an unusable schedule
                        await self._plan_again(keys.last_id(item.key) or "")
                await self._kv.put(CORRECTION_APPLIED, b"%d" % stamp)
            applied = stamp

    async def _plan_again(self, name: str) -> None:
        while True:
            old, guard = await schedule_control.read(self._kv, name)
            if old is None or (new := schedules.planned(old, self._kv.time_corrections)) == old:
                return
            if (await self._kv.txn([guard], schedules.move(old, new))).failed is None:
                return


def scheduled_run(
    schedule: StoredSchedule, tick: int, arguments: bytes, catalog: Catalog, payloads: Payloads, *, now: int
) -> Run:
    """The run that a tick starts. It gets the highest version that accepts the arguments."""
    definition = schedule.definition
    versions = catalog[definition.workflow]
    version = max(versions)  # if none can read the arguments, the run shows why
    if len(versions) > 1:
        with suppress(CodecError):
            accepting = next_version(versions, -1, arguments, payloads.reading(noted=definition.noted))
            version = accepting if accepting in versions else version
    run = tick_run(schedule.run_id(tick), definition.workflow, version, schedule.seed, tick, now=now)
    run = origins.noted_in(replace(run, noted=definition.noted), definition.origin)
    if not all(origins.clash(one.name, one.version, one.origin, definition.origin) for one in versions.values()):
        run = origins.moved_to(run, versions[version].origin)
    run = replace(run, pinned=definition.pinned)
    return StartOptions(definition.priority, None, definition.tags).apply(run)

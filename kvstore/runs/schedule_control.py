"""Creates, reads, pauses, resumes and deletes the schedules of schedules.py.

Invariant: each write is conditional on the record from which it was planned, as a tick's is. No tick therefore starts a
           run after a pause or a deletion has returned, nor with arguments that an update has replaced.
Invariant: every call can be repeated after an unknown outcome.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from msgspec.structs import asdict, replace

from kvstore.base.errors import Invalid, TooLarge, Unavailable
from kvstore.base.time_corrections import Corrections
from kvstore.operations import Compare, Delete, Put
from kvstore.runs import envelope, keys, queries
from kvstore.runs.control import ATTEMPTS_MAX
from kvstore.runs.errors import ScheduleNotFound, UnreadableRecord
from kvstore.runs.limits import LIST_SCHEDULES_MAX, PAYLOAD_BYTES_MAX
from kvstore.runs.records import decode, try_decode
from kvstore.runs.schedules import RECORDS, Definition, ScheduleKeys, StoredSchedule, fire_key, handled, move, redefined
from kvstore.runs.store import Store
from kvstore.runs.transitions import unchanged
from kvstore.runs.views import ScheduleDetail, ScheduleInfo, SchedulePage, seconds, value_of


class Read(NamedTuple):
    schedule: StoredSchedule | None
    guard: Compare  # that the record is still the same, or still absent


async def read(store: Store, name: str) -> Read:
    """Raises UnreadableRecord."""
    key = ScheduleKeys(name).record
    found = await store.get_record(key)
    schedule = decode(StoredSchedule, found.value) if found else None
    if schedule and schedule.name != name:
        raise UnreadableRecord(f"the record of schedule {name!r} has another name")
    return Read(schedule, unchanged(key, found))


async def put(
    store: Store, name: str, definition: Definition, arguments: bytes, *, seed: str, now: int
) -> tuple[ScheduleInfo, bool]:
    """Create or update a schedule, and also return whether it is new. A paused one stays paused."""
    input_key, corrections = ScheduleKeys(name).input, store.time_corrections
    definition = definition.checked(corrections.real(now))
    if len(arguments) > PAYLOAD_BYTES_MAX:
        raise TooLarge(f"the input has {len(arguments)} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")
    for _ in _attempts(name):
        (old, guard), stored = await asyncio.gather(read(store, name), store.get_record(input_key))
        same_input = old is not None and stored is not None and stored.value == arguments
        if old is None:
            new = handled(StoredSchedule(name, definition, seed, now, now, now), now, corrections)
        else:
            new = old if same_input and old.definition == definition else redefined(old, definition, now, corrections)
        writes = [] if new is old else move(old, new)
        if not same_input:
            writes.append(Put(0, input_key, arguments))
        if (await store.txn([guard, unchanged(input_key, stored)], writes, [])).failed is None:
            break
    return _info(new, corrections), old is None


async def set_paused(store: Store, name: str, paused: bool, *, now: int) -> ScheduleInfo:
    """Raises ScheduleNotFound. The ticks between a pause and the resumption start no run."""
    for _ in _attempts(name):
        found, guard = await read(store, name)
        new = old = _existing(name, found)
        if old.paused == paused:
            break
        new = handled(replace(old, paused=paused, updated_at=now), now, store.time_corrections)
        if (await store.txn([guard], move(old, new), [])).failed is None:
            break
    return _info(new, store.time_corrections)


async def delete(store: Store, name: str) -> bool:
    """Return whether it existed. The `fire` key of an unreadable record remains until a worker finds it due."""
    own = ScheduleKeys(name)
    for _ in _attempts(name):
        if (found := await store.get_record(own.record)) is None:
            return False
        old = try_decode(StoredSchedule, found.value)
        doomed = (own.record, own.input, fire_key(old) if old and old.name == name else None)
        done = await store.txn([unchanged(own.record, found)], [Delete(0, key) for key in doomed if key], [])
        if done.failed is None:
            break
    return True


async def describe(store: Store, name: str, *, decode: Callable[[bytes | None], Any] = value_of) -> ScheduleDetail:
    """Raises ScheduleNotFound."""
    input_key = ScheduleKeys(name).input
    (found, _), arguments = await asyncio.gather(read(store, name), store.get_record(input_key))
    info = _info(_existing(name, found), store.time_corrections)
    return ScheduleDetail(**asdict(info), args=decode(envelope.from_input(arguments.value)) if arguments else None)


async def list_page(store: Store, *, prefix: str = "", limit: int = 100, cursor: str | None = None) -> SchedulePage:
    """One page in order of name, which may be short or empty. Foreign and damaged keys are skipped."""
    if type(limit) is not int or not 0 < limit <= LIST_SCHEDULES_MAX:
        raise Invalid(f"a page must have 1 to {LIST_SCHEDULES_MAX} schedules")
    first = RECORDS if prefix == "" else RECORDS + keys.escape_name(prefix, "name prefix")
    start = first if cursor is None else queries.parse_cursor(cursor)
    if not start.startswith(first):
        raise Invalid("the cursor belongs to another list: pass the previous page's cursor, with the same prefix")
    page = await store.scan_page(start=start, end=keys.prefix_end(first), limit=limit, reverse=False)
    infos = [
        _info(schedule, store.time_corrections)
        for item in page.items
        if (schedule := try_decode(StoredSchedule, item.value))
        and schedule.name == keys.unescape(item.key.removeprefix(RECORDS))
    ]
    return SchedulePage(infos, queries.cursor_of(page.cursor) if page.cursor else None)


def _info(schedule: StoredSchedule, corrections: Corrections) -> ScheduleInfo:
    definition = schedule.definition
    return ScheduleInfo(
        name=schedule.name,
        workflow=definition.workflow,
        cron=definition.written or definition.cron,
        timezone=definition.timezone,
        overlap=definition.overlap,
        priority=definition.priority,
        tags=definition.tags,
        paused=schedule.paused,
        created_at=corrections.real(schedule.created_at) / 1000,
        updated_at=corrections.real(schedule.updated_at) / 1000,
        next_tick=seconds(schedule.due_at, corrections),
        last_tick=float(schedule.last_tick) if schedule.last_tick else None,
        last_run=schedule.run_id(schedule.last_tick) if schedule.last_tick else None,
        skipped=schedule.skipped,
    )


def _existing(name: str, schedule: StoredSchedule | None) -> StoredSchedule:
    if schedule is None:
        raise ScheduleNotFound(f"schedule {name!r} does not exist")
    return schedule


def _attempts(name: str) -> Iterator[int]:
    yield from range(ATTEMPTS_MAX)
    raise Unavailable(f"schedule {name!r} changed during each of {ATTEMPTS_MAX} attempts to update it")

"""The record of a schedule that was made at run time, and the writes that change it. These functions perform no I/O.

workflows/cron/schedule/NAME            StoredSchedule
workflows/schedule-input/NAME           payload: the arguments of its runs
workflows/PP/fire/WORKFLOW/TIME/NAME    empty; the schedule has a tick at TIME. A paused schedule has no such key
workflows/cron/correction/applied       the stamp of the last time correction that all `fire` keys follow

A full quota lets the record and the `fire` key pass, and refuses the input: a schedule can be paused but not created.

Invariant: the `fire` key follows from the record. `move` writes both, and the input changes only together with them.
Invariant: a tick starts at most one run, because the run is created in the transaction that advances `handled_at`.
Invariant: `handled_at` never decreases, except once for each correction of the store's time: see `_corrected`.
"""

import zlib
from typing import Literal, get_args

from msgspec import field
from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.base.time_corrections import Corrections
from kvstore.operations import Delete, Put, TxnOperation
from kvstore.runs import keys
from kvstore.runs.limits import CRON_CHARACTERS_MAX
from kvstore.runs.records import Record, Time, encode
from kvstore.runs.ticks import Schedule, portable_zones, tick_id

RECORDS = keys.ROOT + b"cron/schedule/"  # the cursor of a workflow's own cron is `cron/NAME`, without a further slash
INPUTS = keys.ROOT + b"schedule-input/"
CORRECTION_APPLIED = keys.ROOT + b"cron/correction/applied"

Overlap = Literal["allow", "skip"]


class Definition(Record, frozen=True):
    """What the caller chooses, besides the name and the arguments."""

    workflow: str
    cron: str
    timezone: str = "UTC"
    overlap: Overlap = "allow"
    priority: int = 0
    tags: dict[str, str] = field(default_factory=dict)
    origin: tuple[str, ...] = ()  # see kvstore.workflows.origins
    noted: bool = False
    written: str = ""  # the caller's expression, if `cron` is its classic form
    pinned: bool = False  # see Run

    def ticks(self) -> Schedule:
        """Raises Invalid, also if this machine lacks the time zone."""
        for what, text in (("cron expression", self.cron), ("time zone", self.timezone)):
            if not isinstance(text, str) or len(text) > CRON_CHARACTERS_MAX:
                raise Invalid(f"a {what} must be text of at most {CRON_CHARACTERS_MAX} characters, not {text!r:.60}")
        try:
            return Schedule(self.cron, self.timezone)
        except ValueError as error:
            raise Invalid(str(error)) from None

    def checked(self, now: int) -> Definition:
        """As it is stored, which every worker can read. Raises Invalid. `StartOptions` checks the priority and tags."""
        keys.escape_name(self.workflow)
        if self.overlap not in get_args(Overlap):
            raise Invalid(f'overlap must be "allow" or "skip", not {self.overlap!r:.60}')
        if (ticks := self.ticks()).after(now // 1000) is None:
            raise Invalid(f"the cron expression {self.cron!r} matches no future time")
        if self.timezone not in portable_zones():
            raise Invalid(f"only some machines know the time zone {self.timezone!r}: use a name such as 'Europe/Paris'")
        written = "" if ticks.expression == self.cron else self.cron
        return replace(self, cron=ticks.expression, written=written, pinned=bool(self.origin))


class StoredSchedule(Record, frozen=True):
    name: str
    definition: Definition
    seed: str  # random: see `ticks.tick_run`
    created_at: Time
    updated_at: Time  # by a caller, not by a tick
    handled_at: Time  # the ticks up to here have started a run, or never will, except `owed`
    due_at: Time | None = None  # of the next tick
    paused: bool = False
    corrected: int = 0  # the stamp of the last correction that a writer knew
    owed: int = 0  # a tick that was due when the times were edited, and that the new times have too
    last_tick: int = 0  # that started a run. Ticks are real times in seconds
    skipped: int = 0  # ticks that came while the last run was unfinished

    def run_id(self, tick: int) -> str:
        """The prefix keeps these ids apart from those of a workflow that has the same name and its own cron."""
        return tick_id(f"schedule:{self.name}", tick)


class ScheduleKeys:
    """The keys of one schedule. Raises Invalid for an unusable name."""

    def __init__(self, name: str) -> None:
        self._name = keys.escape_name(name, "schedule name")
        if name in (".", ".."):
            raise Invalid(f"{name!r} cannot be a schedule name, because a URL cannot contain it as a path segment")
        self.record = RECORDS + self._name
        self.input = INPUTS + self._name

    def fire(self, workflow: str, time: int) -> bytes:
        partition = zlib.crc32(self._name) % keys.PARTITIONS
        return keys.fire_prefix(partition, workflow) + keys.stamp(time) + b"/" + self._name


def fire_key(schedule: StoredSchedule | None) -> bytes | None:
    if schedule is None or schedule.due_at is None:
        return None
    return ScheduleKeys(schedule.name).fire(schedule.definition.workflow, schedule.due_at)


def move(old: StoredSchedule | None, new: StoredSchedule) -> list[TxnOperation]:
    """It also rewrites a `fire` key that stays, so that a worker whose tick lost to this change gets the key again."""
    before, after = fire_key(old), fire_key(new)
    writes: list[TxnOperation] = [Put(0, ScheduleKeys(new.name).record, encode(new))]
    if after:
        writes.append(Put(0, after, b""))
    if before and before != after:
        writes.append(Delete(0, before))
    return writes


def planned(schedule: StoredSchedule, corrections: Corrections) -> StoredSchedule:
    """With the `due_at` that follows from the other fields."""
    schedule = _corrected(schedule, corrections)
    if schedule.paused:
        return replace(schedule, due_at=None, owed=0)
    handled = corrections.real(schedule.handled_at)
    tick = schedule.owed or schedule.definition.ticks().after(handled // 1000)
    if tick is None:
        return replace(schedule, due_at=None)
    # The second term keeps a worker from finding the key due again at once, whichever corrections it knows.
    due_at = max(tick * 1000 + corrections.last.offset_ms, 0 if schedule.owed else schedule.handled_at + 1)
    return replace(schedule, due_at=due_at)


def handled(schedule: StoredSchedule, now: int, corrections: Corrections, *, owed: int = 0) -> StoredSchedule:
    """With no ticks left up to `now`, except `owed`."""
    schedule = _corrected(schedule, corrections)
    return planned(replace(schedule, handled_at=max(schedule.handled_at, now), owed=owed), corrections)


def due_tick(schedule: StoredSchedule, now: int, corrections: Corrections) -> int | None:
    """The latest tick up to `now` that has not been handled."""
    if schedule.paused:
        return None
    schedule = _corrected(schedule, corrections)
    since, until = corrections.real(schedule.handled_at) // 1000, corrections.real(now) // 1000
    return schedule.definition.ticks().latest(since, until) or schedule.owed or None


def redefined(old: StoredSchedule, definition: Definition, now: int, corrections: Corrections) -> StoredSchedule:
    """Invariant: an edit starts no tick from before it, except one that was due and that the new times have too."""
    new = replace(old, definition=definition, updated_at=now)
    try:
        tick = due_tick(old, now, corrections)
    except Invalid:  # the edit replaces a time zone that no longer exists
        tick = None
    return handled(new, now, corrections, owed=tick if tick and definition.ticks().has(tick) else 0)


def _corrected(schedule: StoredSchedule, corrections: Corrections) -> StoredSchedule:
    """Wrong clocks may have dated a tick within the correction's lead, and the real ticks there would be lost."""
    last = corrections.last
    if schedule.corrected >= last.stamp:
        return schedule
    if schedule.handled_at <= last.stamp:  # a later time is that of a writer that had not heard of the correction yet
        schedule = replace(schedule, handled_at=min(schedule.handled_at, last.stamp - last.lead_ms))
    return replace(schedule, corrected=last.stamp)

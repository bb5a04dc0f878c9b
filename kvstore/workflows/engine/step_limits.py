"""Applies the concurrency and rate limits of steps, across all workers. See kvstore.runs.keys for the keys.

An attempt takes its permit just before it starts. A run that gets none joins the step's line, and is suspended. The
line only decides who may ask: a woken run has to ask again, and each waiting run also has a timer. A woken run keeps
its place for a moment, after which it no longer holds the others up.

Invariant: whatever takes a permit or joins the line requires the `turn` key that it read first, and whatever takes or
           returns a permit rewrites it. No limit is exceeded, and no run joins the line past a returned permit.
Invariant: a start is recorded for a time just ahead. If the commit takes longer than that, the attempt asks again.
Invariant: a slot is attached to its worker's lease, so a dead worker holds none.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from kvstore.client import Client, Compare, Delete, Item, Lease, LeasedPut, Put, TimedPut
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.tasks import spawn
from kvstore.runs.gate_review import compacted
from kvstore.runs.gates import GateState, may_wait_for_step
from kvstore.runs.keys import StepKeys, last_id
from kvstore.runs.records import Limit, Record, Run, Time, encode, try_decode
from kvstore.runs.store import delete_unchanged, find_readable
from kvstore.runs.transitions import Transition, unchanged, wake
from kvstore.workflows.worker_tasks import now_ms

LINE_KEYS = 64  # that one look at the line reads
FIRST_RECHECK_MS = 2_000  # the timer of the first run in line: a dead worker's slots end without a wake-up
RECHECK_MS_MIN = 30_000  # the timers of the others
RECHECK_MS_MAX = 3_600_000
PLACE_MS = 2 * RECHECK_MS_MAX  # nobody looks at the line of a step that has lost its limits
WOKEN_MS = 1_500  # for a woken run to ask again
WAKE_PAUSE_SECONDS = 0.01


class Place(Record, frozen=True):
    """A run in a step's line."""

    first: bool = False  # it has a timer for the next permit
    woken_at: Time | None = None


class _View(NamedTuple):
    turn: Compare
    starts: list[tuple[int, int]]  # within the period
    line: list[tuple[Item, Place]]  # its first runs
    overdue: list[Item]  # woken runs that have not asked again
    free: int  # permits
    free_at: int | None  # when the rate limit allows another start, if it allows none now


class StepLimits:
    """One worker's side of the limits, under one lease."""

    def __init__(self, kv: Client, lease: Lease, retrier: Retrier) -> None:
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._closed = False
        self._commit_ms = 0.0  # how long recent permits took at most
        self._kv = kv
        self._lease = lease
        self._retrier = retrier
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # against conflicts with itself
        self._waking: dict[str, asyncio.Event] = {}  # by step: set when its line needs another look
        self._expecting: set[str] = set()  # the steps for which runs are about to ask

    async def take(self, step: str, limit: Limit, run: Run, since: int, attempt: str) -> int | None:
        """None if the attempt may start, and otherwise the time at which to ask again. It can be repeated.

        `since` is when the run began to wait, and gives it its place. `attempt` is unique to this request. Call
        `give_back` after the attempt, and also if this call is interrupted.
        """
        keys = StepKeys(step)
        slot, place = keys.slot(attempt), keys.place(run.priority, since, run.id)
        missed = None  # the start that an earlier round recorded
        async with self._locks[step]:
            while True:
                view, now = await self._look(keys, limit, slot, missed), now_ms(self._kv)
                ahead, start = sum(item.key < place for item, _ in view.line), now + math.ceil(2 * self._commit_ms) + 2
                if granted := ahead < min(view.free, LINE_KEYS):
                    then: list[Put | Delete] = [Put(0, keys.turn, b""), Delete(0, place)]
                    if limit.concurrency:
                        then.append(LeasedPut(0, slot, b"", self._lease.id))
                    if limit.starts:
                        state = GateState(compacted(sorted([*view.starts, (start, 1)])), limit.period)
                        then.append(Put(0, keys.starts, encode(state)))
                else:  # an earlier round or request may have taken the slot
                    then = [TimedPut(0, place, encode(Place(first=not ahead)), PLACE_MS), Delete(0, slot)]
                if (await self._kv.txn([view.turn], then)).failed is not None:
                    continue
                if not (granted and limit.starts):
                    break
                done = now_ms(self._kv)
                self._commit_ms = max(done - now, self._commit_ms / 2)
                if done < start:
                    break
                missed = start
        if (view.line or view.overdue) and (view.free > granted or (granted and limit.starts)):
            self._wake_soon(step, limit)
        if granted:
            return None
        if not ahead:
            return min(view.free_at or now + FIRST_RECHECK_MS, now + RECHECK_MS_MIN)  # the limit may change
        age = now - since if ahead == LINE_KEYS else 0
        return now + math.ceil(min(max(age, RECHECK_MS_MIN), RECHECK_MS_MAX) * self._kv.random.uniform(0.75, 1))

    def give_back(self, step: str, limit: Limit, attempt: str) -> None:
        """It continues in the background, since the attempt may have been cancelled."""
        keys = StepKeys(step)

        async def release() -> None:
            await self._kv.txn([], [Delete(0, keys.slot(attempt)), Put(0, keys.turn, b"")])
            self._wake_soon(step, limit)

        if limit.concurrency:
            self._start(partial(self._retrier.until_done, "free the slot of a step", release))

    def leave(self, step: str, limit: Limit, run: Run, since: int) -> None:
        """The run no longer waits for the step. It may have had the only timer for the next permit."""

        async def vacate() -> None:
            async with self._locks[step]:  # the run may be about to ask for another call
                await self._kv.delete(StepKeys(step).place(run.priority, since, run.id))
            self._wake_soon(step, limit)

        self._start(partial(self._retrier.until_done, "leave the line of a step", vacate))

    def close(self) -> None:
        """The end of the lease frees the remaining slots."""
        self._closed = True
        for task in self._tasks:
            task.cancel()

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if not self._closed:
            self._tasks[task := spawn(work())] = None
            task.add_done_callback(self._tasks.pop)

    async def _look(self, keys: StepKeys, limit: Limit, own_slot: bytes = b"", own_start: int | None = None) -> _View:
        """What the asking attempt already has does not count."""
        turn = await self._kv.get_record(keys.turn)
        state, slots, line = await asyncio.gather(
            self._kv.get(keys.starts),
            self._scan(keys.slots, limit.concurrency and limit.concurrency + 1),
            self._scan(keys.line, LINE_KEYS),
        )
        now, stored = now_ms(self._kv), try_decode(GateState, state or b"") or GateState()
        starts = [entry for entry in stored.starts if entry[0] + limit.period > now]
        if (own_start, 1) in starts:
            del starts[starts.index((own_start or 0, 1))]
        slots = [item for item in slots if item.key != own_slot]
        allowed = limit.starts - sum(count for _, count in starts) if limit.starts else LINE_KEYS
        free = max(min(allowed, limit.concurrency - len(slots) if limit.concurrency else allowed), 0)
        free_at = starts[0][0] + limit.period if allowed <= 0 else None
        places = [(item, try_decode(Place, item.value) or Place()) for item in line]
        overdue = [item for item, one in places if one.woken_at is not None and abs(now - one.woken_at) > WOKEN_MS]
        waiting = [(item, one) for item, one in places if item not in overdue]
        return _View(unchanged(keys.turn, turn), starts, waiting, overdue, free, free_at)

    async def _scan(self, prefix: bytes, limit: int) -> list[Item]:
        return [item async for item in self._kv.scan(prefix=prefix, limit=limit, consistent=False)] if limit else []

    def _wake_soon(self, step: str, limit: Limit) -> None:
        """One task looks after each line, until every run that it has woken has asked again or is overdue."""

        async def serve() -> None:
            try:
                while True:
                    await self._retrier.until_done("wake runs that wait for a step", partial(self._wake, step, limit))
                    await asyncio.sleep(WAKE_PAUSE_SECONDS)
                    if not changed.is_set() and step not in self._expecting:
                        return
                    with suppress(TimeoutError):
                        await asyncio.wait_for(changed.wait(), WOKEN_MS / 1000)
            finally:
                del self._waking[step]

        if (known := self._waking.get(step)) is not None:
            known.set()
        else:
            self._waking[step] = changed = asyncio.Event()
            self._start(serve)

    async def _wake(self, step: str, limit: Limit) -> None:
        """Wake a run for each free permit. If only time can free one, the first run in line must set its timer."""
        self._waking[step].clear()
        view = await self._look(StepKeys(step), limit)
        await asyncio.gather(*(delete_unchanged(self._kv, item) for item in view.overdue))
        front = view.line[: view.free or int(view.free_at is not None)]
        waking = (
            self._wake_one(step, item, needed=bool(view.free) or not place.first)
            for item, place in front
            if place.woken_at is None
        )
        if not all(await asyncio.gather(*waking)) or view.overdue:
            self._waking[step].set()
        expected = any(view.free or not place.first for _, place in front)
        (self._expecting.add if expected else self._expecting.discard)(step)

    async def _wake_one(self, step: str, place: Item, *, needed: bool) -> bool:
        """Returns False if the run has changed, or has left the line because it no longer waits."""
        stored, now = await find_readable(self._kv, last_id(place.key)), now_ms(self._kv)
        if stored is None or not may_wait_for_step(stored.run, step):
            await delete_unchanged(self._kv, place)
            return False
        marked = Transition(
            [unchanged(place.key, place)], [TimedPut(0, place.key, encode(Place(woken_at=now)), PLACE_MS)]
        )
        return not needed or (await self._kv.txn(*marked | wake(stored, now))).failed is None

"""Keeps the workflows of `jobs` over their limits, ends their runs in every way, and checks what they recorded.

Invariant: the checks of the log use neither the library's slots nor its times of admission.
"""

import asyncio
import itertools
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

import msgspec

from jepsen.saga.jobs import CONCURRENCY, LAST_ROUND, PREFIX, RATE, WORKFLOWS, Event, Job, append
from kvstore.client import Client, KVError
from kvstore.workflows import RunCancelled, RunFailed, RunNotFound, RunPaused, WorkflowError, Workflows

LIMITS = (("keyed", "a"), ("keyed", "b"), ("rated", "a"), ("overdue", "all"))
BACKLOG = 5  # unfinished runs per limit, beyond its concurrency
POLL_SECONDS = 0.4
CLOCK_SECONDS = 0.25  # how far two clients' estimates of the store's clock may differ
LIMIT_KEY = re.compile(rb"workflows/\d\d/(limit/|gate/|run/[^/]+/slot$)")
OUTCOMES = {  # by ending
    "completed": "0",
    "cancelled": "cancelled",
    "continued": str(LAST_ROUND),
    "failed": "FailRun",
    "retried": "0",
    "deleted": "deleted",
    "paused": "0",
    "cancelled early": "cancelled",
    "cancelled in cleanup": "cancelled",
    "cancelled by force": "cancelled",
    "child": "0",
    "deleted early": "deleted",
    "delayed": "0",
    "timed out": "TimeoutError",
}


class Jobs:
    """The client's timeout must outlast every fault: a failed request counts as a wrong outcome."""

    def __init__(self, kv: Client, rng: random.Random, *, stall_seconds: float) -> None:
        self._kv = kv
        self._runs = Workflows(kv)
        self._rng = rng
        self._stall_seconds = stall_seconds
        self._jobs: list[Job] = []
        self._earliest: dict[str, float] = {}  # when each job could first be admitted
        self.outcomes: dict[str, str] = {}
        self.peaks: dict[str, int] = {}

    async def submit(self, more: Callable[[], bool]) -> None:
        """Submit jobs until each ending has occurred and `more()` is false, and wait for them."""
        async with asyncio.TaskGroup() as tasks:
            for name, key in LIMITS:
                jobs = self._series(name, key, more)
                for _ in range(CONCURRENCY[name] + (1 if name == "overdue" else BACKLOG)):
                    tasks.create_task(self._submitter(jobs))

    def _series(self, name: str, key: str, more: Callable[[], bool]) -> Iterator[Job]:
        endings = [one for one in OUTCOMES if one != "timed out" and (one != "child" or name == "keyed")]
        if name == "overdue":
            endings = ["timed out"] * 3
        for number, ending in enumerate(itertools.cycle(endings)):
            if number >= len(endings) and not more():
                return
            yield Job(f"{name}-{key}-{number:06}", name, key, ending, self._rng.random() ** 2)

    async def _submitter(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self._jobs.append(job)
            try:
                async with asyncio.timeout(self._stall_seconds):
                    await self._start(job)
                    await self._interfere(job)
                async with asyncio.timeout(self._stall_seconds):  # a retried job queues a second time
                    self.outcomes[job.id] = await self._outcome(job)
            except TimeoutError:
                return
            except (KVError, WorkflowError) as error:
                self.outcomes[job.id] = f"abandoned after {error!r}"

    async def _start(self, job: Job) -> None:
        delay = self._rng.uniform(1, 3) if job.ending == "delayed" else None
        self._earliest[job.id] = self._kv.time() + (delay or 0)
        name, priority = "parent" if job.ending == "child" else job.workflow, self._rng.choice((0, 0, 0, 1))
        first_version = next(one for one in WORKFLOWS if one.name == name)
        by_name = job.ending == "probe" or (name != "overdue" and self._rng.random() < 0.5)  # gets the last version
        workflow = name if by_name else first_version
        await self._runs.start(workflow, job, id=job.id, priority=priority, delay=delay, tags={"limit": job.limit})

    async def _follow_wait(self, job: Job) -> None:
        """Each time that the run is seen at its limit narrows the time of its admission."""
        while True:
            asked, run = self._kv.time(), await self._runs.describe(job.id)
            if run.status != "pending":
                return
            if "limit" in (run.waiting_for or ""):
                self._earliest[job.id] = max(asked, self._earliest[job.id])
            await asyncio.sleep(POLL_SECONDS)

    async def _interfere(self, job: Job) -> None:
        if job.workflow == "rated" and not job.ending.endswith("early"):
            await self._follow_wait(job)
        if job.ending in ("cancelled", "deleted"):
            await self._runs.published(job.id, "round")
        elif job.ending in ("cancelled in cleanup", "cancelled by force"):
            await self._runs.published(job.id, "waiting")
        if job.ending == "cancelled by force":
            await self._runs.cancel(job.id)
            await self._runs.published(job.id, "handling")
        if job.ending.startswith(("cancelled", "deleted")):
            await asyncio.sleep(2 * self._rng.random() ** 3)
        if job.ending.startswith("cancelled"):
            await self._runs.cancel(job.id, force=job.ending == "cancelled by force")
        elif job.ending.startswith("deleted"):
            await self._kv.transact(lambda txn: append(txn, job, "withdraw"))
            await self._runs.delete(job.id, force=True)
        elif job.ending in ("retried", "paused"):
            with suppress(RunFailed if job.ending == "retried" else RunPaused):
                await self._runs.result(job.id)
            await self._kv.put(f"{PREFIX}repaired/{job.id}", "")
            await self._runs.retry(job.id)

    async def _outcome(self, job: Job) -> str:
        try:
            result = await self._runs.result(job.id)
        except RunNotFound:
            return "deleted"
        except RunCancelled:
            return "cancelled"
        except RunFailed as failed:
            return failed.error.type if failed.error else "failed"
        if job.ending != "child" and (published := await self._runs.published(job.id, "round")) != result:
            return f"{result}, but published {published}"
        return str(result)

    async def violations(self) -> list[str]:
        """Call it after `submit`, while a worker is running."""
        found = [
            f"outcome: {job.id} ({job.ending}) is {outcome}, expected {OUTCOMES[job.ending]}"
            for job in self._jobs
            if (outcome := self.outcomes.get(job.id, "unfinished")) != OUTCOMES[job.ending]
        ]
        for limit in (f"{name}/{key}" for name, key in LIMITS):
            listed = sorted(run.id for run in await self._runs.list(tags={"limit": limit}))
            kept = sorted(job.id for job in self._jobs if job.limit == limit and "deleted" not in job.ending)
            if listed != kept:
                found.append(f"tags: the list for {limit} differs in {sorted({*listed} ^ {*kept}) or 'duplicates'}")
        found += await self._leftovers()  # first, because new waiters make workers look for orphaned slots
        for leaks in await asyncio.gather(*(self._probe(*limit) for limit in LIMITS)):
            found += leaks
        for name, key in LIMITS:
            items = self._kv.scan(prefix=f"{PREFIX}log/{name}/{key}/")
            log = [msgspec.json.decode(item.value, type=Event) async for item in items]
            self.peaks[f"{name}/{key}"], excess = check_concurrency(log, CONCURRENCY[name])
            found += (
                excess + check_cancellations(log) + check_times(log, self._earliest, RATE if name == "rated" else None)
            )
        return found

    async def _probe(self, name: str, key: str) -> list[str]:
        """Every slot must be free: as many new runs as the limit allows must hold theirs at the same time."""
        probes = [Job(f"{name}-{key}-probe-{number}", name, key, "probe") for number in range(CONCURRENCY[name])]
        admitted = 0
        with suppress(TimeoutError, WorkflowError):
            async with asyncio.timeout(self._stall_seconds):
                for job in probes:
                    await self._start(job)
                for job in probes:
                    await self._runs.published(job.id, "round")
                    admitted += 1
                await asyncio.gather(*(self._runs.cancel(job.id) for job in probes))
                await asyncio.gather(*map(self._outcome, probes))
        return [] if admitted == len(probes) else [f"leak: {name}/{key} admitted {admitted} of {len(probes)} new runs"]

    async def _leftovers(self) -> list[str]:
        """Once all runs have ended and the rate limit's period has passed, the limits need no keys."""
        deadline = self._kv.time() + self._stall_seconds
        items = self._kv.scan(prefix="workflows/", keys_only=True)
        left = [item.key async for item in items if LIMIT_KEY.match(item.key)]
        while left and self._kv.time() < deadline:
            await asyncio.sleep(1)
            values = await self._kv.get_many(left, return_exceptions=True)  # an error keeps its key for the next round
            left = [key for key, value in zip(left, values, strict=True) if value is not None]
        return [f"leak: {key.decode()} remains" for key in left]


def check_concurrency(log: Iterable[Event], limit: int) -> tuple[int, list[str]]:
    """The most runs that were inside at once, and the violations."""
    inside: set[str] = set()
    withdrawn: set[str] = set()
    peak, found = 0, []
    for action, job, _ in map(msgspec.structs.astuple, log):
        if action == "withdraw":
            withdrawn.add(job)
        if action in ("leave", "withdraw"):
            inside.discard(job)
        elif action == "enter" and job not in withdrawn:
            inside.add(job)
            peak = max(peak, len(inside))
            if len(inside) > limit:
                found.append(f"concurrency: {job} entered as one of {sorted(inside)}, and the limit is {limit}")
    return peak, found


def check_cancellations(log: Iterable[Event]) -> list[str]:
    """A job that began its shielded steps finished them, compensated, and did nothing else."""
    actions: defaultdict[str, list[str]] = defaultdict(list)
    for event in log:
        actions[event.job].append(event.action)
    return [
        f"cancellation: {job} recorded {done}"
        for job, done in actions.items()
        if "debit" in done and done != ["enter", "debit", "credit", "leave"]
    ]


def check_times(log: Iterable[Event], earliest: dict[str, float], rate: tuple[int, float] | None) -> list[str]:
    """A run was admitted between its `earliest` time and its first entry. A crash can put the entry much later, so a
    period is charged only with the runs for which both times lie within it."""
    entered: dict[str, float] = {}
    for event in log:
        if event.action == "enter":
            entered.setdefault(event.job, event.time)
    found = [f"delay: {job} began early" for job, time in entered.items() if time < earliest[job] - CLOCK_SECONDS]
    if rate is None:
        return found
    spans = sorted((time, earliest[job]) for job, time in entered.items())
    for start in sorted(start for _, start in spans):
        for count, end in enumerate((end for end, begin in spans if begin >= start), 1):
            if count > rate[0] * ((max(end - start, 0) + CLOCK_SECONDS) // rate[1] + 1):
                return [*found, f"rate: {count} runs began in {end - start:.2f} s, and the limit is {rate}"]
    return found

"""Workflows with limits. Their transactional steps record, per limit, the order in which runs enter and leave.

Invariant: a run records `enter` after it was admitted and `leave` before it stops, so the log never overstates the
           number of admitted runs, whatever clocks do.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from kvstore.client import Transaction
from kvstore.workflows import (
    Cancelled,
    FailRun,
    compensate,
    continue_as_new,
    now,
    publish,
    shield,
    sleep,
    step,
    wait_signal,
    workflow,
)

PREFIX = "jobs/"
CONCURRENCY = {"keyed": 3, "overdue": 2, "rated": 3}
RATE = (4, 3.0)  # of `rated`
LAST_ROUND = 2


@dataclass(frozen=True)
class Job:
    id: str
    workflow: str
    key: str
    ending: str
    seconds: float = 0
    round: int = 0

    @property
    def limit(self) -> str:
        return f"{self.workflow}/{self.key}"


class Event(msgspec.Struct, array_like=True):
    # enter, leave, or withdraw: the run is about to be deleted, and cannot leave. debit and credit are shielded steps,
    # and overrun is one that follows a cancellation
    action: str
    job: str
    time: float = 0


async def append(txn: Transaction, job: Job, action: str, time: float = 0) -> None:
    position = int(await txn.get(length := f"{PREFIX}length/{job.limit}") or 0)
    txn.put(length, str(position + 1))
    txn.put(f"{PREFIX}log/{job.limit}/{position:08}", msgspec.json.encode(Event(action, job.id, time)))


record = step(transactional=True, name="record")(append)


@step
async def work(seconds: float) -> None:
    await asyncio.sleep(seconds)


@step(transactional=True, retries=0)
async def require_repair(txn: Transaction, job: Job) -> None:
    if await txn.get(f"{PREFIX}repaired/{job.id}") is None:
        raise (FailRun if job.ending == "retried" else LookupError)("not repaired")


@step(retries=0)
async def fail() -> None:
    raise ConnectionError("on purpose")


async def _replace_cancellation(job: Job) -> None:
    """Whenever the cancellation arrives, the shielded steps both run, and the job does not go on."""

    async def branch() -> None:
        try:
            await publish("waiting", True)
            await wait_signal("finish")
        finally:
            await fail()

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())
            with shield():
                await record(job, "debit")
                await work(job.seconds)
                await sleep(job.seconds)
                await record(job, "credit")
    await record(job, "overrun")


async def _outlast_cancellation() -> None:
    try:
        await publish("waiting", True)
        await wait_signal("finish")
    except Cancelled:
        await publish("handling", True)
        with shield():
            await wait_signal("finish")


async def perform(job: Job) -> int:
    if job.ending in ("retried", "paused"):
        await record(job, "enter", (await now()).timestamp())
        if job.ending == "retried":  # a failed run must be admitted again, and a paused one keeps its slot
            await record(job, "leave")
        await require_repair(job)
    compensate(record, job, "leave")
    await record(job, "enter", (await now()).timestamp())
    await publish("round", job.round)
    await work(job.seconds / 4)
    await sleep(job.seconds)
    if job.ending == "cancelled in cleanup":
        await _replace_cancellation(job)
    if job.ending == "cancelled by force":
        await _outlast_cancellation()
    if job.ending in ("cancelled", "cancelled early", "deleted", "deleted early", "timed out", "probe"):
        await wait_signal("finish")
    if job.ending == "failed":
        raise FailRun("on purpose")
    if job.ending == "continued" and job.round < LAST_ROUND:  # it keeps its slot
        await continue_as_new(replace(job, round=job.round + 1))
    await record(job, "leave")
    return job.round


@workflow(concurrency=CONCURRENCY["keyed"], limit_key=lambda job: job.key, on_error="pause")
async def keyed(job: Job) -> int:
    return await perform(job)


@workflow(concurrency=CONCURRENCY["rated"], rate_limit=RATE, limit_key=lambda job: job.key, on_error="pause")
async def rated(job: Job) -> int:
    return await perform(job)


@workflow(concurrency=CONCURRENCY["overdue"], timeout=4)
async def overdue(job: Job) -> int:
    return await perform(job)


@workflow(name="overdue", version=2, concurrency=CONCURRENCY["overdue"])
async def overdue_without_timeout(job: Job) -> int:
    return await perform(job)


@workflow
async def parent(job: Job) -> int:
    return await keyed(job)


WORKFLOWS = (keyed, rated, overdue, overdue_without_timeout, parent)

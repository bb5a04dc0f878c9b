"""Workflows that every release since 0.3 can run. Each waits for the signal "go" halfway.

`serve` takes one command from each line of its input, and prints the result as JSON.
"""

import asyncio
import enum
import json
import logging
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

import kvstore
from kvstore.client import Client
from kvstore.workflows import RunFailed, Worker, Workflows, compensate, patched, sleep, step, wait_signal, workflow


class Reason(enum.Enum):
    FRAUD = 2


class Declined(Exception):
    def __init__(self, reason):
        super().__init__("declined")
        self.reason = reason


class Invoice:
    cents = 1000


@dataclass
class Line:
    sku: str
    count: int


@step
def echo(value):
    return value


@step
def double(line: Line) -> Line:
    line.count *= 2
    return line


@step
def discount(invoice) -> None:
    invoice.cents -= 300


@step
def deadline() -> datetime:
    return datetime(2030, 1, 1, 23, tzinfo=timezone(timedelta(hours=-5)))


@step(retries=1, backoff=0)
def decline(typed: bool) -> None:
    raise Declined(Reason.FRAUD if typed else "fraud")


@step(retries=0)
def look_up() -> None:
    raise ExceptionGroup("all", [KeyError("sku")])


@step(transactional=True)
async def count(txn, key: str) -> int:
    txn.put(key, str(value := int(await txn.get(key) or 0) + 1))
    return value


async def reason_of(typed):
    try:
        await decline(typed)
    except Declined as error:
        return repr(error.reason)


@workflow
async def failing_child(key: str):
    compensate(count, key)
    await decline(False)


@workflow
async def typed_child(key: str):
    return await reason_of(True)


@workflow
async def ordinary(key: str):
    line = Line("a", 1)
    seen = [await count(key), (await double(line)).count, line.count, await reason_of(False), await patched("new")]
    seen += [await asyncio.gather(echo([1, 2]), echo({"a": None})), await asyncio.wait_for(echo(3), 600)]
    seen.append(await wait_signal("go"))
    await sleep(0.01)
    try:
        await failing_child(key)
    except RunFailed as error:
        seen.append(error.error.type)
    return [*seen, await asyncio.wait_for(count(key), 600)]


@workflow
async def typed_exception(key: str):
    seen = await reason_of(True)
    await wait_signal("go")
    return seen


@workflow
async def group(key: str):
    (error,) = await asyncio.gather(look_up(), return_exceptions=True)
    await wait_signal("go")
    return isinstance(error, ExceptionGroup)


@workflow
async def offset(key: str):
    day = (await deadline()).day
    await wait_signal("go")
    return day


@workflow
async def late_changes(key: str):
    await wait_signal("go")
    reason = await typed_child(key)
    await discount(invoice := Invoice())
    return [invoice.cents, reason, (await deadline()).day]


WORKFLOWS = [ordinary, typed_exception, group, offset, late_changes]

_ORDINARY = [1, 2, 1, "'fraud'", True, [[1, 2], {"a": None}], 3, "went", "Declined", 3]
_FRAUD = "<Reason.FRAUD: 2>"
RESULTS = {
    "ordinary": _ORDINARY,
    "typed_exception": _FRAUD,
    "group": True,
    "offset": 1,
    "late_changes": [1000, _FRAUD, 1],
}
RESULTS_OF_0_3 = RESULTS | {"typed_exception": "2", "group": False, "offset": 2, "late_changes": [700, "2", 2]}


async def perform(kv, command, batches, workflows=WORKFLOWS):
    """Applies the command to each workflow's run in each batch, and returns their states."""
    runs = Workflows(kv)
    ids = {f"{batch}-{one.name}": one for batch in batches for one in workflows}
    for run_id, one in ids.items():
        if command == "start":
            await runs.start(one, run_id, id=run_id)
        elif command == "signal":
            await runs.signal(run_id, "go", "went")
        elif command == "cancel":
            await runs.cancel(run_id)
    if command == "work":
        async with Worker(kv, [*workflows, failing_child, typed_child]):
            for run_id in ids:
                while not _at_rest(await runs.describe(run_id)):  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
    states = [await runs.describe(run_id) for run_id in ids]
    return {batch: {run.name: _state(run) for run in states if run.id == f"{batch}-{run.name}"} for batch in batches}


def _at_rest(run):
    return run.status not in ("pending", "running") and (run.status != "waiting" or "go" in run.waiting_for)


def _state(run):
    return run.result if run.status == "completed" else f"{run.status}: {run.error}"


async def serve(endpoints, workflows):
    logging.disable()
    print(kvstore.__version__, flush=True)
    async with Client(endpoints, timeout=30) as kv:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *batches = line.split()
            print(json.dumps(await perform(kv, command, batches, workflows)), flush=True)

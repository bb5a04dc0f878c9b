"""Random workflow code, and a driver that runs it against a journal in memory.

As a program, it prints the journals of that many seeds. The library of release 0.5.0 can run it too.
"""

import asyncio
import functools
import json
import random
import sys
from contextlib import suppress
from typing import NamedTuple

import msgspec

from kvstore.runs.records import Entry, Failure
from kvstore.runs.transitions import new_run
from kvstore.workflows import Cancelled, compensate, sleep, step, wait_signal
from kvstore.workflows.engine.replay import Replay
from kvstore.workflows.values import failures, payload

PORTABLE = ["group", "failing body", "timeout", "gather", "gather all", "finally", "failing finally", "except", "both"]
ORDINARY = [*PORTABLE, "wait_for"]  # which has another journal on Python 3.11
SHIELDED = [*ORDINARY, "shield"]
STUBBORN = [*SHIELDED, "stuck handler", "stuck shield", "catch"]

done, received = [], []


def recording(name):
    async def function():
        done.append(name)
        if name == "bad":
            raise ValueError(name)

    return step(function, name=name, retries=0)


work, bad, ship, refund, unlock = map(recording, ["work", "bad", "ship", "refund", "unlock"])


class Later:
    """Unlike a coroutine, it gives no warning if a cancelled task never gets to await it."""

    def __init__(self, *call):
        self.start = functools.partial(*call)

    def __await__(self):
        return self.start().__await__()


async def random_code(shapes, seed, depth=4, hurry=1):
    """It handles all of its own errors. Only STUBBORN code catches a cancellation or waits forever.

    With a `hurry` of 10, timeouts often expire during steps.
    """
    rng = random.Random(seed)
    first, second = (functools.partial(random_code, shapes, rng.random(), depth - 1, hurry) for _ in range(2))
    seconds = rng.randrange(100, 10_000) / hurry

    async def then_fail(code):
        try:
            await code()
        finally:
            await bad()

    async def stuck():
        await first()
        await wait_signal("never")

    match rng.choice(shapes if depth else ["sleep", "step"]):
        case "group":
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(then_fail(second) if rng.random() < 0.7 else second())
                    await (first() if rng.random() < 0.5 else asyncio.sleep(0, group.create_task(first())))
        case "failing body":
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(second())
                    await first()
                    raise KeyError
        case "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await stuck()
        case "wait_for":
            with suppress(TimeoutError):
                await asyncio.wait_for(Later(stuck), seconds)
        case "gather":
            await asyncio.gather(first(), Later(second))
        case "gather all":
            await asyncio.gather(first(), Later(then_fail, second), return_exceptions=True)
        case "finally":
            try:
                await first()
            finally:
                await second()
        case "failing finally":
            with suppress(ValueError):
                await then_fail(first)
        case "except":
            try:
                await bad()
            except ValueError:
                await first()
                await second()
        case "both":
            await first()
            await second()
        case "shield":
            from kvstore.workflows import shield  # older releases import this module too

            with shield():
                await first()
            await second()
        case "stuck shield":
            from kvstore.workflows import shield

            with shield():
                await stuck()
        case "stuck handler":
            try:
                await stuck()
            finally:
                await wait_signal("never")
        case "catch":
            while True:
                with suppress(Cancelled):
                    await stuck()
        case "sleep":
            await sleep(seconds)
        case "step":
            received.append(await work())


async def order(code):
    compensate(refund)
    try:
        await code()
    finally:
        await unlock()
    await ship()
    return b""


class Result(NamedTuple):
    status: str
    journal: dict[str, Entry]

    @property
    def names(self):
        return [entry.name or entry.kind for entry in self.journal.values() if entry.order]


def drive(code, *, cancel_after=None, journal=(), frozen=False, awaits=True):
    """Replay the journal, then end each call in the order of time. Call it through `outside_task`.

    The cancellation comes after that many outcomes, unless the code has come to its last `finally` by then. Without
    `awaits`, the entries are those of release 0.6, which gave cancelled steps up.
    """
    entries, due = dict(journal), {}
    replay = Replay(new_run("run", "order", nonce="n", now=0), dict(entries))
    replay.frozen = frozen
    now = max((entry.finished_at for entry in entries.values()), default=0)
    try:
        replay.start(functools.partial(order, code))
        while True:
            _journal_decisions(replay, entries)
            if replay.outcome is not None:
                return Result(replay.outcome.status, entries)
            calls = [call for call in replay.pending.values() if call.kind != "signal"]
            for call in calls:
                seconds = call.request if call.kind == "sleep" else 1 + replay.order * 37 % 900
                due.setdefault(call.position, now + int(1000 * seconds))
            ending = replay.returned or any(call.name in ("unlock", "ship") for call in calls)
            if replay.order == cancel_after and not ending:
                position, kind, name = "cancel", "cancel", ""
            elif not calls:
                return Result("hangs", entries)
            else:
                call = min(calls, key=lambda call: due[call.position])
                now, position, kind, name = max(now, due[call.position]), call.position, call.kind, call.name
            outcome = _FAILED if name == "bad" else {"status": "completed", "value": payload.encode(None)}
            if awaits and not frozen and hasattr(replay, "asked"):  # older releases import this module too
                asked = replay.pending.get(position) in replay.asked
                stopped = {"status": "cancelled"} if asked and replay.order % 3 == 0 else outcome
                outcome = stopped | {"awaits": True, "asked": asked}
            entry = Entry(
                position, kind, name, started_at=0, finished_at=now, order=replay.order + 1, rules=1, **outcome
            )
            entries[position] = entry
            replay.deliver(entry)
    finally:
        replay.discard()


_FAILED = {"status": "failed", "value": failures.store(ValueError("bad")), "error": Failure("ValueError", "bad")}


def _journal_decisions(replay, entries):
    if getattr(replay, "has_cancellation_rules", False):
        from kvstore.runs.rules import GUARD, cancellation_guard

        entries[GUARD] = cancellation_guard()
    if getattr(replay, "has_awaited", False):
        from kvstore.runs.rules import RELEASE, guard

        entries[RELEASE] = guard("test")
    while replay.decided:
        name, value = replay.decided.popleft()
        position = f"patch:{name}"
        entries[position] = Entry(position, "patch", name, "completed", 0, 0, value=payload.encode(value), rules=1)


def cancellations(shapes, seed, hurry=1, **options):
    """The code, and its results without a cancellation and with one at up to four points."""
    code = functools.partial(random_code, shapes, seed, hurry=hurry)
    plain = drive(code, **options)
    points = range(plain.names.index("unlock")) if "unlock" in plain.names else range(1)
    chosen = sorted({0, *random.Random(seed).sample(points, min(3, len(points)))})
    return code, [plain, *(drive(code, cancel_after=point, **options) for point in chosen)]


def outside_task(test):
    """Workflow code needs a running loop without a current task."""

    @functools.wraps(test)
    def wrapper(*args, **kwargs):
        loop = asyncio.new_event_loop()
        future = loop.create_future()

        def call():
            try:
                future.set_result(test(*args, **kwargs))
            except BaseException as error:
                future.set_exception(error)

        loop.call_soon(call)
        try:
            return loop.run_until_complete(future)
        finally:
            loop.close()

    return wrapper


@outside_task
def print_journals(seeds):
    for seed in range(seeds):
        for result in cancellations(ORDINARY, seed)[1]:
            print(json.dumps([seed, result.status, msgspec.msgpack.encode(result.journal).hex()]))


if __name__ == "__main__":
    print_journals(int(sys.argv[1]))

"""The execution of one run, with faults at every write."""

import asyncio
import dataclasses
import gc
import random
import weakref
from collections import Counter
from datetime import timedelta

import pytest

from kvstore.client import Timeout, Unavailable, transact
from kvstore.workflows import (
    Cancelled,
    RunFailed,
    compensate,
    current,
    now,
    patched,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import journal, replay
from tests.workflows.driver import driven

CRASH = ["crash after"]


@step
async def echo(value, seconds=0):
    await asyncio.sleep(seconds)
    return value


@step(transactional=True, retries=0)
async def append(txn, text):
    key = current().run_id
    txn.put(key, (await txn.get(key) or b"") + text.encode())


class Declined(Exception):
    def __init__(self, card, *, code):
        super().__init__(f"{card} was declined")
        self.code = code


@step(no_retry=Declined)
async def decline():
    raise Declined("visa", code=(5, 1))


@dataclasses.dataclass
class Point:
    x: int


@driven
async def test_three_steps_cost_three_transactions(driver):
    @workflow
    async def flow(x):
        return await echo(await echo(await echo(x)))

    assert await driver.complete(flow, 7) == 7
    assert driver.writes == 3


@pytest.mark.slow
@driven
async def test_faults_repeat_no_journalled_step_and_never_reach_the_code(driver):
    keys, caught = [], []

    @step
    async def charge():
        if driver.lost or "2" in await driver.journal(current().run_id):
            caught.append("repeated")
        keys.append(current().idempotency_key)

    @workflow
    async def flow():
        try:
            await append("a")
            await charge()
            await sleep(60)
        except (Exception, Cancelled) as error:
            caught.append(error)
        finally:
            await append("z")

    runs = 0
    for _ in driver.faults():
        runs += 1
        record = await driver.execute(await driver.start(flow), flow)
        assert (record.status, await driver.get(record.id), caught) == ("completed", b"az", [])
        assert len(set(keys)) == runs
    assert len(keys) > runs >= 30


@driven
async def test_branches_and_races_replay_in_journalled_order(driver):
    rng, traces = random.Random(1), []

    @step
    async def slow(value):
        await asyncio.sleep(rng.random() / 50)
        return value

    @workflow
    async def flow():
        traces.append(trace := [])
        limit = asyncio.Semaphore(2)

        async def branch(name):
            async with limit:
                trace.append(await slow(name))
            await append(name)
            trace.append(name.upper())

        await asyncio.gather(*map(branch, "abc"))
        done, rest = await asyncio.wait([asyncio.create_task(slow(x)) for x in "xyz"], return_when="FIRST_COMPLETED")
        trace.append(done.pop().result())
        rest.pop().cancel()
        trace.append(await rest.pop())
        await sleep(60)
        return trace

    orders = set()
    for _ in driver.faults(CRASH):
        traces.clear()
        result = await driver.complete(flow)
        assert len(traces) >= 2 and all(trace == result[: len(trace)] for trace in traces)
        assert (await driver.get(driver.claimed.id)).decode().upper() == "".join(filter(str.isupper, result))
        orders.add(tuple(result))
    assert len(orders) > 3


@driven
async def test_first_execution_sees_what_a_replay_sees(driver):
    views = []

    @step
    def typed(items) -> Point:
        items.append("changed")
        return Point(1)

    @workflow(strict=False)
    async def flow():
        items = []
        view = [await echo((1, Point(2))), await typed(items), items]
        try:
            await decline()
        except Declined as error:
            view += [type(error), str(error), error.code]
        views.append([*view, await now()])
        await sleep(60)

    for _ in driver.faults(CRASH):
        views.clear()
        await driver.complete(flow)
        assert views[0][:-1] == [(1, {"x": 2}), Point(1), [], Declined, "visa was declined", (5, 1)]
        assert views[0] == views[1]


@driven
async def test_delayed_commit_cannot_apply_after_its_retry(driver, monkeypatch):
    delayed, send = [], transact.send

    async def delay_first(submitter, txn, *args, **options):
        if not delayed:
            delayed.append(txn)
            raise Timeout
        assert (await driver.kv.txn(delayed[0].conditions, delayed[0].then)).failed is not None
        return await send(submitter, txn, *args, **options)

    @workflow
    async def flow():
        await append("a")

    monkeypatch.setattr(transact, "send", delay_first)
    await driver.complete(flow)
    assert await driver.get(driver.claimed.id) == b"a"


@driven
async def test_transactional_step_distinguishes_outages_from_its_own_failures(driver):
    outages = [Unavailable()] * 3

    @step(transactional=True, retries=0, timeout=0.1)
    async def write(txn, seconds, fail):
        txn.put("written", "")
        if outages:
            raise outages.pop()
        await asyncio.sleep(seconds)
        assert not fail

    @workflow
    async def flow():
        errors = await asyncio.gather(write(0, True), write(0.2, False), write(99, False), return_exceptions=True)
        return [type(error).__name__ for error in errors]

    assert await driver.complete(flow) == ["AssertionError", "TimeoutError", "TimeoutError"]
    assert await driver.get("written") is None


@driven
async def test_attempts_and_backoff_are_durable(driver):
    attempts = []

    @step(retries=2, backoff=100, timeout=0.01)
    async def hang():
        attempts.append((current().attempt, driver.time()))
        await asyncio.Future()

    @workflow
    async def flow():
        await hang()

    for _ in driver.faults(CRASH):
        attempts.clear()
        record = await driver.execute(await driver.start(flow), flow)
        assert (record.error.type, record.error.position) == ("TimeoutError", "1")
        numbers, times = zip(*attempts, strict=True)
        assert numbers == (1, 2, 3) and times[1] - times[0] >= 100 and times[2] - times[1] >= 200


@driven
async def test_sleep_holds_no_memory_and_does_not_end_early(driver):
    held = weakref.WeakSet()

    @workflow
    async def flow():
        held.add(local := asyncio.Event())
        began = await now()
        async with asyncio.TaskGroup() as group:
            group.create_task(sleep(timedelta(days=30)))
        local.set()
        return (await now() - began).days

    first = await driver.execute(await driver.start(flow), flow, timers=False)
    await driver.signal(first.id, "unrelated")
    assert (await driver.execute(first.id, flow, timers=False)).due_at == first.due_at
    gc.collect()
    assert not held
    await driver.execute(first.id, flow)
    assert await driver.result(first.id) == 30


@driven
async def test_signals_are_consumed_once_and_race_timers_by_arrival(driver):
    @workflow
    async def flow():
        values = []
        try:
            async with asyncio.timeout(100):
                await sleep(50)
                while True:
                    values.append(await wait_signal("n"))
        except TimeoutError:
            values.append("late")
        values.append(await wait_signal("n", timeout=0))
        with pytest.raises(TimeoutError):
            await wait_signal("n", timeout=5)
        return values

    for _ in driver.faults(["crash before", "crash after"]):
        record = await driver.execute(await driver.start(flow), flow, timers=False)
        for value in range(3):
            driver.skipped += 40
            await driver.signal(record.id, "n", value)
        await driver.execute(record.id, flow)
        assert await driver.result(record.id) == [0, 1, "late", 2]


@driven
async def test_children_return_fail_and_are_cancelled(driver):
    @workflow(on_error="fail")
    async def child(x: int) -> Point:
        return Point(6 // x)

    @workflow
    async def parent():
        abandoned = asyncio.create_task(child(1))
        point, error = await asyncio.gather(child(2), child(x=0), return_exceptions=True)
        assert isinstance(error, RunFailed) and not abandoned.done()
        abandoned.cancel()
        return point.x, error.error.type

    for _ in driver.faults(["crash after", "response lost"]):
        record = await driver.execute(await driver.start(parent), parent)
        entries = await driver.journal(record.id)
        for position in ("3.1", "2.1"):
            await driver.execute(entries[position].ref, child)
        await driver.execute(record.id, parent)
        assert await driver.result(record.id) == [3, "ZeroDivisionError"]
        assert (await driver.record(entries["1.1"].ref)).status == "cancelled"


@pytest.mark.parametrize(("cause", "error"), [("cancel", None), ("timeout", "TimeoutError"), ("failure", "Declined")])
@driven
async def test_steps_in_flight_end_before_cleanup_and_compensation(driver, cause, error):
    @step
    async def charge():
        if cause == "cancel":
            await driver.cancel(current().run_id)
        await asyncio.sleep(0.05)

    async def branch():
        try:
            await charge()
            compensate(append, "2")
            await wait_signal("never")
        except Cancelled:
            await append("1")
            raise

    @workflow(timeout=100)
    async def flow():
        compensate(append, "3")
        await asyncio.gather(branch(), decline() if cause == "failure" else sleep(999))

    for _ in driver.faults(CRASH):
        record = await driver.execute(await driver.start(flow), flow)
        assert (record.status, record.error and record.error.type) == ("failed" if error else "cancelled", error)
        assert await driver.get(record.id) == b"123"


@driven
async def test_run_timeout_interrupts_a_hung_step_that_allows_it(driver):
    @workflow(timeout=0.1)
    async def flow():
        await step(echo.function, interruptible=True)(1, 1e9)

    assert (await driver.execute(await driver.start(flow), flow)).error.type == "TimeoutError"


@driven
async def test_retry_repeats_only_the_failed_compensation(driver):
    calls = Counter()

    @step(retries=0)
    async def undo(name):
        calls[name] += 1
        assert name != "b" or calls[name] > 1

    @workflow
    async def flow():
        for name in "abc":
            compensate(undo, name)
        await decline()

    record = await driver.execute(await driver.start(flow), flow)
    assert "compensation after Declined" in record.error.message
    await driver.retry(record.id)
    assert (await driver.execute(record.id, flow)).error.type == "Declined"
    assert calls == {"a": 1, "b": 2, "c": 1}


def program(letters, **options):
    async def patch():
        if await patched("extra"):
            await append("p")

    calls = {"a": lambda: append("a"), "e": lambda: echo(1), "s": lambda: sleep(60), "p": patch}

    @workflow(**options)
    async def flow():
        compensate(append, "undone")
        for letter in letters:
            await calls[letter]()

    return flow


@driven
async def test_changed_code_pauses_without_effects_until_it_is_fixed(driver):
    original = program("aes")
    run_id = (await driver.execute(await driver.start(original), original, timers=False)).id
    before = await driver.journal(run_id)
    for letters in ("eas", "ees", "aas", "aea", "es", "as", "ae", "a", "", "aeas", "a?"):
        record = await driver.execute(run_id, program(letters))
        assert (record.status, record.error.type) == ("paused", "NonDeterminism"), letters
        assert "at position" in record.error.message and await driver.journal(run_id) == before
        await driver.retry(run_id)
    assert "version 1" in (await driver.execute(run_id, program("aes", version=2))).error.message
    await driver.retry(run_id)
    assert (await driver.execute(run_id, original, program("", version=2))).status == "completed"
    assert await driver.get(run_id) == b"a"


@driven
async def test_cancellation_skips_compensations_only_if_it_is_forced(driver):
    record = await driver.execute(await driver.start(program("as")), program("as"), timers=False)
    for status in ("paused", "paused", "cancelled"):
        await driver.cancel(record.id, force=status == "cancelled")
        assert (await driver.execute(record.id, program("e"))).status == status


@driven
async def test_patch_applies_only_to_runs_that_have_not_passed_it(driver):
    old = program("ass")
    for letters, upgraded, fresh in [("pass", b"a", b"pa"), ("apssp", b"a", b"app"), ("asps", b"ap", b"ap")]:
        new = program(letters)
        for first, expected in [(old, upgraded), (new, fresh)]:
            record = await driver.execute(await driver.start(first), first, timers=False)
            assert (await driver.execute(record.id, new)).status == "completed"
            assert await driver.get(record.id) == expected


@driven
async def test_limits_and_unsupported_code_pause_the_run(driver, monkeypatch):
    monkeypatch.setattr(replay, "JOURNAL_ENTRIES_MAX", 150)
    monkeypatch.setattr(journal, "JOURNAL_BYTES_MAX", 100)

    @step
    async def mistyped() -> int:
        return "text"

    cases = {
        "150 calls": now,
        "100 bytes": lambda: echo("x" * 60),
        "into a step": lambda: asyncio.to_thread(int),
        "create_task": lambda: next(iter(asyncio.as_completed([echo(1)]))),
        "type hint": mistyped,
    }

    @workflow
    async def flow(case):
        while True:
            await cases[case]()

    for case in cases:
        record = await driver.execute(await driver.start(flow, case), flow)
        assert record.status == "paused" and case in record.error.message


@driven
async def test_unusual_step_outcomes_are_ordinary_failures(driver):
    @step(retries=0)
    def fail(kind):
        raise kind

    @step(retries=0)
    async def escape(kind):
        raise kind

    @workflow
    async def flow():
        calls = fail(StopIteration), escape(SystemExit), escape(Cancelled), echo(object())
        return [type(error).__name__ for error in await asyncio.gather(*calls, return_exceptions=True)]

    assert await driver.complete(flow) == ["RuntimeError"] * 3 + ["PayloadError"]


@pytest.mark.parametrize(("end", "expected"), [("drain", [1, 2]), ("crash", [1, 2, 2])])
@driven
async def test_next_owner_of_a_cancelled_run_starts_only_interrupted_steps(driver, end, expected):
    started = []

    @step(backoff=0)
    async def charge():
        started.append(current().attempt)
        assert started != [1]
        if started == [1, 2]:
            driver.lost = end == "crash"
            driver.execution.drain()

    @step
    async def ship():
        started.append("ship")

    @workflow
    async def flow():
        await charge()
        compensate(append, "refund")
        await ship()

    record = await driver.execute(await driver.start(flow), flow, once=True)
    await driver.cancel(record.id)
    assert (await driver.execute(record.id, flow)).status == "cancelled"
    assert (started, await driver.get(record.id)) == (expected, b"refund")


@driven
async def test_large_results_of_children_pause_the_parent_which_can_be_cancelled(driver, monkeypatch):
    monkeypatch.setattr(journal, "CHILD_BYTES_MAX", 1_500)

    @workflow
    async def child():
        return bytes(1_000)

    @workflow
    async def flow():
        await asyncio.gather(child(), child(), child())

    run_id = (await driver.execute(await driver.start(flow), flow)).id
    *finishing, last = [entry.ref for entry in (await driver.journal(run_id)).values()]
    for child_id, status in zip(finishing, ("waiting", "paused"), strict=True):
        await driver.execute(child_id, child)
        record = await driver.execute(run_id, flow)
        assert record.status == status
    assert "children exceed 1500 bytes" in record.error.message
    reader = journal.Journal(driver, record, lambda: False)
    with pytest.raises(journal.CannotContinue):
        await reader.read_inbox()
    assert len(reader.children) == 1
    await driver.cancel(run_id, force=True)
    assert (await driver.execute(run_id, flow)).status == (await driver.record(last)).status == "cancelled"


@driven
async def test_a_missing_await_is_named(driver):
    @workflow
    async def flow(passed):
        (call := echo(1)).close()  # avoids Python's warning
        return await append(call) if passed else [call]

    for passed in (False, True):
        record = await driver.execute(await driver.start(flow, passed), flow)
        assert record.status == "paused" and "missing `await`" in record.error.message


@driven
async def test_now_does_not_go_back_on_a_worker_whose_estimate_trails(driver):
    @step
    async def trail():
        driver.skipped -= 3

    @workflow
    async def flow():
        before = await now()
        await sleep(2)
        await trail()
        return (await now() - before).total_seconds()

    assert await driver.complete(flow) >= 2

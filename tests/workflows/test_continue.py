"""`continue_as_new`: what a run keeps, what it leaves behind, and faults at every write."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from jepsen import simulate
from kvstore.client import Put, Timeout, TooLarge, Unavailable
from kvstore.runs import control, generations, queries, store, transitions
from kvstore.runs.keys import ROOT, RunKeys
from kvstore.runs.limits import JOURNAL_ENTRIES_MAX, PAYLOAD_BYTES_MAX
from kvstore.runs.records import Entry, encode
from kvstore.workflows import (
    Cancelled,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import continuation
from kvstore.workflows.engine.execution import Execution
from kvstore.workflows.values import payload
from tests.workflows.driver import driven
from tests.workflows.simulated import metric, serve, simulated, work


@workflow
async def gather_signals(values: list[int]) -> list[int]:
    if (value := await wait_signal("value", type=int)) < 0:
        return values
    await continue_as_new([*values, value])


@dataclass
class Note:
    text: str


@workflow
async def idle() -> None:
    await wait_signal("never")


async def send(driver, run_id, signal_id, value=0):
    return await control.signal(driver.kv, run_id, "value", payload.encode(value), signal_id=signal_id, now=0)


async def key_names(kv, run_id):
    prefix = RunKeys(run_id).prefix
    return [item.key.removeprefix(prefix).decode() async for item in kv.scan(prefix=prefix, keys_only=True)]


@pytest.mark.slow
@pytest.mark.parametrize("batch", [500, 2])
@driven
async def test_every_fault_keeps_each_signal_and_step_once(driver, batch, monkeypatch):
    monkeypatch.setattr(continuation, "BATCH_KEYS", batch)

    @step(transactional=True)
    async def append(txn, key, value):
        txn.put(key, (await txn.get(key) or b"") + value.encode())

    @workflow
    async def appender(left):
        await append(current().run_id, value := await wait_signal("value"))
        await publish("last", value)
        if left:
            await continue_as_new(left - 1)
        return value

    for _ in driver.faults():
        run_id = await driver.start(appender, 1)
        for value in "abc":
            await driver.signal(run_id, "value", value)
        assert (await driver.execute(run_id, appender)).generation == 1
        detail = await queries.describe(driver.kv, run_id)
        assert (await driver.kv.get(run_id), detail.result, detail.published) == (b"ab", "b", {"last": "b"})
        assert [(one.value, one.consumed) for one in detail.signals] == [("b", True), ("c", False)]
        assert "leftovers" not in await key_names(driver.kv, run_id)


@simulated
async def test_signals_that_race_with_transitions_arrive_once_and_in_order(cluster, kv, runs):
    @workflow
    async def parent() -> list[int]:
        return await gather_signals([])

    async with Worker(kv, [parent, gather_signals]) as worker:
        await worker.runs.start(gather_signals, [], id="eager", tags={"a": "b"}, priority=3)
        await runs.start(parent, id="parent")
        await cluster.until(lambda: runs.list(name="gather_signals", status="waiting", limit=2))
        await asyncio.sleep(1)
        child = (await runs.describe("parent")).timeline[0].child
        results = asyncio.gather(worker.runs.result("eager"), runs.result("eager"), runs.result("parent"))
        for value in [*range(15), -1]:
            for run_id in ("eager", child):
                sent = [await runs.signal(run_id, "value", value, signal_id=str(value)) for _ in range(2)]
                assert sent == [True, False]
        assert await results == [list(range(15))] * 3
        assert metric(worker, "executions_total", workflow="gather_signals", outcome="continued") == 30
    assert [(run.id, run.generation) for run in await runs.list(tags={"a": "b"})] == [("eager", 15)]


@driven
async def test_only_unread_signals_count_and_storage_stays_bounded(driver, monkeypatch):
    for module in (control, generations):
        monkeypatch.setattr(module, "SIGNALS_MAX", 3)
    monkeypatch.setattr(continuation, "REJECTED_MAX", 0)
    run_id, sizes = await driver.start(gather_signals, []), set()
    for turn in range(3):
        assert all([await send(driver, run_id, f"{turn}-{at}", value) for at, value in enumerate((1, "bad", 2))])
        with pytest.raises(TooLarge):
            await send(driver, run_id, "extra")
        await driver.execute(run_id, gather_signals)
        assert not any([await send(driver, run_id, f"{turn}-{at}") for at in range(3)])
        sizes.add((len(await key_names(driver.kv, run_id)), len(await driver.kv.get(RunKeys(run_id).seen))))
    assert len(sizes) == 1
    assert await send(driver, run_id, "0-0", -1)  # the id has been forgotten
    await driver.execute(run_id, gather_signals)
    assert await driver.result(run_id) == [1, 2] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(JOURNAL_ENTRIES_MAX, 1), (255, PAYLOAD_BYTES_MAX)])
@driven
async def test_a_journal_at_its_limits_is_hidden_and_then_deleted(driver, count, size):
    run_id = await driver.start(gather_signals, [])
    await driver.signal(run_id, "value", 7)
    await driver.execute(run_id, gather_signals, once=True)
    keys, batch = RunKeys(run_id), 500 if size == 1 else 3
    for start in range(0, count, batch):
        entries = (Entry(str(at), "step", "s", "completed", 1, value=bytes(size)) for at in range(start, start + batch))
        await driver.kv.txn(then=[Put(0, keys.entry(entry.position), encode(entry)) for entry in entries])
    detail = await queries.describe(driver.kv, run_id)
    assert (detail.input, detail.timeline, detail.signals, detail.truncated) == ([[7]], [], [], False)
    assert (await driver.execute(run_id, gather_signals)).status == "waiting"
    assert list(await driver.journal(run_id)) == ["1"]


@driven
async def test_it_ends_the_code_like_a_return(driver):
    calls = []

    @step
    async def note(what):
        calls.append((what, current().idempotency_key))

    async def branch(left):
        await note("branch")
        if left:
            await continue_as_new(left=left - 1)

    @workflow(on_error="pause")
    async def main(left):
        compensate(note, "undo")
        try:
            async with asyncio.TaskGroup() as group:
                child = group.create_task(idle())
                await group.create_task(branch(left))
                child.cancel()
        except Exception:
            await note("except")
        finally:
            await note("finally")

    run = await driver.execute(await driver.start(main, 1), main)
    assert (run.status, run.generation) == ("completed", 1)
    assert [what for what, _ in calls] == ["branch", "finally"] * 2
    assert len({key for _, key in calls}) == 4
    assert [child.status for child in (await queries.list_runs(driver.kv, name="idle")).runs] == ["cancelled"] * 2


@driven
async def test_an_old_child_cannot_answer_for_a_new_one(driver):
    @workflow
    async def child(value):
        return await sleep(60) or value

    @workflow
    async def main(value):
        task = asyncio.create_task(child(value))
        if value == "old":
            await wait_signal("go")
            task.cancel()
            await continue_as_new("new")
        return await task

    await driver.execute(run_id := await driver.start(main, "old"), main)
    old = (await driver.journal(run_id))["1.1"].ref
    await driver.execute(old, child, once=True, timers=False)  # claimed, so that it reports its own cancellation
    await driver.signal(run_id, "go")
    await driver.execute(run_id, main)
    assert (await driver.execute(old, child)).status == "cancelled"
    assert (await driver.execute(run_id, main)).status == "waiting"
    await driver.execute((await driver.journal(run_id))["1.1"].ref, child)
    await driver.execute(run_id, main)
    assert await driver.result(run_id) == "new"


@pytest.mark.parametrize("read_by_claim", [False, True])
@driven
async def test_the_heartbeat_of_a_failed_step_does_not_outlive_its_generation(driver, read_by_claim):
    run_id = await driver.start(gather_signals, [])
    keys = RunKeys(run_id)
    await driver.kv.put(keys.heartbeat("9"), b"")
    await driver.signal(run_id, "value", 7)
    await driver.execute(run_id, gather_signals, once=True)
    run, plan = transitions.claim(await store.require(driver.kv, run_id), "worker", driver.now())
    await driver.kv.txn(*plan)
    items = [item async for item in driver.kv.scan(prefix=keys.prefix)] if read_by_claim else None
    assert await Execution(driver, {1: gather_signals}, run, items).run() == "waiting"
    kept = ["input", "journal/1", "record", "seen", "signals", "wake", "zeroth-input"]
    assert await key_names(driver.kv, run_id) == kept


@driven
async def test_wrong_arguments_pause_the_old_generation(driver):
    @workflow
    async def wrong(count: int):
        await continue_as_new("many")

    run = await driver.execute(await driver.start(wrong, 1), wrong)
    assert (run.status, run.generation, run.error.type) == ("paused", 0, "PayloadError")


@driven
async def test_a_cancellation_ends_a_run_that_always_continues(driver):
    @workflow
    async def spinning():
        await continue_as_new()

    @workflow
    async def stubborn():
        try:
            await wait_signal("never")
        except Cancelled:
            await continue_as_new()

    @workflow
    async def stepping():
        await work(0)
        await continue_as_new()

    for looping in (spinning, stubborn, stepping):
        before = await driver.execute(run_id := await driver.start(looping), looping, once=True)
        await driver.cancel(run_id)
        run = await driver.execute(run_id, looping)
        assert (run.status, run.generation) == ("cancelled", before.generation)


@driven
async def test_the_timeout_and_the_loop_clock_start_again(driver):
    @workflow(timeout=100)
    async def ticking(left):
        began = asyncio.get_running_loop().time()
        await sleep(60 if left else 50)
        assert asyncio.get_running_loop().time() - began < 70
        if left:
            await continue_as_new(left - 1)
        await sleep(60)

    run = await driver.execute(await driver.start(ticking, 3), ticking)
    assert (run.generation, run.error.type) == (3, "TimeoutError")


@driven
async def test_a_run_moves_to_the_highest_version_that_accepts_its_arguments(driver):
    @workflow(name="gather_signals", version=2)
    async def second(values: list[int], extra: str = "second"):
        return extra

    @workflow(name="gather_signals", version=3)
    async def third(values: str):
        return "third"

    await driver.execute(run_id := await driver.start(gather_signals, []), gather_signals)
    await driver.signal(run_id, "value", 1)
    assert (await driver.execute(run_id, gather_signals, second, third)).version == 2
    assert await driver.result(run_id) == "second"


@pytest.mark.slow
def test_a_perpetual_run_survives_faults_of_nodes_and_workers():
    @workflow
    async def collector(values: list[int]) -> list[int]:
        for _ in range(2):
            values.append(await work(0.05) and await wait_signal("value"))
            await publish("count", len(values))
        return values if len(values) == 20 else await continue_as_new(values)

    async def until_accepted(request):
        while True:
            with suppress(Timeout, Unavailable):
                return await request()

    async def main(cluster):
        async with cluster.client() as kv:
            runs, counts = Workflows(kv), []
            await until_accepted(lambda: runs.start(collector, [], id="a"))
            worker = cluster.spawn(serve, cluster, collector)
            for value in range(20):
                await until_accepted(partial(runs.signal, "a", "value", value, signal_id=str(value)))
                await asyncio.sleep(cluster.random.uniform(0, 0.2))
                if value % 4 == 3:
                    await cluster.kill(worker)
                    worker = cluster.spawn(serve, cluster, collector)
                counts.append(await runs.published("a", "count"))
            assert await runs.result("a") == list(range(20))
            assert (counts, await runs.published("a", "count")) == (sorted(counts), 20)
            await cluster.kill(worker)

    simulate(main, seeds=2)


@simulated
async def test_values_keep_their_codec_and_type_across_generations_and_versions(cluster, kv, _):
    class Inverting:
        def encode(self, data):
            return bytes(byte ^ 0xFF for byte in data)

        decode = encode

    @step
    def report(note: Note) -> None:
        publish("step", note)

    @workflow(name="notes")
    async def first(note: Note) -> Note:
        await publish("workflow", note)
        await continue_as_new(Note("secret 2"))

    @workflow(name="notes", version=2)
    async def second(note: Note) -> Note:
        await report(note)
        return note

    runs = Workflows(kv, codec=Inverting())
    async with Worker(kv, [first, second], codec=Inverting()):
        assert await runs.result(await runs.start(first, Note("secret 1"), id="a")) == Note("secret 2")
    values = [await runs.published("a", name, type=Note) for name in ("workflow", "step")]
    assert values == [Note("secret 1"), Note("secret 2")]
    assert not [item.key async for item in kv.scan(prefix=ROOT) if b"secret" in item.value]


@driven
async def test_the_next_generation_waits_for_a_step_in_progress(driver):
    events = []

    @step
    async def note(event, seconds=0):
        await asyncio.sleep(seconds)
        events.append(event)

    @workflow
    async def flow(first=True):
        if first:
            await asyncio.wait([asyncio.create_task(note("slow", 20))], timeout=1)
            await continue_as_new(False)
        await note("next")

    await driver.complete(flow)
    assert events == ["slow", "next"]

"""Emits and reads streams with a real worker in virtual time."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from unittest import mock

import pytest

from jepsen import simulate
from kvstore.client import Compacted, Invalid, Watch
from kvstore.client.nesting import writes_allowed
from kvstore.runs import store, streams, transitions
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import STREAMS_MAX
from kvstore.runs.records import Chunk, Emitted, StreamHead, encode
from kvstore.workflows import (
    Cancelled,
    CodecError,
    PayloadError,
    PayloadTooLarge,
    RunCancelled,
    RunFailed,
    RunNotFound,
    RunPaused,
    StreamFull,
    StreamReplaced,
    UnreadableRecord,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    emit,
    sleep,
    step,
    step_context,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import emissions, journal, replay
from kvstore.workflows.values import payload
from tests.workflows.payloads import Xor
from tests.workflows.quotas import fill
from tests.workflows.simulated import reach, serve, simulated

broken: set[str] = set()


@pytest.fixture(autouse=True)
def _reset():
    broken.clear()


async def read(runs, run_id, name="out", **options):
    return [value async for value in runs.stream(run_id, name, **options)]


async def read_until(error, runs, run_id):
    values = []

    async def collect():
        async for value in runs.stream(run_id, "out"):
            values.append(value)  # noqa: PERF401 - a comprehension would lose them

    with pytest.raises(error):
        await collect()
    return values


async def settled(runs, run_id):
    """The values that remain if the marks of retries are applied. A plain reader that comes later gets the same."""
    kept = []
    async for event in runs.stream(run_id, "out").events():
        if event.kind == "retry":
            kept = [one for one in kept if one.step != event.step or one.position < event.since]
        else:
            kept.append(event)
    assert await read(runs, run_id) == [event.value for event in kept]
    return [event.value for event in kept]


@step(retries=0)
async def say(*words, pause=0.1):
    for word in words:
        await emit("out", word)
        await asyncio.sleep(pause)
        if word in broken:
            raise ValueError(word)


@workflow
async def story():
    await emit("out", "begin")
    await say("a", "b")
    await emit("out", None)
    await emit("other", 1)
    await sleep(5)
    await emit("out", "awake")
    await sleep(5)
    await say("c")
    await emit("out", "end")


STORY = ["begin", "a", "b", None, "awake", "c", "end"]


@simulated
async def test_early_late_and_resumed_readers_see_each_value_once(cluster, kv, runs):
    run_id = await runs.start(story)
    early = asyncio.gather(read(runs, run_id), read(runs, run_id), read(runs, run_id, "other"), read(runs, run_id, "o"))
    await asyncio.sleep(1)
    async with Worker(kv, [story]):
        assert await early == [STORY, STORY, [1], []]
    for after in range(len(STORY) + 2):
        assert await read(runs, run_id, after=after) == STORY[after:]
    assert (await runs.describe(run_id)).streams == {"other": 1, "out": 7}
    assert [event.step async for event in runs.stream(run_id, "out").events()][:4] == [None, "1", "1", None]


@simulated
async def test_a_crash_after_any_write_loses_and_repeats_nothing(cluster, kv, runs):
    original = journal.Journal.write

    async def write_and_lose(self, plan):
        await original(self, plan)
        spoken = any(b"word" in one.value for one in plan.then)
        if not spoken or lost.count(True) < 2:  # a step must get through in the end
            lost.append(spoken)
            await kv.txn(*transitions.release(self.run, self.now()))
            raise journal.Lost
        return True

    @workflow
    async def talk():
        for number in range(3):
            await emit("out", number)
            await emit("out", -number)
            await say("word", "word")

    lost = []
    with (
        mock.patch.object(journal.Journal, "write", write_and_lose),
        mock.patch.object(journal, "BATCH_ENTRIES_MAX", 1),
    ):
        async with Worker(kv, [talk]):
            values = await settled(runs, await runs.start(talk))
    assert values == [value for number in range(3) for value in (number, -number, "word", "word")]
    assert len(lost) > 6


@pytest.mark.parametrize("crash_at", [None, *range(1, 16)])
def test_a_step_that_resumes_from_a_heartbeat_keeps_the_values_before_it(crash_at):
    original, writes, begun = journal.Journal.write, [], []

    @step(backoff=0.1)
    async def export():
        begun.append(first := current().heartbeat_details or 0)
        current().heartbeat(first)
        for row in range(first, 8):
            await emit("out", row)
            if (row, current().attempt) in ((3, 1), (5, 2)):
                raise ConnectionError
            current().heartbeat(row + 1)
            await asyncio.sleep(0.4 * (row % 2))

    @workflow
    async def report():
        await asyncio.gather(export(), say("x", pause=0))

    async def main(cluster, kv, runs):
        async def write_and_lose(self, plan):
            writes.append(await original(self, plan))
            if len(writes) != crash_at:
                return writes[-1]
            await kv.txn(*transitions.release(self.run, self.now()))
            raise journal.Lost

        with (
            mock.patch.object(journal.Journal, "write", write_and_lose),
            mock.patch.object(journal, "BATCH_ENTRIES_MAX", 1),
        ):
            async with Worker(kv, [report]):
                values = await settled(runs, await runs.start(report))
        assert [value for value in values if value != "x"] == list(range(8))
        assert values.count("x") == 1

    simulated(main)()
    assert len(writes) >= (crash_at or 0)
    assert begun[-2:] == [3, 5] or (crash_at and begun[-1] >= 5)


@simulated
async def test_the_attempt_of_a_former_owner_is_fenced_and_marked(cluster, kv, runs):
    @workflow
    async def slow():
        await say("a", "b", pause=3)

    async with Worker(kv, [slow]):
        values = runs.stream(run_id := await runs.start(slow), "out")
        assert await anext(values) == "a"
        await kv.txn(*transitions.release((await store.require(kv, run_id)).run, int(kv.time() * 1000)))
        assert [(one.value, one.since) async for one in values.events()] == [(None, 1), ("a", None), ("b", None)]
    assert await settled(runs, run_id) == ["a", "b"]


@simulated
async def test_a_retry_discards_only_its_own_steps_values_even_if_it_emits_nothing(cluster, kv, runs):
    @step(retries=2, backoff=1)
    async def flaky():
        if (attempt := current().attempt) < 3:
            await emit("out", f"try {attempt}")
            raise ValueError

    @workflow
    async def both():
        await asyncio.gather(flaky(), say("a", "b", "c", pause=1))

    async with Worker(kv, [both]):
        run_id = await runs.start(both)
        assert await settled(runs, run_id) == ["a", "b", "c"]
    assert [one.attempt async for one in runs.stream(run_id, "out").events() if one.kind == "retry"] == [2, 3]


@step(backoff=5)
async def answer():
    await emit("out", "Pay 10")
    await asyncio.sleep(1)
    if current().attempt == 1:
        raise ConnectionError
    await emit("out", "0 euros.")


@workflow
async def chat():
    await emit("out", ">")
    await asyncio.sleep(1)
    await answer()


@simulated
async def test_a_reader_that_has_yielded_a_replaced_value_raises_and_never_passes_the_mark(cluster, kv, runs):
    async with Worker(kv, [chat]):
        values = runs.stream(run_id := await runs.start(chat), "out")
        assert [await anext(values), await anext(values)] == [">", "Pay 10"]
        for reader in (values, values, runs.stream(run_id, "out", after=values.position)):
            with pytest.raises(StreamReplaced, match="from its beginning"):
                await anext(reader)
            assert reader.position == 2
        assert await read(runs, run_id) == [">", "Pay 10", "0 euros."]
    assert await read(runs, run_id, after=1) == await read(runs, run_id, after=3) == ["Pay 10", "0 euros."]
    assert (await anext(values.events())).kind == "retry"
    assert [value async for value in values] == ["Pay 10", "0 euros."]


@simulated
async def test_a_reader_that_is_behind_its_watch_skips_what_has_been_replaced_meanwhile(cluster, kv, runs):
    values = runs.stream(run_id := await runs.start(chat), "out")
    first = asyncio.ensure_future(anext(values))
    await asyncio.sleep(1)
    async with Worker(kv, [chat]):
        assert await first == ">"
        await runs.result(run_id)
    assert [value async for value in values] == ["Pay 10", "0 euros."]


@pytest.mark.parametrize("crash_at", [None, *range(1, 13)])
@pytest.mark.parametrize("ending", ["fails", "times out"])
def test_a_step_that_ends_without_a_result_is_replaced_even_before_its_heartbeat(ending, crash_at):
    original, writes = journal.Journal.write, []

    @step(retries=1, backoff=0.1)
    async def first_choice():
        await emit("out", "lost")
        current().heartbeat("details")
        if ending == "fails" or current().attempt == 1:
            raise ConnectionError
        await asyncio.sleep(6)
        assert current().cancelled

    @workflow
    async def falling_back():
        with suppress(ConnectionError, TimeoutError):
            await asyncio.wait_for(first_choice(), 5)
        await say("fallback")

    async def main(cluster, kv, runs):
        async def write_and_lose(self, plan):
            writes.append(await original(self, plan))
            if len(writes) != crash_at:
                return writes[-1]
            await kv.txn(*transitions.release(self.run, self.now()))
            raise journal.Lost

        with (
            mock.patch.object(journal.Journal, "write", write_and_lose),
            mock.patch.object(journal, "BATCH_ENTRIES_MAX", 1),
        ):
            async with Worker(kv, [falling_back]):
                assert await settled(runs, run_id := await runs.start(falling_back)) == ["fallback"]
        assert None in [one.attempt async for one in runs.stream(run_id, "out").events() if one.kind == "retry"]

    simulated(main)()


@pytest.mark.parametrize("on_error", ["fail", "pause"])
def test_the_retry_of_a_run_continues_a_failed_step_and_its_values_from_its_heartbeat(on_error):
    begun = []

    @step(retries=0)
    async def export():
        begun.append(first := current().heartbeat_details or 0)
        for row in range(first, 5):
            await emit("out", row)
            if row == 3 and len(begun) == 1:
                raise ConnectionError
            current().heartbeat(row + 1)

    @workflow(on_error=on_error)
    async def report():
        await export()

    async def main(cluster, kv, runs):
        async with Worker(kv, [report]):
            with pytest.raises((RunFailed, RunPaused)):
                await runs.result(run_id := await runs.start(report))
            assert await read_until((RunFailed, RunPaused), runs, run_id) == [0, 1, 2]
            await runs.retry(run_id)
            assert (await settled(runs, run_id), begun) == (list(range(5)), [0, 3])

    simulated(main)()


@simulated
async def test_a_reader_finds_marks_beyond_its_page_and_reads_an_unmarked_stream_once(cluster, kv, runs):
    @step(backoff=0.1)
    async def tokens(fails: bool):
        for number in range(2_500):
            await emit("out", number)
        if fails and current().attempt == 1:
            raise ConnectionError

    @workflow
    async def model(fails: bool):
        await tokens(fails)

    async with Worker(kv, [model]):
        for fails in (False, True):
            await runs.result(run_id := await runs.start(model, fails))
            with mock.patch.object(streams, "read", wraps=streams.read) as pages:
                assert await read(runs, run_id) == list(range(2_500))
            assert pages.call_count == (8 if fails else 3)
    await kv.put(RunKeys(run_id).stream("out"), encode(StreamHead(5_001)))  # as release 0.6 writes it
    assert await read(runs, run_id) == list(range(2_500))


@simulated
async def test_a_reader_that_resumes_anywhere_gets_the_valid_values_or_raises(cluster, kv, runs):
    @workflow
    async def silent():
        pass

    async with Worker(kv, [silent]):
        await runs.result(run_id := await runs.start(silent))
    keys = RunKeys(run_id)
    for seed in range(20):
        rng, events, valid, replaced_at = Random(seed), [], {}, {}
        for position in range(1, 16):
            if valid and rng.random() < 0.3:
                since, step = rng.choice(list(valid.items()))
                events.append(Emitted(None, step, 2, since))
                replaced_at |= {at: position for at, one in valid.items() if one == step and at >= since}
                valid = {at: one for at, one in valid.items() if at not in replaced_at}
            else:
                valid[position] = rng.choice("012")
                events.append(Emitted(payload.encode(position), valid[position], 1))
        await kv.put(keys.chunk(name := f"s{seed}", len(events)), encode(Chunk(1, events)))
        for after in range(len(events)):
            if any(at <= after < mark for at, mark in replaced_at.items()):
                with pytest.raises(StreamReplaced):
                    await read(runs, run_id, name, after=after)
            else:
                assert await read(runs, run_id, name, after=after) == [at for at in valid if at > after]


@simulated
async def test_a_retried_run_continues_its_stream_and_a_fork_has_its_own(cluster, kv, runs):
    @workflow
    async def fragile():
        await emit("out", "begin")
        await say("a")
        await emit("out", "middle")
        try:
            await say("b")
        except Exception:
            await emit("out", "sorry")
            await emit("out", "really")
            raise
        await emit("out", "late")
        await sleep(5)
        await emit("out", "end")

    broken.add("b")
    async with Worker(kv, [fragile]):
        run_id = await runs.start(fragile)
        await reach(cluster, runs, run_id, "failed")
        assert await read_until(RunFailed, runs, run_id) == ["begin", "a", "middle", "sorry", "really"]
        broken.clear()
        await runs.retry(run_id)
        assert await settled(runs, run_id) == ["begin", "a", "middle", "sorry", "really", "b", "late", "end"]
        assert await read(runs, await runs.fork(run_id, from_step=2)) == ["begin", "middle", "b", "late", "end"]


@simulated
async def test_a_stream_continues_through_generations(cluster, kv, runs):
    @workflow
    async def looping(number: int):
        await emit("out", number)
        await say(f"step {number}")
        if number < 2:
            await continue_as_new(number + 1)

    async with Worker(kv, [looping]):
        assert await settled(runs, await runs.start(looping, 0)) == [0, "step 0", 1, "step 1", 2, "step 2"]


@simulated
async def test_a_reader_ends_with_a_cancelled_paused_or_deleted_run(cluster, kv, runs):
    @workflow(on_error="pause")
    async def waiting():
        compensate(say, "undone")
        await emit("out", "begin")
        try:
            await wait_signal("go")
        except Cancelled:
            await emit("out", "cancelled")
            raise
        await emit("out", "broken")
        raise ValueError

    async with Worker(kv, [waiting]):
        for error, end, values in (
            (RunCancelled, runs.cancel, ["begin", "cancelled", "undone"]),
            (RunPaused, lambda one: runs.signal(one, "go"), ["begin", "broken"]),
            (RunNotFound, lambda one: runs.delete(one, force=True), ["begin"]),
        ):
            reader = asyncio.create_task(read_until(error, runs, run_id := await runs.start(waiting)))
            await asyncio.sleep(2)
            await end(run_id)
            assert await reader == values
            assert await read_until(error, runs, run_id) == ([] if error is RunNotFound else values)


@simulated
async def test_a_slow_reader_gets_the_last_values_of_a_run_that_retention_has_deleted(cluster, kv, runs):
    @workflow(retention=0.001)
    async def brief():
        await sleep(1)
        await say("a", "b")
        await emit("out", "end")

    async with Worker(kv, [brief]):
        values = runs.stream(await runs.start(brief, id="brief"), "out")
        assert await anext(values) == "a"
        await asyncio.sleep(10)
        assert [item.key async for item in kv.scan() if b"brief" in item.key and b"/limits/" not in item.key] == []
        assert [value async for value in values] == ["b", "end"]


@simulated
async def test_a_reader_outlasts_timeouts_and_lost_watches_but_not_a_reused_id(cluster, kv, runs):
    values = runs.stream(await runs.start(story, id="one"), "out", timeout=3)
    with pytest.raises(TimeoutError, match="nothing new"):
        await anext(values)
    async with Worker(kv, [story]):
        await runs.result("one")
    with mock.patch.object(Watch, "next", side_effect=Compacted("too old")):
        assert [value async for value in values] == STORY
    assert values.position == len(STORY)

    async with Worker(kv, [story]):
        await reach(cluster, runs, await runs.start(story, id="two"), "waiting")
        values = runs.stream("two", "out")
        assert [await anext(values) for _ in range(4)] == STORY[:4]
        await runs.delete("two", force=True)
        await runs.result(await runs.start(story, id="two"))
        with pytest.raises(RunNotFound, match="another run"):
            await anext(values)


@simulated
async def test_a_dropped_or_closed_reader_closes_its_watch(cluster, kv, runs):
    def open_watches():
        return sum(type(one) is Watch and not one._closed for one in gc.get_objects())

    run_id, before = await runs.start(story), open_watches()
    async with runs.stream(run_id, "out", timeout=1) as closed:
        for values in (closed, runs.stream(run_id, "out", timeout=1)):
            with suppress(TimeoutError):
                await anext(values)
        assert open_watches() == before + 2
    del values
    await asyncio.sleep(0.1)  # until then, the task holds the last exception
    gc.collect()
    assert (open_watches(), [value async for value in closed]) == (before, [])


@simulated
async def test_many_values_are_batched_with_a_bounded_backlog_and_never_loaded_again(cluster, kv, runs):
    backlogs, take = [], emissions.Emissions._take

    def spy(self):
        backlogs.append(self._backlog)
        return take(self)

    @step
    async def tokens():
        for number in range(20_000):
            await emit("out", number)

    @workflow
    async def model():
        await tokens()
        await wait_signal("go")

    async with Worker(kv, [model]):
        with mock.patch.object(emissions.Emissions, "_take", spy):
            reader = asyncio.create_task(read(runs, run_id := await runs.start(model)))
            await reach(cluster, runs, run_id, "waiting")
        chunks = RunKeys(run_id).chunks
        with mock.patch.object(journal.store.Contents, "of", wraps=journal.store.Contents.of) as loaded:
            await runs.signal(run_id, "go")
            assert await reader == list(range(20_000))
    assert loaded.called
    assert not [item for call in loaded.call_args_list for item in call.args[1] if item.key.startswith(chunks)]
    assert max(backlogs) < emissions.BACKLOG_BYTES + 100
    assert len([item async for item in kv.scan(prefix=chunks)]) < 60
    for after in (0, 499, 500, 501, 19_999):
        assert await read(runs, run_id, after=after) == list(range(after, 20_000))
        assert [one for one, _ in (await streams.read(kv, run_id, "out", after, 1)).events] == [after + 1]
    await kv.delete(RunKeys(run_id).chunk("out", 500))
    with pytest.raises(UnreadableRecord, match="from 1 to 500"):
        await read(runs, run_id)


def test_a_run_that_wakes_at_once_finds_the_value_that_woke_it():
    pending, rounds = emissions.Emissions(0, RunKeys("run"), {}, {}), []
    with ThreadPoolExecutor(1) as loop:

        def wake():
            rounds.append(loop.submit(pending.from_steps))
            wait(rounds, timeout=0.1)

        pending.offer("out", Emitted(b"token", "1", 1), lambda: True, wake)
    assert [len(one.result()) for one in rounds] == [1]


@simulated
async def test_a_transactional_step_emits_once_and_only_if_it_commits(cluster, kv, runs):
    calls = []

    @step(transactional=True, retries=1)
    async def count(txn):
        calls.append(await txn.get("contended"))
        await emit("out", len(calls))
        if len(calls) == 1:
            raise ValueError
        if len(calls) == 2:
            with writes_allowed():  # as another caller would
                await kv.put("contended", "changed")

    @workflow
    async def counting():
        await emit("out", "before")
        await count()
        await emit("out", "after")

    async with Worker(kv, [counting]):
        assert await read(runs, await runs.start(counting)) == ["before", 3, "after"]


@simulated
async def test_limits_fail_a_step_and_pause_workflow_code(cluster, kv, runs):
    @step
    async def flood(names: bool):
        for number in range(10_000):
            await emit(f"name {number}" if names else "out", "x" * 100)

    @workflow
    async def flooding(names: bool):
        await emit("out", "begin")
        with pytest.raises(PayloadTooLarge):
            await emit("out", bytes(70_000))
        try:
            await flood(names)
        except StreamFull:
            await emit("out", "full")

    @workflow
    async def endless(waits: bool):
        compensate(undo)
        while True:
            await emit("out", "x" * 5_000)
            if waits:
                await sleep(1)

    @step
    async def undo():
        await current().kv.put(f"undone/{current().run_id}", "")

    small = {"STREAM_BYTES_MAX": 20_000, "STREAM_RESERVE_BYTES": 1_000}
    with mock.patch.multiple(emissions, **small), mock.patch.multiple(replay, **small):
        async with Worker(kv, [flooding, endless]):
            assert await settled(runs, run_id := await runs.start(flooding, False)) == ["begin", "full"]
            assert (await runs.describe(run_id)).streams == {"out": 123}
            assert await settled(runs, run_id := await runs.start(flooding, True)) == ["begin", "full"]
            assert len((await runs.describe(run_id)).streams) == STREAMS_MAX
            for waits in (False, True):
                with pytest.raises(RunPaused, match="the streams of a run hold"):
                    await runs.result(run_id := await runs.start(endless, waits))
                await runs.cancel(run_id)
                await reach(cluster, runs, run_id, "cancelled")
                assert (await kv.get(f"undone/{run_id}"), len(await read_until(RunCancelled, runs, run_id))) == (b"", 4)


@simulated
async def test_a_run_emits_at_a_full_quota(cluster, kv, runs):
    run_id = await runs.start(story)
    await fill(cluster, kv)
    async with Worker(kv, [story]):
        assert await read(runs, run_id) == STORY


@dataclass
class Token:
    text: str


@simulated
async def test_values_are_typed_and_sealed_and_arguments_are_checked(cluster, kv, runs):
    @workflow
    async def secret():
        await emit("out", 1)
        await emit("out", Token("classified"))

    async with Worker(kv, [secret], codec=Xor(7)):
        await reach(cluster, runs, run_id := await runs.start(secret), "completed")
    assert not [item async for item in kv.scan() if b"classified" in item.value]
    with pytest.raises(CodecError):
        await read(runs, run_id)
    values = Workflows(kv, codec=Xor(7)).stream(run_id, "out", type=Token)
    with pytest.raises(PayloadError, match="stream 'out'"):
        await anext(values)
    assert [value async for value in values] == [Token("classified")]
    for name, after in (("", 0), ("x" * 101, 0), ("out", -1), ("out", "1"), ("out", True)):
        with pytest.raises(Invalid):
            runs.stream(run_id, name, after=after)
    with pytest.raises(TypeError, match="async for"):
        iter(runs.stream(run_id, "out"))


def test_a_unit_test_sees_what_a_step_emits():
    with step_context() as record:
        asyncio.run(say("a", "b", pause=0))
    assert record.emitted == {"out": ["a", "b"]}
    with pytest.raises(RuntimeError, match="emit"):
        emit("out", 1)


@pytest.mark.slow
def test_a_live_reader_sees_the_settled_stream_under_faults():
    @workflow
    async def counting():
        for number in range(8):
            await emit("out", number)
            await say(f"{number}a", f"{number}b", pause=0.7)
            await sleep(0.5)

    async def main(cluster):
        async with cluster.client(timeout=300) as kv:
            runs = Workflows(kv)
            run_id = await runs.start(counting, id="counting")
            workers = [asyncio.create_task(serve(cluster, counting)) for _ in range(2)]
            try:
                values = await settled(runs, run_id)
            finally:
                for worker in workers:
                    worker.cancel()
                await asyncio.wait(workers)
        assert values == [value for number in range(8) for value in (number, f"{number}a", f"{number}b")]

    simulate(main, seeds=5)

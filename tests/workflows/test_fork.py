"""Forks runs with a real worker in virtual time, and counts the steps that complete."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from kvstore.client import Invalid, QuotaExceeded, Timeout, Unavailable
from kvstore.runs import fork
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import CRASHES_MAX
from kvstore.workflows import (
    Cancelled,
    RunCancelled,
    RunConflict,
    RunFailed,
    RunNotFound,
    RunPaused,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    now,
    patched,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.primitives import scheduled_time
from tests.workflows.payloads import Xor
from tests.workflows.quotas import fill
from tests.workflows.simulated import reach, serve, simulated

broken: set[str] = set()
done: list[str] = []


@pytest.fixture(autouse=True)
def _reset():
    broken.clear()
    done.clear()


def named(name, retries=0):
    @step(name=name, retries=retries, backoff=100)
    async def one(seconds: float = 0) -> str:
        await asyncio.sleep(seconds)
        if name in broken:
            raise ValueError(name)
        done.append(name)
        return current().idempotency_key

    return one


a, b, c, d, undo = map(named, "abcdu")


async def forked(runs, source, from_step, **options):
    """The fork's result, and the steps that it has executed."""
    done.clear()
    return await runs.result(await runs.fork(source, from_step=from_step, **options)), "".join(done)


async def keys_of(kv, run_id):
    return [(item.key, item.mod_revision) async for item in kv.scan() if run_id.encode() in item.key]


@workflow
async def child():
    return await c()


@workflow(timeout=30, concurrency=1)
async def chain():
    seen = [await a(), str(await now()), await patched("new")]
    await publish("stage", "measured")
    await sleep(20)
    return [*seen, asyncio.get_running_loop().time() >= 0, await b(), await child(), await d()]


@simulated
async def test_a_fork_keeps_earlier_outcomes_and_leaves_its_source_unchanged(cluster, kv, runs):
    async with Worker(kv, [chain, child]):
        first = await runs.result(await runs.start(chain, id="source", tags={"a": "b"}, priority=2))
        await asyncio.sleep(15)  # the source's timeout has passed
        before, began = await keys_of(kv, "source"), kv.time()
        second, steps = await forked(runs, "source", "b", fork_id="second")
        assert (second[:4], steps, kv.time() - began < 5) == (first[:4], "bcd", True)
        assert not set(second[4:]) & set(first[4:])  # new idempotency keys
        assert await runs.published("second", "stage") == "measured"
        shown = await runs.describe("second")
        assert (shown.forked_from, shown.tags, shown.priority, shown.retries) == ("source", {"a": "b"}, 2, 0)
        assert await keys_of(kv, "source") == before
        await runs.delete("source")
        third, steps = await forked(runs, "second", "d")
        assert (third[:6], steps) == (second[:6], "d")
        assert [(await forked(runs, "second", one))[1] for one in ("child", 4, "1")] == ["cd", "bcd", "abcd"]


@simulated
async def test_independent_parallel_steps_are_kept_and_later_timers_are_not(cluster, kv, runs):
    async def own_branch():
        await b(2)
        await c()
        await sleep(1)
        await d()

    @workflow
    async def parallel():
        await asyncio.gather(a(1), own_branch())
        await undo()

    @workflow
    async def race():
        tasks = asyncio.ensure_future(a(1)), asyncio.ensure_future(sleep(2))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        won = tasks[0].done()
        await sleep(3)
        return won

    async with Worker(kv, [parallel, race]):
        await runs.result(await runs.start(parallel, id="p"))
        assert [sorted((await forked(runs, "p", one))[1]) for one in "ac"] == [list("adu"), list("cdu")]
        assert await runs.result(await runs.start(race, id="r"))
        assert await forked(runs, "r", "a") == (True, "a")


@simulated
async def test_a_step_that_was_given_up_runs_again(cluster, kv, runs):
    patient = named("p", retries=5)

    @workflow
    async def hurried():
        await a()
        with suppress(TimeoutError):
            return bool(await asyncio.wait_for(patient(), 5))
        return False

    broken.add("p")
    async with Worker(kv, [hurried]):
        assert not await runs.result(await runs.start(hurried, id="r"))
        broken.clear()
        assert await forked(runs, "r", "p") == (True, "p")


@simulated
async def test_a_fork_keeps_only_the_signals_that_its_kept_entries_read(cluster, kv, runs):
    @workflow
    async def approved():
        first = await wait_signal("n")
        await a()
        return [first, await wait_signal("n")]

    await runs.start(approved, id="r")
    for signal_id in ("kept", "stale", "unread"):
        await runs.signal("r", "n", signal_id, signal_id=signal_id)
    async with Worker(kv, [approved]):
        assert await runs.result("r") == ["kept", "stale"]
        await reach(cluster, runs, await runs.fork("r", from_step="a", fork_id="f"), "waiting")
        assert [(one.id, one.consumed) for one in (await runs.describe("f")).signals] == [("kept", True)]
        assert not await runs.signal("f", "n", "again", signal_id="kept")
        assert await runs.signal("f", "n", "new", signal_id="stale")
        assert await runs.result("f") == ["kept", "new"]


@workflow
async def saga():
    compensate(undo)
    await a()
    await b()
    try:
        await wait_signal("go")
    except Cancelled:
        await c()
        raise


@simulated
async def test_a_source_that_was_rolled_back_needs_force(cluster, kv, runs):
    broken.add("b")
    async with Worker(kv, [saga]):
        await runs.signal("r", "go", start=(saga,))
        with pytest.raises(RunFailed):
            await runs.result("r")
        broken.clear()
        with pytest.raises(RunConflict, match="ran compensations"):
            await runs.fork("r", from_step="b")
        for from_step, force, steps in (("b", True, "b"), ("a", False, "ab")):
            done.clear()
            await runs.signal(again := await runs.fork("r", from_step=from_step, force=force), "go")
            assert (await runs.result(again), "".join(done)) == (None, steps)


@simulated
async def test_a_cancellation_is_not_copied_and_its_cleanup_cannot_be_chosen(cluster, kv, runs):
    async with Worker(kv, [saga]):
        await reach(cluster, runs, await runs.start(saga, id="r"), "waiting")
        with pytest.raises(RunConflict, match="is waiting"):
            await runs.fork("r", from_step="a")
        await runs.cancel("r")
        with pytest.raises(RunCancelled):
            await runs.result("r")
        with pytest.raises(RunConflict, match="already ending"):
            await runs.fork("r", from_step="c", force=True)
        with pytest.raises(Invalid, match="no step"):
            await runs.fork("r", from_step="u", force=True)
        done.clear()
        await reach(cluster, runs, await runs.fork("r", from_step="b", fork_id="f", force=True), "waiting")
        await runs.signal("f", "go")
        assert (await runs.result("f"), done) == (None, ["b"])


@simulated
async def test_a_paused_run_is_forked_onto_corrected_code(cluster, kv, runs):
    @workflow(name="w", on_error="pause")
    async def faulty(secret, again):
        if again:
            await continue_as_new(secret, False)
        await a()
        await b()
        raise KeyError

    @workflow(name="w", version=2)
    async def corrected(secret, again):
        await a()
        await d()
        return secret

    sealing = Workflows(kv, codec=Xor(5))
    async with Worker(kv, [faulty], codec=Xor(5)):
        with pytest.raises(RunPaused):
            await sealing.result(await sealing.start(faulty, "secret", True, id="r"))
    async with Worker(kv, [faulty, corrected], codec=Xor(5)):
        done.clear()
        assert await sealing.result(await runs.fork("r", from_step="b", version=2, force=True)) == "secret"
        assert (done, (await runs.describe("r")).status) == (["d"], "cancelled")


@simulated
async def test_a_fork_has_its_sources_scheduled_time(cluster, kv, runs):
    @workflow
    async def report():
        await a()
        return scheduled_time().isoformat()

    async with Worker(kv, [report]):
        source = await runs.start(report, id="report@2030-01-31T09:00:00Z")
        assert await runs.result(source) == (await forked(runs, source, "a"))[0] == "2030-01-31T09:00:00+00:00"
    with pytest.raises(Invalid, match="must end in @2030-01-31T09:00:00Z"):
        await runs.fork(source, from_step="a", fork_id="plain")


@workflow
async def many(count):
    return [await a() for _ in range(count)]


@simulated
async def test_bad_input_starts_nothing_and_a_repeated_call_starts_one_run(cluster, kv, runs):
    async with Worker(kv, [many]):
        for run_id in ("r", "other"):
            await runs.result(await runs.start(many, 12, id=run_id))
    with pytest.raises(Invalid, match=r"12 times: choose a position \(1, 2, .*, 10, \.\.\.\)"):
        await runs.fork("r", from_step="a")
    for options in (
        *({"from_step": one} for one in ("b", 13, "", None, True, 1.0)),
        *({"fork_id": one} for one in ("", "..", 7, "x" * 201, "x@2030-01-31T09:00:00Z")),
        *({"version": one} for one in (-1, "2", 2**63)),
    ):
        with pytest.raises(Invalid):
            await runs.fork("r", **{"from_step": 1} | options)
    for taken in ("r", "other"):
        with pytest.raises(RunConflict, match="not a fork"):
            await runs.fork("r", from_step=1, fork_id=taken)
    with pytest.raises(RunNotFound):
        await runs.fork("missing", from_step=1)
    assert await asyncio.gather(*(runs.fork("r", from_step=3, fork_id="f") for _ in range(3))) == ["f"] * 3
    assert sorted(run.id for run in await runs.list()) == ["f", "other", "r"]


def before_transaction(kv, number, action):
    real, count = kv.txn, iter(range(1, 1000))

    async def txn(*arguments, **options):
        if next(count) == number:
            await action()
        return await real(*arguments, **options)

    return mock.patch.object(kv, "txn", txn)


@simulated
async def test_an_interrupted_fork_never_runs_and_is_repeated_or_removed(cluster, kv, runs):
    async def lose_contact():
        raise Timeout("no response", definite=False)

    async with cluster.client() as own, Worker(own, [many]):
        first = await runs.result(await runs.start(many, 12, id="r"))
        with mock.patch.multiple(fork, BATCH_OPERATIONS=3, STAGED_MS=20_000):
            for fork_id in ("repeated", "abandoned"):
                with before_transaction(kv, 4, lose_contact), pytest.raises(Timeout) as raised:
                    await runs.fork("r", from_step=11, fork_id=fork_id)
                assert raised.value.detail == fork_id
            await asyncio.sleep(5)
            assert ([run.id for run in await runs.list()], bool(await keys_of(kv, "abandoned"))) == (["r"], True)
            second, steps = await forked(runs, "r", 11, fork_id="repeated")
        assert (second[:10], steps) == (first[:10], "aa")
        await asyncio.sleep(20)
        assert (await keys_of(kv, "abandoned"), await runs.result("repeated")) == ([], second)


@simulated
async def test_a_source_that_changes_meanwhile_is_not_forked(cluster, kv, runs):
    async with Worker(kv, [many]):
        await runs.result(await runs.start(many, 2, id="r"))
    with before_transaction(kv, 1, lambda: runs.delete("r")), pytest.raises(Unavailable, match="changed"):
        await runs.fork("r", from_step=2, fork_id="f")
    assert await kv.get(RunKeys("f").record) is None


@pytest.mark.slow
@simulated
async def test_a_journal_beyond_one_request_is_copied_unless_the_quota_is_full(cluster, kv, runs):
    @step
    async def bulky():
        done.append("x")
        return bytes(250_000)

    @workflow
    async def large():
        return sum([len(await bulky()) for _ in range(20)])

    async with Worker(kv, [large]):
        total = await runs.result(await runs.start(large, id="r"))
        assert await forked(runs, "r", 20) == (total, "x")
    await fill(cluster, kv)
    async with cluster.client(timeout=2) as hasty:
        for position in (1, 20):
            with pytest.raises(QuotaExceeded):
                await Workflows(hasty).fork("r", from_step=position, fork_id="refused")
    assert await keys_of(kv, "refused") == []


def with_a_child(**options):
    @workflow
    async def payment():
        return await a(3)

    @workflow(**options)
    async def order():
        return (await asyncio.gather(payment(), b(1)))[0]

    broken.add("b")
    return order, payment


@simulated
async def test_a_parallel_child_that_completed_after_the_failure_is_kept(cluster, kv, runs):
    async with Worker(kv, flows := with_a_child()):
        with pytest.raises(RunFailed):
            await runs.result(source := await runs.start(flows[0]))
        broken.clear()
        child = next(entry.child for entry in (await runs.describe(source)).timeline if entry.child)
        assert await runs.result(await runs.fork(source, from_step="b")) == await runs.result(child)
        assert done == ["a", "b"]
        await runs.result(await runs.fork(source, from_step="payment"))
        assert done.count("a") == 2


@simulated
async def test_a_source_with_an_unfinished_child_is_refused(cluster, kv, runs):
    async with Worker(kv, flows := with_a_child(on_error="pause")):
        await reach(cluster, runs, source := await runs.start(flows[0]), "paused")
        broken.clear()
        with pytest.raises(RunConflict, match="is still running"):
            await runs.fork(source, from_step="b")
        await asyncio.sleep(5)
        await runs.result(await runs.fork(source, from_step="b"))
    assert done == ["a", "b"]


@simulated
async def test_cleanup_after_the_failure_counts_as_a_rollback(cluster, kv, runs):
    @workflow
    async def order():
        await a()
        try:
            await b()
        finally:
            await undo()

    broken.add("b")
    async with Worker(kv, [order]):
        await reach(cluster, runs, source := await runs.start(order), "failed")
        broken.clear()
        with pytest.raises(RunConflict, match="may have undone"):
            await runs.fork(source, from_step="b")
        await runs.result(await runs.fork(source, from_step="a"))
        await runs.result(await runs.fork(source, from_step="b", force=True))
    assert "".join(done) == "au" + "abu" + "bu"


def booking(**options):
    """`x` undoes `a`, and `y` undoes `b`."""
    undo_a, undo_b = named("x"), named("y")

    @workflow(**options)
    async def book():
        await a()
        compensate(undo_a)
        await b()
        compensate(undo_b)
        await c()

    return book


async def stopped(runs, run_id):
    """The status in which the run stops, and the steps that have completed since the last call."""
    with suppress(RunFailed, RunCancelled, RunPaused):
        await runs.result(run_id)
    steps = "".join(done)
    done.clear()
    return (await runs.describe(run_id)).status, steps


async def paused_at(runs, book, name):
    broken.add(name)
    assert (await stopped(runs, await runs.start(book, id="r")))[0] == "paused"
    broken.clear()


@simulated
async def test_a_fork_takes_over_a_paused_source_with_its_compensations_and_its_slot(cluster, kv, runs):
    async with Worker(kv, [book := booking(on_error="pause", concurrency=1)]):
        await paused_at(runs, book, "b")
        broken.add("c")
        assert await stopped(runs, await runs.fork("r", from_step="b", fork_id="f")) == ("paused", "b")
        with pytest.raises(RunCancelled, match="the fork 'f' has taken over"):
            await runs.result("r")
        assert not await runs.cancel("r")
        for refused in (runs.retry("r"), runs.fork("r", from_step="b")):
            with pytest.raises(RunConflict):
                await refused
        await runs.cancel("f")
        await reach(cluster, runs, "f", "cancelled")
        assert done == ["y", "x"]
        await runs.delete("f")
        assert await runs.fork("r", from_step="b", fork_id="f") == "f"
        assert [run.id for run in await runs.list()] == ["r"]


@simulated
async def test_a_fork_that_is_cancelled_before_it_begins_runs_the_compensations_that_it_took_over(cluster, kv, runs):
    async with Worker(kv, [book := booking(on_error="pause", concurrency=1)]):
        await paused_at(runs, book, "b")
    await runs.cancel(await runs.fork("r", from_step="b", fork_id="f"))
    async with Worker(kv, [book]):
        assert await stopped(runs, "f") == ("cancelled", "x")


@simulated
async def test_of_concurrent_forks_only_one_takes_over(cluster, kv, runs):
    async with Worker(kv, [book := booking(on_error="pause")]):
        for batch_operations in (500, 1):
            await paused_at(runs, book, "c")
            with mock.patch.object(fork, "BATCH_OPERATIONS", batch_operations):
                calls = (runs.fork("r", from_step="c", fork_id=f"{name}{batch_operations}") for name in "fgh")
                outcomes = await asyncio.gather(*calls, return_exceptions=True)
            (winner,) = (one for one in outcomes if not isinstance(one, RunConflict))
            assert await runs.fork("r", from_step="c", fork_id=winner) == winner
            assert await stopped(runs, winner) == ("completed", "c")
            await runs.delete("r")
        assert len(await runs.list()) == 2


@simulated
async def test_a_paused_source_is_not_ended_with_a_step_that_nobody_would_undo(cluster, kv, runs):
    async with Worker(kv, [book := booking(on_error="pause")]):
        await paused_at(runs, book, "c")
        with pytest.raises(RunConflict, match="has completed step 'b'"):
            await runs.fork("r", from_step="b")
        assert await stopped(runs, "r") == ("paused", "")
        assert await forked(runs, "r", "b", force=True) == (None, "bc")
        assert await stopped(runs, "r") == ("cancelled", "bc")


@simulated
async def test_a_forced_fork_of_a_paused_child_ends_it_for_its_parent(cluster, kv, runs):
    book = booking(on_error="pause")

    @workflow
    async def trip():
        await book()

    broken.add("b")
    async with Worker(kv, [trip, book]):
        await reach(cluster, runs, await runs.start(trip, id="p"), "waiting")
        await reach(cluster, runs, source := (await runs.describe("p")).timeline[0].child, "paused")
        broken.clear()
        with pytest.raises(RunConflict, match="is a child of 'p'"):
            await runs.fork(source, from_step="b")
        assert await forked(runs, source, "b", force=True) == (None, "bc")
        with pytest.raises(RunFailed, match="has taken over"):
            await runs.result("p")
        with pytest.raises(RunConflict):
            await runs.retry("p")


async def failing_fork(runs, book, from_step):
    """The fork "f" of a completed run, in which `c` fails."""
    assert await stopped(runs, await runs.start(book, id="r")) == ("completed", "abc")
    broken.add("c")
    return await runs.fork("r", from_step=from_step, fork_id="f")


@simulated
async def test_a_fork_pauses_rather_than_undo_its_source_and_is_retried(cluster, kv, runs):
    async with Worker(kv, [book := booking()]):
        assert await stopped(runs, await failing_fork(runs, book, "b")) == ("paused", "b")
        with pytest.raises(RunPaused, match=r"ValueError: c .*has inherited: retry"):
            await runs.result("f")
        broken.clear()
        await runs.retry("f")
        assert await stopped(runs, "f") == ("completed", "c")


@simulated
async def test_only_force_ends_a_fork_without_its_inherited_compensations(cluster, kv, runs):
    async with Worker(kv, [book := booking()]):
        await stopped(runs, await failing_fork(runs, book, "b"))
        for steps in ("y", ""):
            await runs.cancel("f")
            assert await stopped(runs, "f") == ("paused", steps)
        await runs.retry("f")
        assert await stopped(runs, "f") == ("paused", "")
        await runs.cancel("f", force=True)
        assert await stopped(runs, "f") == ("cancelled", "")
        assert await stopped(runs, await runs.fork("r", from_step="b", fork_id="g")) == ("paused", "b")
        await runs.cancel("g", force=True)
        assert await stopped(runs, "g") == ("cancelled", "y")


@simulated
async def test_a_fork_that_times_out_runs_only_its_own_compensations(cluster, kv, runs):
    @workflow(timeout=5)
    async def book():
        compensate(undo)
        await a()
        await b()
        compensate(d)
        await wait_signal("go")

    async with Worker(kv, [book]):
        await runs.signal("r", "go", start=(book,))
        assert await stopped(runs, "r") == ("completed", "ab")
        assert await stopped(runs, await runs.fork("r", from_step="b")) == ("paused", "bd")
        keeps_no_step = await runs.fork("r", from_step="a", force=True)
        assert await stopped(runs, keeps_no_step) == ("failed", "abdu")


@simulated
async def test_a_fork_without_inherited_compensations_fails(cluster, kv, runs):
    @workflow
    async def book():
        await a()
        await b()
        compensate(undo)
        await c()

    async with Worker(kv, [book]):
        assert await stopped(runs, await failing_fork(runs, book, "b")) == ("failed", "bu")


@simulated
async def test_a_fork_of_a_paused_fork_takes_over_only_what_that_owned(cluster, kv, runs):
    async with Worker(kv, [book := booking()]):
        await stopped(runs, await failing_fork(runs, book, "b"))
        assert await stopped(runs, await runs.fork("f", from_step="c", fork_id="g")) == ("paused", "")
        await runs.cancel("g", force=True)
        assert [await stopped(runs, one) for one in "gf"] == [("cancelled", "y"), ("cancelled", "")]


@simulated
async def test_a_source_that_is_paused_in_its_rollback_keeps_its_compensations(cluster, kv, runs):
    async with Worker(kv, [book := booking()]):
        broken.update("cx")
        assert await stopped(runs, await runs.start(book, id="r")) == ("paused", "aby")
        broken.remove("x")
        for from_step in "ac":
            with pytest.raises(RunConflict, match=r"rollback|ran compensations"):
                await runs.fork("r", from_step=from_step)
        assert await stopped(runs, await runs.fork("r", from_step="c", force=True)) == ("paused", "")
        await runs.retry("r")
        assert await stopped(runs, "r") == ("failed", "x")


@simulated
async def test_the_compensation_of_a_kept_parallel_child_is_inherited(cluster, kv, runs):
    @workflow
    async def payment():
        await a(3)

    async def pay():
        await payment()
        compensate(undo)

    @workflow(on_error="pause")
    async def order():
        await asyncio.gather(pay(), b(1))

    broken.add("b")
    async with Worker(kv, [order, payment]):
        await reach(cluster, runs, await runs.start(order, id="r"), "paused")
        await asyncio.sleep(5)
        await runs.fork("r", from_step="b", fork_id="owner")
        await stopped(runs, "owner")
        await stopped(runs, await runs.fork("r", from_step="b", fork_id="heir", force=True))
        for run_id, steps in (("heir", ""), ("owner", "u")):
            await runs.cancel(run_id, force=True)
            assert await stopped(runs, run_id) == ("cancelled", steps)


@simulated
async def test_a_fork_of_release_0_6_still_runs_every_compensation(cluster, kv, runs):
    async with Worker(kv, [book := booking()]):
        with mock.patch.object(fork, "_inheritance", return_value=[]):  # that release stored no such entries
            await failing_fork(runs, book, "b")
        assert await stopped(runs, "f") == ("failed", "byx")


@simulated
async def test_a_step_that_was_awaited_after_its_timeout_runs_again_without_that_timeout(cluster, kv, runs):
    @step(retries=0)
    async def slow():
        if broken:
            await asyncio.sleep(10)
            raise ConnectionError
        return True

    @workflow
    async def hurried():
        await a()
        with suppress(TimeoutError):
            return await asyncio.wait_for(slow(), 5)
        return False

    broken.add("slow")
    async with Worker(kv, [hurried]):
        assert not await runs.result(await runs.start(hurried, id="r"))
        broken.clear()
        assert await forked(runs, "r", "slow") == (True, "")


@simulated
async def test_a_source_whose_workers_died_in_a_compensation_is_refused(cluster, kv, runs):
    entered = asyncio.Queue()

    @step
    async def refund():
        entered.put_nowait(None)
        await asyncio.Event().wait()

    @workflow
    async def order():
        await a()
        compensate(refund)
        await b()

    broken.add("b")
    await runs.start(order, id="r")
    for _ in range(CRASHES_MAX):
        worker = cluster.spawn(serve, cluster, order)
        await entered.get()
        await cluster.kill(worker)
    cluster.spawn(serve, cluster, order)
    await reach(cluster, runs, "r", "paused")
    with pytest.raises(RunConflict, match="may have been interrupted"):
        await runs.fork("r", from_step="b")


@simulated
async def test_a_failed_run_that_has_been_forked_is_retried_only_by_force(cluster, kv, runs):
    @workflow
    async def payout():
        await a()
        await b()

    broken.add("b")
    async with Worker(kv, [payout]):
        await reach(cluster, runs, source := await runs.start(payout), "failed")
        broken.clear()
        await runs.result(repair := await runs.fork(source, from_step="b"))
        with pytest.raises(RunConflict, match=f"continued by its fork '{repair}'"):
            await runs.retry(source)
        assert ((await runs.describe(source)).forked_to, done) == (repair, ["a", "b"])
        await runs.retry(source, force=True)
        await runs.result(source)


@simulated
async def test_a_paused_run_with_an_unread_signal_is_forked_only_by_force(cluster, kv, runs):
    @workflow(on_error="pause")
    async def order():
        await b()
        await wait_signal("paid")

    broken.add("b")
    async with Worker(kv, [order]):
        await reach(cluster, runs, source := await runs.start(order), "paused")
        await runs.signal(source, "paid")
        with pytest.raises(RunConflict, match="has accepted the signal 'paid'"):
            await runs.fork(source, from_step="b")
        await runs.fork(source, from_step="b", force=True)

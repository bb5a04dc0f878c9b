"""`Queue.consume`, in virtual time and with a blocking client."""

import asyncio
import decimal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from unittest import TestCase

import pytest
from prometheus_client import CollectorRegistry

from jepsen import simulate
from kvstore.client import Client, Forbidden, Invalid
from kvstore.queues.partition import Partition
from kvstore.recipes import Queue, QueueCounts
from kvstore.testing import LocalCluster, ThreadedCluster
from kvstore.testing.polling import eventually, until
from tests.recipes.queues import EMPTY, reach, simulated


async def filled(kv, count=1, **options):
    queue = Queue(kv, "q", **{"visibility": 1.5} | options)
    for number in range(count):
        await queue.enqueue(str(number))
    return queue


@simulated
async def test_slow_handlers_keep_their_messages_and_take_no_more_than_their_slots(cluster, kv):
    queue, seen = await filled(kv, 7), []

    async def waits(message):
        await asyncio.sleep(5)
        seen.append((int(message.value), message.attempt, message.lost))

    def blocks(message):
        time.sleep(5)
        seen.append((int(message.value), message.attempt, message.lost))

    async with queue.consume(waits, concurrency=3), queue.consume(blocks, concurrency=2):
        await asyncio.sleep(4)
        assert await queue.counts() == QueueCounts(ready=2, delayed=0, claimed=5, dead=0)
        await asyncio.sleep(8)
    assert sorted(seen) == [(number, 1, False) for number in range(7)]
    assert await kv.count(prefix="q/{queue-") == 0


@pytest.mark.parametrize(
    ("error", "threaded", "text"),
    [
        (ValueError("bad"), False, "ValueError: bad"),
        (SystemExit(3), False, "SystemExit: 3"),
        (asyncio.CancelledError(), False, "asyncio.exceptions.CancelledError"),
        (GeneratorExit(), False, "GeneratorExit"),
        (SystemExit(3), True, "SystemExit: 3"),
        (StopIteration(), True, "RuntimeError: the handler raised StopIteration"),
    ],
)
def test_a_failure_is_logged_and_retried_after_a_backoff(error, threaded, text, caplog):
    async def program(cluster, kv):
        queue, times = await filled(kv, max_attempts=3), []

        def fail(_):
            times.append(cluster.time())
            raise error

        async def fail_async(message):
            fail(message)

        async with queue.consume(fail if threaded else fail_async):
            await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
        assert [(one.attempts, one.error) for one in await queue.dead_letters()] == [(3, text)]
        assert times[1] - times[0] >= 0.75
        assert times[2] - times[1] >= 1.5

    simulated(program)()
    logged = [(one.levelname, bool(one.exc_info)) for one in caplog.records if one.name == "kvstore.recipes.queue"]
    assert logged == [("WARNING", True)] * 3 + [("ERROR", False)]


def test_a_handler_may_settle_its_message_and_continue(caplog):
    async def program(cluster, kv):
        queue, finished = await filled(kv, 2), []

        async def handle(message):
            if message.value == b"0":
                await kv.transact(lambda txn: queue.ack(message, txn=txn))
            else:
                await queue.nack(message, error="no", retry=False)
            await asyncio.sleep(3)
            finished.append(message.value)

        async with queue.consume(handle, concurrency=2):
            await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
        assert sorted(finished) == [b"0", b"1"]

    simulated(program)()
    assert not [one for one in caplog.records if one.name == "kvstore.recipes.queue"]


@pytest.mark.parametrize(("checks", "expected"), [(False, ["done"]), (True, ["gave up", "done"])])
def test_after_an_outage_only_finished_work_is_acknowledged(checks, expected):
    async def program(cluster, kv):
        queue, events = await filled(kv, max_attempts=1), []

        async def handle(message):
            await asyncio.sleep(3)
            events.append("gave up" if checks and message.lost else "done")

        async with cluster.client(timeout=1) as own, Queue(own, "q", visibility=1.5).consume(handle):
            await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
            await cluster.disconnect(own)
            await asyncio.sleep(6)
            await cluster.heal()
            await reach(cluster, queue, EMPTY)
        assert events == expected

    simulated(program)()


@pytest.mark.parametrize("threaded", [False, True])
def test_a_handler_learns_that_another_consumer_has_its_message(threaded, caplog):
    async def program(cluster, kv):
        queue, events = await filled(kv), []

        async def waits(message):
            try:
                await asyncio.sleep(1_000)
            finally:
                events.append(message.lost)

        def blocks(message):
            time.sleep(10)
            events.append(message.lost)

        async with cluster.client(timeout=1) as own:
            async with Queue(own, "q", visibility=1.5).consume(blocks if threaded else waits):
                await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
                await cluster.disconnect(own)
                taken = await queue.claim(visibility=100)
                await cluster.heal()
                await asyncio.sleep(12)
                assert events == [True]
            await queue.ack(taken)

    simulated(program)()
    assert "lost its claim" in caplog.text


@simulated
async def test_stopping_finishes_short_handlers_and_returns_the_rest(cluster, kv):
    queue = await filled(kv, 3, visibility=100)

    async def handle(message):
        with suppress(asyncio.CancelledError):  # returning does not mean success then
            await asyncio.sleep(2 if message.value == b"0" else 1_000)

    async with queue.consume(handle, concurrency=2, shutdown_timeout=3):
        await reach(cluster, queue, QueueCounts(1, 0, 2, 0))
    left = [await queue.claim(0) for _ in range(2)]
    assert [(one.value, one.attempt) for one in left] == [(b"2", 1), (b"1", 1)]
    assert await queue.claim(0) is None


@simulated
async def test_a_thread_that_outlasts_the_stop_keeps_its_message_until_the_timeout(cluster, kv):
    queue, lost = await filled(kv, visibility=10), []

    def handle(message):
        time.sleep(3)
        lost.append(message.lost)

    async with queue.consume(handle, shutdown_timeout=1):
        await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
    assert (lost, await queue.claim(0)) == ([], None)
    assert ((await queue.claim()).attempt, lost) == (2, [True])


@simulated
async def test_stopping_at_any_moment_leaves_no_claim(cluster, kv):
    queue = await filled(kv, 60, visibility=100)
    for step in range(15):
        async with cluster.client() as own, Queue(own, "q").consume(lambda _: asyncio.sleep(0), concurrency=2):
            await asyncio.sleep(step * 0.001)
        assert (await queue.counts()).claimed == 0


@simulated
async def test_a_claim_that_arrives_after_another_replaced_it_is_not_handled(cluster, kv):
    queue, handled, claim = await filled(kv), [], Partition.claim

    async def delayed(*arguments):
        patch.undo()
        message = await claim(*arguments)
        await asyncio.sleep(5)
        return message

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Partition, "claim", delayed)
        async with queue.consume(handled.append):
            await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
            await queue.ack(await queue.claim())
            await asyncio.sleep(6)
    assert handled == []


@simulated
async def test_a_refused_claim_is_retried(cluster, kv):
    queue, handled = await filled(kv), []

    async def refuse(*_, **__):
        raise Forbidden("no grant")

    async with queue.consume(handled.append):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Client, "txn", refuse)
            await asyncio.sleep(2)
        assert not handled
        await reach(cluster, queue, EMPTY)
    assert len(handled) == 1


@pytest.mark.slow
def test_effects_happen_once_while_nodes_and_consumers_fail():
    async def consume(cluster):
        async def commit(message, txn):
            await queue.ack(message, txn=txn)
            txn.put(key := b"effects/" + message.value, (await txn.get(key) or b"") + b"x")

        async def handle(message):
            await asyncio.sleep(cluster.random.uniform(0, 3))
            await kv.transact(partial(commit, message))

        async with cluster.client() as kv:
            queue = Queue(kv, "q", visibility=1.5, max_attempts=100, max_backoff=1)
            async with queue.consume(handle, concurrency=3):
                await asyncio.Event().wait()

    async def program(cluster):
        async with cluster.client() as kv:
            queue = await filled(kv, 30, partitions=2)
            for fault in (cluster.kill, cluster.pause, cluster.stop):
                process = cluster.spawn(consume, cluster)
                await asyncio.sleep(3)
                await fault(process)
            await cluster.heal()
            while await kv.count(prefix="effects/") < 30:  # noqa: ASYNC110
                await asyncio.sleep(1)
            assert [item.value async for item in kv.scan(prefix="effects/")] == [b"x"] * 30
            assert await queue.counts() == EMPTY

    simulate(program, seeds=2)


def test_blocking_client():
    together, names = threading.Barrier(4, timeout=60), []

    def handle(message):
        kv.put(b"done/" + message.value, "")
        names.append(threading.current_thread().name)
        together.wait()

    def generator(message):
        yield message

    with ThreadedCluster(nodes=1) as node, node.sync_client(timeout=30) as kv:
        queue = Queue(kv, "q")
        with queue.consume(handle, concurrency=3) as loop:
            for value in "abc":
                queue.enqueue(value)
            together.wait()
            with pytest.raises(RuntimeError, match="already running"):
                loop.__enter__()
        assert (kv.count(prefix="done/"), len(set(names)), queue.counts()) == (3, 3, EMPTY)
        for error, call in (
            (TypeError, lambda: queue.consume("handle")),
            (TypeError, lambda: queue.consume(generator)),
            (TypeError, lambda: queue.consume(lambda: sys.exit())),
            (Invalid, lambda: queue.consume(handle, concurrency=0)),
            (Invalid, lambda: queue.consume(handle, shutdown_timeout=-1)),
            (Invalid, lambda: Queue(kv, "q", partitions=2).consume(handle).__enter__()),
        ):
            with pytest.raises(error):
                call()


def sample(registry, name, **labels):
    return registry.get_sample_value(f"kvstore_consumer_{name}", {"keyspace": "default", "queue": "q", **labels})


@simulated
async def test_a_handler_that_exceeds_its_timeout_fails_and_is_counted(cluster, kv):
    async def handle(message):
        await asyncio.sleep(3600 if message.value == b"0" else 2)

    queue, registry = await filled(kv, 3, max_attempts=2), CollectorRegistry()
    async with queue.consume(handle, timeout=5, registry=registry), queue.consume(handle, timeout=5, registry=registry):
        await asyncio.sleep(1)
        assert (sample(registry, "slots"), sample(registry, "running")) == (2, 2)
        await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
    assert (await queue.dead_letters())[0].error == "TimeoutError: the handler took longer than 5 s"
    outcomes = [sample(registry, "messages_total", outcome=one) for one in ("acknowledged", "retried", "dead", "lost")]
    assert (outcomes, sample(registry, "timeouts_total"), sample(registry, "slots")) == ([2, 1, 1, 0], 2, 0)


@pytest.mark.slow
@simulated
async def test_a_handler_that_ignores_its_cancellation_is_reported(cluster, kv):
    async def handle(message):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)
        await asyncio.sleep(20)

    queue = await filled(kv, max_attempts=1)
    with TestCase().assertLogs("kvstore.recipes.queue", "WARNING") as logged:
        async with queue.consume(handle, timeout=1):
            await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
    assert "ignores its cancellation" in logged.output[0]


@simulated
async def test_a_handler_changes_only_its_own_decimal_context(cluster, kv):
    def handle(message):
        seen.append(decimal.getcontext().prec)
        decimal.getcontext().prec = 3

    seen, queue = [decimal.getcontext().prec], await filled(kv, 2)
    async with queue.consume(handle):
        await reach(cluster, queue, QueueCounts(0, 0, 0, 0))
    assert seen == [decimal.getcontext().prec] * 3 != [3] * 3


def test_threads_that_exceed_the_timeout_are_replaced_within_a_bound():
    release, begun = threading.Event(), []

    def handle(message):
        begun.append(message)
        release.wait()

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv:
        queue = Queue(kv, "q", max_attempts=1)
        for number in range(3):
            queue.enqueue(str(number))
        with queue.consume(handle, timeout=0.05):
            try:
                eventually(lambda: queue.counts() == QueueCounts(1, 0, 0, 2))
                assert [message.lost for message in begun] == [True, True]
            finally:
                release.set()
            eventually(lambda: len(begun) == 3)


@simulated
async def test_a_handler_that_cancels_its_own_task_fails(cluster, kv):
    async def handle(message):
        asyncio.get_running_loop().call_later(1, asyncio.current_task().cancel)
        await asyncio.sleep(3600)

    queue = await filled(kv, max_attempts=2)
    async with queue.consume(handle):
        await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
    [letter] = await queue.dead_letters()
    assert (letter.attempts, letter.error) == (2, "RuntimeError: the handler cancelled its own task")


@simulated
async def test_an_async_handler_behind_a_plain_function_is_cancelled_too(cluster, kv):
    async def handle(message):
        await asyncio.sleep(4)
        effects.append(message.attempt)

    def decorated(message):
        time.sleep(2 if message.attempt == 2 else 0)  # the timeout comes first
        return handle(message)

    effects, queue = [], await filled(kv, max_attempts=2)
    async with queue.consume(decorated, timeout=1):
        await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
        await asyncio.sleep(10)
    assert effects == []


@simulated
async def test_a_coroutine_that_an_async_handler_returns_is_awaited(cluster, kv):
    async def send(message):
        sent.append(message.value)

    async def handle(message):
        return send(message)

    sent, queue = [], await filled(kv)
    async with queue.consume(handle):
        await reach(cluster, queue, QueueCounts(0, 0, 0, 0))
    assert sent == [b"0"]


@simulated
async def test_a_thread_that_an_async_handler_leaves_behind_is_reported(cluster, kv):
    async def handle(message):
        await asyncio.to_thread(time.sleep, 3)

    queue = await filled(kv, max_attempts=1)
    with TestCase().assertLogs("kvstore.recipes.queue", "WARNING") as logged:
        async with queue.consume(handle, timeout=1):
            await reach(cluster, queue, QueueCounts(0, 0, 0, 1))
    assert "asyncio.to_thread runs on" in logged.output[0]


@simulated
async def test_a_generator_behind_a_lambda_is_not_acknowledged(cluster, kv):
    def handle(message):
        yield

    async def handle_async(message):
        yield

    handlers = [partial(lambda one, message: one(message), one) for one in (handle, handle_async)]
    for handler in (*handlers, contextmanager(handle), asynccontextmanager(handle_async)):
        queue = await filled(kv, max_attempts=1)
        dead = (await queue.counts()).dead
        async with queue.consume(handler):
            await reach(cluster, queue, QueueCounts(0, 0, 0, dead + 1))
        assert all("returned a generator" in one.error for one in await queue.dead_letters())


@simulated
async def test_an_error_that_the_stop_causes_uses_no_attempt(cluster, kv):
    async def handle(message):
        try:
            await asyncio.sleep(3600)
        finally:
            raise ConnectionError

    queue = await filled(kv, max_attempts=1)
    async with queue.consume(handle, shutdown_timeout=1):
        await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
    assert (await queue.claim(0)).attempt == 1


async def test_a_handler_that_blocks_past_its_timeout_is_reported(caplog):
    async def handle(message):
        time.sleep(0.3)  # noqa: ASYNC251

    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv:
        queue = await filled(kv)
        async with queue.consume(handle, timeout=0.1):
            await until(lambda: "ended after its timeout" in caplog.text)


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_an_exit_in_a_handlers_task_fails_only_its_message(error):
    handled = []

    async def work(message):
        if message.value == b"fatal":
            raise error
        handled.append(message.value)

    async def handle(message):
        await asyncio.gather(work(message))

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv:
        queue = Queue(kv, "q", max_attempts=1)
        for value in ("fatal", "next"):
            queue.enqueue(value)
        with queue.consume(handle):
            eventually(lambda: queue.counts() == QueueCounts(0, 0, 0, 1))
        assert (handled, [one.error for one in queue.dead_letters()]) == ([b"next"], [error.__name__])


@pytest.mark.parametrize("plain", [True, False])
def test_a_future_that_a_handler_returns_decides_its_message(plain):
    def work():
        raise LookupError("no such order")

    async def handle(message):
        return asyncio.get_running_loop().run_in_executor(pool, work)

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, ThreadPoolExecutor(1) as pool:
        queue = Queue(kv, "q", max_attempts=1)
        queue.enqueue("a")
        with queue.consume((lambda message: pool.submit(work)) if plain else handle):
            eventually(lambda: queue.counts() == QueueCounts(0, 0, 0, 1))
        assert "no such order" in queue.dead_letters()[0].error


@pytest.mark.slow
@simulated
async def test_a_message_that_stays_claimed_at_shutdown_is_reported(cluster, kv):
    async def handle(message):
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(100)

    queue = await filled(kv)
    with TestCase().assertLogs("kvstore.recipes.queue", "WARNING") as logged:
        async with queue.consume(handle, shutdown_timeout=1):
            await reach(cluster, queue, QueueCounts(0, 0, 1, 0))
    assert "is left claimed at shutdown" in "".join(logged.output)

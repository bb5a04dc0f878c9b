"""How a consumer loop reads ahead, follows its queue and shares transactions, in virtual time."""

import asyncio
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, suppress

import pytest
from prometheus_client import CollectorRegistry

from jepsen import simulate
from kvstore.client import Client, Contention, Overloaded, Timeout, Unavailable
from kvstore.operations import Delete
from kvstore.queues import head
from kvstore.queues.partition import Partition
from kvstore.recipes import Queue, QueueCounts, tasks
from kvstore.testing import LocalCluster
from tests.recipes.queues import EMPTY, count_calls, reach, simulated
from tests.recipes.tenants import ROOT, rest, until


class Seen(list):
    async def __call__(self, message):
        self.append(message.value)


async def add_at_once(kv, queue, values):
    async def add(txn):
        for value in values:
            await queue.enqueue(value, txn=txn)

    await kv.transact(add)


def numbers(count):
    return [b"%d" % number for number in range(count)]


@pytest.mark.parametrize("waits", [False, True])
def test_a_burst_takes_few_requests_and_keeps_its_order(monkeypatch, waits):
    async def program(cluster, kv):
        queue, seen = Queue(kv, "q"), Seen()
        if not waits:
            await add_at_once(kv, queue, numbers(400))
        calls = count_calls(monkeypatch)
        async with queue.consume(seen, concurrency=64):
            await asyncio.sleep(1)
            if waits:
                await add_at_once(kv, queue, numbers(400))
                await asyncio.sleep(1)
        assert seen == numbers(400)
        assert calls.total() < 100, calls
        assert await queue.counts() == EMPTY

    simulated(program)()


def test_a_waiting_loop_claims_from_its_watch(monkeypatch):
    async def program(cluster, kv):
        queue, seen = Queue(kv, "q"), Seen()
        async with queue.consume(seen):
            await asyncio.sleep(1)
            calls = count_calls(monkeypatch)
            for value in numbers(5):
                await queue.enqueue(value)
                await asyncio.sleep(1)
        assert (seen, calls) == (numbers(5), {"txn": 15})

    simulated(program)()


@simulated
async def test_an_acknowledgement_shares_a_round_trip_with_the_next_claim(cluster, kv):
    queue, times = Queue(kv, "q"), []
    began = cluster.time()
    for value in numbers(50):
        await queue.enqueue(value)
    round_trip = (cluster.time() - began) / 50

    async def handle(message):
        times.append(cluster.time())

    async with queue.consume(handle):
        await reach(cluster, queue, EMPTY)
    assert (times[-1] - times[0]) / 49 < 1.5 * round_trip


@pytest.mark.parametrize(("delay", "claimed"), [(0.5, [1, 1, 1]), (5, [1, 2, 1])])
def test_a_lone_handler_waits_a_while_for_the_last_acknowledgement(monkeypatch, delay, claimed):
    txn = Client.txn

    async def first_ack_is_slow(kv, conditions, then, *others, **options):
        if all(type(step) is Delete for step in then):
            monkeypatch.undo()
            await asyncio.sleep(delay)
        return await txn(kv, conditions, then, *others, **options)

    async def program(cluster, kv):
        queue, held = Queue(kv, "q"), []
        await add_at_once(kv, queue, numbers(3))

        async def handle(message):
            held.append((await queue.counts()).claimed)

        monkeypatch.setattr(Client, "txn", first_ack_is_slow)
        async with queue.consume(handle):
            await reach(cluster, queue, EMPTY)
        assert held == claimed

    simulated(program)()


@simulated
async def test_a_lost_claim_does_not_fail_the_other_acknowledgements(cluster, kv):
    queue, registry, messages, proceed = Queue(kv, "q"), CollectorRegistry(), [], asyncio.Event()
    await add_at_once(kv, queue, numbers(9))

    async def handle(message):
        messages.append(message)
        await proceed.wait()

    async with queue.consume(handle, concurrency=9, registry=registry):
        await reach(cluster, queue, QueueCounts(0, 0, 9, 0))
        await asyncio.sleep(1)
        for lost in messages[0], messages[4]:
            await kv.delete(lost.key)
        proceed.set()
        await asyncio.sleep(1)
    labels = [{"keyspace": "default", "queue": "q", "outcome": one} for one in ("acknowledged", "lost")]
    assert [registry.get_sample_value("kvstore_consumer_messages_total", one) for one in labels] == [7, 2]
    assert await kv.count(prefix=Partition(b"q", 0).bodies) == 2


def test_values_that_are_too_large_for_one_response_are_claimed_singly(caplog):
    async def program(cluster, kv):
        queue, sizes = Queue(kv, "q", max_attempts=1), []
        await add_at_once(kv, queue, numbers(31))
        for _ in range(12):
            await queue.enqueue(bytes(1 << 20))

        async def handle(message):
            sizes.append(len(message.value))

        async with queue.consume(handle, concurrency=32):
            await reach(cluster, queue, EMPTY)
        assert sizes[31:] == [1 << 20] * 12

    simulated(program)()
    assert not [one for one in caplog.records if one.name == "kvstore.recipes.queue"]


@simulated
async def test_a_deleted_message_does_not_fail_its_batch(cluster, kv):
    queue, seen = Queue(kv, "q"), Seen()
    ids = [await queue.enqueue(value) for value in numbers(20)]
    await kv.delete(Partition(b"q", 0).body_key(ids[10]))
    async with queue.consume(seen, concurrency=20):
        await reach(cluster, queue, EMPTY)
    assert sorted(seen, key=int) == numbers(10) + numbers(20)[11:]


@pytest.mark.parametrize("first_request", ["applied", "lost"])
def test_a_batch_with_an_unknown_outcome_is_resolved(monkeypatch, first_request):
    txn, sizes = Client.txn, []

    async def unanswered(kv, conditions, *others, **options):
        if len(conditions := list(conditions)) < 3 or conditions[0].target != "mod_revision" or sizes:
            return await txn(kv, conditions, *others, **options)
        sizes.append(len(conditions))
        if first_request == "applied":
            await txn(kv, conditions, *others, **options)
        raise Timeout

    async def program(cluster, kv):
        queue, seen = Queue(kv, "q", max_attempts=1), []
        await add_at_once(kv, queue, numbers(20))

        async def handle(message):
            await kv.put("fenced", "", fence=message)
            seen.append(message.value)

        monkeypatch.setattr(Client, "txn", unanswered)
        async with queue.consume(handle, concurrency=20), asyncio.timeout(5):
            await reach(cluster, queue, EMPTY)
        assert sizes and sorted(seen, key=int) == numbers(20)

    simulated(program)()


def test_a_partition_that_stops_responding_holds_up_no_other(monkeypatch):
    down, patched = Partition(b"q", 0), {name: getattr(Partition, name) for name in ("head", "claim")}

    async def head_fails(partition, *arguments):
        if partition.due == down.due:
            await asyncio.sleep(1)
            raise Unavailable("no leader")
        return await patched["head"](partition, *arguments)

    async def claim_hangs(partition, *arguments):
        if partition.due == down.due:
            await asyncio.sleep(20)
        return await patched["claim"](partition, *arguments)

    async def program(cluster, kv):
        queue, served = Queue(kv, "q", partitions=2), Counter()

        async def handle(message):
            served[int(message.id[:2], 16)] += 1
            await asyncio.sleep(0.2)

        async with queue.consume(handle):
            await asyncio.sleep(1)
            await add_at_once(kv, queue, numbers(40))  # the loop learns of them all by its watches
            await asyncio.sleep(0.7)
            assert served[0] and served[1]
            monkeypatch.setattr(Partition, "head", head_fails)
            monkeypatch.setattr(Partition, "claim", claim_hangs)
            await asyncio.sleep(10)
            assert await kv.count(prefix=Partition(b"q", 1).bodies) == 0
            monkeypatch.undo()
            await reach(cluster, queue, EMPTY)

    simulated(program)()


def test_an_entry_that_comes_back_with_its_old_revision_is_claimed_again(monkeypatch):
    """As after a restore, or a failover that lost the claim."""

    async def program(cluster, kv):
        queue, claim = Queue(kv, "q"), Partition.claim
        await queue.enqueue("m")

        async def undone_later(*_):
            monkeypatch.setattr(Partition, "claim", claim)

        monkeypatch.setattr(Partition, "claim", undone_later)
        message = await queue.claim(0)
        assert Partition.claim is claim, "the first claim did not report the entry as gone"
        assert (message.value, message.attempt) == (b"m", 1)
        await queue.ack(message)

    simulated(program)()


def test_a_loop_whose_slots_are_busy_gives_up_its_watch(monkeypatch):
    monkeypatch.setattr(head, "UNWANTED_EVENTS_MAX", 10)

    async def program(cluster, kv):
        queue, seen, proceed = Queue(kv, "q"), [], asyncio.Event()

        async def handle(message):
            seen.append(message.value)
            await proceed.wait()

        async with queue.consume(handle):
            await asyncio.sleep(1)
            await add_at_once(kv, queue, numbers(30))
            await asyncio.sleep(1)
            assert not any(task.get_coro().__name__ == "_follow" for task in tasks._running & asyncio.all_tasks())
            proceed.set()
            await reach(cluster, queue, EMPTY)
        assert seen == numbers(30)

    simulated(program)()


@pytest.mark.parametrize("seed", range(8))
def test_no_message_waits_while_a_slot_is_free_and_none_is_handled_twice(seed):
    async def program(cluster):
        rng, handled, sent = cluster.random, defaultdict(list), []
        loops, partitions = rng.choice([1, 1, 3]), rng.choice([1, 3])
        options = {"partitions": partitions, "visibility": 100, "backoff": 0.05}

        async def handle(message):
            handled[message.value].append(message.attempt)
            await asyncio.sleep(rng.choice([0, 0, 0.01, 0.3]))
            if message.attempt == 1 and int(message.value) % 11 == 0:
                raise ValueError

        async def impatient(queue):
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.random() * 0.02):
                    message = await queue.claim(rng.choice([0, 0.01, None]))
                if message:
                    await queue.nack(message, delay=0)

        async with AsyncExitStack() as stack:
            kv, *others = [await stack.enter_async_context(cluster.client()) for _ in range(loops + 1)]
            queue = Queue(kv, "q", max_attempts=100, **options)
            for other in others:
                slots = rng.choice([2, 8, 64])
                await stack.enter_async_context(Queue(other, "q", **options).consume(handle, concurrency=slots))
            for _ in range(12):
                sent += (values := numbers(len(sent) + rng.choice([1, 1, 5, 40]))[len(sent) :])
                await asyncio.gather(*(queue.enqueue(one, key="k" if loops == 1 else None) for one in values))
                if loops > 1:
                    await asyncio.gather(impatient(queue), impatient(queue))
                await asyncio.sleep(rng.choice([0, 0.01, 0.5]))
            async with asyncio.timeout(50):  # less than the visibility timeout, which would hide a lost wake-up
                await reach(cluster, queue, EMPTY)
        assert sorted(handled) == sorted(sent)
        assert loops > 1 or list(handled) == sent
        for value, attempts in handled.items():
            assert len(attempts) == 1 + (attempts[0] == 1 and int(value) % 11 == 0), (value, attempts)

    simulate(program, seeds=[seed], faults=False, nodes=1)


async def batches_under_faults(cluster):
    deliveries, options = Counter(), {"partitions": 2, "visibility": 2, "max_attempts": 100}

    async def handle(message):
        deliveries[message.value, message.attempt] += 1

    async def consume(cluster):
        async with cluster.client(timeout=2) as kv:
            while True:
                with suppress(Timeout, Unavailable):  # from opening the queue
                    async with Queue(kv, "q", **options).consume(handle, concurrency=40):
                        await asyncio.Event().wait()

    async def send(queue, value):
        while True:
            with suppress(Contention, Overloaded, Timeout, Unavailable):
                return await queue.enqueue(value, dedup_id=value)

    async def is_drained():
        with suppress(Overloaded, Timeout, Unavailable):
            return not await kv.count(prefix="q/{queue-00}/body/") + await kv.count(prefix="q/{queue-01}/body/")

    async with cluster.client() as kv:
        queue, consumer = Queue(kv, "q", **options), cluster.spawn(consume, cluster)
        await cluster.split("q/{queue-01}")
        for number in range(10):
            await asyncio.gather(*(send(queue, value) for value in numbers(400)[number::10]))
            if number in (3, 6):
                await (cluster.kill if number == 3 else cluster.pause)(consumer)
                consumer = cluster.spawn(consume, cluster)
            await asyncio.sleep(1)
        await cluster.heal()
        await cluster.until(is_drained)
        assert await queue.counts() == EMPTY
    assert {value for value, _ in deliveries} == set(numbers(400))
    assert set(deliveries.values()) == {1}, "two handlers had one delivery"


@pytest.mark.slow
def test_batches_lose_no_message_while_nodes_and_consumers_fail():
    simulate(batches_under_faults, seeds=2)


@pytest.mark.medium
@pytest.mark.parametrize("condition", ["rate limit", "eager tasks"])
async def test_a_real_node_serves_batches(condition):
    async with LocalCluster(nodes=1, root_tokens=(ROOT,)) as cluster, cluster.client(timeout=30) as kv:
        queue, seen, loop = Queue(kv, "q", max_attempts=1), Seen(), asyncio.get_running_loop()
        await add_at_once(kv, queue, numbers(100))
        if condition == "rate limit":
            await rest(cluster, "PATCH", "/v1/keyspaces/default", rate_limit=200)
        else:
            loop.set_task_factory(lambda loop, work, **options: asyncio.Task(work, loop=loop, **eager(work, options)))
        try:
            async with queue.consume(seen, concurrency=64):
                await until(lambda: len(seen) == 100)
                await queue.enqueue(b"100")
                await until(lambda: len(seen) == 101)
        finally:
            loop.set_task_factory(None)
        assert sorted(seen, key=int) == numbers(101)
        assert await queue.counts() == EMPTY


def eager(work, options):
    """Only for the queue's own tasks: the node shares this loop."""
    return options | {"eager_start": any(part in work.cr_code.co_filename for part in ("/queues/", "/recipes/"))}

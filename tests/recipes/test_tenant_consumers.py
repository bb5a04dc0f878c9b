"""One consumer loop for the queues of many keyspaces."""

import asyncio
import random
import threading
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from kvstore.client import Client, Invalid
from kvstore.recipes import Queue, QueueCounts, tasks
from kvstore.recipes.turns import SlotTurn, Turns
from kvstore.testing import LocalCluster, ThreadedCluster
from tests.recipes.tenants import ROOT, rest, until

pytestmark = pytest.mark.medium

EMPTY = QueueCounts(0, 0, 0, 0)


@pytest.fixture
async def cluster():
    async with LocalCluster(nodes=1, root_tokens=(ROOT,)) as running:
        yield running


@pytest.fixture
async def kv(cluster):
    async with cluster.client(timeout=30) as client:
        for name in ("t-a", "t-b"):
            await client.create_keyspace(name)
        yield client
        await until(lambda: not tasks._running & asyncio.all_tasks())


def queue_of(kv, keyspace):
    return Queue(kv.in_keyspace(keyspace), "q")


async def fill(kv, keyspace, count):
    queue = queue_of(kv, keyspace)
    await asyncio.gather(*(queue.enqueue(str(number)) for number in range(count)))


def sample(registry, name, keyspace):
    return registry.get_sample_value(f"kvstore_consumer_{name}", {"keyspace": keyspace, "queue": "q"})


async def test_it_follows_keyspaces_as_they_come_and_go(cluster, kv):
    handled, registry = asyncio.Queue(), CollectorRegistry()

    async def handle(message):
        with pytest.raises(Invalid, match="of keyspace"):
            await Queue(kv, "q").ack(message)
        await queue_of(kv, message.keyspace).ack(message)
        handled.put_nowait(message.keyspace)

    await fill(kv, "default", 1)
    async with Queue(kv, "q").consume(handle, keyspaces="t-*", registry=registry), asyncio.timeout(60):
        for name in ("t-a", "t-new", "t-new"):
            await kv.create_keyspace(name)
            await fill(kv, name, 1)
            assert await handled.get() == name
            assert sample(registry, "slots", name) == 1
            await rest(cluster, "DELETE", f"/v1/keyspaces/{name}")
            await until(lambda name=name: name.encode() not in generate_latest(registry))
    assert (await Queue(kv, "q").counts()).ready == 1


async def test_a_backlog_leaves_a_tenth_free_and_all_share_the_limit(kv):
    running, proceed, handled = Counter(), asyncio.Event(), []

    async def handle(message):
        running[message.keyspace] += 1
        handled.append(running.total())
        await proceed.wait()
        running[message.keyspace] -= 1

    await fill(kv, "t-a", 40)
    async with Queue(kv, "q").consume(handle, keyspaces=["t-a", "t-b"], concurrency=10):
        await until(lambda: running["t-a"] == 9)
        await fill(kv, "t-b", 20)
        await until(lambda: running["t-b"])
        assert [(await queue_of(kv, name).counts()).claimed for name in ("t-a", "t-b")] == [9, 1]
        proceed.set()
        await until(lambda: len(handled) == 60)
    assert max(handled) == 10
    assert [await queue_of(kv, name).counts() for name in ("t-a", "t-b")] == [EMPTY] * 2


async def test_a_message_that_waits_for_its_turn_is_not_claimed(kv):
    began = []

    async def handle(message):
        began.append(message.keyspace)
        await asyncio.Event().wait()

    for name in ("t-a", "t-b"):
        await fill(kv, name, 1)
    async with Queue(kv, "q").consume(handle, keyspaces="t-*", concurrency=1, shutdown_timeout=0) as loop:
        await until(lambda: began and loop._slots._turns._waiting)
    assert [(await queue_of(kv, name).claim(0)).attempt for name in ("t-a", "t-b")] == [1, 1]
    assert len(began) == 1


@pytest.mark.parametrize("trouble", ["suspended", "full"])
async def test_a_tenant_in_trouble_stops_no_other_and_recovers(cluster, kv, trouble, monkeypatch):
    monkeypatch.setattr("kvstore.recipes.no_room.PROBE_SECONDS", 0.02)
    handled, registry, began = [], CollectorRegistry(), asyncio.Event()

    async def handle(message):
        if message.keyspace == "t-a" and not began.is_set():
            began.set()
            if trouble == "suspended":  # its acknowledgement is refused
                await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=True)
            else:
                await rest(cluster, "PATCH", "/v1/keyspaces/t-a", quota_bytes=1)
                while True:
                    await kv.in_keyspace("t-a").put("effect", "", timeout=1)
        handled.append(message.keyspace)

    await fill(kv, "t-a", 3)
    async with Queue(kv, "q").consume(handle, keyspaces="t-*", concurrency=1, registry=registry):
        await until(lambda: sample(registry, "errors_total" if trouble == "suspended" else "waiting_for_room", "t-a"))
        await fill(kv, "t-b", 3)
        await until(lambda: handled.count("t-b") == 3)
        await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=False, quota_bytes=0)
        await until(lambda: handled.count("t-a") == 3)
    assert await queue_of(kv, "t-a").counts() == EMPTY


async def test_a_forbidden_tenant_is_reported_and_stops_no_other(cluster, kv, caplog):
    grants = [{"keyspace": "t-a", "access": "read"}, {"keyspace": "t-b", "access": "write"}]
    token, handled = (await rest(cluster, "POST", "/v1/tokens", name="app", grants=grants))["token"], []
    await fill(kv, "t-b", 1)
    async with (
        cluster.client(token=token, keyspace="t-b") as app,
        Queue(app, "q").consume(handled.append, keyspaces="t-*", concurrency=1),
    ):
        await until(lambda: handled and "cannot open queue 'q' in keyspace 't-a'" in caplog.text)
    assert [message.keyspace for message in handled] == ["t-b"]


@pytest.mark.parametrize("one_loop", [True, False])
async def test_idle_tenants_have_no_thread_and_make_no_request(kv, monkeypatch, one_loop):
    monkeypatch.setattr("kvstore.recipes.handler_threads.IDLE_SECONDS", 0.05)
    calls, handled, registry = Counter(), [], CollectorRegistry()
    for name in ("txn", "scan_page", "watch", "get", "lease"):

        def counted(*arguments, name=name, original=getattr(Client, name), **options):
            calls[name] += 1
            return original(*arguments, **options)

        monkeypatch.setattr(Client, name, counted)
    options = {"handler": handled.append, "concurrency": 4, "registry": registry}
    loops = [queue_of(kv, name).consume(**options) for name in ("t-a", "t-b")]
    async with AsyncExitStack() as stack:
        for loop in [Queue(kv, "q").consume(keyspaces="t-*", **options)] if one_loop else loops:
            await stack.enter_async_context(loop)
        for count in (1, 2):
            for name in ("t-a", "t-b"):
                await fill(kv, name, 1)
            await until(lambda count=count: len(handled) == 2 * count)
            await until(lambda: not any(one.name.startswith("kvstore-handler") for one in threading.enumerate()))
        async with asyncio.timeout(30):  # until a whole period passes without a request
            while calls:
                calls.clear()
                await asyncio.sleep(0.6)
    assert [sample(registry, "handler_seconds_count", name) for name in ("t-a", "t-b")] == [2, 2]


def test_a_blocking_client():
    with ThreadedCluster(nodes=1) as cluster, cluster.sync_client(timeout=30) as kv:
        done = threading.Event()

        def handle(message):
            tenant = kv.in_keyspace(message.keyspace)
            tenant.transact(lambda txn: (Queue(tenant, "q").ack(message, txn=txn), txn.put("seen", message.value)))
            done.set()

        with Queue(kv, "q").consume(handle, keyspaces="t-*"):
            kv.create_keyspace("t-a")
            queue_of(kv, "t-a").enqueue("m")
            assert done.wait(60)
        assert kv.in_keyspace("t-a").get("seen") == b"m"
        for keyspaces in ([], "", "t-*-x"):
            with pytest.raises(Invalid):
                Queue(kv, "q").consume(handle, keyspaces=keyspaces)


async def test_a_free_turn_goes_to_the_keyspace_that_holds_fewest():
    turns, order = Turns(3), []

    async def take(keyspace):
        await turns.acquire(keyspace)
        order.append(keyspace)

    waiting = [asyncio.create_task(take(keyspace)) for keyspace in "aaaaabbc"]
    for keyspace in "aabcba":
        await asyncio.sleep(0)
        turns.release(keyspace)
    await asyncio.gather(*waiting)
    assert "".join(order) == "aabcabaa"


async def test_cancellations_lose_no_turn():
    rng, turns, running, most = random.Random(1), Turns(3), set(), 0

    async def work(turn):
        nonlocal most
        try:
            await turn.acquire()
            running.add(turn)
            most = max(most, len(running))
            for _ in range(rng.randrange(5)):
                await asyncio.sleep(0)
        finally:
            running.discard(turn)
            turn.release()

    started = []
    for _ in range(500):
        started += [asyncio.create_task(work(SlotTurn(turns, rng.choice("abc")))) for _ in range(2)]
        rng.choice(started[-12:]).cancel()
        await asyncio.sleep(0)
    await asyncio.wait(started)
    assert (most, turns._free, turns._held, turns._waiting) == (3, 3, {}, {})

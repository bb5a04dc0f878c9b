"""A counter that transactions increment all the time, from another shard, on simulated nodes.

Its add locks always overlap, so each of the other requests here would starve unless the leader made room for it.
"""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from kvstore.base.ids import DEFAULT_SHARD
from kvstore.client import Add, Put
from kvstore.operations import Get
from kvstore.server.service.commit.coordinator import _Commit
from tests.node.simulated import simulated_nodes

pytestmark = pytest.mark.slow
CALLERS = 10


class Stream:
    """Callers that each write a key of their own, and increment z."""

    def __init__(self, kv):
        self.kv, self.calls, self.commits, self.running = kv, 0, 0, True

    async def run(self, number):
        def record(txn):
            self.calls += 1
            txn.put(f"a{number}", "")
            txn.incr("z")

        await asyncio.sleep(number * 0.02)
        while self.running:
            await self.kv.transact(record)
            self.commits += 1

    async def resumes(self):
        wanted = self.commits + CALLERS
        async with asyncio.timeout(10):
            while self.commits < wanted:  # noqa: ASYNC110 (virtual time)
                await asyncio.sleep(0.05)


@asynccontextmanager
async def busy_counter(nodes, monkeypatch):
    """Yields the stream and another client. Its decisions take varying times, so that they do not fall into step."""
    rng, decide = random.Random(1), _Commit._decide

    async def decide_later(self, *arguments):
        if self._txn.then and self._txn.then[-1] == Add(0, b"z", 1):
            await asyncio.sleep(rng.uniform(0.05, 0.15))
        return await decide(self, *arguments)

    monkeypatch.setattr(_Commit, "_decide", decide_later)
    await nodes.on(nodes.leader(), lambda node: node.admin.split(DEFAULT_SHARD, b"m"))
    await asyncio.sleep(2)
    async with (
        nodes.cluster.client(random.Random(2), timeout=30) as kv,
        nodes.cluster.client(random.Random(3), timeout=10) as other,
        asyncio.TaskGroup() as group,
    ):
        stream = Stream(kv)
        for number in range(CALLERS):
            group.create_task(stream.run(number))
        await stream.resumes()
        yield stream, other
        await stream.resumes()
        stream.running = False


@simulated_nodes()
async def test_without_a_reader_each_function_runs_once(nodes, monkeypatch):
    async with busy_counter(nodes, monkeypatch) as (stream, _):
        await asyncio.sleep(1)
    async with nodes.cluster.client(random.Random(4), timeout=10) as kv:
        assert stream.calls == stream.commits == int(await kv.get("z"))


@simulated_nodes()
async def test_reads_get_through(nodes, monkeypatch):
    async def by_scan():
        return {item.key: item.value async for item in kv.scan(page_keys=4)}[b"z"]

    async def by_scans_in_one_frame():
        async def scan():
            return [item.value async for item in kv.scan(prefix="z")]

        return (await asyncio.gather(scan(), scan(), scan()))[0][0]

    async def by_snapshot():
        async with kv.snapshot() as view:
            return await view.get("z")

    async def at_a_replica(name):
        results = await nodes.on(
            name, lambda node: node.admin._router.query("default", [Get(0, b"z")], timeout_ms=9_000, max_staleness_ms=1)
        )
        return results[0][0].value

    async with busy_counter(nodes, monkeypatch) as (stream, kv):
        for read in (
            lambda: kv.get("z"),
            by_scan,
            by_scans_in_one_frame,
            by_snapshot,
            lambda: kv.transact(lambda txn: txn.get("z")),
            *[lambda: kv.get("z", max_staleness=0.001)] * 3,
            *[lambda name=name: at_a_replica(name) for name in nodes.names],
        ):
            before = stream.commits
            assert before <= int(await read()) <= stream.commits + CALLERS
            await stream.resumes()
        leader = nodes.leader(max(nodes.cluster.shards()))
        for name in nodes.but(leader):  # a follower would wait in vain
            waits = nodes[name].multiraft.environment.metrics.lock_waits
            await at_a_replica(name)
            assert nodes[name].multiraft.environment.metrics.lock_waits == waits


@simulated_nodes()
async def test_writes_get_through(nodes, monkeypatch):
    async def withdraw(txn):
        balance = int(await txn.get("z"))
        await asyncio.sleep(0.2)
        txn.put("z", "0")
        txn.put("b", str(balance))
        return balance

    async with busy_counter(nodes, monkeypatch) as (stream, kv):
        taken = 0
        for _ in range(2):
            taken += await kv.transact(withdraw)
            await stream.resumes()
        await kv.incr("z", taken)
    async with nodes.cluster.client(random.Random(4), timeout=10) as kv:
        assert int(await kv.get("z")) == stream.commits


@simulated_nodes()
async def test_a_patient_reader_does_not_sleep_through_the_pause_that_it_caused(nodes, monkeypatch):
    attempts = 0

    async def read(txn):
        nonlocal attempts
        attempts += 1
        await txn.get("z")
        await asyncio.sleep(0.5)  # so that it pauses for over a second after a conflict

    async with busy_counter(nodes, monkeypatch) as (_, kv):
        await kv.transact(read, timeout=600)
    assert 1 < attempts <= 4


@simulated_nodes()
async def test_the_counter_still_expires_and_ends_with_its_lease(nodes, monkeypatch):
    async def deletion(watch):
        async with asyncio.timeout(10):
            while (await watch.next()).type != "delete":
                pass

    async with busy_counter(nodes, monkeypatch) as (stream, kv), kv.watch("z") as watch:
        await kv.batch([Put(0, b"b", b""), Put(0, b"z", b"0")])
        await kv.put("z", "0", ttl=2)
        await deletion(watch)
        await kv.put("z", "0", lease=(lease := await kv.grant_lease(600)))
        await stream.resumes()
        await kv.revoke_lease(lease)
        await deletion(watch)


@pytest.mark.parametrize("counter", ["b", "z"], ids=["one shard", "two shards"])
@simulated_nodes()
async def test_updates_and_increments_of_one_counter_both_progress(nodes, counter):
    """Only an update's function runs again. Puts that share a frame with paused increments succeed."""
    done = Counter()

    def increment(txn):
        done["calls"] += 1
        txn.incr("a")
        txn.incr(counter)

    async def update(txn):
        txn.put(counter, str(int(await txn.get(counter) or 0) + 1))

    async def repeat(name, call):
        while min(done["updates"], done["increments"]) < 20:
            await call()
            done[name] += 1

    await nodes.on(nodes.leader(), lambda node: node.admin.split(DEFAULT_SHARD, b"m"))
    await asyncio.sleep(2)
    async with nodes.cluster.client(random.Random(2), timeout=5) as kv:
        await asyncio.gather(
            *[repeat("increments", lambda: kv.transact(increment)) for _ in range(CALLERS)],
            repeat("puts", lambda: kv.put("c", "")),
            repeat("updates", lambda: kv.transact(update)),
        )
        assert int(await kv.get(counter)) == done["increments"] + done["updates"]
        assert done["calls"] == done["increments"]

"""Commits and snapshots wait for admission before they take locks, so overload does not make them collapse."""

import asyncio
import itertools
from collections import Counter

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import KVError, Overloaded
from kvstore.operations import Put, Txn, TxnDone
from kvstore.operations.snapshots import RenewSnapshot, TakeSnapshot
from kvstore.operations.two_phase import Prepare, Resolve
from kvstore.server.metrics import Metrics
from kvstore.server.router.router import ShardRouter
from kvstore.server.service import handlers
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.commit import admission as admission_module
from kvstore.server.service.commit.admission import DELAY_SECONDS, SHARD_COST, WINDOW_FIRST, CommitAdmission
from kvstore.wire.stream import Read
from tests.server.service.commit.requests import Request
from tests.server.service.commit.world import run

COST = 2 * SHARD_COST


def now():
    return asyncio.get_running_loop().time()


def call_in(keyspace, timeout_ms=5_000):
    return handlers.HandlerCall(keyspace, Read(0, 0, 0, timeout_ms, -1, msgspec.Raw()), ANONYMOUS)


def metrics_of(world):
    return world.cluster.machines["n1"].node.multiraft.core.environment.metrics


class Server:
    """Completes `rate` pieces of work per second in order, each after a further `latency`."""

    def __init__(self, rate, latency=0.0):
        self.rate, self.latency, self.busy_until = rate, latency, 0

    async def work(self):
        self.busy_until = max(self.busy_until, now()) + 1 / self.rate
        await asyncio.sleep(self.busy_until - now() + self.latency)


async def load(admission, server, keyspace, callers, seconds, timeout_ms=5_000):
    """The durations of the calls that ended in the second half of the time."""
    began, durations = now(), []

    async def caller():
        while now() < began + seconds:
            try:
                async with admission.admit(call_in(keyspace, timeout_ms), COST):
                    admitted = now()
                    await server.work()
                if began + seconds / 2 < now() < began + seconds:
                    durations.append(now() - admitted)
            except Overloaded:
                await asyncio.sleep(0.5)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return durations


@pytest.mark.parametrize(("rate", "latency", "seconds"), [(100, 0.01, 20), (1_000, 0.01, 6), (100, 1.5, 120)])
@simulated
async def test_the_window_keeps_the_node_busy_and_attempts_short(rate, latency, seconds):
    admission = CommitAdmission(Metrics(node="n1"))
    durations = await load(admission, Server(rate, latency), 1, 400, seconds, timeout_ms=30_000)
    assert len(durations) > 0.9 * rate * seconds / 2
    assert max(durations) < 1.5 * (latency + DELAY_SECONDS)
    assert (admission._running, admission._keyspaces) == (0, {})


@simulated
async def test_keyspaces_get_equal_shares():
    metrics, server = Metrics(node="n1"), Server(200)
    admission = CommitAdmission(metrics)
    loads = [load(admission, server, keyspace, callers, 10) for keyspace, callers in enumerate((500, 50, 1))]
    flood, busy, lone = map(len, await asyncio.gather(*loads))
    assert busy == pytest.approx(flood, rel=0.2)
    assert lone > 5 / (2 * DELAY_SECONDS)
    assert metrics.keyspace_shed[0] > 10 * metrics.keyspace_shed[1] >= metrics.keyspace_shed[2] == 0


@simulated
async def test_stuck_calls_block_no_other_keyspace_and_cancelled_ones_leave_nothing():
    admission = CommitAdmission(Metrics(node="n1"))

    async def hold(keyspace, cost, seconds):
        async with admission.admit(call_in(keyspace), cost):
            await asyncio.sleep(seconds)

    stuck = [asyncio.ensure_future(hold(1, 100 * WINDOW_FIRST, 60))]
    await asyncio.wait_for(hold(1, COST, 0), 0.001)
    stuck += [asyncio.ensure_future(hold(1, COST, 60)) for _ in range(200)]
    await asyncio.wait_for(hold(2, COST, 0), 0.001)
    for task in stuck:  # the first ones admit others that are already cancelled
        task.cancel()
    await asyncio.wait(stuck)
    assert (admission._running, admission._keyspaces) == (0, {})


@simulated
async def test_the_excess_is_shed_at_once():
    admission = CommitAdmission(Metrics(node="n1"))
    flood = asyncio.ensure_future(load(admission, Server(100), 1, 1_000, 6))
    await asyncio.sleep(5)

    async def wait():
        began = now()
        try:
            async with admission.admit(call_in(1), COST):
                return None
        except Overloaded:
            return now() - began

    assert (await asyncio.gather(*(wait() for _ in range(500)))).count(0) > 350
    await flood


@pytest.mark.slow
def test_a_flood_of_commits_keeps_the_goodput_with_definite_outcomes(monkeypatch):
    async def scenario(world):
        server, send, seen, numbers = Server(rate=120), ShardRouter.send, Counter(), itertools.count()

        async def limited(*arguments, **options):
            await server.work()
            return await send(*arguments, **options)

        async def caller(end):
            while now() < end:
                puts = [Put(0, b"%b%d" % (side, next(numbers)), b"") for side in (b"a", b"z")]
                result = await world.execute(Txn(0, [], puts), timeout_ms=5_000)
                seen[type(result)] += 1
                if isinstance(result, KVError):
                    await asyncio.sleep(1)

        await world.execute(Txn(0, [], [Put(0, b"a", b""), Put(0, b"z", b"")]))
        monkeypatch.setattr(ShardRouter, "send", limited)
        await asyncio.gather(*(caller(now() + 10) for _ in range(300)))
        assert set(seen) == {TxnDone, Overloaded}
        assert seen[TxnDone] > 0.8 * 10 * server.rate / 5  # two Prepares, Decide, Resolve and at most one Forget
        metrics = metrics_of(world)
        assert (metrics.txn_aborts, metrics.txn_commits) == (0, seen[TxnDone] + 1)
        assert sum(metrics.keyspace_shed.values()) >= COST * seen[Overloaded]

    run(scenario, nodes=1)


def test_a_shed_snapshot_sends_nothing_and_a_renewal_passes_a_full_node(monkeypatch):
    async def scenario(world):
        async def query(operation):
            work = world.services["n1"].query("default", [operation], timeout_ms=2_000)
            return (await world.spawn("n1", work))[0][0]

        token = (await query(TakeSnapshot(0, b"", b"", 60_000))).token
        opened, send = asyncio.Event(), ShardRouter.send

        async def stalled(router, keyspace, operation, *arguments, **options):
            world.sent.append(type(operation))
            if isinstance(operation, Prepare):
                await opened.wait()
            return await send(router, keyspace, operation, *arguments, **options)

        monkeypatch.setattr(ShardRouter, "send", stalled)
        commits = [Request(world).send() for _ in range(20)]
        await asyncio.sleep(0.1)
        world.sent.clear()
        with pytest.raises(Overloaded) as caught:
            await query(TakeSnapshot(0, b"", b"", 60_000))
        assert (caught.value.definite, world.sent) == (True, [])
        world.limit_calls(10)
        assert isinstance(await Request(world).send(), Overloaded)
        assert await query(RenewSnapshot(0, b"", b"", 60_000, token)) == 60_000
        opened.set()
        assert {type(result) for result in await asyncio.gather(*commits)} == {TxnDone}

    monkeypatch.setattr(admission_module, "WINDOW_FIRST", admission_module.WINDOW_MIN)
    run(scenario, nodes=1)


def test_the_retry_of_a_decided_commit_is_never_refused():
    async def scenario(world):
        request = Request(world)
        result = await request.send()
        await world.shape()
        world.limit_calls(0)
        assert await request.send() == result

    run(scenario, nodes=1)


def test_a_coordinator_does_not_leave_a_slow_shard_to_the_resolver(monkeypatch):
    async def scenario(world):
        send = ShardRouter.send

        async def slow(router, keyspace, operation, frame, **options):
            if isinstance(operation, Resolve):
                async with asyncio.timeout(frame.timeout_ms / 1_000):
                    await asyncio.sleep(1.5)
            return await send(router, keyspace, operation, frame, **options)

        monkeypatch.setattr(ShardRouter, "send", slow)
        await world.execute(Txn(0, [], [Put(0, b"a", b""), Put(0, b"z", b"")], results=False))
        await world.wait_clean(2)
        assert metrics_of(world).txn_resolved == 0

    run(scenario, nodes=1)

"""Signals that are part of a caller's transaction."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Invalid, SyncClient, TooLarge, Transaction
from kvstore.runs import control
from kvstore.runs.keys import RunKeys
from kvstore.testing import LocalCluster
from kvstore.workflows import (
    FailRun,
    PayloadTooLarge,
    RunConflict,
    RunNotFound,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import full_inbox
from tests.workflows.simulated import reach, simulated, work

pytestmark = pytest.mark.medium


@workflow
async def collect(count: int) -> list[int]:
    return [await wait_signal("n", type=int) for _ in range(count)]


async def inbox(runs, run_id):
    return [one.value for one in (await runs.describe(run_id)).signals]


def sending(runs, run_id, *values, name="n", **options):
    async def send(txn):
        txn.put("sent", repr(values))
        return [await runs.signal_in(txn, run_id, name, value, **options) for value in values]

    return send


@simulated
async def test_signals_commit_with_the_writes_of_another_shard_and_arrive_in_order(cluster, kv, runs):
    await cluster.split("t")
    async with Worker(kv, [collect]):
        await runs.start(collect, 20, id="r")
        await reach(cluster, runs, "r", "waiting")

        async def abandoned(txn):
            await sending(runs, "r", -1)(txn)
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await kv.transact(abandoned)
        assert (await kv.get("sent"), await inbox(runs, "r")) == (None, [])

        async def named(txn):
            for value in range(10, 20):
                await runs.signal_in(txn, "r", "n", value, signal_id=str(99 - value))

        assert await kv.transact(sending(runs, "r", *range(10))) == [True] * 10
        await kv.transact(named)
        assert await runs.result("r") == await inbox(runs, "r") == list(range(20))
        assert (await kv.get_record(RunKeys("r").signals)).version == 20


@simulated
async def test_parallel_waits_end_in_the_order_of_the_signals(cluster, kv, runs):
    @workflow
    async def race() -> list[str]:
        seen = []

        async def take(name):
            await wait_signal(name)
            seen.append(name)

        await asyncio.gather(*map(take, "abc"))
        return seen

    async def begin(txn):
        await runs.start_in(txn, race, id="r")
        for name in "cab":
            await runs.signal_in(txn, "r", name)

    await kv.transact(begin)
    async with Worker(kv, [race]):
        assert await runs.result("r") == list("cab")


@simulated
async def test_a_step_signals_another_run_and_its_own(cluster, kv, runs):
    @step(transactional=True)
    async def tell(txn: Transaction, value: int) -> None:
        for run_id in ("listener", current().run_id):
            await Workflows(current().kv).signal_in(txn, run_id, "n", value)
        if current().attempt == 1:
            raise ConnectionError

    @workflow
    async def teller() -> list[int]:
        await tell(1)
        await tell(2)
        return [await wait_signal("n", type=int) for _ in range(2)]

    async with Worker(kv, [collect, teller]):
        await runs.start(collect, 2, id="listener")
        assert await runs.result(await runs.start(teller)) == await runs.result("listener") == [1, 2]
        assert await inbox(runs, "listener") == [1, 2]


@simulated
async def test_ids_and_refusals_are_those_of_signal(cluster, kv, runs):
    @workflow
    async def picky(first: bool) -> None:
        await wait_signal("n", type=int)
        if first:
            await continue_as_new(False)
        compensate(work, 5)
        raise FailRun("no")

    async def outcomes(value=1, run_id="r", name="n", **options):
        found = []
        for send in (
            lambda: kv.transact(lambda txn: runs.signal_in(txn, run_id, name, value, **options)),
            lambda: runs.signal(run_id, name, value, **options),
        ):
            try:
                found.append(await send())
            except Exception as error:
                found.append((type(error), str(error)))
        assert found[0] == found[1]
        return found[0] and found[0][0]

    assert await outcomes() is RunNotFound
    await runs.start(picky, True, id="r")
    assert await kv.transact(sending(runs, "r", 1, 2, signal_id="a")) == [True, False]
    assert await outcomes(signal_id="a") is False
    assert await outcomes(signal_id="a", name="other") is RunConflict
    assert {await outcomes(**{field: ""}) for field in ("run_id", "name", "signal_id")} == {Invalid}
    assert await outcomes("x" * 70_000) is PayloadTooLarge
    async with Worker(kv, [picky]):
        await runs.signal("r", "n", "text", signal_id="misfit")
        await asyncio.sleep(1)
        assert await outcomes(signal_id="a") is False  # an earlier generation has read it
        assert await outcomes(signal_id="misfit") is RunConflict
        await runs.signal("r", "n", 2, signal_id="b")
        await asyncio.sleep(1)
        assert await outcomes() is RunConflict  # it is rolling back
        await reach(cluster, runs, "r", "failed")
    assert (await outcomes(), await outcomes(signal_id="b")) == (RunConflict, False)


@pytest.fixture
def _low_limit(monkeypatch):
    for module in (control, full_inbox):
        monkeypatch.setattr(module, "SIGNALS_MAX", 5)


@pytest.mark.usefixtures("_low_limit")
@simulated
async def test_racing_transactions_cannot_pass_the_limit_and_the_run_learns_of_a_refusal(cluster, kv, runs):
    await runs.start(collect, 9, id="r")

    async def pair(txn):
        for value in range(2):
            await runs.signal_in(txn, "r", "n", value)

    done = await asyncio.gather(*(kv.transact(pair) for _ in range(4)), return_exceptions=True)
    assert sorted(type(one).__name__ for one in done) == ["NoneType", "NoneType", "TooLarge", "TooLarge"]
    assert (await inbox(runs, "r"), await kv.get(RunKeys("r").refused)) == ([0, 1, 0, 1], None)
    await runs.signal("r", "n", 5)
    with pytest.raises(TooLarge, match="continue_as_new"):
        await kv.transact(sending(runs, "r", 6))
    assert await kv.get("sent") is None
    assert await kv.get(RunKeys("r").refused) is not None


@simulated
async def test_a_signal_that_does_not_fit_the_transaction_leaves_no_part_behind(cluster, kv, runs):
    async with Worker(kv, [collect]):
        await runs.start(collect, 1, id="r")
        await reach(cluster, runs, "r", "waiting")
    before = [item async for item in kv.scan(prefix="workflows/")]

    async def crowded(txn):
        for number in range(997):
            txn.put(f"key/{number}", "")
        with suppress(TooLarge):
            await runs.signal_in(txn, "r", "n", 1)

    await kv.transact(crowded)
    assert [item async for item in kv.scan(prefix="workflows/")] == before


@simulated
async def test_concurrent_senders_and_a_busy_run_rarely_repeat_the_function(cluster, kv, runs):
    @workflow
    async def busy(count: int) -> list[int]:
        seen = []
        for _ in range(count):
            seen.append(await wait_signal("n", type=int))
            await work(0)
        return seen

    calls = []

    async def sender(number):
        async with cluster.client() as own:
            for value in range(10 * number, 10 * number + 10):

                async def send(txn, value=value):
                    calls.append(value)
                    txn.put(f"sent/{value}", "")
                    await Workflows(own).signal_in(txn, "r", "n", value)

                await own.transact(send)

    async with Worker(kv, [busy]):
        await runs.start(busy, 80, id="r")
        await asyncio.gather(*map(sender, range(8)))
        assert sorted(await runs.result("r")) == list(range(80))
    assert len(calls) <= 100


@simulated
async def test_a_forgotten_await_commits_nothing(cluster, kv, runs):
    await runs.start(collect, 1, id="r")

    def forgetful(txn):
        txn.put("sent", "")
        runs.signal_in(txn, "r", "n", 1)

    with pytest.raises(TypeError, match="not awaited"):
        await kv.transact(forgetful)
    with pytest.raises(TypeError, match="expected the transaction"):
        runs.signal_in(kv, "r", "n", 1)
    assert await kv.get("sent") is None


class Reversing:
    encode = decode = staticmethod(lambda data: data[::-1])


async def test_a_blocking_transaction_with_a_codec_and_one_of_another_keyspace():
    def main(address):
        with SyncClient(address) as kv, Worker(kv, [collect], codec=Reversing()):
            runs = Workflows(kv, codec=Reversing())

            def begin(txn):
                runs.start_in(txn, collect, 2, id="r")
                return [runs.signal_in(txn, "r", "n", value) for value in (7, 8)]

            assert kv.transact(begin) == [True, True]
            assert runs.result("r") == [7, 8]
            assert [one.value for one in Workflows(kv).describe("r").signals] == ["<encoded>"] * 2
            with SyncClient(address, keyspace="other") as other, pytest.raises(Invalid, match="keyspace"):
                kv.transact(lambda txn: Workflows(other).signal_in(txn, "r", "n", 1))

    async with LocalCluster(1) as cluster:
        await asyncio.to_thread(main, cluster.endpoints[0])

"""Starts that replace a finished run."""

import asyncio

import aiohttp
import pytest

from kvstore.client import QuotaExceeded, TooLarge
from kvstore.runs import control, transitions
from kvstore.runs.keys import RunKeys
from kvstore.runs.outcomes import Outcome
from kvstore.testing import LocalCluster
from kvstore.workflows import (
    RunConflict,
    RunNotFound,
    Worker,
    Workflows,
    current,
    emit,
    publish,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.source import ClientSource
from tests.workflows.quotas import fill
from tests.workflows.simulated import reach, simulated

pytestmark = pytest.mark.medium
KEYS = RunKeys("r")


@step
async def key() -> str:
    return current().idempotency_key


@workflow
async def child() -> str:
    return await key()


@workflow
async def trip(name: str) -> list[str]:
    await publish(name, True)
    await emit("log", name)
    return [name, await key(), await child()]


@workflow
async def listen() -> int:
    return await wait_signal("n", type=int)


@workflow(retention=10)
async def brief() -> None: ...


async def pad(kv):
    """Give the run more keys than one transaction can delete."""
    await kv.put_many({KEYS.heartbeat(str(number)): b"" for number in range(1_100)})


async def start_in(kv, runs, *args, **options):
    return await kv.transact(lambda txn: runs.start_in(txn, *args, **options))


@simulated
async def test_the_new_run_shares_nothing_with_the_old(cluster, kv, runs):
    for key in (KEYS.prefix, b"workflows/%02d/s" % KEYS.partition):
        await cluster.split(key.decode().removesuffix("{r}/"))
    async with Worker(kv, [trip, child]) as worker:
        results = []
        starters = (runs.start, runs.start, worker.runs.start, lambda *args, **kw: start_in(kv, runs, *args, **kw))
        for name, start in zip("abcd", starters, strict=True):
            await start(trip, name, id="r", tags={"name": name}, reuse_id=True)
            results += (result := await worker.runs.result("r"))
            run = await runs.describe("r")
            assert (result[0], run.published, run.tags, len(run.timeline)) == (name, {name: True}, {"name": name}, 2)
            assert [one async for one in runs.stream("r", "log")] == [name]
    assert len(set(results)) == 12
    assert len(await runs.list(name="child")) == 4
    for area in (b"expiry", b"started", b"tag"):
        found = [one async for one in kv.scan(prefix=b"workflows/%02d/%s/" % (KEYS.partition, area))]
        assert sum(one.key.endswith(b"/r") for one in found) == 1


@simulated
async def test_an_unfinished_run_stays_and_racing_starts_make_one_run(cluster, kv, runs):
    await runs.start(trip, "a", id="r")
    record = await kv.get(KEYS.record)
    for start in (runs.start, lambda *args, **options: start_in(kv, runs, *args, **options)):
        assert await start(trip, "a", id="r", reuse_id=True) == "r"
        for other in ((trip, "b"), (listen,)):
            with pytest.raises(RunConflict):
                await start(*other, id="r", reuse_id=True)
    with pytest.raises(RunConflict):
        await runs.signal("r", "n", start=(listen,), reuse_id=True)
    assert await kv.get(KEYS.record) == record
    await runs.cancel("r")
    starts = (runs.start(trip, name, id="r", reuse_id=True) for name in "wxyz")
    done = await asyncio.gather(*starts, return_exceptions=True)
    assert (await runs.describe("r")).input == ["wxyz"[done.index("r")]]
    assert sum(isinstance(one, RunConflict) for one in done) == 3


@simulated
async def test_a_paused_run_stays_and_the_old_retention_does_not_delete_the_new_run(cluster, kv, runs):
    @workflow
    async def buggy() -> None:
        raise KeyError

    async with Worker(kv, [brief, listen, buggy]):
        await runs.start(buggy, id="p")
        await reach(cluster, runs, "p", "paused")
        await runs.start(buggy, id="p", reuse_id=True)
        assert (await runs.describe("p")).status == "paused"
        for run_id in ("r", "control"):
            await runs.result(await runs.start(brief, id=run_id))
        await runs.start(listen, id="r", reuse_id=True)
        await asyncio.sleep(60)
        assert [(one.id, one.status) for one in await runs.list()] == [("r", "waiting"), ("p", "paused")]


@simulated
async def test_a_signal_replaces_a_finished_run_unless_that_has_its_id(cluster, kv, runs):
    async with Worker(kv, [listen]):
        for value in (1, 2):
            for sent in (True, False):
                assert await runs.signal("r", "n", value, signal_id=str(value), start=(listen,), reuse_id=True) is sent
                assert await runs.result("r") == value

        async def again(txn):
            await runs.start_in(txn, listen, id="r", reuse_id=True)
            return await runs.signal_in(txn, "r", "n", 3, signal_id="2")

        assert (await kv.transact(again), await runs.result("r")) == (True, 3)
        assert (await kv.get_record(KEYS.signals)).version == 1
    with pytest.raises(TypeError, match="needs start="):
        await runs.signal("r", "n", reuse_id=True)


@simulated
async def test_a_large_run_is_deleted_in_steps_except_in_a_transaction(cluster, kv, runs):
    await runs.cancel(await runs.start(listen, id="r"))
    await pad(kv)
    with pytest.raises(TooLarge):
        await start_in(kv, runs, listen, id="r", reuse_id=True)
    assert (await runs.describe("r")).status == "cancelled"
    await runs.start(trip, "a", id="r", reuse_id=True)
    assert [one.key async for one in kv.scan(prefix=KEYS.prefix)] == [KEYS.input, KEYS.record]


@simulated
async def test_a_full_quota_refuses_the_start_and_keeps_the_old_run(cluster, kv, runs):
    await runs.cancel(await runs.start(listen, id="r"))
    await fill(cluster, kv)
    async with cluster.client(timeout=1) as hasty:
        with pytest.raises(QuotaExceeded):
            await Workflows(hasty).start(listen, id="r", reuse_id=True)
    assert (await runs.describe("r")).status == "cancelled"


@simulated
async def test_a_waiter_never_gets_the_outcome_of_the_next_run(cluster, kv, runs):
    await runs.start(listen, id="r")
    waiter, slow = asyncio.create_task(runs.result("r")), Outcome("r")
    assert await slow.read_ending(kv) is None
    async with Worker(kv, [listen]):
        for value in (1, 2):
            await runs.signal("r", "n", value, start=(listen,), reuse_id=True)
            await runs.result("r")
    assert await waiter == 1
    with pytest.raises(RunNotFound, match="another run has its id"):
        await slow.ending(ClientSource(kv))


@simulated
async def test_a_start_that_is_executed_twice_does_not_replace_its_own_run(cluster, kv, runs):
    run = transitions.new_run("r", "listen", nonce="n", now=1)
    assert await control.start(kv, run, b"", reuse_id=True) == (run, True)
    await runs.cancel("r")
    assert not (await control.start(kv, run, b"", reuse_id=True))[1]
    assert (await control.start(kv, transitions.new_run("r", "listen", nonce="m", now=1), b"", reuse_id=True))[1]
    assert transitions.Stored.of(await kv.get(KEYS.record)).run.created_at == 2


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("path", ["", "/r/signal"])
async def test_over_http_a_keyed_request_replaces_once(path, large):
    start = {"name": "listen", "id": "r", "reuse_id": True}
    async with LocalCluster(1) as cluster, cluster.client() as kv, aiohttp.ClientSession() as http:
        runs = Workflows(kv)

        async def post(key):
            url, body = f"{cluster.endpoints[0]}/v1/workflows/default{path}", {"name": "n", "start": start}
            async with http.post(url, json=body if path else start, headers={"Idempotency-Key": key}) as response:
                assert response.ok, await response.text()
                return (await response.json())["created"], (await runs.describe("r")).status

        await runs.cancel(await runs.start(trip, "a", id="r"))
        for key in ("first", "second"):
            if large:
                await pad(kv)
            assert (await post(key), await post(key)) == ((True, "pending"), (False, "pending"))
            await runs.cancel("r")
            assert await post("first") == await post(key) == (False, "cancelled")

"""What a start with `reuse_id` returns names one run, even if another run gets its id."""

import copy
import pickle

import aiohttp
import pytest

from kvstore.recipes import Queue
from kvstore.runs.keys import RunKeys
from kvstore.testing import LocalCluster
from kvstore.workflows import (
    RunConflict,
    RunPaused,
    RunReplaced,
    Worker,
    compensate,
    continue_as_new,
    emit,
    publish,
    step,
    wait_signal,
    workflow,
)
from tests.workflows.simulated import reach, simulated, work

pytestmark = pytest.mark.medium


@workflow
async def report(month: str) -> str:
    await publish("month", month)
    await emit("log", month)
    return month


def starters(kv, runs, worker):
    def start_in(*args, **options):
        return kv.transact(lambda txn: runs.start_in(txn, *args, **options))

    return runs.start, worker.runs.start, start_in


def reads(runs):
    async def describe(run_id):
        return (await runs.describe(run_id)).result

    async def stream(run_id):
        return "".join([one async for one in runs.stream(run_id, "log")])

    return runs.result, lambda one: runs.result(one, 0), lambda one: runs.published(one, "month"), describe, stream


@simulated
async def test_no_read_through_a_started_id_gives_the_outcome_of_another_run(cluster, kv, runs):
    async with Worker(kv, [report]) as worker:
        for start in starters(kv, runs, worker):
            first = await start(report, "january", id="r", reuse_id=True)
            assert await runs.result(first) == "january"
            second = await start(report, "february", id=first, reuse_id=True)
            for read in (*reads(worker.runs), *reads(runs)):
                with pytest.raises(RunReplaced):
                    await read(first)
                assert await read(second) == await read("r") == "february"


@workflow
async def approval(cents: int) -> str:
    await work(0)
    compensate(work, 5)
    return await wait_signal("ok")


@simulated
async def test_no_call_through_a_started_id_changes_another_run(cluster, kv, runs):
    async with Worker(kv, [approval]):
        old = await runs.start(approval, 5, id="r", reuse_id=True)
        await runs.signal(old, "ok", "ada")
        await runs.result(old)
        new = await runs.start(approval, 5000, id="r", reuse_id=True)
        for change in (
            lambda: runs.signal(old, "ok", "ada"),
            lambda: kv.transact(lambda txn: runs.signal_in(txn, old, "ok", "ada")),
            lambda: runs.cancel(old),
            lambda: runs.retry(old),
            lambda: runs.fork(old, from_step="work"),
        ):
            with pytest.raises(RunReplaced):
                await change()
        assert not await runs.delete(old, force=True)
        await runs.signal(new, "ok", "bo")
        assert await runs.result(new) == "bo"


@simulated
async def test_a_start_does_not_join_a_run_that_is_being_cancelled(cluster, kv, runs):
    async with Worker(kv, [approval]) as worker:
        old = await runs.start(approval, 5, id="r", reuse_id=True)
        await reach(cluster, runs, old, "waiting")
        await runs.cancel(old)
        for start in starters(kv, runs, worker):
            with pytest.raises(RunConflict, match="is being cancelled"):
                await start(approval, 5, id="r", reuse_id=True)
        await reach(cluster, runs, old, "cancelled")
        await reach(cluster, runs, await runs.start(approval, 5, id="r", reuse_id=True), "waiting")


@simulated
async def test_a_started_id_follows_its_run_through_generations_and_retries(cluster, kv, runs):
    bugs = [KeyError]

    @workflow
    async def count(number: int) -> int:
        if number < 2:
            await continue_as_new(number + 1)
        if bugs:
            raise bugs[0]
        return number

    async with Worker(kv, [count]) as worker:
        run_id = await worker.runs.start(count, 0, id="r", reuse_id=True)
        with pytest.raises(RunPaused):
            await worker.runs.result(run_id)
        repeated = await runs.start(count, 0, id="r", reuse_id=True)
        bugs.clear()
        await runs.retry(run_id)
        assert await runs.result(run_id) == await runs.result(repeated) == 2


@simulated
async def test_a_run_id_is_accepted_wherever_a_string_is(cluster, kv, runs):
    @step
    async def begin() -> str:
        return await runs.start(report, "may", id="inner", reuse_id=True)

    @workflow
    async def echo(text: str, untyped):
        return [text, untyped, await begin(), await wait_signal("go")]

    async with Worker(kv, [report, echo]):
        assert type(await runs.start(report, "may")) is str
        one = await runs.start(report, "may", id="r", reuse_id=True)
        await runs.result(one)
        assert pickle.loads(pickle.dumps(one)).created_at == copy.deepcopy(one).created_at == one.created_at
        await kv.put(one, one)
        await kv.transact(lambda txn: txn.put(one, one))
        await Queue(kv, "q").enqueue(one, dedup_id=one, key=one)
        other = await runs.start(echo, one, [one], id="e", tags={"of": one}, reuse_id=True)
        await runs.signal(other, "first", one, signal_id=one)
        await kv.transact(lambda txn: runs.signal_in(txn, other, "go", one, signal_id=other))
        assert await runs.result(other) == ["r", ["r"], "inner", "r"]
        assert [run.id for run in await runs.list(tags={"of": one})] == ["e"]
        assert not await runs.cancel(one)
        assert await runs.delete(one)
        assert await runs.result(await runs.start(report, "june", id=one)) == "june"
        assert await runs.delete("r")
        assert (await runs.describe(await runs.fork(other, from_step="begin", fork_id=one))).id == "r"
        assert await runs.signal(other, "go", start=(echo, "a", "b"), reuse_id=True)


@pytest.mark.parametrize("split", [False, True])
async def test_over_http_the_url_of_a_start_names_one_run(split):
    async with LocalCluster(1) as cluster, cluster.client() as kv, aiohttp.ClientSession(cluster.endpoints[0]) as http:
        if split:  # so that a start commits across shards
            at = RunKeys("a/b ü").prefix.partition(b"{")[0].decode()
            async with http.post("/v1/shards/2/split", json={"at": at}) as response:
                assert response.ok, await response.text()

        async def start(key):
            body = {"name": "report", "id": "a/b ü", "input": "may", "reuse_id": True}
            async with http.post("/v1/workflows/default", json=body, headers={"Idempotency-Key": key}) as response:
                started = await response.json()
                assert response.headers["Location"] == started["url"]
                return started

        async def get(url):
            async with http.get(url) as response:
                body = await response.json()
                return response.status, body.get("reason") or body.get("result")

        async with Worker(kv, [report]):
            first = await start("first")
            assert await get(first["url"] + "&wait=30") == (200, "may")
            second = await start("second")
            assert await start("first") == first | {"created": False}
            assert await get(second["url"] + "&wait=30") == (200, "may")
        assert await start("first") == first | {"created": False}
        path = first["url"].partition("?")[0]
        for read in ("?", "?wait=30&", "/published/month?", "/published/month?wait=30&", "/streams/log?"):
            assert await get(f"{path}{read}run={first['run']}") == (404, "run_replaced")
            assert (await get(f"{path}{read}run={second['run']}"))[0] == 200
        assert await get(f"{path}/streams/log/events?run={first['run']}") == (404, "run_replaced")
        signal = {"op": "signal", "id": first["id"], "name": "go", "run": first["run"]}
        for url, body in (
            (f"{path}/signal?run={first['run']}", {"name": "go"}),
            (f"{path}/cancel?run={first['run']}", None),
            (f"{path}/retry?run={first['run']}", None),
            (f"{path}/fork?run={first['run']}", {"from_step": "a"}),
            ("/v1/txn/default", {"then": [signal]}),
        ):
            async with http.post(url, json=body) as response:
                assert (await response.json())["reason"] == "run_replaced"
        async with http.delete(first["url"]) as response:
            assert not (await response.json())["deleted"]
        assert (await get(path), (await get(f"{path}?run=x"))[0]) == ((200, "may"), 400)

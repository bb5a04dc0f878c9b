"""A run's streams over REST, and with threads and failing nodes, on real nodes."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest
from aiohttp import ClientSession
from yarl import URL

from kvstore.testing import LocalCluster
from kvstore.workflows import Worker, Workflows, current, emit, step, wait_signal, workflow
from tests.server.service.secured import bearer, secured, token

FORGED = "a\n\nevent: end\r\ndata: {}\n\n\u2028<b>"
HEARD = threading.Event()
NAME = "{a}/b\n"
PATH = f"/v1/workflows/default/x%2Fy/streams/{quote(NAME, safe='')}"


@step(backoff=0.01)
def speak() -> None:
    emit(NAME, FORGED)
    if current().attempt == 1:
        assert HEARD.wait(60)
        raise ValueError


@workflow
async def talk() -> None:
    await speak()
    await wait_signal("go")
    await emit(NAME, b"\xff")


async def messages(response):
    while block := await response.content.readuntil(b"\n\n"):
        fields = dict(line.split(": ", 1) for line in block.decode().split("\n") if ": " in line)
        if "event" in fields:
            yield fields.get("id"), fields["event"], json.loads(fields["data"])


async def test_pages_and_server_sent_events():
    async with secured() as api, api.cluster.client(token=token("root")) as kv, Worker(kv, [talk]) as worker:

        def get(suffix="", path=PATH, **headers):
            url = URL(f"{api.cluster.endpoints[0]}{path}{suffix}", encoded=True)
            return api.http.get(url, headers=bearer("reader") | headers)

        async def page(query):
            async with get(query) as response:
                body = await response.json()
            return [one["value"] for one in body["events"]], body["position"], body["more"], body["status"]

        await worker.runs.start(talk, id="x/y")
        async with get("/events") as response:
            feed = messages(response)
            first = [await anext(feed)]
            HEARD.set()
            first += [await anext(feed) for _ in range(2)]
            await worker.runs.signal("x/y", "go")
            rest = [one async for one in feed]
        assert [(at, kind, one["value"], one["since"]) for at, kind, one in first] == [
            ("1", "value", FORGED, None),
            ("2", "retry", None, 1),
            ("3", "value", FORGED, None),
        ]
        assert (rest[0][2]["value"], rest[1:]) == ("/w==", [(None, "end", {"status": "completed", "error": None})])
        async with get("/events?after=1", **{"Last-Event-ID": "3"}) as response:
            assert [one async for one in messages(response)] == rest
        async with get("/events") as response:
            assert [one async for one in messages(response)] == first[2:] + rest
        async with get("/events?after=1") as response:
            assert [one async for one in messages(response)] == first[1:] + rest
        assert await page("") == ([FORGED, "/w=="], 4, False, "completed")
        assert await page("?limit=1") == ([], 1, True, "completed")
        assert await page("?limit=2&after=1") == ([None, FORGED], 3, True, "completed")
        assert await page("?limit=2&replaced=true") == ([FORGED, None], 2, True, "completed")
        assert await page("?after=2") == ([FORGED, "/w=="], 4, False, "completed")
        for request, status in (
            (get("?after=-1"), 400),
            (get("?limit=1001"), 400),
            (get("/events", **{"Last-Event-ID": "x"}), 400),
            (get("/events", "/v1/workflows/default/x%2Fy/streams/" + "n" * 101), 400),
            (get("", "/v1/workflows/default/missing/streams/a"), 404),
            (get("/events", "/v1/workflows/default/missing/streams/a"), 404),
        ):
            async with request as response:
                assert response.status == status

        for end, code in (
            (lambda: worker.runs.delete("quiet", force=True), "NOT_FOUND"),
            (lambda: api.set_credentials({}), "UNAUTHENTICATED"),
        ):
            await worker.runs.start("unserved", id="quiet")
            async with get("/events", "/v1/workflows/default/quiet/streams/a") as response:
                await end()
                assert [(kind, one["code"]) async for _, kind, one in messages(response)] == [("error", code)]


@pytest.mark.slow
async def test_readers_get_every_value_of_a_thread_although_the_leader_stops():
    halfway, count = threading.Event(), 20_000

    @step
    def produce() -> None:
        for number in range(count):
            emit("out", number)
            if number == count // 2:
                assert halfway.wait(60)

    @workflow
    async def producer() -> None:
        await produce()

    async with LocalCluster(3) as cluster, cluster.client() as kv, ClientSession() as http:
        async with Worker(kv, [producer], lease_ttl=30):
            runs, leader = Workflows(kv), await cluster.leader()
            path = f"/v1/workflows/default/{(run_id := await runs.start(producer))}/streams/out/events"
            stream = runs.stream(run_id, "out")
            values = [await anext(stream) for _ in range(count // 2 + 1)]
            async with http.get(f"http://{cluster.address(leader)}{path}?after={count // 2}") as response:
                last, _, _ = await anext(feed := messages(response))
                await cluster.stop(leader)
                assert [(kind, one["code"]) async for _, kind, one in feed] == [("error", "UNAVAILABLE")]
            halfway.set()
            assert values + [value async for value in stream] == list(range(count))
        other = next(name for name in ("n1", "n2") if name != leader)
        async with http.get(f"http://{cluster.address(other)}{path}", headers={"Last-Event-ID": last}) as response:
            resumed = [one["value"] async for _, kind, one in messages(response) if kind == "value"]
        assert resumed == list(range(count // 2 + 1, count))


async def test_a_thread_that_outlives_its_attempt_adds_nothing():
    retried, late = threading.Event(), threading.Event()

    @step(timeout=1, backoff=0.01)
    def slow() -> None:
        emit("out", attempt := current().attempt)
        if attempt == 1:
            retried.wait(30)
            emit("out", "late")
            late.set()
        else:
            retried.set()
            late.wait(30)

    @workflow
    async def patient() -> None:
        await slow()

    async with LocalCluster(1) as cluster, cluster.client() as kv, Worker(kv, [patient]) as worker:
        events = [one.value async for one in worker.runs.stream(await worker.runs.start(patient), "out").events()]
    assert (late.is_set(), events[:3], "late" in events) == (True, [1, None, 2], False)


async def test_the_threads_of_a_steps_pool_report_through_its_context():
    @step(backoff=0.01)
    def resize() -> object:
        def report(number: int) -> None:
            run.emit("out", number)
            run.publish("state", "resizing")

        if (run := current()).attempt > 1:
            return run.heartbeat_details
        with ThreadPoolExecutor(4) as pool:
            with pytest.raises(RuntimeError, match=r"run = current\(\)"):
                pool.submit(emit, "out", 0).result()
            list(pool.map(report, range(100)))
            pool.submit(run.heartbeat, "all").result()
        raise ConnectionError

    @workflow
    async def album() -> object:
        with pytest.raises(RuntimeError, match="workflow code cannot"):
            current().emit("out", 0)
        return await resize()

    async with LocalCluster(1) as cluster, cluster.client() as kv, Worker(kv, [album]) as worker:
        assert await worker.runs.result(run_id := await worker.runs.start(album)) == "all"
        assert sorted([value async for value in worker.runs.stream(run_id, "out")]) == list(range(100))
        assert await worker.runs.published(run_id, "state") == "resizing"

"""?wait= for a run's result and for its published values."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from kvstore.server.resources.pool import Pool
from kvstore.workflows import Worker, Workflows, publish, wait_signal, workflow
from tests.server.service.secured import secured, token

pytestmark = pytest.mark.medium
LONG = "x" * 250_000


@workflow
async def ride() -> str:
    await publish("state", await wait_signal("state"))
    return {"long": LONG}[await wait_signal("end")]


@workflow(retention=0)
async def fleeting() -> str:
    await publish("state", said := await wait_signal("state"))
    return said


class Node:
    def __init__(self, api, kv, waits):
        self.api, self.kv, self.runs, self.waits = api, kv, Workflows(kv), waits

    async def get(self, path):
        async with self.api.request("reader", "GET", f"/v1/workflows/default/{path}") as response:
            return response.status, await response.json()

    async def until(self, count):
        async with asyncio.timeout(20):
            while len(self.waits) != count:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    async def waiting(self, path):
        """A request that has made its reads, and now depends on its watch."""
        count = len(self.waits)
        request = asyncio.create_task(self.get(f"{path}?wait=60"))
        await self.until(count + 1)
        return request


@pytest.fixture
def node(monkeypatch):
    from kvstore.server.api.rest.run_store import _Changes

    waits, plain = set(), _Changes.next

    async def counted(self):
        waits.add(self)
        try:
            return await plain(self)
        finally:
            waits.remove(self)

    monkeypatch.setattr(_Changes, "next", counted)

    @asynccontextmanager
    async def opened():
        async with secured() as api, api.cluster.client(token=token("root")) as kv:
            yield Node(api, kv, waits)

    return opened


def verdict(answer):
    return answer[0], answer[1].get("reason"), answer[1]["retry"]


async def test_a_request_waits_for_the_value_and_for_the_result(node):
    async with node() as node, Worker(node.kv, [ride]):
        await node.runs.start(ride, id="r")
        value, never, result = [await node.waiting(one) for one in ("r/published/state", "r/published/other", "r")]
        await node.runs.signal("r", "state", "on board")
        assert (await value)[1]["value"] == "on board"
        assert not result.done()
        await node.runs.signal("r", "end", "long")
        status, run = await result
        assert (status, run["status"], run["result"], run["truncated"]) == (200, "completed", LONG, False)
        assert await node.get("r?wait=60") == await node.get("r") == (status, run)
        assert verdict(await never) == verdict(await node.get("r/published/other")) == (404, "never_published", "never")


async def test_a_wait_ends_with_the_current_state_at_its_deadline_or_a_pause(node):
    async with node() as node:
        await node.runs.start(ride, id="r")
        assert (await node.get("r?wait=0.05"))[1]["status"] == "pending"
        for query in ("", "?wait=0", "?wait=0.05"):
            assert verdict(await node.get(f"r/published/state{query}")) == (404, "not_published_yet", "backoff")
        for path in ("nobody?wait=60", "nobody/published/state?wait=60"):
            assert verdict(await node.get(path)) == (404, None, "never")
        for wait in ("61", "-1", "nan", "inf", "1e999", "", "1s", "%FF", "0" * 50):
            assert (await node.get(f"r?wait={wait}"))[0] == 400
        result, value = await node.waiting("r"), await node.waiting("r/published/other")
        async with Worker(node.kv, [ride]):
            await node.runs.signal("r", "state")
            await node.runs.signal("r", "end", "unknown")
            assert ((run := (await result)[1])["status"], run["error"]["type"]) == ("paused", "KeyError")
            assert verdict(await value) == (404, "not_published_yet", "backoff")


async def test_the_result_arrives_although_retention_has_deleted_the_run(node, monkeypatch):
    from kvstore.runs import queries

    async with node() as node, Worker(node.kv, [fleeting]):
        plain = queries._describe

        async def late(*arguments):
            await node.runs.delete("r")
            return await plain(*arguments)

        monkeypatch.setattr(queries, "_describe", late)
        await node.runs.start(fleeting, id="r")
        result, value = await node.waiting("r"), await node.waiting("r/published/state")
        await node.runs.signal("r", "state", "done")
        run = (await result)[1]
        assert (run["status"], run["result"], run["truncated"]) == ("completed", "done", True)
        assert (await value)[1]["value"] == "done"
        assert (await node.get("r"))[0] == 404


async def test_waits_are_bounded_and_end_with_their_caller_run_or_token(node, monkeypatch):
    monkeypatch.setattr("kvstore.server.api.rest.watch.Pool", lambda *_, **__: Pool(1, ratio=1_000))
    async with node() as node:
        await node.runs.start(ride, id="r")
        first = await node.waiting("r")
        assert verdict(await node.get("r?wait=60")) == (429, "share_exceeded", "backoff")
        assert (await node.get("r"))[0] == 200
        first.cancel()
        await node.until(0)
        await node.get("r")  # by now the node has let go of the first
        second = await node.waiting("r")
        await node.runs.delete("r", force=True)
        assert verdict(await second) == (404, None, "never")
        await node.runs.start(ride, id="r")
        third = await node.waiting("r/published/state")
        await node.api.set_credentials({})
        assert (await third)[1]["code"] == "UNAUTHENTICATED"


async def test_a_node_that_stops_sends_its_waiters_elsewhere(node):
    async with node() as node:
        await node.runs.start(ride, id="r")
        request = await node.waiting("r")
        await node.api.cluster.stop("n1")
        assert verdict(await request) == (503, None, "backoff")

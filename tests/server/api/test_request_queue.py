"""Many HTTP connections share the event loop's iterations, and take turns by keyspace."""

import asyncio
import itertools
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from kvstore.server.api.http import request_queue
from kvstore.server.api.http.connection import Connection
from tests.server.api.raw_http import line

PER_ITERATION = 4
CONNECTIONS = 60


@pytest.fixture(autouse=True)
def short_turns(monkeypatch):
    monkeypatch.setattr(request_queue, "REQUESTS_PER_ITERATION", PER_ITERATION)


@pytest.fixture
async def lines(api):
    """Connections that the node has accepted, so what they send without a pause arrives in one iteration."""
    async with AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(line(api)) for _ in range(CONNECTIONS)]
        for one in opened:
            await one.ask("GET", "/v1/limits")
        yield opened


@pytest.fixture
async def begun(lines, monkeypatch):
    """(iteration, first bytes) of each request, in the order in which the node began them."""
    log, iteration, dispatch = [], 0, Connection._dispatch

    async def count():
        nonlocal iteration
        for iteration in itertools.count():  # noqa: B007
            await asyncio.sleep(0)

    monkeypatch.setattr(Connection, "_dispatch", lambda one, data: (log.append((iteration, data)), dispatch(one, data)))
    counter = asyncio.create_task(count())
    yield log
    counter.cancel()


@pytest.mark.parametrize("fields", [(), ("Accept: application/json",)], ids=["fast path", "aiohttp"])
async def test_an_iteration_begins_a_bounded_number_of_requests(lines, begun, fields):
    for number, one in enumerate(lines):
        one.send("PUT", f"/v1/kv/default/k{number}", *fields, body=b"v")
    for one in lines:
        assert (await one.answer()).startswith(b"HTTP/1.1 200")
    assert len(begun) == CONNECTIONS
    assert max(Counter(iteration for iteration, _ in begun).values()) <= 2 * PER_ITERATION


@pytest.mark.parametrize("target", ["POST /v1/leases/default/7/renew", "GET /v1/kv/other/k", "GET /readyz"])
async def test_others_do_not_wait_behind_one_keyspace(lines, begun, target):
    for one in lines[:-1]:
        one.send("PUT", "/v1/kv/default/k", body=b"v")
    lines[-1].send(*target.split())
    for one in lines:
        await one.answer()
    assert [data.startswith(target.encode()) for _, data in begun].index(True) <= 2 * PER_ITERATION


async def test_waiting_keeps_pipelined_requests_in_order(lines):
    for number, one in enumerate(lines):
        one.send("PUT", f"/v1/kv/default/k{number}", body=b"v%d" % number)
    await asyncio.sleep(0)
    for number, one in enumerate(lines):
        one.send("GET", f"/v1/kv/default/k{number}")
    for number, one in enumerate(lines):
        assert b"revision" in await one.answer()
        assert (await one.answer()).endswith(b"v%d" % number)


async def test_a_client_that_half_closes_while_it_waits_is_answered(lines):
    for one in lines:
        one.send("PUT", "/v1/kv/default/k", body=b"v")
        one.writer.write_eof()
    for one in lines:
        assert (await one.answer()).startswith(b"HTTP/1.1 200")
        assert await one.reader.read() == b""


async def test_clients_that_leave_while_they_wait_cost_others_nothing(api, lines):
    for one in lines:
        one.send("PUT", "/v1/kv/default/k", body=b"v")
    await asyncio.sleep(0)
    for one in lines[:-1]:
        one.writer.transport.abort()
    assert (await lines[-1].answer()).startswith(b"HTTP/1.1 200")
    assert not api.fatal

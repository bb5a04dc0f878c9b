"""A stopping node finishes its requests, accepts no new ones, and keeps its peer connections until then.

The application runs on a socket, with a backend whose responses wait for the test.
"""

import asyncio
from typing import Any

import aiohttp
import pytest

from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.wire import stream
from tests.server.api.conftest import Served
from tests.server.api.fake_router import FakeRouter

QUIET_SECONDS = 0.05


class HeldReads:
    """Blocks reads until `let_go` is set."""

    def __init__(self, router: FakeRouter) -> None:
        self.begun = asyncio.Event()
        self.let_go = asyncio.Event()
        router.leads = False  # route reads through `query`
        self._query = router.service.query
        router.service.query = self._late

    async def _late(self, *arguments: Any, **options: Any) -> Any:
        self.begun.set()
        await self.let_go.wait()
        return await self._query(*arguments, **options)


@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_drain_answers_requests_in_flight_and_accepts_no_more(api: Served) -> None:
    url = f"http://127.0.0.1:{api.port}"
    async with api.http.put(f"{url}/v1/kv/default/a", data=b"1") as response:
        assert response.status == 200
    reads = HeldReads(api.router)
    asked = asyncio.create_task(get(api, f"{url}/v1/kv/default/a"))
    await reads.begun.wait()
    draining = asyncio.create_task(api.runner.drain())
    await asyncio.sleep(QUIET_SECONDS)
    assert not draining.done(), "the answer is not waited for"
    with pytest.raises(aiohttp.ClientConnectionError):
        await api.http.get(f"{url}/healthz")
    reads.let_go.set()
    assert await asked == (200, b"1")
    async with asyncio.timeout(30):
        await draining
    with pytest.raises(aiohttp.ClientConnectionError):
        await api.http.get(f"{url}/healthz")


async def get(api: Served, url: str) -> tuple[int, bytes]:
    async with api.http.get(url) as response:
        return response.status, await response.read()


@pytest.mark.usefixtures("no_drain_timeout")
async def test_an_event_stream_is_ended(api: Served) -> None:
    async with api.http.get(f"http://127.0.0.1:{api.port}/v1/events") as events:
        await events.content.readany()
        async with asyncio.timeout(30):
            await api.runner.drain()
            await events.content.read()


@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_clients_stream_ends_when_its_requests_are_answered(api: Served) -> None:
    async with api.http.ws_connect(f"http://127.0.0.1:{api.port}/v1/stream") as socket:
        await socket.send_bytes(stream.encode([stream.Hello(STREAM_PROTOCOL, "test")]))
        assert (await socket.receive()).type is aiohttp.WSMsgType.BINARY
        async with asyncio.timeout(30):
            await api.runner.drain()
            while not socket.closed:
                await socket.receive()

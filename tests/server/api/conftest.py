"""A real HTTP server on a free port in front of the real `Service`, and a client."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
import uvloop
from aiohttp import web
from yarl import URL

from kvstore.base.limits import Limits
from kvstore.server.api.app import build_app
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.api.http.server import ApiRunner
from kvstore.server.metrics import Metrics
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_router import FakeRouter


@dataclass
class Served:
    """One node's API without a cluster."""

    router: FakeRouter
    admin: FakeAdmin
    metrics: Metrics
    runner: ApiRunner
    port: int
    http: aiohttp.ClientSession
    bodies: BodyReader
    fatal: list[BaseException] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def call(self, method: str, path: str, **options: Any) -> tuple[aiohttp.ClientResponse, bytes]:
        """Send a request without normalizing or re-encoding its path."""
        url = URL(self.url + path, encoded=True)
        async with self.http.request(method, url, **options) as response:
            return response, await response.read()

    async def problem(self, method: str, path: str, **options: Any) -> dict[str, Any]:
        """Send a request that must be refused, and return its problem document."""
        response, body = await self.call(method, path, **options)
        assert response.content_type == "application/problem+json", (response.status, body)
        document: dict[str, Any] = json.loads(body)
        assert document["status"] == response.status
        return document

    async def raw(self, data: bytes, *, wait: float = 5.0) -> bytes:
        """Send bytes on a new connection, and return everything received until it closes."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(data)
            return await read_to_end(reader, wait)
        finally:
            writer.close()


async def read_to_end(reader: asyncio.StreamReader, wait: float = 5.0) -> bytes:
    """Read until the peer closes or resets the connection. Raises TimeoutError after `wait` seconds."""
    data = b""
    async with asyncio.timeout(wait):
        try:
            while chunk := await reader.read(1 << 16):
                data += chunk
        except ConnectionResetError:
            pass
    return data


async def serve(
    *,
    limits: Limits | None = None,
    cuts: tuple[bytes, ...] = (),
    bodies: BodyReader | None = None,
    guard: BrowserGuard | None = None,
    **bounds: Any,
) -> Served:
    bodies = bodies or BodyReader()
    limits = limits or Limits()
    router, admin, metrics = FakeRouter(limits=limits, cuts=cuts), FakeAdmin(), Metrics(node="n1", process=False)
    fatal: list[BaseException] = []
    app = build_app(
        router.service,
        admin,
        limits=limits,
        metrics=metrics,
        node_name="n1",
        cluster_id="c0ffee",
        fatal=fatal.append,
        bodies=bodies,
        guard=guard,
    )
    runner = ApiRunner(app, metrics=metrics, **{"linger_seconds": 0.1, **bounds})
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, backlog=1_024)
    await site.start()
    http = aiohttp.ClientSession(auto_decompress=False)
    return Served(router, admin, metrics, runner, runner.addresses[0][1], http, bodies, fatal)


Serve = Callable[..., Any]


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run this folder's tests on uvloop, as nodes do: its transports and sockets differ from asyncio's."""
    return {"uvloop": uvloop.new_event_loop}


@pytest_asyncio.fixture
async def start(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Serve]:
    """Starts a server with custom options. Shedding of late frames is off, because it depends on machine speed."""
    monkeypatch.setattr("kvstore.server.api.stream.session.is_late", lambda frame, waited_ms: False)
    started: list[Served] = []

    async def one(**options: Any) -> Served:
        served = await serve(**options)
        started.append(served)
        return served

    yield one
    for served in started:
        await served.http.close()
        await served.runner.cleanup()


@pytest_asyncio.fixture
async def api(start: Serve) -> Served:
    served: Served = await start()
    return served


@pytest.fixture
def limits() -> Limits:
    return Limits()

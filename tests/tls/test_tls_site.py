"""Bounds on connections that have not finished their handshake."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from types import SimpleNamespace

import aiohttp
import psutil
from aiohttp import web

from kvstore.server.api.http.open_files import Budget
from kvstore.server.api.http.server import ApiRunner
from kvstore.server.api.http.tls_site import TlsSite
from kvstore.server.metrics import Metrics
from kvstore.server.transport.crash_detection import Reach, probe
from kvstore.server.transport.tls import NodeTls
from kvstore.testing.polling import until


@asynccontextmanager
async def serve(pki, **options):
    async def hello(request):
        return web.Response(text="hello" * int(request.query.get("times", 1)))

    def connect(data):
        connection = sockets.enter_context(socket.create_connection(("127.0.0.1", port)))
        connection.sendall(data)
        return connection

    async def status(path):
        async with aiohttp.ClientSession() as session:
            return (await session.get(f"https://127.0.0.1:{port}{path}", ssl=pki.context("node"))).status

    app, metrics = web.Application(), Metrics(node="n1")
    app.router.add_get("/{path:.*}", hello)
    runner = ApiRunner(app, metrics=metrics, tls=NodeTls(*pki.settings.values(), host="127.0.0.1"), **options)
    await runner.setup()
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    await TlsSite(runner, listener).start()
    state = runner.server.state
    with ExitStack() as sockets:
        try:
            yield SimpleNamespace(port=port, metrics=metrics, state=state, connect=connect, status=status)
        finally:
            await runner.cleanup()
        await until(lambda: descriptors(port) == 0)
        assert not (state.connections or state.slots._clients or state.slots._provisional)


def descriptors(port):
    return sum(one.laddr.port == port for one in psutil.Process().net_connections("tcp4"))


async def test_stalled_and_malformed_handshakes_are_closed(pki):
    async with serve(pki, header_seconds=0.1) as site:
        for data in (b"", b"\x16", b"\x16" + b"garbage" * 9):
            site.connect(data)
        await until(lambda: (site.metrics.connections_cut, site.metrics.tls_handshakes_failed) == (1, 2))
        await until(lambda: descriptors(site.port) == 1)


async def test_idle_tls_connections_are_closed(pki):
    async with serve(pki, header_seconds=0.5) as site:
        raw = site.connect(b"")
        with await asyncio.to_thread(pki.context().wrap_socket, raw, server_hostname="127.0.0.1"):
            await until(lambda: site.metrics.connections_cut == 1 and descriptors(site.port) == 1)


async def test_connections_whose_buffers_have_grown_stay_open_only_while_there_is_room(pki):
    async with serve(pki) as site, AsyncExitStack() as stack:
        pool, closed = site.state.memory.tls_buffers, []
        pool.total = 4_000_000
        for times in (200_000, 200_000, 200_000, 1):
            session = await stack.enter_async_context(aiohttp.ClientSession())
            response = await session.get(f"https://127.0.0.1:{site.port}/?times={times}", ssl=pki.context("node"))
            assert len(await response.read()) == 5 * times
            closed.append(response.headers.get("Connection") == "close")
        assert closed == [False, False, True, False]
        await stack.aclose()
        await until(lambda: pool.used == 0)


async def test_a_client_that_stops_reading_is_disconnected(pki):
    async with serve(pki, stall_seconds=0.1) as site:
        site.state.keepalive_seconds = 0.5
        raw = site.connect(b"")
        with await asyncio.to_thread(pki.context().wrap_socket, raw, server_hostname="127.0.0.1") as client:
            client.sendall(b"GET /?times=4000000 HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert await asyncio.to_thread(client.recv, 12) == b"HTTP/1.1 200"
            await until(lambda: descriptors(site.port) == 1)


async def test_handshakes_count_against_the_descriptor_budget(pki):
    async with serve(pki, header_seconds=60) as site:
        site.state.slots.budget = Budget(clients=3, reserved=4)
        for data in (b"", b"\x16") * 15:
            site.connect(data)
        await until(lambda: site.metrics.connections_refused == 23 and descriptors(site.port) == 8)
        assert await site.status("/v1/peer/raft") == 200
        assert await site.status("/v1/status") == 429


async def test_a_new_handshake_evicts_the_oldest(pki, monkeypatch):
    monkeypatch.setattr("kvstore.server.api.http.tls_site.HANDSHAKES_MAX", 2)
    async with serve(pki, header_seconds=60) as site:
        for _ in range(6):
            site.connect(b"\x16")
        await until(lambda: site.metrics.tls_handshakes_failed == 4)
        assert await site.status("/") == 200


async def test_crash_detection(pki):
    async with serve(pki) as site:
        assert await probe(f"127.0.0.1:{site.port}", seconds_max=10, linger=0.05) is Reach.OPEN
    assert await probe(f"127.0.0.1:{site.port}", seconds_max=10) is Reach.REFUSED
    assert site.metrics.tls_handshakes_failed == 0

"""Clients cannot use up the descriptors that storage, peers and monitoring need."""

import contextlib
import resource

import aiohttp
import pytest

from kvstore.base.errors import StartRefused
from kvstore.base.limits import CONNECTIONS_MAX
from kvstore.server.api.http import open_files, server
from kvstore.server.api.http.open_files import INTERNAL_MIN, OPEN_FILES_NEEDED, OPEN_FILES_WANTED, Budget, budget_for
from kvstore.server.resources.memory import Memory
from kvstore.server.transport.dial import PEER_HEADER
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.server.api.conftest import Serve, Served
from tests.server.api.raw_http import line
from tests.server.api.stream_sockets import WAIT_SECONDS


def test_the_budget_leaves_descriptors_for_storage() -> None:
    assert all(sum(budget_for(limit)) <= limit - INTERNAL_MIN for limit in range(80, 20_000))
    assert budget_for(1_024) == (640, 128)
    assert budget_for(OPEN_FILES_NEEDED).clients == CONNECTIONS_MAX


def fake_limits(monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, kernel: int) -> None:
    limits = [soft, hard]

    def setrlimit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > kernel:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)


@pytest.mark.parametrize(
    ("soft", "hard", "kernel", "expected"),
    [
        (1_024, 1 << 20, 1 << 20, OPEN_FILES_WANTED),
        (1_024, 4_096, 1 << 20, 4_096),
        (1 << 20, 1 << 20, 1 << 20, 1 << 20),
        (256, resource.RLIM_INFINITY, 24_576, 20_736),
    ],
)
def test_the_soft_limit_is_raised(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, soft: int, hard: int, kernel: int, expected: int
) -> None:
    fake_limits(monkeypatch, soft, hard, kernel)
    open_files.prepare_open_files()
    assert open_files.open_files_limit() == expected
    assert ("ulimit -n" in caplog.text) == (expected < OPEN_FILES_NEEDED)


def test_a_limit_without_room_for_clients_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_limits(monkeypatch, 64, 64, 64)
    with pytest.raises(StartRefused, match="ulimit -n"):
        open_files.prepare_open_files()


async def test_peers_and_monitoring_get_in_while_clients_fill_the_limit(
    start: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for module in server, open_files:
        monkeypatch.setattr(module, "budget_for", lambda *_: Budget(clients=1, reserved=2))
    api: Served = await start()
    async with contextlib.AsyncExitStack() as stack:
        client, *_ = [await stack.enter_async_context(line(api)) for _ in range(10)]
        await until(lambda: api.metrics.connections_refused == 7, seconds=WAIT_SECONDS)
        await until(lambda: api.metrics.gauge("kvstore_http_connections")["open"] == 3, seconds=WAIT_SECONDS)
        forwarder = await stack.enter_async_context(
            api.http.ws_connect(api.url + "/v1/stream", headers={PEER_HEADER: "1"})
        )
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
            await api.http.ws_connect(api.url + "/v1/stream", headers={PEER_HEADER: "1"})
        for path, expected in (
            (b"/v1/kv/default/k", b"OVERLOADED"),
            (b"/v1/peer/raft", b"no such path"),  # it reached the application, which has no peer routes here
            (b"/healthz", b"200 OK"),
            (b"/readyz", b"503 Service Unavailable"),
            (b"/metrics", b"kvstore_http_connections_limit 1.0"),
        ):
            assert expected in await api.raw(b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path)
        assert api.metrics.gauge("kvstore_http_connections")["stream"] == 1
        await forwarder.close()
        assert b"200 OK" in await client.ask("PUT", "/v1/kv/default/k", body=b"v")
    assert caplog.text.count("LimitNOFILE") == 1
    await until(lambda: api.metrics.gauge("kvstore_http_connections")["open"] == 0, seconds=WAIT_SECONDS)
    assert (await api.call("GET", "/v1/kv/default/k"))[1] == b"v"


async def test_the_memory_budget_limits_connections(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Memory, "connections_max", lambda memory, tls: 3)
    async with LocalCluster(1) as cluster, contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession(cluster.endpoints[0]))
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
            [await stack.enter_async_context(http.ws_connect("/v1/stream")) for _ in range(4)]
    assert "over the limit of 3: raise --memory" in caplog.text

"""Foreign pages are refused on every route; the node's own page, allowed origins and programs are served."""

from pathlib import Path

import aiohttp
import pytest

from kvstore.base.errors import StartRefused
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.config.node import NodeConfig
from tests.server.api.conftest import Serve, Served

KEY = "/v1/kv/default/k"
APP = "https://app.example"
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"}


@pytest.fixture
async def api(start: Serve) -> Served:
    served: Served = await start(guard=BrowserGuard(["HTTPS://App.Example:443/"], ["n1.internal:7001"]))
    return served


@pytest.mark.parametrize(
    "headers",
    [
        *({"Origin": one} for one in ("http://other.example", "null", "", "http://127.0.0.1:1", APP + ".example")),
        {"Origin": "http://app.example"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
        {"Host": "rebound.example", "Origin": "http://rebound.example"},
        {"Host": "rebound.example", "Origin": "null"},
        {"Host": "neighbour.local", "Origin": "http://neighbour.local"},
    ],
)
async def test_foreign_pages_are_refused(api: Served, headers: dict[str, str]) -> None:
    others = [("POST", "/v1/members/n3/drain"), ("GET", "/v1/events"), ("GET", "/")]
    for method, path in [*((method, KEY) for method in ("GET", "PUT", "DELETE", "OPTIONS")), *others]:
        assert (await api.problem(method, path, headers=headers))["code"] == "FORBIDDEN"
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await api.http.ws_connect(api.url + "/v1/stream", headers=headers)
    assert refused.value.status == 403
    assert not api.router.calls


@pytest.mark.parametrize(
    "headers",
    [
        *(
            {"Host": host, "Origin": f"http://{host}", **BROWSER}
            for host in ("localhost:9", "kv.localhost", "10.0.0.1:7001", "[::1]:7001", "[::1]", "n1.internal:7001")
        ),
        {"Host": "app.example", **BROWSER},
        {"Host": "upstream", "Origin": APP, **BROWSER},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", **BROWSER},
        *({"Host": host} for host in ("kvstore:7001", "kv.shop.svc.cluster.local", "host.docker.internal:7001")),
        {"Host": "proxy.example", "Sec-Kv-Program": "1"},
        {"Host": "proxy.example", "Origin": "http://proxy.example", "Sec-Kv-Program": "1"},
    ],
)
async def test_own_pages_and_programs_are_served(api: Served, headers: dict[str, str]) -> None:
    for method in ("PUT", "GET"):
        assert (await api.call(method, KEY, headers=headers))[0].status == 200
    async with api.http.ws_connect(api.url + "/v1/stream", headers=headers) as socket:
        assert not socket.closed


@pytest.mark.parametrize(
    "host",
    ["rebound.example", "rebound.example.:7001", "example.", "127.0.0.1.example", "localhost.example", "a.notlocal"],
)
@pytest.mark.parametrize("headers", [{}, BROWSER, {"X-Forwarded-Host": "localhost"}, {"Authorization": "Bearer a"}])
async def test_a_strangers_name_gets_no_read_whatever_the_page_sends(
    api: Served, host: str, headers: dict[str, str]
) -> None:
    async with aiohttp.ClientSession(skip_auto_headers=["User-Agent"], headers={"Host": host, **headers}) as http:
        for method, path in (("GET", KEY), ("HEAD", KEY), ("GET", "/v1/kv/default"), ("GET", "/v1/stream")):
            async with http.request(method, api.url + path) as response:
                assert response.status == 403
        assert not api.router.calls
        async with http.put(api.url + KEY) as response, http.ws_connect(api.url + "/v1/stream") as socket:
            assert (response.status, socket.closed) == (200, False), "a page would have sent its Origin"


async def test_only_allowed_origins_get_cors_headers(api: Served) -> None:
    for method, status in (("OPTIONS", 204), ("GET", 404), ("PUT", 200)):
        response, _ = await api.call(method, KEY, headers={"Origin": APP})
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (status, APP)
        response, _ = await api.call(method, KEY, headers={"Origin": "http://other.example"})
        assert "Access-Control-Allow-Origin" not in response.headers


async def test_reads_are_not_cacheable(api: Served) -> None:
    await api.call("PUT", KEY, data=b"v")
    for path in (KEY, KEY + "absent", KEY + "?consistency=stale", "/v1/kv/default", "/v1/members", "/metrics"):
        response, _ = await api.call("GET", path)
        assert response.headers.getall("Cache-Control") == ["no-store"], path


@pytest.mark.parametrize("origin", ["*", "null", "app.example", APP + "/page", "https://*.example", APP + ":70000"])
def test_a_malformed_origin_is_refused_at_startup(origin: str) -> None:
    with pytest.raises(StartRefused, match="--allowed-origins"):
        NodeConfig(name="n1", data=Path("unused"), allowed_origins=(origin,))

"""/v1/schedules on a real node with authentication. The tests share it, and use distinct names."""

import asyncio
from decimal import Decimal
from urllib.parse import quote

import pytest
import pytest_asyncio
from yarl import URL

from kvstore.server.meta.policy import Grant
from kvstore.workflows import Worker, Workflows, workflow
from tests.server.service.secured import CREDENTIALS, bearer, credential, secured, token

pytestmark = pytest.mark.asyncio(loop_scope="module")

YEARLY = {"workflow": "w", "cron": "0 9 1 1 *"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured() as api, api.cluster.client(token=token("root")) as api.kv:
        await api.set_credentials(CREDENTIALS | {"app": credential("app", Grant("default", "write", b"workflows/"))})
        yield api


async def call(api, method, path="", body=None, *, who="app", headers=(), **options):
    url = URL(f"{api.cluster.endpoints[0]}/v1/schedules/default{path}", encoded=True)
    async with api.http.request(method, url, json=body, headers=bearer(who) | dict(headers), **options) as response:
        return response.status, await response.json(content_type=None)


async def test_a_schedule_from_creation_to_deletion(api):
    name = "prices/{é} 100%"
    path, runs = "/" + quote(name, safe=""), Workflows(api.kv)

    @workflow
    async def priced(price: Decimal, count: int) -> str:
        return str(price * count)

    body = {"workflow": "priced", "cron": "* * * * * *", "timezone": "Asia/Kolkata", "args": [19.99, 3]}
    status, made = await call(api, "PUT", path, body)
    assert (status, made["name"], made["timezone"], made["paused"]) == (201, name, "Asia/Kolkata", False)
    assert await call(api, "PUT", path, body) == (200, made)
    assert await call(api, "GET", path) == (200, made | {"args": [19.99, 3]})
    async with Worker(api.kv, [priced]), asyncio.timeout(30):
        while not (run_id := (await call(api, "GET", path))[1]["last_run"]):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await runs.result(run_id) == "59.97"
    assert (await call(api, "POST", f"{path}/pause"))[1]["next_tick"] is None
    status, updated = await call(api, "PUT", path, YEARLY | {"overlap": "skip", "priority": 2, "tags": {"a": "b"}})
    assert (status, updated["paused"], updated["overlap"], updated["tags"]) == (200, True, "skip", {"a": "b"})
    assert (await call(api, "POST", f"{path}/resume"))[1]["next_tick"] == (await runs.describe_schedule(name)).next_tick
    for deleted in (True, False):
        assert await call(api, "DELETE", path) == (200, {"name": name, "deleted": deleted})
    for method, suffix in (("GET", ""), ("POST", "/pause"), ("POST", "/resume")):
        assert (await call(api, method, path + suffix))[0] == 404


async def test_the_list_is_paged(api):
    for name in ("page-1", "page-2", "page-3", "pager"):
        await call(api, "PUT", f"/{name}", YEARLY)
    _, first = await call(api, "GET", "?prefix=page-&limit=2", who="reader")
    _, second = await call(api, "GET", f"?prefix=page-&limit=2&cursor={first['cursor']}")
    assert [one["name"] for one in first["schedules"] + second["schedules"]] == ["page-1", "page-2", "page-3"]
    assert second["cursor"] is None


async def test_bad_requests_store_nothing(api):
    for change in (
        {"cron": "often"},
        {"cron": "0," * 200 + "0 * * * *"},
        {"timezone": "Mars/Base"},
        {"overlap": "queue"},
        {"input": 1, "args": [1]},
        {"args": "<encoded>"},  # as GET shows what a codec has stored
        {"tags": {"a=": "b"}},
        {"workflow": "é" * 100},
        {"paused": True},
    ):
        assert (await call(api, "PUT", "/bad", YEARLY | change))[0] == 400, change
    assert (await call(api, "PUT", "/bad", YEARLY | {"input": "x" * 300_000}))[0] == 413
    assert (await call(api, "PUT", "/bad", YEARLY, headers={"Idempotency-Key": "k"}))[0] == 400
    assert (await call(api, "PUT", "/bad", YEARLY, who="reader"))[0] == 403
    for path in ("/%ff", "/" + "n" * 101, "?limit=0", "?limit=1001", "?cursor=x", "?prefix=%ff", "?status=paused"):
        assert (await call(api, "GET", path))[0] == 400, path
    assert (await call(api, "GET", "/bad"))[0] == 404

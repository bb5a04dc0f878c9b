"""What every route does with an Idempotency-Key, on a real node with authentication and two shards."""

import asyncio
import re
import secrets
from contextlib import asynccontextmanager

import aiohttp
import pytest
import pytest_asyncio
from msgspec.structs import replace

from kvstore.runs import fork
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Run, decode, encode
from kvstore.server.api.idempotency import HARMLESS, honours_key
from kvstore.server.api.rest.run_store import RunStore
from kvstore.server.api.routes import ROUTES
from kvstore.server.state.maintenance import TrimResults
from kvstore.server.state.sessions import SLICE_MS
from kvstore.workflows import Worker, step, workflow
from tests.server.service.secured import Secured, secured, token

pytestmark = [pytest.mark.medium, pytest.mark.asyncio(loop_scope="module")]

WRITES = {route.operation_id: route for route in ROUTES.values() if route.method not in ("GET", "HEAD")}
RUNS = "/v1/workflows/default"


def puts(*keys):
    return [{"op": "put", "key": key, "value": "1"} for key in keys]


# By operation id: the path and the body. `{n}` is an existing key, and `{lease}` an existing lease.
KEYED = [
    ("put", "/v1/kv/default/{n}", 1),
    ("put", "/v1/kv/default/{n}?lease={lease}", 1),
    ("put", "/v1/kv/default/{n}?expect=1", 2),
    ("delete", "/v1/kv/default/{n}", None),
    ("deleteRange", "/v1/kv/default?prefix={n}", None),
    ("deleteRange", "/v1/kv/default?start=a&end=n", None),
    ("batch", "/v1/batch/default", {"operations": puts("a", "b")}),
    ("batch", "/v1/batch/default", {"operations": puts("a", "z")}),
    ("txn", "/v1/txn/default", {"compare": [], "then": puts("a", "b")}),
    ("txn", "/v1/txn/default", {"compare": [], "then": puts("z", "a")}),
    ("grantLease", "/v1/leases/default?ttl=600", None),
    ("revokeLease", "/v1/leases/default/{lease}", None),
    ("setTtl", "/v1/ttl/default/{n}?ttl=600", None),
    ("removeTtl", "/v1/ttl/default/{n}", None),
    ("incr", "/v1/incr/default/{n}", None),
]
KEYED_RUNS = {
    "startRun": ("", {"name": "kept", "id": "{n}-new"}),
    "signalRun": ("/{n}/signal", {"name": "go", "start": {"name": "kept"}}),
    "cancelRun": ("/{n}/cancel", None),
    "forkRun": ("/{n}/fork", {"from_step": "1", "id": "{n}-new"}),
}
KEYED_QUEUES = {"enqueue", "ack", "nack"}  # see test_queues.py
REFUSING = {
    "deleteRun", "retryRun", "putSchedule", "deleteSchedule", "pauseSchedule", "resumeSchedule", "deleteKeyspace",
    "changeRole", "removeMember", "removeHost", "splitShard", "mergeShard", "correctTime", "createToken", "rotateToken",
    "claim", "requeueDead", "purgeDead",
}  # fmt: skip


@step
async def nothing() -> None:
    pass


@workflow
async def kept() -> None:
    for _ in range(3):
        await nothing()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured() as api, api.cluster.client(token=token("root")) as api.kv:
        assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": "m"}) == 200
        api.node = api.cluster.nodes["n1"]
        yield api


async def call(api, method, path, body=None, key=None):
    headers = {"Idempotency-Key": key} if key else {}
    async with api.request("root", method, path, json=body, headers=headers) as response:
        return response.status, await response.json(content_type=None)


def replicas(api):
    return [one for group, one in api.node.multiraft.core.replicas.items() if group > 1]


def revisions(api):
    return [one.state.revision for one in replicas(api)]


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def drop_results(api, shards=slice(None)):
    """As a leader does whose node is short of memory."""
    await until(lambda: not any(one.state.locks.meta for one in replicas(api)))
    before = max(one.stamp_now() for one in replicas(api)) + SLICE_MS
    await until(lambda: all(one.stamp_now() > before + SLICE_MS for one in replicas(api)))
    for replica in replicas(api)[shards]:
        replica.maintainer.stage(replica.state, TrimResults(before, 0))
        api.node.multiraft.mark(replica)
    await until(lambda: all(one.state.floor >= before - SLICE_MS for one in replicas(api)[shards]))


@asynccontextmanager
async def at_the_quota(api):
    assert (await call(api, "PATCH", "/v1/keyspaces/default", {"quota_bytes": 1}))[0] == 200
    try:
        async with asyncio.timeout(30):
            while (await call(api, "PUT", "/v1/kv/default/filler", 1))[0] != 507:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        yield
    finally:
        assert (await call(api, "PATCH", "/v1/keyspaces/default", {"quota_bytes": 0}))[0] == 200


async def keyed_request(api, operation, path, body):
    name = f"k{secrets.token_hex(8)}"
    await api.kv.put(name, "1", ttl=600)
    _, lease = await call(api, "POST", "/v1/leases/default?ttl=600")
    return WRITES[operation].method, path.format(n=name, lease=lease["id"]), body, name


async def keyed_run_request(api, operation):
    name, (path, body) = secrets.token_hex(8), KEYED_RUNS[operation]
    if operation == "forkRun":
        async with Worker(api.kv, [kept]) as worker:
            await worker.runs.result(await worker.runs.start(kept, id=name), timeout=30)
    elif operation == "cancelRun":  # once a worker has begun a run, a cancellation is a message to it
        await call(api, "POST", RUNS, {"name": "unserved", "id": name})
        record = RunKeys(name).record
        await api.kv.put(record, encode(replace(decode(Run, await api.kv.get(record)), claims=1)))
    body = body and {field: value.format(n=name) if field == "id" else value for field, value in body.items()}
    return "POST", RUNS + path.format(n=name), body, name


async def test_every_write_honours_the_key_or_refuses_it_or_is_harmless_to_repeat():
    honouring = {operation for operation, _, _ in KEYED} | KEYED_RUNS.keys() | KEYED_QUEUES
    assert honouring == {name for name, route in WRITES.items() if honours_key(route)}
    assert sorted([*honouring, *REFUSING, *HARMLESS]) == sorted(WRITES)


@pytest.mark.parametrize("operation", sorted(REFUSING))
async def test_a_route_that_cannot_honour_the_key_refuses_it(api, operation):
    route = WRITES[operation]
    status, problem = await call(api, route.method, re.sub(r"{\w+}", "99", route.path), key="k")
    assert (status, "Idempotency-Key" in problem["detail"]) == (400, True)


async def test_a_harmless_route_ignores_the_key(api):
    _, lease = await call(api, "POST", "/v1/leases/default?ttl=600")
    path = f"/v1/leases/default/{lease['id']}"
    assert (await call(api, "POST", f"{path}/renew", key="renew"))[0] == 200
    await call(api, "DELETE", path)
    assert (await call(api, "POST", f"{path}/renew", key="renew"))[0] == 404


@pytest.mark.parametrize(("operation", "path", "body"), KEYED)
async def test_a_retry_gets_the_first_result_or_410(api, operation, path, body):
    request = await keyed_request(api, operation, path, body)
    first = await call(api, *request)
    assert first[0] == 200
    await api.kv.put(request[-1], "7", ttl=300)  # so that a second execution would change something
    before = revisions(api)
    assert await call(api, *request) == first
    await drop_results(api)
    status, problem = await call(api, *request)
    assert (status, problem["code"], problem["outcome"]) == (410, "SESSION_EXPIRED", "unknown")
    assert revisions(api) == before


async def test_a_range_delete_repeats_no_page_whose_result_was_dropped(api):
    request, keys = ("DELETE", "/v1/kv/default?start=l&end=n", None, "pages"), {"left": "1", "mid": "1"}
    await api.kv.put_many(keys)
    assert (await call(api, *request))[1]["deleted"] == 2
    await api.kv.put_many(keys)
    before = revisions(api)
    await drop_results(api, shards=slice(1, None))
    status, problem = await call(api, *request)
    assert (status, problem["outcome"], revisions(api)) == (410, "unknown", before)


@pytest.mark.parametrize("operation", KEYED_RUNS)
async def test_a_request_about_a_run_is_applied_once_even_if_the_run_is_deleted(api, operation):
    request = await keyed_run_request(api, operation)
    status, first = await call(api, *request)
    assert status in (200, 201) and first.get("created", True) and first.get("cancel_requested", True)
    repeated, before = (200, first | {"created": False} if "created" in first else first), revisions(api)
    assert (await call(api, *request), revisions(api)) == (repeated, before)
    assert (await call(api, "DELETE", f"{RUNS}/{first['id']}?force=true"))[0] == 200
    before = revisions(api)
    assert await call(api, *request) == repeated
    await drop_results(api)
    status, problem = await call(api, *request)
    assert (status, problem["outcome"], revisions(api)) == (410, "unknown", before)


async def test_a_run_that_exists_answers_for_a_dropped_result(api):
    request = await keyed_run_request(api, "startRun")
    _, first = await call(api, *request)
    await drop_results(api)
    assert await call(api, *request) == (200, first | {"created": False})


async def test_a_cancellation_that_lost_a_race_and_then_committed_is_not_repeated(api, monkeypatch):
    request, commit = await keyed_run_request(api, "cancelRun"), RunStore._commit
    record = RunKeys(request[-1]).record

    async def overtaken(*arguments):
        monkeypatch.undo()
        await api.kv.put(record, encode(replace(decode(Run, await api.kv.get(record)), claims=2)))
        return await commit(*arguments)

    monkeypatch.setattr(RunStore, "_commit", overtaken)
    first, before = await call(api, *request), revisions(api)
    assert first[1]["cancel_requested"] and await api.kv.get(RunKeys(request[-1]).wake) is not None
    assert (await call(api, *request), revisions(api)) == (first, before)


async def test_a_fork_of_several_transactions_is_made_once(api, monkeypatch):
    monkeypatch.setattr(fork, "BATCH_OPERATIONS", 1)
    request = await keyed_run_request(api, "forkRun")
    request[2]["from_step"] = "3"
    status, first = await call(api, *request)
    timeline = (await call(api, "GET", f"{RUNS}/{first['id']}"))[1]["timeline"]
    assert (status, sorted(entry["position"] for entry in timeline)) == (201, ["1", "2", "inherited"])
    await call(api, "DELETE", f"{RUNS}/{first['id']}?force=true")
    before = revisions(api)
    assert (await call(api, *request), revisions(api)) == ((200, first | {"created": False}), before)


async def test_concurrent_attempts_cancel_once(api):
    request = await keyed_run_request(api, "cancelRun")
    answers = await asyncio.gather(*[call(api, *request) for _ in range(8)])
    assert answers == [(200, {"id": request[-1], "cancel_requested": True})] * 8
    assert (await api.kv.get_record(RunKeys(request[-1]).wake)).version == 1


@pytest.mark.parametrize("limit", ["quota", "disk"])
async def test_at_a_limit_a_retry_gets_its_first_outcome(api, limit, monkeypatch):
    dropped = await keyed_request(api, *KEYED[0])
    await call(api, *dropped)
    await drop_results(api)
    requests = [await keyed_request(api, *one) for one in KEYED]
    runs = [await keyed_run_request(api, one) for one in KEYED_RUNS]
    firsts = [await call(api, *one) for one in sorted(requests, key=lambda one: one[0] == "DELETE")]
    assert [(await call(api, *one))[0] for one in runs] == [201, 200, 200, 201]

    async def check():
        assert [await call(api, *one) for one in sorted(requests, key=lambda one: one[0] == "DELETE")] == firsts
        assert [(await call(api, *one))[0] for one in runs] == [200] * len(runs)
        assert (await call(api, *runs[0][:3], "another key for the same id"))[0] == 200
        assert (await call(api, *dropped))[0] == 410
        async with aiohttp.ClientSession() as http:  # a new connection, for the fast path
            fresh = Secured(api.cluster, http)
            assert [await call(fresh, *requests[0]), (await call(fresh, *dropped))[0]] == [firsts[0], 410]
        for method, path, body, key in (requests[0], requests[-1], requests[7]):
            status, problem = await call(api, method, path, body, f"new {key}")
            assert (status, problem["outcome"]) == (507, "failed")

    if limit == "quota":
        async with at_the_quota(api):
            await check()
    else:
        environment = api.node.multiraft.environment
        monkeypatch.setattr(type(environment), "disk_full", property(lambda _: True, lambda *_: None))
        await check()

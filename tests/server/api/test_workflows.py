"""/v1/workflows on a real node with authentication. The tests share it, and use distinct workflow names."""

import asyncio
from datetime import UTC, datetime
from random import Random
from urllib.parse import quote

import msgspec
import pytest
import pytest_asyncio
from yarl import URL

from kvstore.base.errors import Invalid, Overloaded
from kvstore.operations import Put
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Entry, encode
from kvstore.server.api.http.body import decode_document
from kvstore.server.api.rest.run_documents import SignalRun, StartRun
from kvstore.server.api.rest.run_store import RunStore
from kvstore.server.meta.policy import Grant
from kvstore.testing.polling import until
from kvstore.workflows import (
    RunCancelled,
    RunFailed,
    RunPaused,
    Worker,
    Workflows,
    publish,
    step,
    wait_signal,
    workflow,
)
from tests.server.service.secured import CREDENTIALS, bearer, credential, secured, token

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured() as api, api.cluster.client(token=token("root")) as api.kv:
        await api.set_credentials(CREDENTIALS | {"app": credential("app", Grant("default", "write", b"workflows/"))})
        yield api


async def call(api, method, path="", body=None, *, who="app", headers=(), **options):
    url = URL(f"{api.cluster.endpoints[0]}/v1/workflows/default{path}", encoded=True)
    async with api.http.request(method, url, json=body, headers=bearer(who) | dict(headers), **options) as response:
        return response.status, await response.json(content_type=None)


async def test_a_worker_executes_what_rest_starts_signals_and_retries(api):
    outages = [ConnectionError("down")]

    @step(retries=0)
    async def add(one: int, other: int) -> int:
        if outages:
            raise outages.pop()
        return one + other

    @workflow
    async def total(one: int, other: int) -> int:
        return await add(one, other) * await wait_signal("factor")

    start = {"name": "total", "id": "t", "args": [1, 2]}
    status, first = await call(api, "POST", "", start)
    assert (status, first["id"], first["created"]) == (201, "t", True)
    assert await call(api, "POST", "", start) == (200, first | {"created": False})
    async with Worker(api.kv, [total]):
        with pytest.raises(RunFailed):
            await Workflows(api.kv).result("t", timeout=30)
        assert await call(api, "POST", "/t/retry") == (200, {"id": "t"})
        for created in (True, False):
            sent = await call(api, "POST", "/t/signal", {"name": "factor", "value": 5, "signal_id": "s"})
            assert sent == (200, {"id": "t", "signal_id": "s", "created": created})
        assert await Workflows(api.kv).result("t", timeout=30) == 15
    _, run = await call(api, "GET", "/t", who="reader")
    assert (run["status"], run["input"], run["result"], run["retries"]) == ("completed", [1, 2], 15, 1)
    assert [(one["name"], one["status"]) for one in run["timeline"]] == [("add", "completed"), ("factor", "completed")]
    assert [(await call(api, "GET", path, who="monitor"))[0] for path in ("", "/t")] == [403, 403]
    for path, body in (("/t/retry", None), ("/t/signal", {"name": "late"}), ("", start | {"name": "other"})):
        status, problem = await call(api, "POST", path, body)
        assert (status, "current" in problem) == (412, False)


async def test_a_retry_after_cleanup_needs_force(api):
    @step(retries=0)
    async def divide(by: int) -> float:
        return 1 / by

    @workflow
    async def cleaned() -> None:
        try:
            await divide(0)
        finally:
            await divide(1)

    await call(api, "POST", "", {"name": "cleaned", "id": "c"})
    async with Worker(api.kv, [cleaned]):
        with pytest.raises(RunFailed):
            await Workflows(api.kv).result("c", timeout=30)
    assert [(await call(api, "POST", f"/c/retry{query}"))[0] for query in ("", "?force=true")] == [412, 200]


@pytest.mark.parametrize("run_id", ["a/cancel", "{x}%2F +?#", "заказ\n1"])
async def test_any_id_can_be_shown_cancelled_and_deleted(api, run_id):
    path = f"/{quote(run_id, safe='')}"
    await call(api, "POST", "", {"name": "odd", "id": run_id, "input": None})
    assert (await call(api, "GET", path))[1]["input"] == [None]
    assert (await call(api, "DELETE", path))[0] == 412
    for first in (True, False):
        assert await call(api, "POST", f"{path}/cancel") == (200, {"id": run_id, "cancel_requested": first})
    for first in (True, False):
        assert await call(api, "DELETE", path) == (200, {"id": run_id, "deleted": first})
    assert (await call(api, "GET", path))[0] == 404


async def test_an_idempotency_key_belongs_to_its_caller(api):
    key, path = {"Idempotency-Key": "k"}, ""
    for _ in ("start", "signal"):
        sent = [await call(api, "POST", path, {"name": "once"}, who=who, headers=key) for who in ("app", "app", "root")]
        assert [body["created"] for _, body in sent] == [True, False, True]
        path = f"/{sent[0][1]['id']}/signal"


async def test_pages_cover_all_runs_when_a_split_divides_an_index(api):
    ids = [one for one in map(str, range(200)) if RunKeys(one).partition == 3][:7]
    for run_id in ids[:4]:
        await call(api, "POST", "", {"name": "paged", "id": run_id})
    at = RunKeys(ids[2]).started(round((await call(api, "GET", f"/{ids[2]}"))[1]["created_at"] * 1_000))
    assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": at.decode()}) == 200
    for run_id in ids[4:]:
        await call(api, "POST", "", {"name": "paged", "id": run_id})
    listed, cursor = [], ""
    while cursor is not None:
        _, page = await call(api, "GET", f"?name=paged&status=pending&limit=2&cursor={cursor}")
        listed, cursor = listed + [run["id"] for run in page["runs"]], page["cursor"]
    assert sorted(listed) == sorted(ids)


async def test_a_large_run_is_shown_and_its_interrupted_deletion_is_not_definite(api, monkeypatch):
    await call(api, "POST", "", {"name": "large", "id": "large"})
    entries = [
        Entry(str(at), "step", "s", "completed", at, value=msgspec.msgpack.encode("x" * 999)) for at in range(1_100)
    ]
    for part in (entries[:550], entries[550:]):
        await api.kv.txn([], [Put(0, RunKeys("large").entry(one.position), encode(one)) for one in part], [])
    _, run = await call(api, "GET", "/large")
    assert [one["position"] for one in run["timeline"]] == [one.position for one in entries]
    assert [run["timeline"][at]["result"] for at in (0, -1)] == ["x" * 999, "<1002 bytes omitted>"]
    assert run["truncated"]

    async def overloaded(*_, **__):
        raise Overloaded

    with monkeypatch.context() as patch:
        patch.setattr(RunStore, "scan_page", overloaded)
        assert (await call(api, "DELETE", "/large?force=true"))[1]["outcome"] == "unknown"
    assert (await call(api, "DELETE", "/large?force=true"))[1]["deleted"]


async def test_bad_requests_are_refused(api):
    named = {"name": "bad"}
    for path in ("?status=done", "?name=%FF", "?limit=0", "?cursor=x", "?cursor=MTph" + "YWFh" * 2_000, "/%FF"):
        assert (await call(api, "GET", path))[0] in (400, 413), path
    for fields in ({"name": ""}, {"id": "é" * 101}, {"id": ".."}, {"input": 1, "args": []}, {"input": 2**64}, {"x": 1}):
        assert (await call(api, "POST", "", named | fields))[0] == 400, fields
    assert (await call(api, "POST", data=b'{"name":"bad","input":' + b"[" * 100_000))[0] == 400
    assert (await call(api, "POST", "", named | {"input": "x" * 300_000}))[0] == 413
    assert (await call(api, "POST", "/none/signal", named))[0] == 404
    for options in ({"body": {"force": True}}, {"headers": {"If-Match": '"1"'}}, {"headers": {"Idempotency-Key": "k"}}):
        assert (await call(api, "DELETE", "/none", **options))[0] == 400, options
    assert await call(api, "GET", "?name=bad") == (200, {"runs": [], "cursor": None})


@pytest.mark.parametrize("codec", ["json", "msgpack"])
@pytest.mark.parametrize(("kind", "field"), [(StartRun, "input"), (SignalRun, "value")])
async def test_damaged_bodies_raise_only_invalid(codec, kind, field):
    random, refused = Random(1), 0
    value = [
        {"a": 1.5, "b": {"c": None}},
        2**63,
        b"bytes",
        datetime(2500, 1, 1, 0, 0, 0, 1, UTC),
        datetime(1900, 1, 1, tzinfo=UTC),
    ]
    for _ in range(3_000):
        data = bytearray(getattr(msgspec, codec).encode({"name": "n", field: value}))
        data[random.randrange(len(data))] = random.randrange(256)
        try:
            decode_document(bytes(data), f"application/{codec}", "body", json=kind, packed=kind).payload()
        except Invalid:
            refused += 1
    assert 0 < refused < 3_000


async def test_tags_and_published_values(api):
    @workflow
    async def tagged() -> None:
        await publish("a/é", {"done": b"\x01"})

    tags = {"who": "a=b &é", "kind": "x"}
    for run_id, options in (
        ("tag-1", {"tags": tags}),
        ("tag-2", {"tags": {"kind": "x"}, "delay": 3600, "priority": 1}),
    ):
        assert (await call(api, "POST", "", {"name": "tagged", "id": run_id, **options}))[0] == 201
    path = f"/tag-1/published/{quote('a/é', safe='')}"
    assert (await call(api, "GET", path))[0] == 404
    async with Worker(api.kv, [tagged]):
        await Workflows(api.kv).result("tag-1", timeout=30)
    value = {"id": "tag-1", "status": "completed", "name": "a/é", "value": {"done": "AQ=="}}
    assert await call(api, "GET", path, who="reader") == (200, value)
    assert (await call(api, "GET", "/tag-1"))[1]["published"] == {"a/é": value["value"]}
    _, page = await call(api, "GET", f"?tag=kind=x&tag={quote('who=a=b &é', safe='')}")
    assert [(run["id"], run["tags"]) for run in page["runs"]] == [("tag-1", tags)]
    _, page = await call(api, "GET", "?tag=kind%3Dx&status=pending")
    assert [(run["id"], round(run["due_at"] - run["created_at"])) for run in page["runs"]] == [("tag-2", 3600)]
    for query in ("tag=kind", "tag==x", "tag=a=1&tag=a=2", "tag=a=%FF"):
        assert (await call(api, "GET", f"?{query}"))[0] == 400
    for bad in ({"a": 1}, {"a=b": ""}, ["a"]):
        assert (await call(api, "POST", "", {"name": "tagged", "tags": bad}))[0] == 400


async def test_a_signal_starts_its_run(api):
    body = {"name": "go", "value": 1, "start": {"name": "absent", "input": 7, "priority": 3}}
    assert (await call(api, "POST", "/by-signal/signal", body, who="reader"))[0] == 403
    assert (await call(api, "POST", "/by-signal/signal", body | {"start": {"name": "absent", "id": "other"}}))[0] == 400
    for _ in range(2):
        assert (await call(api, "POST", "/by-signal/signal", body))[1]["created"]
    assert (await call(api, "POST", "/by-signal/signal", body | {"start": {"name": "different"}}))[0] == 412
    _, run = await call(api, "GET", "/by-signal")
    assert (run["input"], run["priority"], [one["value"] for one in run["signals"]]) == ([7], 3, [1, 1])


async def test_a_repeated_fork_of_a_paused_run_reports_its_first_outcome(api):
    @step(retries=0)
    async def decline() -> None:
        raise ConnectionRefusedError

    @workflow(on_error="pause")
    async def declined() -> None:
        await decline()

    async with Worker(api.kv, [declined]) as worker:
        with pytest.raises(RunPaused):
            await worker.runs.result(await worker.runs.start(declined, id="replaced"))
    once, body = {"Idempotency-Key": "takeover"}, {"from_step": "decline"}
    status, made = await call(api, "POST", "/replaced/fork", body, headers=once)
    again = await call(api, "POST", "/replaced/fork", body, headers=once)
    assert (status, again) == (201, (200, made | {"created": False}))
    assert (await call(api, "GET", "/replaced"))[1]["status"] == "cancelled"
    assert (await call(api, "POST", "/replaced/fork", body))[0] == 412


async def test_a_fork_is_started_once(api):
    calls = []

    @step
    async def note(label: str) -> int:
        calls.append(label)
        return len(calls)

    @workflow
    async def noted() -> list[int]:
        return [await note("a"), await note("b")]

    async with Worker(api.kv, [noted]) as worker:
        assert await worker.runs.result(await worker.runs.start(noted, id="source")) == [1, 2]
        once = {"Idempotency-Key": "fork"}
        status, made = await call(api, "POST", "/source/fork", {"from_step": "2"}, headers=once)
        again = await call(api, "POST", "/source/fork", {"from_step": "2"}, headers=once)
        assert (status, again) == (201, (200, made | {"created": False}))
        assert await worker.runs.result(made["id"], timeout=30) == [1, 3]
    assert (await call(api, "GET", f"/{made['id']}"))[1]["forked_from"] == "source"
    for path, body, status in (
        ("/source/fork", {"from_step": "note"}, 400),
        ("/source/fork", {"from_step": "1", "version": -1}, 400),
        ("/source/fork", {}, 400),
        ("/source/fork", {"from_step": "1", "id": "source"}, 412),
        ("/missing/fork", {"from_step": "1"}, 404),
    ):
        assert (await call(api, "POST", path, body))[0] == status, body


async def test_a_repeated_cancellation_changes_nothing_and_only_force_gives_up_a_step(api):
    begun = asyncio.Event()

    @step
    async def transfer() -> None:
        begun.set()
        await asyncio.Event().wait()

    @workflow
    async def endless() -> None:
        await transfer()

    async def shown():
        return (await call(api, "GET", "/endless"))[1]

    async def awaits_the_step():
        return (await shown())["waiting_for"] == "step 'transfer'"

    once, requested = {"Idempotency-Key": "cancel"}, (200, {"id": "endless", "cancel_requested": True})
    async with Worker(api.kv, [endless]) as worker:
        await worker.runs.start(endless, id="endless")
        await begun.wait()
        assert await call(api, "POST", "/endless/cancel", headers=once) == requested
        await until(awaits_the_step)
        before, request = await shown(), await api.kv.get_record(RunKeys("endless").cancel)
        assert (before["status"], before["cancel_requested"]) == ("running", True)
        for query, headers in (("", once), ("", {}), ("?force=false", {"Idempotency-Key": "another"})):
            assert await call(api, "POST", f"/endless/cancel{query}", headers=headers) == requested
        assert (await call(api, "POST", "/endless/cancel?force=1"))[0] == 400
        assert (await call(api, "POST", "/endless/cancel?force=true", who="reader"))[0] == 403
        assert (await shown(), await api.kv.get_record(RunKeys("endless").cancel)) == (before, request)
        assert await call(api, "POST", "/endless/cancel?force=true", headers=once) == requested
        with pytest.raises(RunCancelled):
            await worker.runs.result("endless", timeout=30)

"""One worker for the runs of many keyspaces, on a real node."""

import asyncio
import ctypes
import threading
from collections import Counter

import psutil
import pytest
from click.testing import CliRunner
from prometheus_client import CollectorRegistry, generate_latest

from kvstore.cli.main import kvstore
from kvstore.client import Client, Invalid, KeyspaceSuspended, NotFound, SyncClient
from kvstore.recipes import Queue, observe
from kvstore.runs import queries
from kvstore.testing import LocalCluster, ProcessCluster, ThreadedCluster
from kvstore.workflows import Worker, Workflows, current, step, wait_signal, workflow
from tests.recipes.tenants import ROOT, rest, until
from tests.workflows.simulated import job, metric

pytestmark = pytest.mark.medium


@step
def plain_note():
    current().kv.put("plain", current().keyspace)


@step
async def async_note():
    await current().kv.put("async", current().keyspace)


@workflow
async def whose():
    await plain_note()
    await async_note()
    return current().keyspace


@pytest.fixture
async def cluster():
    async with LocalCluster(nodes=1, root_tokens=(ROOT,)) as running:
        yield running


@pytest.fixture
async def kv(cluster):
    async with cluster.client(timeout=30) as client:
        for name in ("t-a", "t-b"):
            await client.create_keyspace(name)
        yield client


def runs_of(kv, keyspace):
    return Workflows(kv.in_keyspace(keyspace))


async def execute(kv, keyspace, flow=whose, *arguments):
    runs = runs_of(kv, keyspace)
    return await runs.result(await runs.start(flow, *arguments), timeout=60)


async def test_it_follows_keyspaces_as_they_come_and_go(cluster, kv):
    await Workflows(kv).start(whose, id="unserved")
    async with Worker(kv, [whose], keyspaces="t-*") as worker:
        for name in ("t-a", "t-new", "t-new"):
            tenant = await kv.create_keyspace(name)
            assert await execute(kv, name) == name
            assert await tenant.get_many(["plain", "async"]) == [name.encode()] * 2
            await until(lambda name=name: name.encode() in generate_latest(worker.metrics))
            await rest(cluster, "DELETE", f"/v1/keyspaces/{name}")
            await until(lambda name=name: name.encode() not in generate_latest(worker.metrics))
        with pytest.raises(ValueError, match="in_keyspace"):
            await worker.runs.start(whose)
    assert (await Workflows(kv).describe("unserved")).status == "pending"
    assert not await queries.workers(kv.in_keyspace("t-b"))


async def test_a_token_for_the_tenants_suffices_and_its_grants_can_change(cluster, kv, caplog):
    grants = [{"keyspace": "t-a", "access": "read"}, {"keyspace": "t-b", "access": "write"}]
    token = (await rest(cluster, "POST", "/v1/tokens", name="app", grants=grants))["token"]
    await kv.create_keyspace("t-c")
    async with Client(cluster.endpoints, token=token, timeout=30) as app, Worker(app, [whose], keyspaces="t-*"):
        assert await execute(kv, "t-b") == "t-b"
        await until(lambda: any("cannot serve" in one.message and one.keyspace == "t-a" for one in caplog.records))
        await rest(cluster, "PATCH", "/v1/tokens/app", add_grants=[{"keyspace": "t-*", "access": "write"}])
        assert [await execute(kv, name) for name in ("t-a", "t-c")] == ["t-a", "t-c"]
        assert not app.is_replaced


async def test_a_suspended_tenant_stops_no_other_and_is_no_error(cluster, kv, caplog):
    await runs_of(kv, "t-a").start(whose, id="r")
    await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=True)
    async with Worker(kv, [whose], keyspaces="t-*") as worker:
        assert await execute(kv, "t-b") == "t-b"
        await until(lambda: "is suspended" in caplog.text)
        assert metric(worker, "errors_total", keyspace="t-*") == 0
        report = await Worker(kv, [whose], keyspaces="t-*").check()
        assert (report.ok, report.keyspaces, list(report.unread)) == (False, ["t-b"], ["t-a"])
        await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=False)
        assert await runs_of(kv, "t-a").result("r", timeout=60) == "t-a"


@pytest.mark.parametrize("call", ["put", "get", "put_many", "count", "transact"])
async def test_a_suspension_uses_up_no_attempt(cluster, kv, call, monkeypatch):
    monkeypatch.setattr("kvstore.recipes.no_room.PROBE_SECONDS", 0.02)
    arguments = {"put": ["k", ""], "get": ["k"], "put_many": [{"k": ""}], "transact": [lambda txn: txn.put("k", "")]}
    suspended = asyncio.Event()

    @step(retries=0)
    async def once():
        if not suspended.is_set():
            await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=True)
            suspended.set()
            while True:
                await getattr(current().kv, call)(*arguments.get(call, []))

    @workflow
    async def interrupted():
        await once()

    await runs_of(kv, "t-a").start(interrupted, id="r")
    async with Worker(kv, [interrupted], keyspaces="t-*") as worker:
        await until(lambda: metric(worker, "steps_waiting_for_room", keyspace="t-*"))
        await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=False)
        await until(
            lambda: metric(worker, "executions_total", keyspace="t-a", workflow="interrupted", outcome="completed")
        )
    assert (await runs_of(kv, "t-a").describe("r")).status == "completed"


@pytest.mark.parametrize("kind", ["step", "handler"])
async def test_the_work_of_a_deleted_tenant_cannot_reach_the_next_of_its_name(cluster, kv, kind):
    began, proceed, errors = threading.Event(), threading.Event(), []

    def leak(keyspace):
        began.set()
        proceed.wait()
        try:
            blocking.in_keyspace(keyspace).put("secret", "")
            errors.append(None)
        except NotFound as error:
            errors.append(error)

    @step
    def leaking():
        leak(current().keyspace)

    @workflow
    async def flow():
        await leaking()

    if kind == "step":
        await runs_of(kv, "t-a").start(flow)
        serving = Worker(kv, [flow], keyspaces="t-*")
    else:
        await Queue(kv.in_keyspace("t-a"), "q").enqueue("")
        serving = Queue(kv, "q").consume(lambda message: leak(message.keyspace), keyspaces="t-*")
    with SyncClient(cluster.endpoints, token=ROOT, timeout=30) as blocking:
        async with serving:
            try:
                await until(began.is_set)
                await rest(cluster, "DELETE", "/v1/keyspaces/t-a")
                successor = await kv.create_keyspace("t-a")
            finally:
                proceed.set()
            await until(lambda: errors)
    assert "which this work belongs to" in str(errors[0])
    assert await successor.get("secret") is None


async def test_a_view_recovers_from_a_suspension(cluster, kv):
    def is_refused():
        try:
            return view.current is None
        except KeyspaceSuspended:
            return True

    async with observe(tenant := kv.in_keyspace("t-a"), "k") as view:
        for changes in (False, True):
            await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=True)
            await until(is_refused)
            await rest(cluster, "PATCH", "/v1/keyspaces/t-a", suspended=False)
            await view.wait_for(lambda _: True, 60)
            if changes:
                await tenant.put("k", "1")
                assert await view.wait_for(bool, 60) == {b"k": b"1"}


async def test_by_default_a_handler_that_hangs_stops_only_its_own_tenant(kv):
    began = Counter()

    async def hang(message):
        began[message.keyspace] += 1
        await asyncio.Event().wait()

    async with Queue(kv, "q").consume(hang, keyspaces="t-*", shutdown_timeout=0):
        for name in ("t-a", "t-a", "t-b"):
            await Queue(kv.in_keyspace(name), "q").enqueue("")
            await until(lambda name=name: began[name])
    assert began == {"t-a": 1, "t-b": 1}


async def test_a_full_tenant_lends_its_slots_while_it_waits_for_room(cluster, kv):
    @step
    async def fill():
        if not filled.is_set():
            filled.set()
            await rest(cluster, "PATCH", "/v1/keyspaces/t-a", quota_bytes=1)
            while True:
                await current().kv.put("effect", "", timeout=1)

    @workflow
    async def filling():
        await fill()

    filled = asyncio.Event()
    await runs_of(kv, "t-a").start(filling, id="r")
    async with Worker(kv, [filling, whose], keyspaces="t-*", concurrency=1) as worker:
        await until(lambda: metric(worker, "steps_waiting_for_room", keyspace="t-*"))
        assert await execute(kv, "t-b") == "t-b"
        await rest(cluster, "PATCH", "/v1/keyspaces/t-a", quota_bytes=0)
        await runs_of(kv, "t-a").result("r", timeout=60)


async def test_a_backlog_leaves_room_and_limits_hold_for_each_tenant(kv):
    running, proceed = Counter(), asyncio.Event()

    @step
    async def hold():
        running[current().keyspace, current().workflow] += 1
        await proceed.wait()

    @workflow
    async def unlimited():
        await hold()

    @workflow(concurrency=1)
    async def limited():
        await hold()

    async with Worker(kv, [unlimited, limited], keyspaces="t-*", concurrency=20, shutdown_timeout=0):
        await asyncio.gather(*(runs_of(kv, "t-a").start(limited) for _ in range(3)))
        await until(lambda: running)
        await asyncio.gather(*(runs_of(kv, "t-a").start(unlimited) for _ in range(40)))
        await until(lambda: running.total() == 18)
        await asyncio.gather(*(runs_of(kv, "t-b").start(limited) for _ in range(3)))
        await until(lambda: running.total() == 19)
    assert running == {("t-a", "limited"): 1, ("t-a", "unlimited"): 17, ("t-b", "limited"): 1}
    assert not await runs_of(kv, "t-a").list(status="running")  # they were released


async def test_the_workers_of_two_keyspaces_share_a_registry(kv):
    registry = CollectorRegistry(auto_describe=True)
    for keyspace, keyspaces in (("t-a", None), ("t-b", None), ("default", "t-*")):
        registry.register(Worker(kv.in_keyspace(keyspace), [job], keyspaces=keyspaces).metrics)
    series = [line.rpartition(" ")[0] for line in generate_latest(registry).decode().splitlines() if line[0] != "#"]
    assert len(series) == len(set(series))


@pytest.mark.parametrize("keyspaces", [[], "", "a,b", "*-eu", "a**", ["a", "b c"]])
def test_a_malformed_selection_is_refused(keyspaces):
    with pytest.raises(Invalid, match="keyspace"):
        Worker(Client("127.0.0.1:1"), [job], keyspaces=keyspaces)


async def test_a_selection_of_nothing_fails_the_check_and_warns_in_a_worker(kv, caplog):
    worker = Worker(kv, [job], keyspaces=["t-a", "tennant-*"])
    with pytest.raises(NotFound, match=r"no keyspace that matches 'tennant-\*'"):
        await worker.check()
    async with worker:
        assert "no keyspace that matches 'tennant-*'" in caplog.text


@pytest.mark.slow
async def test_one_keeper_renews_the_leases_of_all_tenants(tmp_path):
    @step
    def keep_the_gil():
        ctypes.PyDLL(None).sleep(9)

    @workflow
    async def stalling():
        await keep_the_gil()

    async with ProcessCluster(tmp_path, nodes=1) as cluster, cluster.client(timeout=60) as kv:
        tenants = [await kv.create_keyspace(name) for name in ("t-a", "t-b", "t-c")]
        async with Worker(kv, [stalling, whose], keyspaces="t-*", lease_ttl=3) as worker:
            for tenant in tenants:
                await execute(kv, tenant.keyspace)
            (keeper,) = (one for one in psutil.Process().children() if "keeper.py" in " ".join(one.cmdline()))
            await until(keeper.net_connections)  # on a busy machine, it can take longer to start than the leases last
            before = [set(await queries.workers(tenant)) for tenant in tenants]
            await execute(kv, "t-a", stalling)
            assert [set(await queries.workers(tenant)) for tenant in tenants] == before
            assert metric(worker, "leases_lost_total", keyspace="t-*") == 0


def test_the_command_checks_every_keyspace_that_it_is_given(tmp_path, monkeypatch):
    @workflow(name="changed")
    async def old():
        await wait_signal("go")

    source = "from kvstore.workflows import *\n@workflow\nasync def changed():\n    await sleep(1)\n"
    (tmp_path / "tenant_flows.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with ThreadedCluster(1) as cluster, SyncClient(cluster.endpoints, timeout=30) as kv:
        runs = Workflows(tenant := kv.create_keyspace("t-a"))
        with Worker(kv, [old], keyspaces="t-*"):
            runs.start(old, id="r")
            with tenant.watch(prefix="workflows/", initial=True) as events:
                while runs.describe("r").status != "waiting":
                    events.next(1)
        command = ["worker", "tenant_flows", "--check", "--endpoints", cluster.endpoints[0]]
        for names, code, text in (
            (["t-a", "default"], 1, "t-a: r (changed) would pause"),
            (["t-*"], 1, "1 of 1 unfinished run in 1 keyspace cannot continue"),
            (["default", "d*"], 0, "0 unfinished runs in 1 keyspace: no problems"),
            (["a,b", "c"], 2, "neither a keyspace's name nor a pattern"),
        ):
            result = CliRunner().invoke(kvstore, [*command, *(f"--keyspace={name}" for name in names)])
            assert (result.exit_code, text in result.output) == (code, True), result.output

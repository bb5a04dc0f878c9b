"""Steps and workflows as methods, the client of a step, and steps in unit tests."""

import asyncio
import functools
import threading
from dataclasses import dataclass, field

import pytest

from kvstore.client import Client, SyncClient
from kvstore.workflows import (
    FailRun,
    RunFailed,
    RunPaused,
    Worker,
    WorkflowError,
    Workflows,
    compensate,
    current,
    publish,
    step,
    step_context,
    workflow,
)
from tests.workflows.simulated import simulated


@dataclass
class Mailer:
    host: str = "mail"
    sent: list = field(default_factory=list)

    @step
    def plain(self, to: str) -> str:
        self.sent.append(to)
        return f"{self.host}:{to}"

    @step
    async def nested(self, to: str) -> str:
        return await self.plain(to)

    @step(transactional=True)
    async def record(self, txn, key: str) -> None:
        txn.put(key, self.host)

    @classmethod
    @step
    def outer_class(cls, name: str) -> str:
        return cls.__name__ + name

    @step
    @classmethod
    async def inner_class(cls, name: str) -> str:
        return cls.__name__ + name

    @staticmethod
    @step
    def outer_static(name: str) -> str:
        return name

    @step
    @staticmethod
    async def inner_static(name: str) -> str:
        return name

    @workflow
    async def child(self, to: str) -> str:
        return await self.nested(to)

    @workflow
    async def welcome(self, to: str) -> list[str]:
        await self.record("host")
        return [
            await self.child(to),
            await Mailer.plain(self, "unbound"),
            *[await one.outer_class("1") + await one.inner_class("2") for one in (self, type(self))],
            *[await one.outer_static("1") + await one.inner_static("2") for one in (self, type(self))],
        ]

    @workflow
    async def doomed(self):
        compensate(self.plain, "bound")
        compensate(Mailer.plain, self, "unbound")
        compensate(self.record, "undone")
        compensate(self.outer_class, "")
        raise FailRun


class Sub(Mailer):
    pass


@simulated
async def test_methods_are_bound_and_the_instance_is_shared(cluster, kv, runs):
    mailer = Sub("smtp")
    async with Worker(kv, [mailer.welcome, mailer.child, mailer.doomed, mailer.child]):
        run_id = await runs.start(mailer.welcome, "ada")
        assert await runs.result(run_id) == ["smtp:ada", "smtp:unbound", "Sub1Sub2", "Sub1Sub2", "12", "12"]
        detail = await runs.describe(run_id)
        assert (detail.name, detail.input, detail.timeline[0].name) == ("welcome", ["ada"], "record")
        with pytest.raises(RunFailed, match=r"FailRun$"):
            await runs.result(await runs.start(Mailer.doomed))
    assert mailer.sent == ["ada", "unbound", "unbound", "bound"]
    assert await kv.get_many(["host", "undone"]) == [b"smtp", b"smtp"]


def test_a_worker_needs_the_workflows_of_one_instance():
    kv = Client("127.0.0.1:1")
    with pytest.raises(TypeError, match="take it from an instance"):
        Worker(kv, [Mailer.welcome])
    with pytest.raises(ValueError, match="two workflows"):
        Worker(kv, [Mailer().welcome, Mailer().welcome])


def test_a_class_can_still_be_a_namespace():
    class Steps:
        alias = charge

        @step
        def double(number):
            return number * 2

    assert Steps().double.function(2) == 4
    assert Steps().alias is charge


@step
def charge(cents):
    return cents, current().idempotency_key, current().attempt


@step
async def put_async(key):
    await current().kv.put(key, "async")


@step(retries=0)
def put_plain(key):
    current().kv.put(key, "plain")


@step(retries=0)
async def put_nested(key):
    await put_plain(key)


@workflow
async def put(how):
    if how == "workflow":
        await current().kv.put(how, "")
    await {"async": put_async, "plain": put_plain, "nested": put_nested}[how](how)


@simulated
async def test_the_client_is_refused_where_it_cannot_work(cluster, kv, runs):
    async with Worker(kv, [put]):
        await runs.result(await runs.start(put, "async"))
        for how, error in (("workflow", "move the call into a step"), ("nested", "async def"), ("plain", "async def")):
            with pytest.raises(RunPaused if how == "workflow" else RunFailed, match=error):
                await runs.result(await runs.start(put, how))
    assert await kv.get("async") == b"async"


@pytest.mark.slow
def test_steps_get_a_client_of_their_kind_from_either_worker(kvstore_cluster):
    endpoints = kvstore_cluster.endpoints

    async def main():
        before = set(threading.enumerate())
        async with Client(endpoints, timeout=30) as kv:
            async with Worker(kv, [put]):
                async with Worker(kv, [put]) as other:
                    await other.runs.result(await other.runs.start(put, "plain"))
                await Workflows(kv).result(await Workflows(kv).start(put, "plain"))
            assert await kv.get("plain") == b"plain"
        assert not [one for one in set(threading.enumerate()) - before if one.name == "kvstore-client"]

    asyncio.run(main())
    with SyncClient(endpoints, timeout=30) as kv:
        kv.delete("plain")
        with Worker(kv, [put]) as worker:
            for how in ("plain", "async"):
                worker.runs.result(worker.runs.start(put, how))
        assert kv.get_many(["plain", "async"]) == [b"plain", b"async"]


def test_the_function_of_a_step_has_a_context():
    def decorated(function):
        return functools.wraps(function)(lambda: function())

    async def attempt():
        return current().attempt

    assert charge.function(1)[1] != charge.function(1)[1]
    assert Mailer().plain.function("ada") == "mail:ada"
    assert [asyncio.run(step(one).function()) for one in (attempt, decorated(attempt))] == [1, 1]
    with pytest.raises(RuntimeError, match="step_context"):
        put_plain.function("key")
    with pytest.raises(RuntimeError, match="only inside"):
        current()


def test_a_test_chooses_the_context():
    @step
    async def report():
        await publish("client", current().kv)
        return current().run_id

    with step_context(run_id="r", attempt=3, idempotency_key="k", kv="fake") as record:
        assert charge.function(5) == (5, "k", 3)
        assert asyncio.run(report()) == "r"
    assert record.published == {"client": "fake"}


def test_a_test_sees_heartbeats_and_cancels():
    @step
    def export(rows):
        for row in range(current().heartbeat_details or 0, rows):
            if current().cancelled:
                return "stopped"
            current().heartbeat(row)
        return "done"

    with step_context(heartbeat_details=2) as record:
        assert export.function(4) == "done"
        record.cancel()
        assert export.function(4) == "stopped"
    assert record.heartbeats == [2, 3]


class Service:
    @workflow
    async def run(self):
        return type(self).__name__


class Billing(Service):
    pass


class Shipping:
    @workflow
    async def run(self):
        return "Shipping"


class Packing(Service):
    pass


@simulated
async def test_a_run_never_executes_a_method_of_an_unrelated_class(cluster, kv, runs):
    for other in (Shipping(), Packing()):
        run_id = await runs.start(Billing().run)
        async with Worker(kv, [other.run]):
            with pytest.raises(RunPaused, match=r"started for another workflow.* and Billing\.run both have"):
                await runs.result(run_id)
            with pytest.raises(WorkflowError, match="another worker serves a workflow of the same name"):
                await Worker(kv, [Billing().run]).__aenter__()
        async with Worker(kv, [Billing().run]):
            await runs.retry(run_id)
            assert await runs.result(run_id) == "Billing"


@simulated
async def test_a_base_class_a_name_or_a_stated_name_starts_a_method(cluster, kv, runs):
    class Renamed:
        @workflow(name="run")
        async def run(self):
            return "Renamed"

    async with Worker(kv, [Billing().run]):
        for started in (Service.run, Service().run, "run", Renamed.run):
            assert await runs.result(await runs.start(started)) == "Billing"
    async with Worker(kv, [Renamed().run]):
        assert await runs.result(await runs.start(Billing().run)) == "Renamed"

"""A call never runs another function of the same name, and one function may be known under several module names."""

import asyncio
import importlib
import runpy
import sys

import pytest
from msgspec.structs import replace

from kvstore.runs.records import Run, decode, encode
from kvstore.runs.transitions import new_run
from kvstore.workflows import RunPaused, Worker, origins, workflow
from tests.workflows.simulated import reach, simulated

FUNCTION = """
from kvstore.workflows import continue_as_new, workflow

@workflow({options})
async def process(again: bool = False) -> str:
    if again:
        await continue_as_new()
    return {result!r}
"""
WAITING = """
from kvstore.workflows import continue_as_new, wait_signal, workflow
from tests.workflows.simulated import work

@workflow({options})
async def process(again: bool = False) -> str:
    await work(0)
    await wait_signal("go")
    if again:
        await continue_as_new()
    return {result!r}
"""
METHOD = """
from kvstore.workflows import workflow

class Service:
    @workflow({options})
    async def process(self) -> str:
        return {result!r}

process = Service().process
"""


@pytest.fixture
def define(tmp_path, monkeypatch):
    """Imports a module with a workflow `process` that returns the module's name."""

    def load(module, options="", source=FUNCTION, *, elsewhere=False):
        path = tmp_path.joinpath(*module.split(".")).with_suffix(".py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(source.format(options=options, result=module))
        importlib.invalidate_caches()
        sys.modules.pop(module, None)
        with monkeypatch.context() as patch:
            if elsewhere:  # as if another process had imported it
                patch.setattr(origins, "_files", {})
            return importlib.import_module(module).process

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(origins, "_files", {})
    before = set(sys.modules)
    yield load
    for name in set(sys.modules) - before:
        if name.partition(".")[0] in ("billing", "shipping", "flows"):
            del sys.modules[name]


def outcome(started, served, *args, **options):
    """The result of a run, or the reason for its pause."""

    async def main(cluster, kv, runs):
        async with Worker(kv, served, **options):
            try:
                results.append(await runs.result(await runs.start(started, *args)))
            except RunPaused as paused:
                results.append(paused.error.message)

    results = []
    simulated(main)()
    return results[0]


def parent_of(*children):
    @workflow
    async def parent() -> list[str]:
        return [await child() for child in children]

    return parent


@pytest.mark.parametrize("sources", [(FUNCTION, FUNCTION), (METHOD, METHOD), (FUNCTION, METHOD), (METHOD, FUNCTION)])
@pytest.mark.parametrize("modules", [("billing", "shipping"), ("billing.flows", "flows")])
def test_neither_a_start_nor_a_child_runs_a_namesake(define, sources, modules):
    served, other = (define(module, source=source) for module, source in zip(modules, sources, strict=True))
    assert "was started for another workflow" in outcome(other, [served])
    parent = parent_of(served, other)
    assert "serves another workflow than the run calls" in (message := outcome(parent, [parent, served]))
    assert "both have the workflow name 'process'. Give each its own" in message
    assert outcome(served, [served]) == outcome("process", [served]) == modules[0]


def test_a_paused_parent_continues_once_the_child_has_its_own_name(define):
    async def main(cluster, kv, runs):
        async with Worker(kv, [parent_of(billing, define("shipping")), billing]):
            with pytest.raises(RunPaused, match=r"billing\.process and shipping\.process"):
                await runs.result(await runs.start("parent", id="a"))
        assert not (await Worker(kv, [parent_of(billing, define("shipping")), billing]).check()).ok
        shipping = define("shipping", 'name="ship"')
        async with Worker(kv, [parent_of(billing, shipping), billing, shipping]):
            await runs.retry("a")
            assert await runs.result("a") == ["billing", "shipping"]
        assert len(await runs.list(name="process")) == 1

    billing = define("billing")
    simulated(main)()


@pytest.mark.parametrize("source", [FUNCTION, METHOD])
@pytest.mark.parametrize("strict", [None, True, False])
def test_a_namesake_of_a_module_that_is_not_loaded_pauses_whatever_strict_says(define, source, strict):
    started, served = define("billing", elsewhere=True), define("shipping", f"strict={strict}", source)
    assert "state name='process' if they are one workflow" in outcome(started, [served], strict=strict)


@pytest.mark.parametrize("strict", [None, True, False])
def test_a_run_that_release_0_6_started_through_a_stub_finishes_unless_it_is_strict(define, monkeypatch, strict):
    started, served, noted_in = define("billing", elsewhere=True), define("shipping"), origins.noted_in
    monkeypatch.setattr(origins, "noted_in", lambda *arguments: replace(noted_in(*arguments), pinned=False))
    assert (outcome(started, [served], strict=strict) == "shipping") == (not strict)


@pytest.mark.parametrize("how", ["woken", "continued", "forked", "scheduled", "child"])
def test_a_run_stays_with_its_module_however_it_goes_on(define, how):
    async def main(cluster, kv, runs):
        async with Worker(kv, [shipping]):
            await runs.start(shipping, how == "continued", id="a")
            await reach(cluster, runs, "a", "waiting")
            if how in ("continued", "forked"):
                await runs.signal("a", "go")
                await asyncio.sleep(1)
        if how == "forked":
            await runs.fork("a", from_step="work")
        elif how == "scheduled":
            await runs.schedule("often", shipping, cron="* * * * * *")
        elif how == "child":
            await runs.start("parent")
        else:
            await runs.signal("a", "go")
        async with Worker(kv, [billing, parent_of(shipping)], strict=False):
            await cluster.until(lambda: runs.list(name="process", status="paused"))
        assert "started for another workflow" in (await runs.list(status="paused"))[0].error.message

    shipping, billing = define("shipping", source=WAITING, elsewhere=True), define("billing", source=WAITING)
    simulated(main)()


def test_a_schedule_and_a_fork_reach_a_version_in_another_module(define):
    async def main(cluster, kv, runs):
        async with Worker(kv, [first, second]):
            await runs.signal(await runs.start(first, id="a"), "go")
            assert await runs.result("a") == "billing"
            await runs.schedule("often", first, cron="* * * * * *")
            await asyncio.sleep(2)
            for run_id in (
                (await runs.describe_schedule("often")).last_run,
                await runs.fork("a", from_step="work", version=2),
            ):
                await runs.signal(run_id, "go")
                assert await runs.result(run_id) == "shipping"

    first, second = define("billing", source=WAITING), define("shipping", "version=2", WAITING)
    simulated(main)()


@pytest.mark.parametrize("options", [('name="process"', ""), ("", 'name="process"')])
def test_a_name_that_either_side_states_matches(define, caplog, options):
    stub, served = define("billing", options[0]), define("shipping", options[1])
    parent = parent_of(stub)
    assert outcome(parent, [parent, served], strict=True) == ["shipping"]
    assert not caplog.text


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("how", ["script", "-m", "root", "reload"])
def test_one_file_is_one_workflow(define, tmp_path, monkeypatch, caplog, how, elsewhere):
    served = define("billing.flows")
    (tmp_path / "billing" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "billing")
    with monkeypatch.context() as patch:
        if elsewhere:
            patch.setattr(origins, "_files", {})
        if how == "script":
            names = runpy.run_path(str(tmp_path / "billing" / "flows.py"), run_name="__main__")
        elif how == "-m":
            del sys.modules["billing.flows"]
            names = runpy.run_module("billing.flows", run_name="__main__", alter_sys=True)
        else:
            names = vars(importlib.reload(importlib.import_module("flows" if how == "root" else "billing.flows")))
    assert outcome(names["process"], [served], strict=True) == "billing.flows"
    assert not caplog.text


def test_versions_may_be_in_several_modules(define, caplog):
    first, second = define("billing"), define("shipping", "version=2")
    assert [outcome(one, [first, second], strict=True) for one in (first, second)] == ["billing", "shipping"]
    assert outcome(first, [first, second], True, strict=True) == "shipping"  # it continues as new
    assert not caplog.text


def test_workers_of_a_moved_function_run_side_by_side(define):
    async def main(cluster, kv, runs):
        async with Worker(kv, [define("billing", elsewhere=True)]), Worker(kv, [define("shipping")]):
            assert await runs.result(await runs.start("process")) in ("billing", "shipping")

    simulated(main)()


def test_origins_of_0_5_are_compared_by_their_classes(define):
    method, function = define("billing", source=METHOD).origin, define("shipping").origin
    assert method[0] == "Service"
    assert origins.clash("process", 1, method, ("Service",)) is None
    assert origins.clash("process", 1, function, ("Service",)) is None
    assert origins.clash("process", 1, method, ("Other",)).certain


def test_a_record_keeps_the_classes_apart_from_the_module(define):
    run = new_run("run", "process", nonce="n", now=0)
    for origin, classes in ((define("billing", source=METHOD).origin, ("Service",)), (define("shipping").origin, ())):
        stored = decode(Run, encode(origins.noted_in(run, origin)))
        assert (stored.origin, origins.of(stored)) == (classes, origin)

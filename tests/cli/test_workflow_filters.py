"""`kvctl workflows retry|cancel` with a filter, and rejected signals in `show`."""

import asyncio
import json
import threading
from collections import Counter

import click
import pytest

from kvstore.cli.coordination import workflows, workflows_bulk
from kvstore.client import SyncClient
from kvstore.runs.limits import LIST_RUNS_MAX
from kvstore.testing.polling import eventually
from kvstore.workflows import (
    FailRun,
    RunCancelled,
    RunFailed,
    Worker,
    Workflows,
    compensate,
    step,
    wait_signal,
    workflow,
)


def outcomes(document):
    return {run["id"]: run["outcome"] for run in document["runs"]}


def statuses(ctl):
    return {run["id"]: run["status"] for run in ctl.json("workflows", "list")["runs"]}


@pytest.mark.parametrize(
    "arguments",
    [
        ("--yes",),
        ("--name", "", "--yes"),
        ("--status", "", "--yes"),
        ("--tag", "", "--yes"),
        ("--status", "completed", "--yes"),
        ("a", "--name", "order", "--yes"),
        ("a", "--dry-run"),
        ("--name", "order"),  # without a terminal
    ],
)
def test_an_unclear_selection_changes_nothing(ctl, arguments):
    ctl("workflows", "start", "order", "--id", "a")
    for command in ("cancel", "retry"):
        ctl("workflows", command, *arguments, exit_code=2)
    assert statuses(ctl) == {"a": "pending"}


def test_cancel_applies_to_the_runs_that_match_every_filter(ctl):
    for run_id, name, tenant in (("a\x1b", "order", 1), ("b", "order", 2), ("c", "other", 1)):
        ctl("workflows", "start", name, "--id", run_id, "--tag", f"tenant={tenant}")
    command = ("workflows", "cancel", "--name", "order", "--tag", "tenant=1")
    assert r"a\x1b" in ctl(*command, "--dry-run", "--yes").stdout
    assert set(statuses(ctl).values()) == {"pending"}
    assert ctl(*command, "--yes").stdout == "a\\x1b: requested\n"
    assert statuses(ctl) == {"a\x1b": "cancelled", "b": "pending", "c": "pending"}
    assert ctl.json(*command, "--yes")["runs"] == []


def test_a_run_that_changes_during_the_confirmation_is_skipped(ctl, monkeypatch):
    async def confirm(question):
        assert question.startswith("Cancel 3 runs")
        runs.cancel("finished")
        runs.delete("replaced", force=True)
        for run_id in ("replaced", "new"):
            runs.start("other", id=run_id)

    monkeypatch.setattr(workflows_bulk, "confirm", confirm)
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
    with SyncClient(ctl.endpoints) as kv:
        runs = Workflows(kv)
        for run_id in ("same", "finished", "replaced"):
            runs.start("order", id=run_id)
        done = ctl.json("workflows", "cancel", "--status", "pending")
    assert outcomes(done) == {"same": "requested", "finished": "skipped", "replaced": "skipped"}
    assert statuses(ctl) == {"same": "cancelled", "finished": "cancelled", "replaced": "pending", "new": "pending"}


@step
async def undo():
    pass


@workflow
async def failing(rolls_back):
    if rolls_back:
        compensate(undo)
    raise FailRun


def test_retry_continues_past_a_refusal(ctl):
    with SyncClient(ctl.endpoints) as kv, Worker(kv, [failing]) as worker:
        for run_id in "abc":
            with pytest.raises(RunFailed):
                worker.runs.result(worker.runs.start(failing, run_id == "a", id=run_id))
    result = ctl("workflows", "retry", "--name", "failing", "--yes", "-o", "json", exit_code=4)
    assert outcomes(json.loads(result.stdout)) == {"a": "refused", "b": "retried", "c": "retried"}
    assert "workflows show ID" in result.stderr and "revision" not in result.stderr
    assert statuses(ctl) == {"a": "failed", "b": "pending", "c": "pending"}


def test_show_prints_why_a_signal_was_rejected(ctl):
    @workflow
    async def counting():
        return await wait_signal("count", type=int)

    ctl("workflows", "start", "counting", "--id", "a")
    for value in ('"one"', "1"):
        ctl("workflows", "signal", "a", "count", "--input", value)
    with SyncClient(ctl.endpoints) as kv, Worker(kv, [counting]):
        assert "signal 'count' cannot be read as int" in ctl("workflows", "show", "a", "--wait").stdout


def test_the_awaited_step_is_shown_and_force_asks_before_it_gives_it_up(ctl, monkeypatch):
    begun, questions, agrees = threading.Semaphore(0), [], False

    @step
    async def transfer():
        begun.release()
        await asyncio.Event().wait()

    @workflow
    async def endless():
        await transfer()

    async def confirm(question):
        questions.append(question)
        if not agrees:
            raise click.Abort

    with SyncClient(ctl.endpoints) as kv, Worker(kv, [endless]) as worker:
        for run_id in "abcd":
            worker.runs.start(endless, id=run_id)
            assert begun.acquire(timeout=30)
        for _ in range(2):
            ctl("workflows", "cancel", "a")
        eventually(lambda: "waits for step 'transfer', asked" in ctl("workflows", "list").stdout)
        shown = ctl("workflows", "show", "a")
        assert all(part in shown.stdout for part in ("running (cancellation requested)", "for  step 'transfer'"))
        assert "--force" in shown.stderr
        assert ctl("workflows", "cancel", "a", "--force").stdout == "forced cancellation requested\n"

        for module in (workflows, workflows_bulk):
            monkeypatch.setattr(module, "confirm", confirm)
        monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
        for selection in (["b"], ["--name", "endless"]):
            assert ctl("workflows", "cancel", *selection, "--force", exit_code=None).exit_code
        assert not any(worker.runs.describe(run_id).cancel_requested for run_id in "bcd")
        agrees = True
        for selection in (["b"], ["--name", "endless"]):
            ctl("workflows", "cancel", *selection, "--force")
        assert ["gives up steps in progress" in question for question in questions] == [True] * 4
        for run_id in "abcd":
            with pytest.raises(RunCancelled):
                worker.runs.result(run_id, timeout=30)


@pytest.mark.slow
def test_retry_continues_several_pages_of_paused_runs_after_a_corrected_release(ctl):
    def release(table):
        async def pricing(number: int) -> int:
            return table["price"] * number

        return workflow(pricing)

    def counts():
        return Counter(run.status for run in runs.list())

    count = LIST_RUNS_MAX + 50
    with SyncClient(ctl.endpoints, timeout=60) as kv:
        runs = Workflows(kv)
        for number in range(count):
            runs.start("pricing", number, id=str(number))
        with Worker(kv, [release({})]):
            eventually(lambda: counts() == {"paused": count}, seconds=100)
        with Worker(kv, [release({"price": 2})]):
            done = ctl.json("workflows", "retry", "--status", "paused", "--yes")
            assert outcomes(done) == {str(number): "retried" for number in range(count)}
            eventually(lambda: counts() == {"completed": count}, seconds=100)

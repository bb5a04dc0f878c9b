"""A step that does not stop when it is asked shows in the run's record, the log, a gauge and `kvctl doctor`."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from jepsen import simulate
from kvstore.cli.coordination.workflows_text import print_run
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.runs import backlog, census
from kvstore.runs.keys import RunKeys
from kvstore.workflows import Worker, Workflows, workflow
from tests.cli.doctor import evidence
from tests.workflows.simulated import job, metric, reach, simulated, work


@workflow(timeout=2)
async def limited(seconds):
    await work(seconds)


@workflow
async def impatient(seconds):
    with suppress(TimeoutError):
        await asyncio.wait_for(work(seconds), 2)
    await work(20)


@workflow
async def cancelling(seconds):
    task = asyncio.ensure_future(work(seconds))
    await asyncio.sleep(2)
    task.cancel()
    await task


def gauges(worker):
    return [metric(worker, "steps_not_stopped", after=after) for after in ("10s", "5m")]


@pytest.mark.parametrize(
    ("hanging", "awaited"),
    [(limited, "step 'work' (the run has timed out)"), (impatient, "step 'work'"), (cancelling, "step 'work'")],
    ids=["run timeout", "wait_for", "task.cancel"],
)
def test_a_step_that_hangs_is_reported_until_it_is_given_up(hanging, awaited, caplog, capsys):
    async def main(cluster):
        async def findings():
            gathered = evidence()
            gathered.backlogs["default"] = await backlog.survey(kv)
            gathered.observed.beat = {**gathered.observed.beat, "at_ms": kv.time() * 1000}
            return {one.check: one for one in diagnose(gathered)}

        async with cluster.client() as kv, Worker(kv, [hanging, job]) as worker:
            runs = Workflows(kv)
            await runs.start(job, 10_000, id="slow")
            await runs.start(hanging, 10_000, id="hung")
            await asyncio.sleep(9)
            run = await runs.describe("hung")
            assert (run.status, run.waiting_for, gauges(worker)) == ("running", awaited, [0, 0])
            assert run.stop_asked_at == pytest.approx(run.created_at + 2, abs=1)
            print_run(run)
            await asyncio.sleep(6)
            assert (gauges(worker), await findings()) == ([1, 0], {})
            await asyncio.sleep(290)
            finding = (await findings())["runs_not_stopping"]
            assert gauges(worker) == [1, 1]
            assert "1 run" in finding.what and finding.what.endswith(": 'hung'")
            assert "docs/runbooks/failing-runs.md" in finding.next[-1]
            for run_id in ("hung", "slow"):
                await runs.cancel(run_id, force=True)
            await asyncio.sleep(2)
            run = await runs.describe("hung")
            assert run.finished_at and not run.stop_asked_at
            assert (gauges(worker), await findings()) == ([0, 0], {})

    simulate(main, seeds=1, faults=False)
    (warning,) = [one for one in caplog.messages if "asked to stop" in one]
    for part in ("'hung'", "'work'", "timeout=", "current().cancelled", "interruptible=True", "cancel(force=True)"):
        assert part in warning
    assert f"{awaited}, asked to stop at " in capsys.readouterr().out


@simulated
async def test_only_a_step_that_is_slow_to_stop_is_written_and_only_while_it_runs(cluster, kv, runs):
    async with Worker(kv, [impatient]) as worker:
        for run_id, seconds in (("unasked", 1), ("prompt", 5), ("slow", 14)):
            await runs.start(impatient, seconds, id=run_id)
        await asyncio.sleep(17)
        versions = [(await kv.get_record(RunKeys(one).record)).version for one in ("unasked", "prompt", "slow")]
        assert [version - versions[0] for version in versions] == [0, 0, 2]
        run = await runs.describe("slow")
        assert (run.status, run.waiting_for, run.stop_asked_at, gauges(worker)) == ("running", None, None, [0, 0])


@simulated
async def test_doctor_reads_a_bounded_number_of_running_runs(cluster, kv, runs):
    async with Worker(kv, [job]):
        for number in range(17):  # more than there are partitions
            await reach(cluster, runs, await runs.start(job, 60, id=str(number)), "running")
        assert (await backlog.survey(kv)).all_running
        with mock.patch.object(census, "CHECKS_MAX", 1):
            assert not (await backlog.survey(kv)).all_running

"""The order saga under simulated faults, and evidence that its checks detect a missing protection."""

import asyncio
import io
import json
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

import jepsen
from examples import saga
from jepsen.bugs.patch import Edit, all_applied
from jepsen.saga import checkout, trace
from jepsen.saga.incidents import INCIDENTS, Incidents, check_ledger
from jepsen.saga.orders import Orders
from kvstore.workflows import Worker

LEASE_SECONDS = 2
COMMIT = "kvstore.workflows.engine.attempt:Attempt._transaction"
NO_LEASE_CHECK = (
    Edit("kvstore.workflows.engine.journal:Journal.check_lease", "self._lost()", "False"),
    Edit("kvstore.workflows.dispatching.membership:Membership.wait_lost", "await ", "await asyncio.sleep(20); await "),
)
NO_FENCE = (Edit(COMMIT, "owner != journal.owner", "False"),)
JOURNAL_AFTER_COMMIT = (
    Edit(COMMIT, "journal.ordered(", "("),
    Edit(COMMIT, "txn.put(keys.entry(entry.position), journal.encode(entry))", "pass"),
)
REPLAY = "kvstore.workflows.engine.replay:Replay"
SIEVE = "kvstore.runs.streams:Sieve.passes"
PLANTED = {  # the patches, the incident that exposes them, and a part of the violation
    "a-cancelled-step-is-given-up": (
        (
            Edit("kvstore.workflows.engine.stops:Stops.take", "(*running, *interrupted)", "()"),
            Edit(f"{REPLAY}.ask_to_stop", "call is None or", "True or"),
        ),
        Incidents.step_outlasts_cancellation,
        "is not wholly undone",
    ),
    "a-repeated-cancel-is-forced": (
        (
            Edit(
                "kvstore.runs.control:cancel",
                "and not force:\n                break",
                ":\n                force = True",
            ),
        ),
        Incidents.cancels_between_debit_and_credit,
        "is not wholly undone",
    ),
    "a-bug-fails-the-run": (
        (Edit(f"{REPLAY}._pauses_for", 'self.on_error == "fail"', 'self.on_error != "pause"'),),
        Incidents.buggy_release,
        "is ['failed'], expected ['completed']",
    ),
    "a-failed-compensation-is-ignored": (
        (Edit("kvstore.workflows.engine.compensations:Compensations.undo", "if not left:", "if True:"),),
        Incidents.refund_fails_until_retry,
        "is not wholly undone",
    ),
    "a-lost-answer-leaves-no-doubt": (
        (Edit("kvstore.workflows.engine.loose_ends:find", "if one.in_doubt and", "if False and"),),
        Incidents.charge_is_not_answered,
        "is not wholly undone",
    ),
    "a-fork-runs-inherited-compensations": (
        (Edit("kvstore.runs.fork:inherited_outcomes", "if entry and", "if False and"),),
        Incidents.forks_of_a_completed_run_fail,
        "has repeated",
    ),
    "a-fork-leaves-its-source-paused": (
        (Edit("kvstore.runs.fork:start", "of_source |= await", "await"),),
        Incidents.forks_race_for_a_paused_run,
        "has repeated",
    ),
    "a-fork-keeps-every-signal": (
        (Edit("kvstore.runs.fork:_batches", " and one.id in read", ""),),
        Incidents.fork_needs_a_new_approval,
        "expected ['cancelled', 'failed']",
    ),
    "a-reader-passes-a-retry": (
        (Edit(SIEVE, "return event.since <=", "return False and"),),
        Incidents.streaming_step_is_retried,
        "got 'Pay 10 Pay 100 euros'",
    ),
}


async def work(cluster, workflows=(saga.place_order,)):
    async with cluster.client() as kv, Worker(kv, workflows, lease_ttl=LEASE_SECONDS, shutdown_timeout=0.1):
        await asyncio.Event().wait()


async def inject(cluster, orders):
    """Each fault follows a few more commits, so that it interrupts steps."""

    async def progress():
        goal = orders.effects + cluster.random.randint(2, 6)
        while orders.effects < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.002)

    first = cluster.spawn(work, cluster)
    await progress()
    await cluster.pause(first)
    second = cluster.spawn(work, cluster)
    await cluster.split("workflows/08/run/")
    for _ in range(4):
        await progress()
    await cluster.heal()
    await cluster.kill(second)
    await progress()
    await cluster.kill(node := await cluster.leader())
    await cluster.start(node)
    await cluster.split(orders.split_key())
    await cluster.pause(await cluster.leader())
    await asyncio.sleep(1.5 * LEASE_SECONDS)
    await cluster.heal()


async def orders_under_faults(cluster):
    stream = io.StringIO()
    async with cluster.client() as kv:
        orders = Orders(kv, 30, cluster.random, stream)
        with trace.tracing(stream):
            await asyncio.gather(orders.place(12, stall_seconds=30), inject(cluster, orders))
        verdict = trace.check(stream.getvalue().splitlines())
        return await orders.violations() + verdict.violations


@pytest.mark.slow
def test_every_effect_happens_once():
    (result,) = jepsen.simulate(orders_under_faults, seeds=[1], faults=False)
    assert result.value == []


@pytest.mark.slow
@pytest.mark.parametrize("patches", [NO_LEASE_CHECK + NO_FENCE, JOURNAL_AFTER_COMMIT], ids=["fence", "atomic-journal"])
def test_a_missing_protection_repeats_effects(patches):
    with all_applied(patches):
        runs = (jepsen.simulate(orders_under_faults, seeds=[seed], faults=False)[0] for seed in range(1, 9))
        assert any(violation.endswith("is 2, expected 1") for run in runs for violation in run.value)


@pytest.mark.slow
def test_the_fence_alone_protects_effects_but_lets_steps_begin_again():
    with all_applied(NO_LEASE_CHECK):
        runs = (jepsen.simulate(orders_under_faults, seeds=[seed], faults=False)[0] for seed in range(1, 9))
        violations = next(run.value for run in runs if run.value)
    assert {one.partition(":")[0] for one in violations} == {"rerun"}


async def purchases(cluster, only=()):
    workers = [cluster.spawn(work, cluster, checkout.WORKFLOWS)]

    async def deploy(release):
        """A crash, and not a shutdown, so that it interrupts the steps of the other incidents."""
        await cluster.kill(workers.pop())
        workers.append(cluster.spawn(work, cluster, release.WORKFLOWS))

    async with cluster.client() as kv:
        incidents = Incidents(kv, cluster.random, deploy, stall_seconds=120)
        await incidents.provoke(lambda: False, only)
        return await incidents.violations(), incidents.happened


@pytest.mark.slow
def test_no_incident_leaves_a_purchase_half_undone():
    (result,) = jepsen.simulate(purchases, seeds=[1], faults=False)
    assert result.value == ([], {incident.__name__: 1 for incident in INCIDENTS})


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED)
def test_a_broken_rule_is_detected(bug):
    patches, incident, expected = PLANTED[bug]
    with all_applied(patches):
        (result,) = jepsen.simulate(partial(purchases, only=[incident]), seeds=[1], faults=False)
    assert any(expected in violation for violation in result.value[0]), result.value


@pytest.mark.parametrize(
    ("effects", "statuses", "problem"),
    [
        ("reserve charge debit credit ship", "completed cancelled", None),
        ("reserve charge debit credit ship refund", "completed paused", "has completed, but is not paid and shipped"),
        ("reserve charge debit credit", "completed", "has completed, but is not paid and shipped"),
        ("reserve charge refund release", "failed", None),
        ("reserve charge release", "paused", None),
        ("reserve charge release", "failed", "has finished, but is not wholly undone"),
        ("reserve debit release", "cancelled", "has finished, but is not wholly undone"),
        ("reserve charge refund refund", "paused", "has repeated refund"),
        ("reserve", "waiting", "is neither finished nor paused"),
    ],
)
def test_ledger_check(effects, statuses, problem):
    assert check_ledger(Counter(effects.split()), statuses.split()) == problem


@pytest.mark.parametrize(
    ("lines", "kinds"),
    [
        ("began 1 a reserve, began 2 a reserve, committed a reserve, began 1 b reserve", []),
        ("began 1 a ship, committed a ship, began 2 a ship", ["rerun"]),
        ("began 1 a reserve, began 1 a charge, began 2 a reserve", ["rerun"]),
        ("began 1 a charge, resumed 2, began 2 a reserve", []),
        ("began 1 a charge, resumed 2, began 2 b reserve, began 2 a reserve", ["rerun"]),
        ("began 1 a request_approval x, began 2 a request_approval y", ["key"]),
        ("committed a reserve", ["trace"]),
    ],
)
def test_trace_check(lines, kinds):
    assert [one.partition(":")[0] for one in trace.check(lines.split(", ")).violations] == kinds


@pytest.mark.slow
async def test_example(capsys):
    await saga.main()
    assert capsys.readouterr().out.split("\n\n") == [
        "=> shipped",
        "=> run 'order-2' failed: Refused: not approved",
        "=> run 'order-3' failed: Refused: balance/alice is too low",
        "lamps in stock: 4, Alice's balance: 70\n",
    ]


@pytest.mark.slow
def test_command_on_real_processes():
    command = [sys.executable, "-m", "jepsen.saga", saga.__file__, "--runs", "10", "--seed", "1"]
    done = subprocess.run(command, cwd=Path(saga.__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout.splitlines()[-1])
    assert (report["valid"], report["finished"], report["effects"]) == (True, 10, 32)
    assert report["limited_runs"] >= 35
    assert len(report["incidents"]) == len(INCIDENTS)

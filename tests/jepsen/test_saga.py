"""The order saga under simulated faults, and evidence that its checks detect a missing protection."""

import asyncio
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest

import jepsen
from examples import saga
from jepsen.bugs.patch import Edit, all_applied
from jepsen.saga import trace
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
    Edit(COMMIT, "txn.put(keys.entry(entry.position), encode(entry))", "pass"),
)


async def work(cluster):
    async with cluster.client() as kv, Worker(kv, [saga.place_order], lease_ttl=LEASE_SECONDS):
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

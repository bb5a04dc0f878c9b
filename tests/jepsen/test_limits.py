"""Concurrency and rate limits under simulated faults, and evidence that the checks detect a broken limit."""

import asyncio
from functools import partial

import pytest

import jepsen
from jepsen.bugs.patch import Edit, all_applied
from jepsen.saga import jobs
from jepsen.saga.limits import Jobs, check_concurrency, check_times
from kvstore.workflows import Worker

LEASE_SECONDS = 2
ALLOWS = "kvstore.runs.gate_review:Review._allows"
ONE_TOO_MANY = Edit(ALLOWS, "self._slots >= limit.concurrency", "self._slots > limit.concurrency")
ONE_START_TOO_MANY = Edit(ALLOWS, ">= limit.starts:", "> limit.starts:")
CANCELLED_RUNS_KEEP_THEIR_SLOTS = (
    Edit(
        "kvstore.runs.gates:move_ticket",
        "if key not in after]",
        "if key not in after and not (new and new.status == 'cancelled')]",
    ),
    Edit("kvstore.workflows.dispatching.gatekeeper:Gatekeeper._free_orphan", "if not (held :=", "if True or (held :="),
)
FAILURE_REPLACES_CANCELLATION = Edit(
    "kvstore.workflows.engine.cancellation:CancellableTask._enforce", "elif not self._troubled:", "elif True:"
)


async def work(cluster):
    async with cluster.client() as kv, Worker(kv, jobs.WORKFLOWS, lease_ttl=LEASE_SECONDS, shutdown_timeout=0.1):
        await asyncio.Event().wait()


async def inject(cluster, workers):
    """Forced faults, so that no seed is without them. Two workers are in good health after each."""
    for fault in ("pause", "kill", "kill-node", "split", "stop", "pause-node"):
        await asyncio.sleep(cluster.random.uniform(0.2, 1.5))
        if fault == "split":
            await cluster.split(f"workflows/{cluster.random.randrange(1, 16):02}/")
        elif fault == "kill-node":
            await cluster.kill(node := await cluster.leader())
            await cluster.start(node)
        elif fault.startswith("pause"):
            await cluster.pause(cluster.random.choice(workers) if fault == "pause" else await cluster.leader())
            await asyncio.sleep(1.5 * LEASE_SECONDS)
            await cluster.heal()
        else:
            await getattr(cluster, fault)(workers.pop(0))
            workers.append(cluster.spawn(work, cluster))


async def jobs_under_faults(cluster, rounds=1, stall_seconds=120):
    async def inject_all():
        for _ in range(rounds):
            await inject(cluster, workers)

    workers = [cluster.spawn(work, cluster) for _ in range(2)]
    async with cluster.client() as kv:
        limited, faults = Jobs(kv, cluster.random, stall_seconds=stall_seconds), asyncio.create_task(inject_all())
        await limited.submit(more=lambda: not faults.done())
        await faults
        return await limited.violations(), limited.peaks, len(limited.outcomes)


@pytest.mark.slow
def test_limits_hold_and_no_slot_leaks():
    (result,) = jepsen.simulate(jobs_under_faults, seeds=[1], faults=False)
    violations, peaks, _ = result.value
    assert violations == []
    assert peaks == {"keyed/a": 3, "keyed/b": 3, "rated/a": 3, "overdue/all": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("patches", "expected"),
    [
        ((ONE_TOO_MANY, ONE_START_TOO_MANY), ["concurrency: keyed", "concurrency: overdue", "rate: "]),
        (CANCELLED_RUNS_KEEP_THEIR_SLOTS, ["leak: workflows/", "leak: keyed/a admitted"]),
        ((FAILURE_REPLACES_CANCELLATION,), ["cancellation: "]),
    ],
    ids=["over-admission", "leak", "lost-cancellation"],
)
def test_a_broken_limit_is_detected(patches, expected):
    with all_applied(patches):
        (result,) = jepsen.simulate(partial(jobs_under_faults, rounds=0, stall_seconds=15), seeds=1, faults=False)
    assert [start for start in expected if not any(one.startswith(start) for one in result.value[0])] == []


def events(text):
    return [jobs.Event(action, job, float(time)) for action, job, time in map(str.split, text.split(", "))]


@pytest.mark.parametrize(
    ("log", "peak", "violations"),
    [
        ("enter a 0, leave a 0, leave a 0, enter b 0", 1, 0),
        ("enter a 0, enter b 0, leave c 0, enter c 0", 3, 1),
        ("enter a 0, withdraw a 0, enter a 0, enter b 0, enter c 0", 2, 0),
    ],
)
def test_concurrency_check(log, peak, violations):
    found = check_concurrency(events(log), 2)
    assert (found[0], len(found[1])) == (peak, violations)


@pytest.mark.parametrize(
    ("log", "earliest", "kinds"),
    [
        ("enter a 0, enter b 0, enter c 10", (0, 0, 0), []),
        ("enter a 0, enter b 0, enter c 9", (0, 0, 0), ["rate"]),
        ("enter a 50, enter b 50, enter c 50", (0, 0, 0), []),  # an outage may have followed their admissions
        ("enter a 50, enter b 50, enter c 50", (45, 45, 45), ["rate"]),
        ("enter a 0, enter a 1, enter b 2", (0, 5, 0), ["delay"]),
    ],
)
def test_time_check(log, earliest, kinds):
    found = check_times(events(log), dict(zip("abc", earliest, strict=True)), (2, 10))
    assert [one.partition(":")[0] for one in found] == kinds

"""The cross-shard workloads exercise two-phase commits, and a run fails if their state is left behind."""

import random
from collections import Counter

import pytest

from jepsen.bugs.patch import Edit
from jepsen.sim import simulation
from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.faults import Attack
from jepsen.sim.leftovers import leftover
from kvstore.operations import Batch, Mutation, Result, Txn
from kvstore.operations.two_phase import Decide
from kvstore.server.state import exactly_once
from kvstore.server.state.apply import Executor
from kvstore.server.state.dispatch import dispatch
from kvstore.server.state.recorder import Recorder
from kvstore.server.state.sessions import Sessions
from tests.jepsen.simulations import in_cluster, run_briefly


@pytest.mark.slow
def test_most_commits_span_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    applied: Counter[type] = Counter()

    def counting(executor: Executor, sessions: Sessions, recorder: Recorder, operation: Mutation) -> Result:
        applied[type(operation)] += 1
        return dispatch(executor, sessions, recorder, operation)

    monkeypatch.setattr(exactly_once, "dispatch", counting)
    result = run_briefly(1, ("txn-bank",), (), fault_seconds=3.0, shards=1)
    assert result.valid is True, result.problems
    assert applied[Decide] > applied[Txn] + applied[Batch]


def test_an_uncollected_commit_record_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation, "PROGRESS_SECONDS_MAX", 4.0)
    with Edit("kvstore.server.state.participant:Participant.execute", "update(operation.id,", 'update(b"",').applied():
        result = run_briefly(1, ("txn-bank",), (), fault_seconds=0.1)
    assert "a commit record remains" in result.problems[0]


@pytest.mark.slow
def test_a_lease_is_a_leftover_until_it_expires() -> None:
    async def body(cluster: SimCluster, _: Attack) -> None:
        async with cluster.client(random.Random(1), timeout=20.0) as client:
            await client.put("key", "value", lease=await client.grant_lease(2.0))
        assert "a lease remains" in str(leftover(cluster))
        await until(lambda: leftover(cluster), seconds=10.0)

    in_cluster(body)

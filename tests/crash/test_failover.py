"""Writes resume after the leader is killed, paused or restarted.

Tests of fast failover set an election timeout far longer than they wait, so they pass only if it is not needed.
`python -m benchmarks changes` measures the durations.
"""

import signal
import time
from pathlib import Path

import pytest

from kvstore.server.multiraft import campaigns
from kvstore.testing import LocalCluster
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.checked_load import Load

WAIT_SECONDS = 30
ELECTION_MS = 120_000


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(4, marks=pytest.mark.slow)])
async def test_writes_continue_soon_after_the_leader_was_killed(tmp_path: Path, kills: int) -> None:
    """Closed connections trigger the election."""
    cluster = ProcessCluster(tmp_path, flags=["--election-ms", str(ELECTION_MS)])
    async with cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        for _ in range(kills):
            leader = await cluster.leader()
            killed_at = time.monotonic()
            cluster[leader].send(signal.SIGKILL)
            await load.accepted(killed_at, seconds=WAIT_SECONDS)
            await cluster[leader].ended()
            await cluster.start(leader)
            await cluster.wait_ready()
        await load.stop()
        await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]


@pytest.mark.slow
async def test_paused_leader_is_replaced_and_follows_when_it_wakes(tmp_path: Path) -> None:
    """The paused leader's connections stay open, so only the election timeout detects the failure. Its stale state must
    do no harm when it resumes."""
    async with ProcessCluster(tmp_path) as cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        paused = await cluster.leader()
        await load.accepted(time.monotonic(), seconds=10)
        paused_at = time.monotonic()
        cluster[paused].send(signal.SIGSTOP)
        wait = await load.accepted(paused_at, seconds=20)
        await load.check()
        cluster[paused].send(signal.SIGCONT)
        await cluster.wait_ready()
        await load.stop()
        await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        assert await cluster.leader() != paused
    print(f"leader paused to next accepted write: {wait:.2f} s")


@pytest.mark.slow
async def test_rolling_restart_shows_clients_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SIGTERM: leaderships are handed over first, and no write fails."""
    monkeypatch.setattr("tests.crash.checked_load.UNIQUE_SECONDS", WAIT_SECONDS)
    async with ProcessCluster(tmp_path) as cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        for name in ("n1", "n2", "n3"):
            assert await cluster[name].stop() == 0
            await cluster.start(name)
            await cluster.wait_ready()
        await load.stop()
        await load.check()
        writes = [ended - began for began, ended in load.writes]
        print(f"rolling restart: {load.summary()}; slowest put {max(writes):.2f} s")
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        assert not load.outcomes.refused
        assert not load.outcomes.unknown


async def test_survivors_that_split_the_votes_try_again_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both survivors campaign at the same moment and vote for themselves. They retry before the election timeout."""
    for name, value in (("FIRST_MS_MIN", 50), ("FIRST_MS_MAX", 50), ("STAGGER_MS", 0), ("STEP_MS", 0)):
        monkeypatch.setattr(campaigns, name, value)
    async with LocalCluster(nodes=3, election_ms=ELECTION_MS) as cluster, cluster.client() as kv:
        async with Load(kv, pause=0.01) as load:
            leader = await cluster.leader()
            killed_at = time.monotonic()
            await cluster.kill(leader)
            await load.accepted(killed_at, seconds=WAIT_SECONDS)
        await load.check()
        assert await cluster.leader() != leader

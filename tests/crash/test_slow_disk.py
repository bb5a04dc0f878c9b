"""When a leader's disk hangs, another node takes over and clients continue. The node rejoins when its disk recovers.

Uses real processes. A preloaded library delays the syncs of one of them.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen.real import preload
from jepsen.real.preload import Preload
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.checked_load import Load

SYNC_SECONDS = 8.0


@pytest.fixture
def faults(tmp_path: Path) -> Iterator[Preload]:
    with contextlib.closing(Preload(tmp_path / "preload")) as built:
        yield built


@pytest.mark.slow
@pytest.mark.skipif(preload.lacking() is not None, reason=str(preload.lacking()))
async def test_leadership_leaves_a_node_whose_disk_hangs(tmp_path: Path, faults: Preload) -> None:
    cluster = ProcessCluster(tmp_path)
    for name, node in cluster.nodes.items():
        node.surroundings = faults.environment(name)
    async with cluster:
        await cluster.keep_leaders()
        sick = await cluster.leader()

        async def reports_slow(slow: bool) -> bool:
            status = await cluster.get(sick, "/v1/status")
            return status is not None and status["disk_slow"] is slow

        async def moved() -> bool:
            return sick not in (await cluster.leader(1), await cluster.leader(2))

        async with cluster.client() as kv, Load(kv, pause=0.01) as load:
            faults.set(sick, "sync_seconds", SYNC_SECONDS)
            await until(lambda: reports_slow(True), seconds=10)
            await until(moved, seconds=10)
            await load.stop()
            await load.check()
            assert not load.outcomes.errors, load.outcomes.errors[:3]
        faults.set(sick, "sync_seconds", 0.0)
        await until(lambda: reports_slow(False), seconds=3 * SYNC_SECONDS + 15)


@pytest.mark.slow
@pytest.mark.skipif(preload.lacking() is not None, reason=str(preload.lacking()))
async def test_a_node_answers_while_its_member_file_waits_for_the_disk(tmp_path: Path, faults: Preload) -> None:
    cluster = ProcessCluster(tmp_path)
    cluster.nodes["n1"].surroundings = faults.environment("n1")
    async with cluster:
        member = tmp_path / "n1" / "MEMBER"
        faults.set("n1", "sync_seconds", SYNC_SECONDS)
        member.unlink()
        await until(member.with_suffix(".new").exists)
        assert await cluster.get("n1", "/v1/status") is not None
        assert not member.exists()
        faults.set("n1", "sync_seconds", 0.0)
        await until(member.exists)

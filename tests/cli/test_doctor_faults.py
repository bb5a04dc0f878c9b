"""On a real cluster, `kvctl doctor` finds the faults of test_doctor and names the node.

Several faults are injected at once, because each run samples events for two seconds. A fault that one process cannot
produce is injected through the node's environment.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore.node
from kvstore.base.clock import SystemClock
from kvstore.storage.disk_watch import DiskWatch
from kvstore.testing import LocalCluster, ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.doctor import OF_THE_PAST

pytestmark = pytest.mark.slow
PATIENCE_SECONDS = 30.0

free: dict[str, float] = {}  # node -> fraction of its disk that is free


def space(path: Path) -> tuple[int, int]:
    return int((1 << 40) * free.get(path.name, 0.5)), 1 << 40


@pytest.fixture(scope="module")
def own() -> Iterator[ThreadedCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kvstore.node.node, "disk_space", space)
        patch.setitem(DiskWatch.__init__.__kwdefaults__, "space", space)
        with three_nodes() as cluster:
            yield cluster


def found(ctl: Kvctl) -> dict[str, str]:
    """Return doctor's findings by check, omitting remarks and findings about past events."""
    said = msgspec.json.decode(ctl("doctor", "-o", "json", exit_code=None).stdout_bytes)
    assert all(one["why"] and one["next"] for one in said)
    return {one["check"]: one["what"] for one in said if one["level"] != "remark" and one["check"] not in OF_THE_PAST}


def findings_once(ctl: Kvctl, expected: Callable[[dict[str, str]], bool]) -> dict[str, str]:
    """The first findings that are as expected. Reports take seconds to reach other nodes."""
    findings: dict[str, str] = {}

    def reported() -> bool:
        nonlocal findings
        findings = found(ctl)
        return expected(findings)

    eventually(reported, seconds=PATIENCE_SECONDS)
    return findings


class Ahead(SystemClock):
    def wall_ms(self) -> int:
        return super().wall_ms() + 3_000


def test_disk_clock_broken_replica_and_a_mix_of_versions(own: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ctl = Kvctl(endpoints_of(own))
    ctl("put", "k", "v")
    assert findings_once(ctl, lambda findings: not findings) == {}
    monkeypatch.setattr("kvstore.node.gossip.__version__", "0.2.9")
    clocks: list[Any] = []

    async def begin(cluster: LocalCluster) -> None:
        await cluster.stop("n3")
        await cluster.start("n3")
        free["n2"] = 0.01
        environment = cluster.nodes["n1"].multiraft.environment  # the node that kvctl queries
        clocks.append(environment.clock)
        environment.clock = Ahead()
        broken = cluster.nodes["n3"].multiraft
        broken.core.replicas[2].fail("stopped by a test")
        broken.mark(broken.core.replicas[2])

    async def heal(cluster: LocalCluster) -> None:
        free.clear()
        cluster.nodes["n1"].multiraft.environment.clock = clocks.pop()
        await cluster.stop("n3")
        await cluster.start("n3")

    on_loop(own, begin)
    findings = findings_once(ctl, lambda findings: {"disk", "clock", "replica_failed", "versions"} <= set(findings))
    assert findings["disk"] == "the disk of n2 has 10.2 GiB left"
    assert findings["clock"].startswith("the clock of n1 is ")
    assert findings["replica_failed"] == "the replica of shard 2 on n3 has stopped: stopped by a test"
    assert "0.2.9 on n3" in findings["versions"]
    monkeypatch.undo()
    on_loop(own, heal)
    assert findings_once(ctl, lambda findings: not findings) == {}


def test_lagging_followers_are_found(own: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a negative threshold, every running follower counts as lagging."""
    monkeypatch.setattr("kvstore.cli.diagnosis.doctor_replicas.LAG_ENTRIES", -1)
    assert found(Kvctl(endpoints_of(own)))["lagging"].startswith(("n1 lags by ", "n2 lags by ", "n3 lags by "))


def test_one_node_is_lost_then_the_majority(own: ThreadedCluster) -> None:
    ctl = Kvctl(endpoints_of(own))
    own.kill("n3")
    findings = findings_once(ctl, lambda findings: "under_replicated" in findings and "no_leader" not in findings)
    assert findings["node_down"].startswith("node n3 (")
    assert "no_quorum" not in findings
    own.kill("n2")
    findings = findings_once(ctl, lambda findings: {"no_quorum", "no_placement_driver"} <= set(findings))
    assert findings["no_quorum"] == "2 shards (1, 2) can't be read or written: no quorum"

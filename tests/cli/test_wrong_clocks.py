"""Tests what doctor reports after all clocks were wrong, and that its remedy works on real nodes."""

import re
import time

import msgspec
import pytest

from kvstore.base.clock import SystemClock
from kvstore.base.ids import DEFAULT_SHARD
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.evidence import BAD, WARNING
from kvstore.recipes import Queue
from kvstore.server.admin.store_time import RIGHT_MS
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.doctor import evidence
from tests.cli.rewinds import moment
from tests.cli.sample_documents import status
from tests.server.api.sample_cluster import SampleCluster

DAY_MS = 86_400_000


def findings(cluster=None, **offsets):
    one = evidence(cluster or SampleCluster())
    right = {"ahead_ms": 0, "behind_ms": 0}
    one.statuses = {
        "n1": status(store_time=right),
        "n2": status(store_time=right | offsets),
        "n3": status(),
    }
    return [finding for finding in diagnose(one) if finding.check == "store_time"]


def test_a_few_seconds_are_no_finding():
    assert findings(ahead_ms=5_000, behind_ms=5_000) == []


@pytest.mark.parametrize(
    ("offsets", "level", "what", "wait", "remedy"),
    [
        ({"ahead_ms": 60_000}, WARNING, "1m 0s ahead of", "2m 0s", []),
        ({"behind_ms": 60_000}, WARNING, "1m 0s behind", "1m 0s", []),
        ({"ahead_ms": DAY_MS}, BAD, "1d 0h ahead of", "2d 0h", ["kvctl time"]),
        ({"behind_ms": DAY_MS}, BAD, "1d 0h behind", "1d 0h", ["kvctl time"]),
    ],
)
def test_only_a_long_wait_gets_a_remedy(offsets, level, what, wait, remedy):
    (finding,) = findings(**offsets)
    assert (finding.level, finding.what) == (level, f"the store's time is {what} the nodes' clocks")
    assert f"in about {wait};" in finding.why
    assert [" ".join(step.split()[:2]) for step in finding.next[1:]] == remedy


def test_no_remedy_is_offered_while_the_clocks_disagree():
    cluster = SampleCluster()
    cluster.clocks["n2"] = -DAY_MS
    (finding,) = findings(cluster, ahead_ms=DAY_MS)
    assert finding.next[1:] == ["kvctl doctor  # again, once the clocks agree"]


@pytest.fixture
def set_clocks(monkeypatch):
    right = SystemClock.wall_ms
    return lambda offset_ms: monkeypatch.setattr(SystemClock, "wall_ms", lambda clock: right(clock) + offset_ms)


def reported(ctl):
    found = msgspec.json.decode(ctl("doctor", "-o", "json", exit_code=None).stdout_bytes)
    return [one["what"] for one in found if one["check"] == "store_time"]


async def all_replicas_know_the_time(cluster):
    return all(node.multiraft.core.replicas[DEFAULT_SHARD].stamps.is_bounded for node in cluster.nodes.values())


def error_ms(ctl):
    shown = msgspec.json.decode(ctl("time", "-o", "json", exit_code=None).stdout)
    return max(shown["ahead_ms"], shown["behind_ms"])


def assert_time_is_right(cluster):
    ctl = Kvctl(endpoints_of(cluster))
    assert error_ms(ctl) <= RIGHT_MS
    eventually(lambda: error_ms(ctl) < 10)  # an entry made during the correction can take a shard slightly past it
    ctl("put", "probe", "old")
    between = moment()
    ctl("put", "probe", "new")
    assert ctl("scan", "--prefix", "probe", "--at", between).stdout.splitlines()[-1].split()[:2] == ["probe", "old"]
    assert reported(ctl) == []


@pytest.mark.slow
@pytest.mark.parametrize(("sign", "words"), [(1, "ahead of"), (-1, "behind")])
def test_one_command_corrects_the_time(set_clocks, sign, words):
    set_clocks(sign * (400 * DAY_MS + DAY_MS // 48))
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        ctl("put", "brief", "value", "--ttl", "1h")
        eventually(lambda: on_loop(cluster, all_replicas_know_the_time))  # leaders still move after the start
        set_clocks(0)
        eventually(lambda: reported(ctl) == [f"the store's time is 400d 0h {words} the nodes' clocks"])
        assert f"400d 0h {words}" in ctl("time", exit_code=1).stdout
        # A shard without an entry since its election follows clocks that step forward.
        offsets = r"345\d{5}s \(400d 0h\)" if sign > 0 else r"-345\d{5}s \(400d 0h\)|0s"
        assert re.search(f"to an offset of ({offsets})", ctl("time", "correct").stdout)
        assert_time_is_right(cluster)
        assert "follows the nodes' clocks" in ctl("time").stdout

        before = moment()
        ctl("put", "brief", "mistake")
        ctl("rewind", "--prefix", "brief", "--to", before, "--yes")
        ctl("workflows", "start", "nightly", "--id", "run", "--delay", "1h")
        with cluster.sync_client() as kv:
            assert (kv.get("brief"), kv.ttl("brief")) == (b"value", pytest.approx(3_500, abs=100))
            assert kv.real_time() == pytest.approx(time.time(), abs=30)
        run = msgspec.json.decode(ctl("workflows", "show", "run", "-o", "json").stdout_bytes)
        assert [run["created_at"], run["due_at"] - 3_600] == pytest.approx([time.time()] * 2, abs=30)
        assert "run: skipped" not in ctl("workflows", "cancel", "--name", "nightly", "--yes").stdout


@pytest.mark.slow
@pytest.mark.parametrize(("offset", "take"), [("28800s", ["backup"]), ("-28800s", ["archive", "cut"])])
def test_restored_delays_keep_their_length(tmp_path, offset, take):
    path = str(tmp_path / "copy")
    with three_nodes() as old:
        ctl = Kvctl(endpoints_of(old))
        ctl("time", "correct", f"--offset={offset}")
        ctl("queue", "put", "jobs", "soon", "--delay", "1s")
        ctl("queue", "put", "jobs", "later", "--delay", "1h")
        ctl(*take, path)

    def assert_delays_are_right(cluster):
        with cluster.sync_client() as kv:
            assert (Queue(kv, "jobs").claim(10).value, Queue(kv, "jobs").claim(0)) == (b"soon", None)
        assert_time_is_right(cluster)

    with three_nodes() as empty:
        restored = msgspec.json.decode(Kvctl(endpoints_of(empty))("restore", path, "--settings", "-o", "json").stdout)
        assert (restored.get("time_command"), restored["settings_skipped"]) == (None, [])
        assert_delays_are_right(empty)
    with three_nodes() as used:
        ctl = Kvctl(endpoints_of(used))
        ctl("keyspaces", "create", "other")
        assert f"kvctl time correct --offset={offset}" in ctl("restore", path).stderr
        for corrected in (True, False):
            answer = msgspec.json.decode(ctl("time", "correct", f"--offset={offset}", "-o", "json").stdout)
            assert answer["corrected"] == corrected
        assert_delays_are_right(used)

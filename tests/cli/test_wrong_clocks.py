"""What doctor says after all clocks were wrong, and that its remedies work on real nodes."""

import asyncio

import orjson
import pytest

from kvstore.base.clock import SystemClock
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.evidence import BAD, WARNING
from kvstore.testing.polling import eventually
from tests.api.sample_cluster import SampleCluster
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.test_doctor import evidence
from tests.cli.test_rewind import moment

DAY_MS = 86_400_000


def findings(cluster=None, **offsets):
    one = evidence(cluster or SampleCluster())
    right = {"ahead_ms": 0, "behind_ms": 0}
    one.statuses = {"n1": {"store_time": right}, "n2": {"store_time": right | offsets}, "n3": {"version": "0.4.0"}}
    return [finding for finding in diagnose(one) if finding.check == "store_time"]


def test_a_few_seconds_are_no_finding():
    assert findings(ahead_ms=5_000, behind_ms=5_000) == []


@pytest.mark.parametrize(
    ("offsets", "level", "what", "wait", "remedy"),
    [
        ({"ahead_ms": 60_000}, WARNING, "1m 0s ahead of", "2m 0s", []),
        ({"behind_ms": 60_000}, WARNING, "1m 0s behind", "1m 0s", []),
        ({"ahead_ms": DAY_MS}, BAD, "1d 0h ahead of", "2d 0h", ["kvctl backup"]),
        ({"behind_ms": DAY_MS}, BAD, "1d 0h behind", "1d 0h", ["stop all"]),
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


def restart(cluster):
    async def all_at_once(local):
        names = list(local.nodes)
        await asyncio.gather(*map(local.stop, names))
        await asyncio.gather(*map(local.start, names))
        await local.wait_ready()

    on_loop(cluster, all_at_once)


def reported(ctl):
    found = orjson.loads(ctl("doctor", "-o", "json", exit_code=None).stdout_bytes)
    return [one["what"] for one in found if one["check"] == "store_time"]


def assert_time_is_right(cluster):
    ctl = Kvctl(endpoints_of(cluster))
    ctl("put", "probe", "old")
    between = moment()
    ctl("put", "probe", "new")
    assert ctl("scan", "--prefix", "probe", "--at", between).stdout.splitlines()[-1].split()[:2] == ["probe", "old"]
    assert reported(ctl) == []


@pytest.mark.slow
def test_a_restore_into_a_new_cluster_corrects_a_time_that_is_ahead(set_clocks, tmp_path):
    set_clocks(400 * DAY_MS + DAY_MS // 48)
    with three_nodes() as old:
        ctl = Kvctl(endpoints_of(old))
        ctl("put", "brief", "value", "--ttl", "1h")
        set_clocks(0)
        eventually(lambda: reported(ctl) == ["the store's time is 400d 0h ahead of the nodes' clocks"])
        ctl("backup", str(tmp_path / "backup"))
    with three_nodes() as new, new.sync_client() as kv:
        Kvctl(endpoints_of(new))("restore", str(tmp_path / "backup"))
        assert kv.get("brief") == b"value"
        assert 3_400 < kv.ttl("brief") <= 3_600
        assert_time_is_right(new)


@pytest.mark.slow
def test_a_full_restart_corrects_a_time_that_is_behind(set_clocks):
    set_clocks(-400 * DAY_MS - DAY_MS // 48)
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        ctl("put", "brief", "value", "--ttl", "1h")
        set_clocks(0)
        eventually(lambda: reported(ctl) == ["the store's time is 400d 0h behind the nodes' clocks"])
        restart(cluster)
        assert_time_is_right(cluster)
        with cluster.sync_client() as kv:
            assert 3_400 < kv.ttl("brief") <= 3_600

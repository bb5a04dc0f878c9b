"""Tests what kvctl top, doctor and explain report, for each simulated problem and for a real cluster.

Simulated problems are events in the format of GET /v1/events, built by kvstore/server/api/dashboard/snapshot and each
modified in one place.
"""

import re
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from kvstore import __version__
from kvstore.base.health import Ailment, HealthRecord, Reason
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.doctor_availability import leaders, quorums
from kvstore.cli.diagnosis.doctor_capacity import disk_space
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING
from kvstore.cli.diagnosis.explain import Explained, histograms, lines_of
from kvstore.cli.diagnosis.observed import Feed
from kvstore.server.admin.monitoring.health import state_of
from kvstore.server.api.dashboard.standing import Trouble
from kvstore.storage.disk_space import DiskSpace
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, endpoints_of, three_nodes
from tests.cli.doctor import OF_THE_PAST, SETTINGS, checks, evidence, meta_on, observe, send, shown
from tests.cli.sample_documents import replica, status
from tests.server.api.fake_admin import OPERATOR
from tests.server.api.sample_cluster import SampleCluster, busy


def test_nothing_is_wrong() -> None:
    assert checks(evidence()) == []


def test_a_dead_node_and_what_it_takes_with_it() -> None:
    cluster = SampleCluster(nodes=5)
    cluster.kill("n3")
    assert checks(evidence(cluster)) == [("node_down", BAD), ("under_replicated", WARNING)]
    (short,) = [one for one in diagnose(evidence(cluster)) if one.check == "under_replicated"]
    assert short.why.startswith("shard 2 has 2 of 3 replicas")
    cluster.kill("n4")
    found = diagnose(evidence(cluster))
    assert {one.check for one in found} == {"node_down", "no_quorum", "under_replicated"}
    (lost,) = [one for one in found if one.check == "no_quorum"]
    assert "replicas are down, on n3, n4" in lost.why
    assert lost.next[0] == "start one of n3, n4 again (systemctl start kvstore)"
    assert "kvctl recover --help" in lost.next[1]
    assert found[0] is lost, "the worst first"


def test_a_new_node_does_not_count_for_the_removed_one_whose_name_it_has() -> None:
    found = evidence()
    shard = found.observed.shards[0]
    shard.voters, shard.last_leader, shard.trouble = ["n1", "n2"], None, Trouble.LEADERLESS
    found.led[1] = meta_on("n1", "n2", "n3")
    found.statuses |= {"n1": status(replica(id=shard.id)), "n2": status()}
    (lost,) = quorums(found)
    assert "replicas on n2 that are no longer in the cluster" in lost.why
    assert not list(leaders(found))


def test_a_leader_that_is_missing_though_a_majority_is_up() -> None:
    cluster = SampleCluster(nodes=5)
    cluster.kill("n3", heal=False)
    assert checks(evidence(cluster)) == [("no_leader", BAD), ("node_down", BAD), ("under_replicated", WARNING)]


@pytest.mark.parametrize(
    ("clock_ms", "expected"),
    [(1_000, []), (1_100, [("clock", WARNING)]), (-1_100, [("clock", WARNING)]), (6_000, [("clock", BAD)])],
)
def test_clocks(clock_ms: int, expected: list[tuple[str, str]]) -> None:
    cluster = SampleCluster()
    cluster.clocks["n2"] = clock_ms
    assert checks(evidence(cluster)) == expected


def test_the_clock_of_the_node_that_is_asked_may_be_the_wrong_one() -> None:
    """All other nodes then appear to be off by the same amount."""
    cluster = SampleCluster(nodes=5)
    cluster.clocks.update(dict.fromkeys(("n2", "n3", "n4", "n5"), -3_000))
    (finding,) = diagnose(evidence(cluster))
    assert finding.what == "the clock of n1 is 3.0 s ahead"


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        ("disk_full", True, ("disk", BAD)),
        ("used_bytes", 180 << 30, ("disk", WARNING)),
        ("draining", True, ("draining", REMARK)),
        ("version", "9.9", ("versions", WARNING)),
        ("stall_p99_ms", 900.0, ("stall", WARNING)),
        ("fsync_p99_ms", 300.0, ("fsync", WARNING)),
        ("disk_slow", True, ("disk_slow", WARNING)),
    ],
)
def test_a_node_in_trouble(field: str, value: Any, expected: tuple[str, str]) -> None:
    one = evidence()
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, field: value}
    assert checks(one) == [expected]


@pytest.mark.parametrize(("free", "text"), [(768 << 20, "may use another 512"), (1 << 20, "overdraft is used up")])
def test_a_full_disk_is_reported_with_its_overdraft(free, text):
    one, space = evidence(), DiskSpace(free, 200 << 30, 1 << 30, 100 << 30)
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, "disk_full": True, "space": space.describe()}
    (finding,) = disk_space(one)
    assert text in finding.why


@pytest.mark.parametrize("kind", [*(kind for kind in Ailment if kind != Ailment.DAMAGE), "of_a_later_release"])
def test_every_reason_of_a_health_record_is_reported_with_the_host(kind):
    one = evidence()
    record = HealthRecord((Reason(kind, "the reason's text"),), 5_000)
    fields = {"disk_slow": record.is_stalled, "disk_full": kind == "disk_full", "labels": {"host": "h7"}}
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, **fields, "health": state_of(record)}
    (finding,) = diagnose(one)
    assert finding.level != REMARK
    assert "n2 on host h7" in finding.what
    assert kind == "disk_full" or "the reason's text" in finding.what + finding.why


def test_probation_is_a_remark():
    one = evidence()
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, "health": state_of(HealthRecord((), 4_200))}
    assert checks(one) == [("probation", REMARK)]


def test_replicas_that_are_broken_behind_or_missing() -> None:
    broken = evidence()
    broken.statuses = {"n2": status(replica(7, problem="AssertionError"))}
    assert checks(broken) == [("replica_failed", BAD)]
    broken.statuses = {"n2": status(replica(7, damaged=True))}
    assert checks(broken) == [("replica_damaged", WARNING)]
    behind = evidence()
    replicas = [{"node": "n1", "match": 9_000}, {"node": "n2", "match": 7_000}, {"node": "n3", "match": 8_990}]
    behind.led = {7: {"id": 7, "replicas": replicas, "large_group": None}}
    (finding,) = diagnose(behind)
    assert (finding.check, finding.what) == ("lagging", "n2 lags by 2,000 entries of shard 7")
    missing = evidence()
    missing.settings["replication_factor"] = 5
    assert checks(missing) == [("under_replicated", WARNING)]
    missing.settings.clear()  # the placement driver is unreachable: only the shards' current replicas are known
    assert checks(missing) == []
    missing.settings.update(SETTINGS, replication_factor=5)
    missing.settings["replication_factor/default"] = 3
    assert checks(missing) == []


def test_a_key_group_that_can_not_be_split() -> None:
    one = evidence()
    group = {"name": "{order-17}", "name_base64": "e29yZGVyLTE3fQ==", "bytes": 80 << 20}
    one.led = {7: {"id": 7, "replicas": [], "large_group": group}, 8: {"id": 8, "replicas": [], "large_group": None}}
    (finding,) = diagnose(one)
    assert (finding.check, finding.level) == ("large_group", WARNING)
    assert finding.what == "shard 7 holds the key group {order-17}, 80.0 MiB"


def test_few_nodes_no_driver_no_balance_wrong_endpoint() -> None:
    assert checks(evidence(SampleCluster(nodes=2))) == [("few_nodes", REMARK)]
    assert checks(evidence(driver=None, driver_error="no leader of shard 1 is known")) == [
        ("no_placement_driver", WARNING)
    ]
    failed = OPERATOR | {"state": "failed", "error": "timed out"}
    assert checks(evidence(operators=[failed])) == [("operators_failed", REMARK)]
    one = evidence()
    one.settings["rebalance"] = False
    one.silent = ("http://10.9.9.9:7001",)
    assert checks(one) == [("rebalance_off", REMARK), ("endpoints", REMARK)]


# -- top ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("columns", "rows"), [(120, 40), (80, 24), (200, 60)])
@pytest.mark.parametrize("shards", [1, 40, 1_000, 5_000])
def test_top_fits_the_terminal(columns: int, rows: int, shards: int) -> None:
    observed = observe(busy(SampleCluster(nodes=7, shards=shards)))
    lines = shown(observed, columns=columns, rows=rows)
    assert len(lines) <= rows
    assert max(map(len, lines)) <= columns
    assert lines[0].startswith(f"● 7 nodes, {shards + 1:,} shards, healthy")
    assert lines[0].endswith("kvctl doctor checks the rest")
    assert sum(line.startswith("■ n") for line in lines) >= 4


def test_top_reports_the_worst_first() -> None:
    cluster = SampleCluster(nodes=5, shards=40)
    cluster.kill("n3", heal=False)
    lines = shown(observe(cluster))
    assert lines[0] == "● 5 nodes, 41 shards, unavailable"
    assert [line[4:] for line in lines[1:4]] == [one["text"] for one in cluster.verdict()["reasons"]]
    assert re.fullmatch(r"  ✗ [0-9]+ shards \(.*\) have no leader, though a majority is up", lines[4])
    assert lines[5] == "  ✗ node n3 (10.0.0.3:7001) is not responding"
    assert any("✗" in line for line in lines)
    assert next(line for line in lines if line.startswith("■")).split()[1:4] == ["n3", "no", "answer"]


@pytest.mark.parametrize("rows", [24, 40])
def test_top_names_all_that_wants_a_look_though_every_shard_serves(rows: int) -> None:
    """top shows the same warnings as the dashboard at /, with the same thresholds."""
    cluster = SampleCluster(nodes=3, shards=12)
    cluster.clocks["n2"] = 6_000
    observed = observe(cluster, driver=None, driver_error="no leader of shard 1 is known")
    for name, field, value in (("n3", "used_bytes", 190 << 30), ("n1", "stall_p99_ms", 900.0), ("n2", "version", "9")):
        observed.nodes[name].row = {**observed.nodes[name].row, field: value}
    assert shown(observed, columns=80, rows=rows)[:6] == [
        "● 3 nodes, 13 shards, healthy; kvctl doctor checks the rest",
        "  ✗ the clock of n2 is 6.0 s ahead",
        "  ! the disk of n3 has 10.0 GiB left",
        "  ! the event loop of n1 stalls for 900 ms",
        "  ! there is no placement driver",
        f"  ! versions are mixed: {__version__} on n1, n3; 9 on n2",
    ]


def test_findings_that_do_not_fit_are_counted() -> None:
    cluster = SampleCluster(nodes=9, shards=40)
    cluster.clocks.update({f"n{number}": 10_000 * number for number in range(1, 10)})
    lines = shown(observe(cluster), rows=24)
    assert len(lines) <= 24
    assert lines[6] == "    and 3 more: kvctl doctor"


def test_a_replica_that_has_stopped_is_reported_by_its_node() -> None:
    one = evidence()
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, "failed": [7], "damaged": [8]}
    assert checks(one) == [("replica_failed", BAD), ("replica_damaged", WARNING)]


def test_top_shows_where_the_load_is_and_how_it_was() -> None:
    observed = observe(SampleCluster(nodes=3, shards=4))
    for shard, load in zip(observed.shards, (0, 1, 60, 5_000), strict=True):
        shard.reads, shard.writes = load, 0
    past = [{"reads": 100.0 * number, "writes": 0.0, "p50_ms": 1.0, "p99_ms": 8.0 - number} for number in range(9)]
    observed.series[:] = [{"at_ms": number, **point} for number, point in enumerate(past)]
    lines = shown(observed, columns=80)
    assert " ▁▂▃▄▅▆▇█  " in lines[1]
    assert "  █▇▆▅▄▃▂▁   " in lines[2]
    bar = next(line for line in lines if line.startswith(" 2 "))
    assert [cell.split()[1:] for cell in bar.split("▕")[:4]] == [[], ["▁" * 15], ["▂" * 15], ["▆" * 15]]


def test_the_past_continues_with_each_beat_and_from_another_node() -> None:
    point = {"reads": 1.0, "writes": 1.0, "p50_ms": 1.0, "p99_ms": 1.0}
    observed, series = observe(SampleCluster()), []
    beat, feed = {**observed.beat, **point}, Feed("http://n2", series)
    send(feed, "hello", {**observed.hello, "series": [{"at_ms": at, **point} for at in range(299)]})
    for at_ms in (298, 299, 300):  # the first is already in the series of the hello event
        send(feed, "beat", {**beat, "at_ms": at_ms})
    assert [one["at_ms"] for one in feed.observed.series] == list(range(1, 301))
    send(Feed("http://n3", series), "hello", {**observed.hello, "series": []})
    assert len(series) == 300, "a node with a shorter series must not replace it"


def test_a_lost_connection_is_said() -> None:
    observed = observe(SampleCluster())
    observed.is_lost = True
    assert shown(observed)[0].startswith("● no connection to http://127.0.0.1:7001; retrying")


# -- explain -----------------------------------------------------------------------------------------------------------


def test_explain_splits_what_was_measured() -> None:
    observed = observe(SampleCluster(nodes=3, shards=12))
    shard = next(one for one in observed.shards if one.leader == "n2")
    timings: dict[str, float | None] = {"empty_ms": 1.0, "read_ms": 5.0, "leader_read_ms": 3.0, "stale_read_ms": 1.5}
    text = "\n".join(lines_of(Explained(b"device/1", shard, observed, True, timings)))
    assert "device/1 exists" in text
    assert "replica   n2: leads, alive" in text
    assert "2.00 ms  forwarding to leader n2" in text
    assert "1.50 ms  leadership confirmation on n2" in text


def test_histograms_of_a_scrape() -> None:
    scrape = 'kvstore_log_fsync_seconds_bucket{le="0.001"} 0.0\nkvstore_log_fsync_seconds_bucket{le="0.01"} 10.0\n'
    scrape += 'kvstore_log_fsync_seconds_bucket{le="+Inf"} 10.0\nkvstore_other_bucket{le="1"} 3\n'
    assert histograms(scrape) == {"kvstore_log_fsync_seconds": (5.5, 9.91)}


# -- a real cluster ----------------------------------------------------------------------------------------------------


def wrong_but_disks(ctl: Kvctl) -> list[str]:
    """The doctor's problems, except those that this machine's disk or load may cause."""
    found = msgspec.json.decode(ctl("doctor", "-o", "json", exit_code=None).stdout_bytes)
    return [one["check"] for one in found if one["level"] != REMARK and one["check"] not in ("disk", *OF_THE_PAST)]


@pytest.fixture
def unused() -> Iterator[Kvctl]:
    """kvctl of a new cluster. The doctor reports recent overload, which other tests cause in the shared one."""
    with three_nodes() as cluster:
        yield Kvctl(endpoints_of(cluster))


@pytest.mark.slow
def test_a_real_cluster_is_well_and_explained(unused: Kvctl) -> None:
    ctl = unused
    ctl("put", "a/1", "x")
    eventually(lambda: wrong_but_disks(ctl) == [], seconds=20)  # once every node has reported its disk
    result = ctl("doctor", exit_code=None)
    assert result.stdout.splitlines()[-1].startswith("no problems") == (result.exit_code == 0)
    document = ctl.json("explain", "a/1")
    assert (document["key"], document["exists"]) == ("a/1", True)
    assert document["shard"]["leader"] in ("n1", "n2", "n3")
    assert len(document["shard"]["replicas"]) == 3
    assert document["timings_ms"]["read_ms"] > 0
    assert document["timings_ms"]["kvstore_log_fsync_seconds p50"] > 0
    text = ctl("explain", "nothing").stdout
    assert text.startswith("nothing does not exist\n")
    assert "a write at the leader" in text
    assert ctl.error("--keyspace", "nowhere", "explain", "k", exit_code=3).startswith("kvctl: NOT_FOUND: ")
    assert "must not be empty" in ctl.error("explain", "", exit_code=2)


@pytest.mark.medium
def test_a_real_cluster_in_top(ctl: Kvctl) -> None:
    """Warnings are allowed, because the test does not control this machine's disk usage or load."""
    lines = ctl("top", "--once").stdout.splitlines()
    assert re.match(r"● 3 nodes, [0-9]+ shards, (healthy|degraded)", lines[0])
    assert sum(line.startswith("■ n") for line in lines) == 3
    document = ctl.json("top", "--once")
    assert [node["name"] for node in document["nodes"]] == ["n1", "n2", "n3"]
    assert {shard["state"] for shard in document["shards"]} == {"well"}


@pytest.mark.slow
def test_a_killed_node_is_found_and_its_return_too() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        ctl("put", "k", "v")
        cluster.kill("n2")
        result = ctl("doctor", exit_code=1)
        assert "node n2 (" in result.stdout
        assert "kvctl node remove n2" in result.stdout
        cluster.start("n2")
        eventually(lambda: not wrong_but_disks(ctl), seconds=20)


def test_an_unreachable_cluster_is_reported() -> None:
    ctl = Kvctl("http://127.0.0.1:1")
    for command in (("doctor",), ("top",), ("explain", "k")):
        assert "UNREACHABLE" in ctl.error(*command, exit_code=1)


def test_troubles_are_ordered() -> None:
    assert sorted(Trouble) == [
        Trouble.NONE,
        Trouble.LEARNING,
        Trouble.NOT_FOLLOWING,
        Trouble.REPLICA_DOWN,
        Trouble.NO_QUORUM,
        Trouble.LEADERLESS,
    ]


def findings_with_labels(label, values, meta):
    """Each node has one letter of `values`. Shard 2 is on the first three nodes, and the meta group on `meta`."""
    seen = evidence(SampleCluster(nodes=len(values)))
    names = list(seen.observed.nodes)
    for node, value in zip(seen.observed.nodes.values(), values, strict=True):
        node.row = {**node.row, "labels": {label: value}}
    del seen.observed.shards[1:]
    seen.observed.shards[0].voters = names[:3]
    seen.meta = meta_on(*(names[place] for place in meta))
    return diagnose(seen)


def test_shards_that_depend_on_one_host_are_reported() -> None:
    def found(hosts, meta):
        findings = findings_with_labels("host", hosts, meta)
        return [(one.level, one.what) for one in findings if one.check == "host_majority"]

    assert found("xyzz", meta=(0, 1, 3)) == []
    assert found("xyzz", meta=(0, 2, 3)) == [(WARNING, "shard 1 would have no majority without host z")]
    assert found("xxyz", meta=(1, 2, 3)) == [(WARNING, "shard 2 would have no majority without host x")]
    assert found("xxyy", meta=(0, 1, 2)) == [(REMARK, "2 shards (1, 2) would have no majority without host x")]


def test_a_shard_that_depends_on_one_of_three_zones() -> None:
    def found(zones: str, meta: tuple[int, ...]) -> list[str]:
        findings = findings_with_labels("zone", zones, meta)
        return [one.what for one in findings if one.check in ("zone_majority", "under_replicated")]

    assert found("abcaa", meta=(0, 1, 2, 3, 4)) == ["shard 1 would have no majority without zone a"]
    assert found("abcaa", meta=(0, 1, 2)) == found("abcab", meta=(0, 1, 2, 3, 4)) == []
    assert found("ababa", meta=(0, 1, 2, 3, 4)) == [], "two zones leave no choice"


def test_nodes_on_one_machine_need_a_common_host_label() -> None:
    def found(machines: str, hosts: str) -> list[tuple[str, str]]:
        seen = evidence(SampleCluster(nodes=3))
        for node, machine, host in zip(seen.observed.nodes.values(), machines, hosts, strict=True):
            node.row = {**node.row, "address": f"{machine}:7001", "labels": {} if host == "-" else {"host": host}}
        return [one for one in checks(seen) if one[0] != "host_majority"]

    assert found("aab", "---") == found("aab", "x--") == found("aab", "xyz") == [("shared_host", REMARK)]
    assert found("aab", "xx-") == found("abc", "---") == found("aaa", "---") == []

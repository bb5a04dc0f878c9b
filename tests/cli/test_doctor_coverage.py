"""kvctl doctor has a check for every alert rule about nodes, and for each condition that refuses requests."""

import inspect
import logging
import re
from pathlib import Path

import click
import pytest
import yaml

from kvstore.cli import diagnosis
from kvstore.cli.diagnosis.doctor import diagnose, summary
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Skipped
from kvstore.server.admin.monitoring.health import SAMPLE_SECONDS, Health
from kvstore.server.metrics import Metrics
from tests.cli.doctor import THROTTLED, checks, damage, evidence, row
from tests.cli.sample_documents import disk, replica, status
from tests.server.api.sample_cluster import SampleCluster

DAY = 86_400
STANDBY = {"problem": None, "lag_limit_seconds": 300, "keyspaces": [{"name": "default", "lag_seconds": 301}]}


def test_diagnose_runs_every_check():
    modules = [one for name, one in vars(diagnosis).items() if name.startswith("doctor_")]
    assert len(modules) == len(list(Path(diagnosis.__file__).parent.glob("doctor_*.py")))
    written = {
        f"{module.__name__.rpartition('.')[2]}.{name}"
        for module in modules
        for name, one in vars(module).items()
        if inspect.isgeneratorfunction(one) and one.__module__ == module.__name__ and not name.startswith("_")
    }
    assert written and written <= set(re.findall(r"\w+\.\w+", inspect.getsource(diagnose)))


class Node:
    """A node's metrics and health report, on a clock that the test moves."""

    def __init__(self, **certificates):
        self.now_ms = 0
        self.certificates = certificates
        self.metrics = Metrics(node="n2", process=False)
        self.metrics.add_gauge(
            "kvstore_tls_expiry_seconds", lambda: {kind: at - self.now_ms / 1_000 for kind, at in certificates.items()}
        )
        self.health = Health(self.metrics, self)

    def boot_ms(self):
        return self.now_ms

    def wait(self, seconds):
        for _ in range(int(seconds / SAMPLE_SECONDS)):
            self.health.sample()
            self.now_ms += int(SAMPLE_SECONDS * 1_000)

    def evidence(self):
        return having(statuses={"n2": status(health=self.health.describe())})


def having(**fields):
    one = evidence()
    for name, value in fields.items():
        setattr(one, name, value)
    return one


def counting(counter, count):
    node = Node()
    node.wait(600)
    if counter.endswith("_seconds"):
        getattr(node.metrics, counter).observe(0.3, count)
    else:
        setattr(node.metrics, counter, count)
    return node.evidence()


def node_with(**fields):
    one = evidence()
    one.observed.nodes["n2"].row = {**one.observed.nodes["n2"].row, **fields}
    return one


def killed(**options):
    cluster = SampleCluster(nodes=5)
    cluster.kill("n3", **options)
    return evidence(cluster)


def restarted(seconds):
    node = Node()
    node.metrics.add_gauge("kvstore_host_restart_age_seconds", lambda: {"n2.2,hung": seconds})
    return having(statuses={name: status(health=node.health.describe()) for name in ("n1", "n2")})


def with_replica(**fields):
    return having(statuses={"n2": status(replica(1, **fields))})


REPORT = {"shard": 2, "index": 9, "replicas": [], "majority_hash": None}
GROUP = {"id": 7, "replicas": [], "large_group": {"name": "{a}", "bytes": 80 << 20}}
CUT = {"name": "a", "has_cut": True, "age_seconds": 301}
ARCHIVE = {"location": "/a", "age_limit_seconds": 300, "keyspaces": [CUT], "restored": False}
ARCHIVE |= dict.fromkeys(("prune_error", "replaced_seconds", "shared_with"))
TIME_OFF = {"ahead_ms": 5_100, "behind_ms": 0}
ALERTS = {
    "KvstoreNodeDown": ("node_down", killed),
    "KvstoreNodeNotScraped": ("node_down", lambda: killed(heal=False)),
    "KvstoreNodeUnhealthy": ("dropouts", lambda: node_with(health={"reasons": [{"kind": "dropouts", "text": "…"}]})),
    "KvstoreNoLeader": ("no_leader", lambda: with_replica(leader=None, following=False)),
    "KvstoreLeaderChanges": ("leader_changes", lambda: counting("leaderships", 5_000)),
    "KvstoreReplicaStopped": ("replica_failed", lambda: with_replica(problem="corrupt")),
    "KvstoreReplicasInconsistent": (
        "inconsistent",
        lambda: having(statuses={"n2": status(inconsistent_shards=[REPORT])}),
    ),
    "KvstoreReplicaRebuilt": ("replica_rebuilt", lambda: counting("consistency_rebuilds", 1)),
    "KvstoreDiskDamaged": ("damage", lambda: node_with(disk=disk(damage("waiting")))),
    "KvstoreDiskDamageRepaired": ("damage_repaired", lambda: node_with(disk=disk(damage("rebuilt")))),
    "KvstoreScrubOverdue": ("scrub_overdue", lambda: node_with(disk=disk(age_seconds=3 * DAY))),
    "KvstoreUnderReplicated": ("under_replicated", killed),
    "KvstoreFsyncSlow": ("fsync", lambda: counting("fsync_seconds", 1)),
    "KvstoreDiskNearlyFull": ("disk", lambda: node_with(used_bytes=86, capacity_bytes=100)),
    "KvstoreDiskFull": ("disk", lambda: node_with(disk_full=True)),
    "KvstoreApplyLag": ("apply_lag", lambda: with_replica(commit=1_002, applied=1)),
    "KvstoreLoopStall": ("stall", lambda: counting("loop_stall_seconds", 6)),
    "KvstoreClockOff": ("clock", lambda: node_with(clock_ms=1_100)),
    "KvstoreTimeOff": ("store_time", lambda: having(statuses={"n2": status(store_time=TIME_OFF)})),
    "KvstoreCertificateExpiring": ("certificate", lambda: Node(ca=14 * DAY - 1).evidence()),
    "KvstoreOverloaded": ("queues_full", lambda: counting("proposals_dropped", 1)),
    "KvstoreHeavyKeyspace": ("overloaded", lambda: evidence(keyspaces=[row("shop", 50, 2)])),
    "KvstoreKeyGroupLarge": ("large_group", lambda: having(led={7: GROUP})),
    "KvstoreSlowRequests": ("slow_requests", lambda: counting("slow_requests", 301)),
    "KvstoreArchiveBehind": ("archive_behind", lambda: having(archives=[ARCHIVE])),
    "KvstoreArchiveShared": ("archive_shared", lambda: having(archives=[{**ARCHIVE, "shared_with": "main"}])),
    "KvstoreArchiveReplaced": ("archive_replaced", lambda: having(archives=[{**ARCHIVE, "replaced_seconds": 0}])),
    "KvstoreStandbyBehind": ("standby_behind", lambda: having(role="standby", standby=STANDBY)),
    "KvstoreSiteClosed": ("site_closed", lambda: having(role="fenced")),
    "KvstoreNodeRestarted": ("node_restarted", lambda: restarted(900)),
}


def alert_names():
    text = (Path(__file__).parents[2] / "deploy/prometheus/alerts.yml").read_text()
    nodes, hosts, _workers = yaml.safe_load(text)["groups"]  # doctor cannot reach workers
    return [rule["alert"] for rule in nodes["rules"] + hosts["rules"]]


@pytest.mark.parametrize("alert", alert_names())
def test_every_alert_has_a_check(alert):
    assert alert in ALERTS, "add a check to kvctl doctor, and the condition that triggers it to ALERTS"
    check, condition = ALERTS[alert]
    assert check in [name for name, level in checks(condition()) if level != REMARK]


@pytest.mark.parametrize(("used", "expected"), [(None, []), (100, []), (101, [("memory", WARNING)])])
def test_memory_beyond_the_budget(used, expected):
    memory = {"budget_bytes": 100, "used_bytes": used, "pools": {}}
    assert checks(having(statuses={"n2": status(memory=memory)})) == expected


@pytest.mark.parametrize(
    ("pool", "used", "shed", "warns"),
    [
        ("leases", 87, 1, True),
        ("open_watches", 50, 1, True),
        ("leases", 87, 0, False),
        ("leases", 10, 1, False),
        ("requests", 87, 1, False),
    ],
)
def test_a_pool_that_stays_full(pool, used, shed, warns):
    memory = {
        "budget_bytes": 9,
        "used_bytes": None,
        "pools": {pool: {"used_bytes": used, "size_bytes": 100, "available_bytes": 100, "shed": shed}},
    }
    assert checks(having(statuses={"n2": status(memory=memory)})) == [("pool_full", WARNING)] * warns
    memory["pools"][pool] |= {"size_bytes": 1_000, "available_bytes": 100}  # other pools hold the rest
    assert checks(having(statuses={"n2": status(memory=memory)})) == [("pool_full", WARNING)] * warns


@pytest.mark.parametrize(
    ("counter", "count", "expected"),
    [
        ("connections_refused", 1, [("connections_refused", WARNING)]),
        ("audit_diverted", 1, [("audit_diverted", WARNING)]),
        ("result_trims", 1, [("result_trims", REMARK)]),
        ("idempotency_refusals", 1, [("idempotency_refusals", WARNING)]),
        ("sessions_expired", 1, [("sessions_expired", WARNING)]),
        ("tls_handshakes_failed", 1, [("handshakes_failed", REMARK)]),
        ("auth_failures", 1, [("auth_failures", REMARK)]),
        ("auth_denials", 1, [("auth_denials", REMARK)]),
        ("stream_requests", {("write", "OVERLOADED"): 1}, [("overload_refusals", REMARK)]),
        ("stream_requests", {("write", "OK"): 1}, []),
        ("loop_stall_seconds", 5, []),
        ("slow_requests", 300, []),
        ("leaderships", 4, []),
    ],
)
def test_counted_refusals(counter, count, expected):
    assert checks(counting(counter, count)) == expected


def test_a_restart_is_reported_once_and_only_while_it_is_recent():
    assert (checks(restarted(1)), checks(restarted(901))) == ([("node_restarted", WARNING)], [])


def test_a_count_ends_with_its_window():
    node = Node()
    node.metrics.proposals_dropped = node.metrics.consistency_rebuilds = 1
    node.wait(290)
    assert dict(checks(node.evidence())).keys() == {"replica_rebuilt", "queues_full"}
    node.wait(20)
    assert dict(checks(node.evidence())).keys() == {"replica_rebuilt"}
    node.wait(3_300)
    assert checks(node.evidence()) == []


@pytest.mark.parametrize(
    ("certificates", "expected"),
    [
        ({"node": float("inf")}, []),
        ({"node": 15 * DAY, "ca": 900 * DAY}, []),
        ({"node": 2 * DAY}, [(WARNING, "the certificate of n2 expires in 2d 0h")]),
        ({"node": 7}, [(BAD, "the certificate of n2 expires in 7s")]),
        ({"node": 90 * DAY, "ca": -61}, [(BAD, "the CA certificate of n2 expired 1m 1s ago")]),
    ],
)
def test_certificates(certificates, expected):
    assert [(one.level, one.what) for one in diagnose(Node(**certificates).evidence())] == expected


def test_the_log_warns_more_often_as_the_expiry_approaches(caplog):
    caplog.set_level(logging.WARNING)
    Node(node=80, ca=900 * DAY).wait(600)
    assert [record.getMessage().partition(";")[0] for record in caplog.records] == [
        *(f"the TLS certificate expires in 0:0{left}" for left in ("1:20", "0:40", "0:20", "0:10")),
        "the TLS certificate expired 0:00:00 ago",
    ]


@pytest.mark.parametrize(
    ("age", "left", "level"),
    [
        (0, None, None),
        (0, 15 * DAY, None),
        (0, DAY, REMARK),
        (90 * DAY, DAY, WARNING),
        (0, 5, WARNING),
        (9, -1, WARNING),
    ],
)
def test_credentials(age, left, level):
    credential = {
        "name": "shop",
        "created_ms": -1_000 * age,
        "expires_ms": left and 1_000 * left,
        "grace_until_ms": None,
    }
    assert checks(having(credentials=[credential])) == ([("credential", level)] if level else [])


@pytest.mark.parametrize(
    ("keyspace", "expected"),
    [
        (row("a", 0, quota_bytes=100, used_bytes=89, rate_limit=5), []),
        (row("a", 0, quota_bytes=100, used_bytes=90), [("quota", WARNING)]),
        (row("a", 0, quota_bytes=100, used_bytes=100), [("quota", BAD)]),
        (row("a", 0, suspended=True), [("suspended", REMARK)]),
        (THROTTLED, [("rate_limited", REMARK)]),
    ],
)
def test_keyspace_limits(keyspace, expected):
    one = having(keyspaces=[keyspace])
    assert checks(one) == expected
    assert ("no problems found;" in click.unstyle(summary(diagnose(one)))) == (not expected)


def test_a_used_up_overdraft_is_named():
    full = row("a", 0, quota_bytes=100, used_bytes=200)
    (plain,), (spent,) = (diagnose(having(keyspaces=[full | one])) for one in ({}, {"overdrafts_used_up": ["runs"]}))
    assert "overdraft" not in plain.why
    assert "the overdraft for runs is used up" in spent.why


def test_skipped_checks_are_named_once_for_each_cause():
    found = diagnose(having(skipped=[Skipped(("clock", "disk"), "too old", node=name) for name in ("n3", "n2")]))
    assert [(one.what, one.why) for one in found] == [("not checked on n2, n3: clock, disk", "too old")]
    assert summary(found) == "incomplete: some checks were skipped"
    assert found[0].level == WARNING


def test_a_dead_node_without_replicas_threatens_no_shard():
    cluster = SampleCluster(nodes=12, shards=1)
    used = {name for route in cluster.routes for name, _, _ in route.replicas}
    cluster.kill(next(name for name in reversed(cluster.names) if name not in used))
    (finding,) = [one for one in diagnose(evidence(cluster)) if one.check == "node_down"]
    assert finding.why == "no known shard has a replica on it any more"

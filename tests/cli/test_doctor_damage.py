"""Tests what kvctl doctor reports about damaged disks and the scrub."""

from dataclasses import replace

import pytest

from kvstore.base.damage import STATE_FILE, Repair
from kvstore.base.damage_text import RECENT_MS, repair_text
from kvstore.cli.diagnosis.check import is_only_damaged
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING
from kvstore.server.api.dashboard.standing import Trouble
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.doctor import checks, damage, evidence, meta_on
from tests.cli.sample_documents import disk, replica, status
from tests.server.api.sample_cluster import SampleCluster


def seen(*, nodes=3, down=(), at_ms=1_000, **disks):
    """Return the evidence available to `kvctl top`, which lacks the nodes' statuses."""
    cluster = SampleCluster(nodes=nodes, shards=2)
    cluster.disks = disks
    for name in down:
        cluster.kill(name)
    return evidence(cluster, at_ms=at_ms)


def only(check, found):
    (finding,) = [one for one in diagnose(found) if one.check == check]
    return finding


@pytest.mark.parametrize("repair", Repair)
def test_each_repair_is_named_with_its_node_file_and_shard(repair):
    found = seen(n2=disk(damage(repair.value)))
    expected = ("damage_repaired", WARNING) if repair.is_done else ("damage", BAD)
    assert checks(found) == [expected]
    assert repair_text(repair) != repair
    assert all(part in diagnose(found)[0].what for part in ("n2", STATE_FILE, "shard 2", f"({repair})"))


def test_only_repaired_damage_is_forgotten():
    found = seen(at_ms=20 + RECENT_MS, n1=disk(damage("rebuilt")), n2=disk(damage("waiting")))
    assert checks(found) == [("damage", BAD)]


def test_many_shards_make_one_finding():
    found = seen(n2=disk(*(damage("rebuilding", shard) for shard in range(10, 40))))
    assert "30 shards (10, 11, 12, 13, 14, 15, ...)" in only("damage", found).what


def test_repeated_repairs_are_counted():
    found = seen(n2=disk(*(damage("rebuilt", found_ms=at_ms) for at_ms in range(15))))
    assert "shard 2, 15 times" in only("damage_repaired", found).what


def test_the_only_copy_is_restored_and_never_removed():
    found = seen(nodes=1)
    stopped = {"id": 2, "problem": "damaged data on disk", "role": "failed"}
    found.statuses = {"n1": status(replica(**stopped), disk=disk(damage("no_copy", detail="a\x1b[2J\nb")))}
    found.observed.shards[0] = replace(found.observed.shards[0], trouble=Trouble.LEADERLESS)
    assert [check for check, level in checks(found) if level == BAD] == ["damage"]
    finding = only("damage", found)
    assert any(step.startswith("kvctl restore BACKUP --only default --as") for step in finding.next)
    assert finding.next[1].startswith("kvctl backup NEW") and "restart n1" in finding.next[2]
    assert finding.why.endswith(r"a\x1b[2J\nb")


@pytest.mark.parametrize(("file", "command"), [("state/data.mdb", "kvctl put"), ("log/data.mdb", "kvctl recover")])
def test_a_write_heals_a_key_but_not_a_log(file, command):
    finding = only("damage", seen(nodes=1, n1=disk(damage("no_copy") | {"file": file})))
    assert finding.next[3].startswith(command)


def test_a_shard_that_is_damaged_everywhere_is_not_promised_a_repair():
    found = seen(**{name: disk(damage("waiting")) for name in ("n1", "n2", "n3")})
    steps = [one.next for one in diagnose(found) if one.check == "damage"]
    assert len(steps) == 3
    assert all("all replicas of shard 2 are damaged" in one[0] and one[1].startswith("kvctl backup") for one in steps)


def test_two_damaged_replicas_stop_their_shard():
    found = seen(n1=disk(damage("waiting")), n2=disk(damage("waiting"), damage("waiting", 3)))
    assert checks(found) == [("damaged_quorum", BAD), ("damage", BAD), ("damage", BAD)]
    finding = only("damaged_quorum", found)
    assert finding.what == "shard 2 can't be read or written: damaged on n1, n2"
    assert "restart n1, n2" in finding.next[0] and "docs/runbooks/lost-majority.md" in finding.next[-1]
    found.statuses = {"n3": status(replica(role="leader"))}  # so both are about to be rebuilt
    assert "damaged_quorum" not in dict(checks(found))
    waiting = disk(damage("waiting", detail=""))
    found.statuses |= {name: status(replica(problem="damaged data on disk"), disk=waiting) for name in ("n1", "n2")}
    assert "damaged_quorum" in dict(checks(found))  # an idle leader has not noticed yet
    found.statuses["n1"]["shards"][0]["witness"] = True
    assert "damaged_quorum" not in dict(checks(found))


def test_a_node_that_is_down_is_started_before_any_recovery():
    finding = only("damaged_quorum", seen(down=["n3"], n1=disk(damage("waiting"))))
    assert finding.next[0].startswith("first start n3 again")


def test_a_shard_that_was_split_off_a_witness_lacks_its_vote():
    found = seen(down=["n3"], n1=disk(damage("waiting")))
    witness = replica(problem="damaged data on disk", witness=True, commit=999_999)
    found.statuses = {
        "n1": status(witness, replica(3, applied=0), disk=disk(damage("waiting", detail=""))),
        "n2": status(replica(2, role="leader"), replica(3, role="leader")),
    }
    assert only("damaged_quorum", found).what == "shard 3 can't be read or written: damaged on n1, and down on n3"
    assert "apply_lag" not in dict(checks(found))


def test_the_meta_group_can_stop_too():
    found = seen(n1=disk(damage("waiting", 1)))
    found.meta = meta_on("n1", "n2", "n3")
    found.statuses = {name: status(replica(1, leader=None, damaged=name == "n2")) for name in ("n1", "n2", "n3")}
    found.statuses["n1"]["disk"] = disk(damage("waiting", 1, detail=""))
    assert only("damaged_quorum", found).what == "shard 1 can't be read or written: damaged on n1, n2"
    assert "no_leader" not in dict(checks(found))


@pytest.mark.parametrize(
    ("scrub", "expected"),
    [
        ({"finished_ms": 0}, []),
        ({"age_seconds": 172_801}, [("scrub_overdue", WARNING)]),
        ({"age_seconds": 10**7, "interval_seconds": 0, "age_limit_seconds": 0}, [("scrub_off", REMARK)]),
        ({"protected": False}, [("unprotected", REMARK)]),
    ],
)
def test_the_scrub(scrub, expected):
    assert checks(seen(n2=disk(**scrub))) == expected


@pytest.mark.slow
def test_the_command_reports_another_nodes_damage():
    async def record(cluster):
        cluster.nodes["n3"].multiraft.environment.disk_health.add(STATE_FILE, 2, "key \x1b[31m", Repair.REBUILT)

    with three_nodes() as cluster:
        on_loop(cluster, record)
        output = Kvctl(endpoints_of(cluster))("doctor", exit_code=1).stdout
    assert "damage on the disk of n3 was repaired: state/data.mdb, shard 2: the replica was rebuilt" in output
    assert r"key \x1b[31m" in output


@pytest.mark.slow
def test_status_is_not_healthy_until_the_repair():
    """A rolling upgrade waits for it before it stops the next node."""

    async def find(cluster):
        cluster.nodes["n3"].multiraft.environment.disk_health.add(STATE_FILE, 2, "a record", Repair.WAITING)

    async def repair(cluster):
        health = cluster.nodes["n3"].multiraft.environment.disk_health
        health.advance(health.findings[0], Repair.REBUILT)

    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        on_loop(cluster, find)
        assert ctl.json("status")["healthy"] is False
        assert "awaiting a repair: n3" in ctl("status").stderr
        eventually(lambda: "n3 is unhealthy" in ctl("status").stderr)  # its health record is renewed every second
        on_loop(cluster, repair)
        eventually(lambda: ctl.json("status")["healthy"] is True)


@pytest.mark.parametrize(("hashes", "damaged"), [([None, None, "a"], True), ([None, "a", "b"], False), ("abc", False)])
def test_damaged_records_are_told_apart_from_replicas_that_differ(hashes, damaged):
    replicas = [{"hash": one, "corrupt": one is None, "forked": False} for one in hashes]
    assert is_only_damaged({"replicas": replicas, "majority_hash": None}) is damaged


def test_files_of_another_history_are_named_until_they_are_gone():
    found = seen()
    found.statuses = {"n2": status(disk={**disk(), "diverged": ["lost-1-diverged-ab"]})}
    finding = only("diverged", found)
    assert finding.level == WARNING and "n2" in finding.what and "lost-1-diverged-ab" in finding.what
    found.statuses["n2"]["disk"]["diverged"] = []
    assert "diverged" not in dict(checks(found))

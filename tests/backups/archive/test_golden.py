"""Archives of formats 1, 2 and 5, written by followers from real nodes. Every later version must read them."""

import shutil
from pathlib import Path

import pytest

from kvstore.backups.archive import cuts, greetings, merge
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.backup.store import DirectoryStore
from kvstore.testing import ThreadedCluster
from tests.backups.archive.samples import GOLDEN
from tests.cli.conftest import Kvctl

GOLDEN_2 = Path(__file__).parent / "golden-2"  # of a restored cluster whose clock was a day ahead, and then corrected
GOLDEN_5 = Path(__file__).parent / "golden-5"  # of two sites, after a planned switch
SUCCESSOR = "0bfec4f6d5bc"
DEFAULT = "577ab1bdf0aa9dda"
OFFLINE = Kvctl("127.0.0.1:1")


@pytest.mark.parametrize(
    ("number", "expected", "leases"),
    [
        (1, {b"a": (b"1", ""), b"t": (b"1", "ttl"), b"z": (b"1", "")}, []),
        (2, {b"l": (b"1", "lease"), b"t": (b"1", "ttl"), b"z": (b"1", "")}, [3_600_000]),
        (3, {b"l": (b"1", "lease"), b"t": (b"1", ""), b"z": (b"2", "ttl")}, [3_600_000]),
    ],
)
def test_its_cuts(number, expected, leases):
    archive = Archive(DirectoryStore(GOLDEN))
    unmerged = [archive.cut(DEFAULT, one) for one in range(1, number + 1)]
    for chain in (archive.resolve("default", unmerged[-1].time_ms), unmerged):
        rows = merge.records(archive, chain)
        found = {row.key: (row.record.value, "ttl" if row.ttl_ms else "lease" if row.lease else "") for row in rows}
        assert (found, [grant.ttl_ms for grant in merge.leases(archive, chain)]) == (expected, leases)


@pytest.mark.parametrize(("folder", "count"), [(GOLDEN, 10), (GOLDEN_2, 12), (GOLDEN_5, 10)], ids=["1", "2", "5"])
def test_manifests_are_still_written_the_same_way(folder, count):
    kinds = {"cluster": cuts.ClusterManifest, "idle": cuts.IdleRecord}
    paths = list(folder.rglob("*.json"))
    assert len(paths) == count
    for path in paths:
        document = cuts.decode(path.read_bytes(), kinds.get(path.parent.name, cuts.Cut), path.name)
        assert cuts.encode(cuts.sealed(document)) == path.read_bytes()


def test_its_listing():
    default, gone, k8s = OFFLINE.json("archive", "list", str(GOLDEN))["keyspaces"]
    assert default["ranges"] == [{"from": "2026-12-26T08:42:30.329Z", "to": "2026-12-26T08:42:32.417Z", "cuts": 3}]
    assert (gone["name"], gone["ended"]) == ("gone", "the keyspace was deleted")
    assert k8s["gaps"] == [
        {"from": "2026-12-26T08:42:30.676Z", "to": "2026-12-26T08:42:31.172Z", "reason": "history was lost"}
    ]


@pytest.mark.parametrize("lost", ["5e44b419a5abe143/000000000001", f"{DEFAULT}/000000000003"])
def test_a_listing_shows_the_rest_and_reports_damage(tmp_path, lost):
    copy = shutil.copytree(GOLDEN, tmp_path / "archive")
    (copy / f"cuts/{lost}.json").unlink()
    result = OFFLINE("archive", "list", str(copy), exit_code=1)
    assert "k8s" in result.stdout
    assert f"{lost}.json is missing" in result.stderr


@pytest.mark.slow
def test_it_is_verified_and_restored(tmp_path):
    copy = str(shutil.copytree(GOLDEN, tmp_path / "archive"))
    OFFLINE("archive", "verify", copy)
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("restore", copy, "--keep-expired")
        assert [item.key for item in cluster.sync_client().scan()] == [b"l", b"t", b"z"]
        assert ctl.json("get", "pod", "--keyspace", "k8s")["value"] == "2"
        rows = [(row["name"], row["kind"], row["quota_bytes"]) for row in ctl.json("keyspaces")]
        assert rows == [("default", "standard", 0), ("k8s", "etcd", 1 << 30)]


def test_the_histories_of_format_2(tmp_path):
    copy = str(shutil.copytree(GOLDEN_2, tmp_path / "archive"))
    assert OFFLINE.json("archive", "verify", copy)["cuts"] == 4
    histories = OFFLINE.json("archive", "list", copy)["histories"]
    assert {one["id"]: one["successor"] for one in histories} == {"main": SUCCESSOR, SUCCESSOR: None}
    assert f"main (continued in {SUCCESSOR})" in OFFLINE.error("restore", copy, exit_code=1)
    newest = Archive(DirectoryStore(GOLDEN_2)).cluster_at()
    assert (len(newest.clusters), round((newest.pause[1] - newest.pause[0]) / 3_600_000)) == (2, 24)


@pytest.mark.slow
def test_each_time_of_format_2_is_restored(tmp_path):
    copy = str(shutil.copytree(GOLDEN_2, tmp_path / "archive"))
    choices = {
        "first cluster": ("main", "--at", "2026-12-28T03:57:04.372Z"),
        "second cluster": ("main", "--at", "2026-12-28T03:58:07Z"),
        "clock ahead": ("main",),
        "clock corrected": (SUCCESSOR,),
    }
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        for number, (value, choice) in enumerate(choices.items()):
            printed = ctl("restore", copy, "--as", f"copy{number}", "--history", *choice).stderr
            assert ctl.json("get", "k", "--keyspace", f"copy{number}")["value"] == value
            assert (f"newer cuts are in history {SUCCESSOR}" in printed) == (choice[0] == "main")


def test_the_periods_and_the_greeting_of_format_5(tmp_path):
    copy = str(shutil.copytree(GOLDEN_5, tmp_path / "archive"))
    OFFLINE("archive", "verify", copy)
    archive = Archive(DirectoryStore(GOLDEN_5))
    listed = OFFLINE.json("archive", "list", copy)["keyspaces"]
    first, second = (archive.cut(row["series"], 1).keyspace for row in listed)
    assert [(one.period, one.series) for one in (first, second)] == [
        (0, "97988e4750d3ec3a"),
        (1799477083890, "2addadd451c23d9c"),
    ]
    (path,) = GOLDEN_5.glob("idle/*.json")
    answered = cuts.decode(path.read_bytes(), cuts.IdleRecord, path.name).standbys
    assert answered == greetings.addressed_to(archive.store, second.cluster)
    assert [name.startswith(greetings.prefix_of(first.cluster)) for name in answered] == [True]


@pytest.mark.slow
def test_each_period_of_format_5_is_restored(tmp_path):
    copy = str(shutil.copytree(GOLDEN_5, tmp_path / "archive"))
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("restore", copy, "--as", "first", "--at", "2027-01-09T06:44:40Z")
        ctl("restore", copy, "--as", "second")
        first, second = (
            {item.key: item.value for item in cluster.sync_client(keyspace=name).scan()} for name in ("first", "second")
        )
        assert (first, second) == ({b"gone": b"1", b"k": b"first period"}, {b"k": b"second period"})

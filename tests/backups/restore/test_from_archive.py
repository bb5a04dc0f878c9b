"""`kvctl restore` and `kvctl archive verify` on handmade archives."""

import json
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.backup_format.frames import LeaseGrant
from kvstore.backups.archive import cuts, retention
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.series_writer import REPLACED
from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.manifest import KeyspaceSettings
from kvstore.backups.backup.store import DirectoryStore, EncryptedStore
from kvstore.backups.restore import archive_source as restore_archive
from kvstore.backups.restore import run as restore
from kvstore.base.policy_document import PolicyDocument, TenantEntry
from kvstore.base.times import format_ms
from kvstore.cli.backups import archive_verify
from kvstore.remote.failure import CommandFailed
from kvstore.storage.protocol import Record
from kvstore.testing.local_cluster import ThreadedCluster
from tests.backups.archive import samples
from tests.backups.archive.handmade import STEP_MS, Handmade
from tests.backups.archive.samples import HOUR_MS, NAMES, at
from tests.backups.backup.pieces import NOW_MS, SOME_DATA, write_backup
from tests.cli.conftest import Kvctl

cluster = samples.cluster
ctl = samples.ctl
made = samples.made
offline = samples.offline


def hours_left(ctl, keyspace):
    rows = map(json.loads, ctl("export", "-", "--keyspace", keyspace).stdout.splitlines())
    return {row["key"]: (row["value"], round(row.get("ttl_ms", 0) / HOUR_MS)) for row in rows if "key" in row}


@pytest.mark.medium
def test_a_time_selects_the_last_cut_with_its_ttls_and_leases(ctl, made):
    shop, lease = made.keyspace(), LeaseGrant(7, 2 * HOUR_MS, "me")
    shop.add({b"gone": b"1", b"timed": (b"1", 9 * HOUR_MS, 0)})
    shop.add({b"gone": None, b"held": (b"2", 0, 7)}, leases=[lease], elapsed_ms=4 * HOUR_MS)
    shop.add({b"held": None, b"timed": b"3"})
    answer = ctl.json("restore", "arc", "--at", at(2.9), "--as", "then", "--keep-expired")
    assert answer["cuts"] == {"then": {"time": at(2), "number": 2, "keyspace": "shop"}}
    assert (answer["records"], answer["expiring"]) == (2, 2)
    assert hours_left(ctl, "then") == {"held": ("2", 2), "timed": ("1", 5)}
    assert ctl.json("put", "k", "v", "--keyspace", "then")["revision"] > answer["revisions"]["then"] > 10**12
    ctl("lease", "revoke", "7", "--keyspace", "then")
    ctl("get", "held", "--keyspace", "then", exit_code=3)
    assert f"keyspace newest: the cut of {at(3)}" in ctl("restore", "arc", "--as", "newest").stdout
    assert hours_left(ctl, "newest") == {"timed": ("3", 0)}


def test_a_whole_restore_has_the_keyspaces_limits_and_settings_of_its_time(ctl, made):
    tenants = (TenantEntry("dropped", quota_bytes=12_345), TenantEntry("later", quota_bytes=1))
    made.set_cluster(NOW_MS + 1, policy=PolicyDocument((), tenants), settings={"rebalance": False})
    made.set_cluster(NOW_MS + 2 * STEP_MS)
    dropped, later = made.keyspace("dropped", 1), made.keyspace("later", 2)
    dropped.add({b"k": b"dropped"})
    dropped.add(kind="end", reason="deleted")
    later.add({b"k": b"later"}, time_ms=NOW_MS + 3 * STEP_MS)
    made.keyspace("k8s", 3, settings=KeyspaceSettings(kind="etcd")).add({b"k": b"etcd"})
    assert list(ctl.json("restore", "arc", "--at", at(1.5), "--allow-stale")["cuts"]) == ["dropped", "k8s"]
    rows = {row["name"]: row for row in ctl.json("keyspaces")}
    assert (rows["dropped"]["quota_bytes"], rows["k8s"]["kind"], "later" in rows) == (12_345, "etcd", False)
    assert {row["name"]: row["value"] for row in ctl.json("settings")}["rebalance"] is False
    assert list(ctl.json("restore", "arc")["cuts"]) == ["k8s", "later"]
    assert [ctl("get", "k", "--keyspace", name).stdout.strip() for name in ("k8s", "later")] == ["etcd", "later"]


def interrupted(ctl, monkeypatch, *arguments):
    """Fail after the records were sent."""
    write = restore.KeyspaceRestore.write

    async def failing(self, *arguments):
        await write(self, *arguments)
        raise CommandFailed("TIMEOUT", "no answer", hint=restore.RESUME_HINT)

    with monkeypatch.context() as patch:
        patch.setattr(restore.KeyspaceRestore, "write", failing)
        return ctl(*arguments, exit_code=1).stderr


@pytest.mark.parametrize("change", [{b"a": None}, {b"a": b"2"}])
def test_a_rerun_refuses_another_cut_and_resumes_the_printed_one(ctl, made, monkeypatch, change):
    shop, name = made.keyspace(), next(NAMES)
    shop.add({b"a": b"1"})
    shop.add({b"b": b"1"})
    assert f"again with --at {at(2)}" in interrupted(ctl, monkeypatch, "restore", "arc", "--as", name)
    shop.merge()
    shop.add(change)
    assert "pass the --at that it printed" in ctl.error("restore", "arc", "--as", name, exit_code=1)
    assert "resuming" in ctl("restore", "arc", "--as", name, "--at", at(2)).stderr
    assert hours_left(ctl, name) == {"a": ("1", 0), "b": ("1", 0)}


def test_a_rerun_with_a_newer_cut_keeps_no_ttl_of_the_older(ctl, made, monkeypatch):
    shop, record = made.keyspace(), Record(b"v", 1, 1, 1)
    shop.add({b"kept": (record, HOUR_MS, 0), b"longer": (record, HOUR_MS, 0), b"timed": record})
    interrupted(ctl, monkeypatch, "restore", "arc", "--as", "retimed", "--keep-expired")
    shop.add({b"kept": record, b"longer": (record, 9 * HOUR_MS, 0), b"timed": (record, 2 * HOUR_MS, 0)})
    ctl("restore", "arc", "--as", "retimed", "--keep-expired")
    assert hours_left(ctl, "retimed") == {"kept": ("v", 0), "longer": ("v", 9), "timed": ("v", 2)}


def test_the_next_version_of_a_leased_key_is_not_taken_for_its_attachment(ctl, made, monkeypatch):
    shop = made.keyspace()
    shop.add({b"k": (b"v", 0, 7)}, leases=[LeaseGrant(7, HOUR_MS, "")])
    shop.add({b"k": b"v"})
    interrupted(ctl, monkeypatch, "restore", "arc", "--as", "detached")
    assert "not empty" in ctl.error("restore", "arc", "--as", "detached", "--at", at(1), exit_code=1)


def test_a_finished_restore_is_recognized_after_its_cut_became_a_base(ctl, made):
    shop = made.keyspace()
    shop.add({b"a": b"1"})
    shop.add({b"b": b"1"})
    first = ctl.json("restore", "arc", "--as", "twice")
    shop.merge()
    assert ctl.json("restore", "arc", "--as", "twice")["revisions"] == first["revisions"]


@pytest.mark.parametrize("only", [(), ("--only", "shop")])
@pytest.mark.parametrize(("step", "words", "nearest"), [(0.5, "before", [1]), (5, "gap", [2, 9]), (99, "up to", [9])])
def test_a_time_that_is_not_restorable_names_the_nearest(offline, made, only, step, words, nearest):
    shop = made.keyspace()
    shop.add()
    shop.add()
    shop.add(kind="base", time_ms=NOW_MS + 9 * STEP_MS, gap_from_ms=NOW_MS + 2 * STEP_MS, reason="history was lost")
    error = json.loads(offline.error("restore", "arc", "--at", at(step), *only, "-o", "json", exit_code=1))
    assert words in error["message"]
    assert error["nearest"] == list(map(at, nearest))
    assert " or ".join(error["nearest"]) in error["hint"]


def test_damage_stops_a_restore_before_any_request_but_spares_other_keyspaces(ctl, offline, made):
    first, second = made.keyspace("a", 1), made.keyspace("b", 2)
    for series in (first, second):
        series.add({b"k": b"1"})
        series.add({b"k": b"2"})
    assert "is valid: 4 cuts of 2 keyspaces" in offline("archive", "verify", "arc").stdout
    for name in (second.cuts[0].pieces[0].file, second.cuts[1].pieces[0].file, cuts.cut_name(second.info.series, 2)):
        path = Path("arc", name)
        intact = path.read_bytes()
        path.write_bytes(intact[:-1])
        assert f"DAMAGED: {name}" in offline.error("restore", "arc", exit_code=1)
        assert f"DAMAGED: {name}" in offline.error("restore", "arc", "--only", "b", exit_code=1)
        assert name in json.loads(offline("archive", "verify", "arc", "-o", "json", exit_code=1).stdout)["problems"][0]
        assert ctl.json("restore", "arc", "--only", "a", "--as", next(NAMES))["records"] == 1
        path.write_bytes(intact)


@pytest.mark.parametrize("manifests", [1, 2])
def test_a_damaged_cluster_manifest_stops_only_a_whole_restore(ctl, offline, made, manifests):
    made.keyspace("a", 1).add({b"k": b"1"})
    if manifests == 2:
        made.set_cluster(NOW_MS + 1, settings={"rebalance": False})
    name = cuts.cut_name(cuts.CLUSTER, manifests)
    Path("arc", name).write_bytes(b"{")
    error = offline.error("restore", "arc", exit_code=1)
    assert f"DAMAGED: {name}" in error and "--only restores the data" in error
    assert name in offline("archive", "verify", "arc", "-o", "json", exit_code=1).stdout
    assert name in offline("archive", "list", "arc", exit_code=1).stderr
    for choice in (), ("--at", at(1)):
        assert ctl.json("restore", "arc", "--only", "a", "--as", next(NAMES), *choice)["records"] == 1


@pytest.mark.parametrize(("lost", "choice"), [([1], ("--at", at(1))), ([2, 3], ()), ([1, 2, 3], ())])
def test_missing_manifests_do_not_silently_drop_a_keyspace_or_its_newest_cuts(offline, made, lost, choice):
    made.keyspace("a", 1).add()
    damaged = made.keyspace("b", 2)
    for _ in range(3):
        damaged.add()
    for number in lost:
        made.store.delete(cuts.cut_name(damaged.info.series, number))
    assert ".json is missing" in offline.error("restore", "arc", *choice, exit_code=1)


def test_an_encrypted_archive_needs_its_key(ctl, offline, made):
    for name in ("right", "wrong"):
        Path(name).write_text((name.encode() * 7)[:32].hex())
    Handmade(EncryptedStore(DirectoryStore(Path("secret")), Keys.load("right"))).keyspace().add({b"k": b"v"})
    for command in (("restore", "secret"), ("archive", "verify", "secret")):
        assert "KEY_MISSING" in offline.error(*command, exit_code=1)
        assert "WRONG_KEY" in offline.error(*command, "--encryption-key-file", "wrong", exit_code=1)
    assert ctl.json("restore", "secret", "--as", "opened", "--encryption-key-file", "right")["records"] == 1


def test_wrong_arguments(offline, made):
    assert "no cut" in offline.error("restore", "arc", exit_code=1)
    made.keyspace("a", 1).add()
    made.keyspace("b", 2).add()
    Path("plain").mkdir()
    write_backup(Path("plain"), SOME_DATA, ())
    assert "it holds a, b" in offline.error("restore", "arc", "--only", "c", exit_code=3)
    assert "exactly one keyspace" in offline("restore", "arc", "--as", "c", exit_code=2).stderr
    assert "no zone" in offline("restore", "arc", "--at", "2026-01-01T00:00", exit_code=2).stderr
    assert "--at needs an archive" in offline("restore", "plain", "--at", "1m ago", exit_code=2).stderr
    assert "neither a directory" in offline.error("restore", "unknown://x", exit_code=1)
    for path in ("plain", "missing"):
        assert "no archive" in offline.error("archive", "verify", path, exit_code=3)


def test_damage_names_the_newest_intact_time(offline, made):
    shop = made.keyspace()
    for number in range(4):
        shop.add({b"k": b"%d" % number})
    name = shop.cuts[2].pieces[0].file
    Path("arc", name).write_bytes(b"damaged")
    error = json.loads(offline.error("restore", "arc", "-o", "json", exit_code=1))
    assert (name in error["message"], error["newest_intact"]) == (True, at(2))
    assert "not checked: the contents" in offline("archive", "list", "arc").stderr
    for options in (("--check",), ()):
        (listed,) = json.loads(offline("archive", "list", "arc", *options, "-o", "json", exit_code=1).stdout)[
            "keyspaces"
        ]
        assert (listed["ranges"][0]["to"], name in listed["gaps"][0]["reason"]) == (at(2), True)
        made.store.delete(name)


@pytest.mark.medium
def test_a_keyspace_without_a_cut_fails_the_restore_of_the_others(made):
    made.keyspace("a", 1).add({b"k": b"1"})
    made.set_cluster(NOW_MS + 1, format=cuts.LINEAGE_FORMAT, keyspaces={"0" * 16: "huge"})
    with ThreadedCluster(1) as empty:
        result = Kvctl(empty.endpoints[0])("restore", "arc", exit_code=1)
        assert "restored 1 key" in result.stdout
        assert "never completed: huge" in result.stderr
        assert "has no cut of huge" in Kvctl(empty.endpoints[0]).error("archive", "verify", "arc", exit_code=1)


@pytest.mark.parametrize("moment", ["waiting", "reading"])
def test_a_first_cut_that_arrives_during_a_verification_counts_only_if_it_is_read(made, offline, monkeypatch, moment):
    late = made.keyspace("late", 1)
    made.set_cluster(NOW_MS + 1, format=cuts.LINEAGE_FORMAT, keyspaces={late.info.series: "late"})
    verify_histories = archive_verify.verify_histories

    async def sleep(_seconds):
        if moment == "waiting":
            late.add({b"k": b"1"})

    def verify_then_add(*arguments):
        report = verify_histories(*arguments)
        if moment == "reading":
            late.add({b"k": b"1"})
        return report

    monkeypatch.setattr(archive_verify, "asyncio", Mock(sleep=sleep))
    monkeypatch.setattr(archive_verify, "verify_histories", verify_then_add)
    if moment == "waiting":
        assert "is valid: 1 cut of 1 keyspace" in offline("archive", "verify", "arc").stdout
    else:
        assert "has no cut of late" in offline.error("archive", "verify", "arc", exit_code=1)


def test_a_keyspace_whose_cuts_end_before_those_of_others_is_named(ctl, made):
    stale, current = next(NAMES), next(NAMES)
    made.keyspace(stale, 1).add({b"k": b"1"})
    made.keyspace(current, 2).add({b"k": b"1"}, time_ms=NOW_MS + HOUR_MS)
    warnings = [line for line in ctl("restore", "arc").stderr.splitlines() if "archived only until" in line]
    assert [f"{stale!r} was archived only until {at(1)}" in line for line in warnings] == [True]


def test_the_printed_way_to_resume_works_with_a_keyspace_whose_cuts_end_early(ctl, made, monkeypatch):
    names = next(NAMES), next(NAMES)
    made.keyspace(names[0], 1).add({b"k": b"1"})
    made.keyspace(names[1], 2).add({b"k": b"1"}, time_ms=NOW_MS + HOUR_MS)
    printed = interrupted(ctl, monkeypatch, "restore", "arc")
    assert ("again with the same options" in printed, "with --at" in printed) == (True, False)
    assert ctl.json("restore", "arc")["records"] == 2


@pytest.mark.parametrize("same_name", [True, False])
@pytest.mark.parametrize(("revision", "outcome"), [(0, "REFUSED"), (9, "warning"), (10**13, "took over")])
def test_a_replacement_that_release_0_4_archived_does_not_hide_the_lost_cluster(
    ctl, made, same_name, revision, outcome
):
    lost = made.keyspace(next(NAMES), 1)
    lost.add({b"k": b"1"}, revision=5)
    lost.add(kind="end", reason="the cluster was recovered or replaced", gap_from_ms=NOW_MS + STEP_MS)
    made.cluster = "f" * 32
    made.set_cluster(NOW_MS + 2 * STEP_MS)
    made.keyspace(lost.info.name if same_name else next(NAMES), 1).add(revision=revision, time_ms=NOW_MS + 3 * STEP_MS)
    printed = ctl("restore", "arc", exit_code=1 if outcome == "REFUSED" else 0).stderr
    assert f"--at {at(1)} restores that cluster" in printed
    assert outcome in printed
    if outcome == "REFUSED":
        assert f"--at {at(3)} its replacement" in printed
        assert ctl.json("restore", "arc", "--at", at(3), "--as", next(NAMES))["records"] == 0
        assert ctl.json("restore", "arc", "--at", at(1))["records"] == 1


def test_limits_that_a_later_follower_left_out_fail_the_restore(ctl, made):
    name = next(NAMES)
    made.keyspace(name, 1).add({b"k": b"1"})
    made.set_cluster(NOW_MS + STEP_MS, policy=PolicyDocument((), (TenantEntry(name, quota_bytes=12_345),)))
    made.set_cluster(NOW_MS + STEP_MS + 1, only=(name,))
    result = ctl("restore", "arc", exit_code=1)
    assert ("restored 1 key" in result.stdout, f"has them as of --at {at(1)}" in result.stderr) == (True, True)
    ctl("restore", "arc", "--no-limits")


@pytest.mark.parametrize("moment", ["verifying", "writing"])
def test_a_cut_that_is_pruned_during_its_restore_is_not_called_damaged(ctl, made, monkeypatch, moment):
    shop = made.keyspace(next(NAMES))
    shop.add({b"k": b"1"})
    shop.add({b"k": b"2"}, kind="base")
    owner, name = (restore_archive, "_verified") if moment == "verifying" else (restore.RestoreRun, "write")
    original = getattr(owner, name)

    def after_pruning(*arguments, **named):
        assert retention.prune(Archive(made.store), NOW_MS + HOUR_MS).cuts == 1
        return original(*arguments, **named)

    monkeypatch.setattr(owner, name, after_pruning)
    assert "was pruned during the restore" in ctl("restore", "arc", "--at", at(1), exit_code=1).stderr


@pytest.mark.parametrize("choice", [(), ("--at", at(3), "--allow-stale")])
def test_a_keyspace_that_a_later_follower_left_out_is_named_at_once(ctl, made, choice):
    dropped, kept = next(NAMES), next(NAMES)
    made.keyspace(dropped, 1).add({b"k": b"1"})
    made.set_cluster(NOW_MS + 2 * STEP_MS, only=(kept,))
    made.keyspace(kept, 2).add({b"k": b"1"}, time_ms=NOW_MS + 3 * STEP_MS)
    assert f"{dropped!r} was archived only until {at(1)}" in ctl("restore", "arc", *choice).stderr


def test_the_listed_ranges_of_a_recreated_keyspace_do_not_overlap(offline, made):
    old = made.keyspace("shop", 1)
    old.add({b"k": b"1"})
    old.add(kind="end", reason=retention.DELETED, time_ms=NOW_MS + 3 * STEP_MS)
    made.keyspace("shop", 2).add({b"k": b"2"}, time_ms=NOW_MS + 2 * STEP_MS)
    first, second = (one["ranges"][0] for one in offline.json("archive", "list", "arc")["keyspaces"])
    assert (first["to"], second["from"]) == (format_ms(NOW_MS + 2 * STEP_MS - 1), at(2))


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["resumed", "accepted"])
def test_a_copy_of_an_unfinished_restore_is_not_taken_for_the_whole(made, monkeypatch, ending):
    made.keyspace("shop").add({b"k": b"1"})
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])

        def findings():
            answer = json.loads(ctl("doctor", "-o", "json", exit_code=None).stdout)
            return [one["what"] for one in answer if one["check"] == "restore_unfinished"]

        interrupted(ctl, monkeypatch, "restore", "arc")
        assert findings() == ["a restore or etcd import into keyspace shop has not finished"]
        assert "restoring" in ctl("keyspaces").stdout
        for command in (("backup", "partial"), ("backup", "verify", "partial"), ("archive", "cut", "later")):
            assert "keys may be missing: shop" in ctl(*command).stderr, command
        assert "unfinished restore" in ctl("archive", "list", "later").stdout
        for place in ("partial", "later"):
            assert "INCOMPLETE" in ctl("restore", place, "--only", "shop", "--as", place, exit_code=1).stderr
            assert f"a restore or etcd import into keyspace {place} has not finished" in findings()
            ctl("keyspaces", "end-restore", place)
            assert ctl.json("get", "k", "--keyspace", place)["value"] == "1"
            ctl("restore", place, "--only", "default", "--as", f"other-{place}")

        ctl(*(("restore", "arc") if ending == "resumed" else ("keyspaces", "end-restore", "shop")))
        assert (findings(), ctl.json("backup", "whole")["restoring"]) == ([], [])
        ctl("archive", "cut", "later")
        ctl("restore", "later", "--only", "shop", "--as", "whole")


@pytest.mark.parametrize("step", [1, 1.5, 2, 2.2, 5])
def test_a_time_after_the_last_cut_says_where_the_archive_ends(ctl, made, step):
    shop = made.keyspace(next(NAMES))
    shop.add({b"k": b"1"})
    shop.add({b"k": b"2"})
    command, ends = ("restore", "arc", "--at", at(step)), f"archived only until {at(2)}"
    if step > 2:
        assert ends in ctl.error(*command, exit_code=1)
        assert shop.info.name not in ctl("keyspaces").stdout
    printed = ctl(*command, *["--allow-stale"] * (step > 2)).stderr
    assert (ends in printed, f"resume with --at {at(step)} --allow-stale" in printed) == (step > 2, step > 2)


@pytest.mark.parametrize("former", ["ended", "open", "deleted"])
def test_the_former_site_has_the_newest_cut_until_the_new_one_has_a_base(ctl, made, former):
    shop = made.keyspace(name := next(NAMES), 1)
    shop.add({b"k": b"former"})
    if former != "open":
        shop.add(kind="end", reason=REPLACED if former == "ended" else retention.DELETED, gap_from_ms=NOW_MS + STEP_MS)
    earlier, made.cluster = (made.cluster,), "f" * 32
    other = made.keyspace(next(NAMES), 2)
    listed = {made.keyspace(name, 1).info.series: name, other.info.series: other.info.name}
    made.set_cluster(NOW_MS + 2 * STEP_MS, format=cuts.LINEAGE_FORMAT, earlier=earlier, keyspaces=listed)
    other.add(time_ms=NOW_MS + 3 * STEP_MS)
    if former == "deleted":
        assert f"never completed: {name}" in ctl("restore", "arc", exit_code=1).stderr
    else:
        assert ctl.json("restore", "arc")["cuts"][name]["time"] == at(1)
        assert ctl.json("get", "k", "--keyspace", name)["value"] == "former"


def test_the_whole_age_of_a_key_counts_towards_its_ttl(ctl, made):
    """The follower was down between the cuts, and could not measure that time."""
    shop, now_ms = made.keyspace(), time.time_ns() // 1_000_000
    keys = {b"code": (b"v", 4 * HOUR_MS, 0), b"long": (b"v", 9 * HOUR_MS, 0), b"held": (b"v", 0, 7)}
    leases = [LeaseGrant(7, 2 * HOUR_MS, "")]
    shop.add(keys, leases=leases, time_ms=now_ms - 5 * HOUR_MS)
    shop.add({b"plain": b"v"}, leases=leases, time_ms=now_ms - 3 * HOUR_MS, elapsed_ms=0)
    for _ in "first", "again":
        answer = ctl.json("restore", "arc", "--as", "aged")
        assert (answer["records"], answer["expired"]) == (3, 1)
    assert hours_left(ctl, "aged") == {"held": ("v", 2), "long": ("v", 4), "plain": ("v", 0)}
    assert ctl.json("restore", "arc", "--as", "unaged", "--keep-expired")["expired"] == 0
    assert hours_left(ctl, "unaged") == {"code": ("v", 2), "held": ("v", 2), "long": ("v", 7), "plain": ("v", 0)}


def test_a_setting_that_is_refused_fails_the_restore(ctl, made):
    made.set_cluster(NOW_MS + 1, settings={"unheard_of": 1})
    made.keyspace(name := next(NAMES)).add({b"k": b"v"})
    assert "refused these settings: unheard_of" in ctl("restore", "arc", exit_code=1).stderr
    assert ctl.json("get", "k", "--keyspace", name)["value"] == "v"
    ctl("restore", "arc", "--no-settings")


@pytest.mark.parametrize(("own", "options", "quota"), [(0, (), 12_345), (0, ("--no-limits",), 0), (99_999, (), 99_999)])
def test_one_keyspace_comes_back_with_its_limits_unless_it_has_some(ctl, made, own, options, quota):
    made.keyspace(name := next(NAMES)).add({b"k": b"v"})
    made.set_cluster(NOW_MS + 1, policy=PolicyDocument((), (TenantEntry(name, quota_bytes=12_345),)))
    if own:
        ctl("keyspaces", "create", name)
        ctl("keyspaces", "set", name, "--quota", str(own))
    ctl("restore", "arc", "--only", name, *options)
    assert {row["name"]: row["quota_bytes"] for row in ctl.json("keyspaces")}[name] == quota

"""Rehearsals, failovers and repeated restores, with real clusters and followers."""

import bz2
import gzip
import lzma
from pathlib import Path

import pytest

from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import ROOT, contents, follow  # noqa: F401
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow


@pytest.fixture
def sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(1, root_tokens=(ROOT,)) as old, ThreadedCluster(1, root_tokens=(ROOT,)) as new:
        old, new = Kvctl(old.endpoints[0]), Kvctl(new.endpoints[0])
        old("put", "owner", "old")
        yield old, new


def owner():
    return (contents() or {}).get("owner", [None])[0]


def settings(ctl):
    return {row["name"]: row["value"] for row in ctl.json("settings") if row["changed"]}


@pytest.mark.parametrize("source", ["arc", "backup"])
def test_a_rehearsal_is_refused_while_the_follower_of_production_is_stopped(sites, follow, source):  # noqa: F811
    production, copy = sites
    follower = follow(production.endpoints)
    eventually(owner)
    production("backup", "backup")
    copy("restore", source)
    follower.terminate()
    assert follower.wait(60) == 0
    copy("restore", source)  # a repetition does not begin anew
    assert "may still be serving" in copy.error("archive", "follow", "arc", exit_code=1)
    assert "was not demoted" in copy.error("standby", "promote", "arc", exit_code=1)


def test_both_clusters_report_that_a_copy_has_adopted_the_location(sites, follow):  # noqa: F811
    old, new = sites
    follow(old.endpoints)
    eventually(owner)
    new("restore", "arc")
    new("put", "owner", "new")
    follow(new.endpoints, "--adopt")
    for site in sites:
        eventually(lambda site=site: "another cluster is writing" in site("doctor", exit_code=None).stdout, seconds=60)
    assert owner() == "old"


@pytest.mark.parametrize("take", ["backup", "archive cut"])
def test_settings_are_named_or_restored_and_a_repetition_undoes_nothing(sites, take):
    old, new = sites
    wanted = {"replication_factor": 5, "rebalance": False}
    old("settings", "set", "replication_factor=5", "rebalance=false")
    old("keyspaces", "set", "default", "--quota", "1GiB")
    old("tokens", "create", "app", "--role", "monitor")
    old(*take.split(), "copy")

    def state():
        (row,) = new.json("keyspaces")
        return settings(new), row["quota_bytes"] >> 30, [one["name"] for one in new.json("tokens", "list")]

    new("restore", "copy", "--no-credentials", "--no-settings")
    assert state() == ({}, 1, [])
    new("restore", "copy")
    assert state() == (wanted, 1, ["app"])

    new("settings", "set", "replication_factor=default")
    new("keyspaces", "set", "default", "--quota", "2GiB")
    new("tokens", "revoke", "app")
    assert new("restore", "copy", "--settings").stderr.count("stay as they are now") == 3
    assert state() == ({"rebalance": False}, 2, [])

    new("delete-range", "--all", "--yes")  # so the next restore is a new one
    new("restore", "copy", "--settings")
    assert state() == (wanted, 1, ["app"])


def test_pipes_and_compressed_files_are_refused_by_name(sites):
    old, new = sites
    for command in ("backup", "restore", "backup verify", "archive cut", "archive follow"):
        assert "cannot be piped" in old.error(*command.split(), "-", exit_code=1)
    assert list(Path().iterdir()) == []
    old("backup", "b.tar")
    for module, program in ((gzip, "gzip"), (bz2, "bzip2"), (lzma, "xz")):
        Path("packed").write_bytes(module.compress(Path("b.tar").read_bytes()))
        for command in ("restore", "backup verify"):
            said = new.error(*command.split(), "packed", exit_code=1)
            assert f"STORAGE: packed is compressed: unpack it with {program} -d" in said

"""No worker's pattern matches a keyspace that was restored under another name, until it is declared live."""

from contextlib import aclosing

import pytest

from kvstore.backups.restore import run
from kvstore.backups.restore.records import KeyspaceRestore
from kvstore.base.versions import ClusterVersion
from kvstore.client import SyncClient
from kvstore.remote.failure import CommandFailed
from tests.backups.standby.sites import ROOT, site  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def ctl(site):  # noqa: F811
    ctl = site("a")
    ctl("keyspaces", "create", "t-1")
    ctl("--keyspace", "t-1", "put", "k", "v")
    ctl("backup", "backup", "--only", "t-1")
    return ctl


def selected(ctl, *wanted):
    async def first(kv):
        async with aclosing(kv.follow_keyspaces(wanted or ["t-*"])) as changes:
            return list(await anext(changes))

    with SyncClient(ctl.cluster.endpoints, token=ROOT, timeout=30) as kv:
        return kv.run(first)


def copies(ctl):
    return [row["name"] for row in ctl.json("keyspaces") if row.get("restored_copy")]


def test_a_copy_is_skipped_until_it_is_declared_live(ctl):
    assert "kvctl keyspaces declare-live t-2" in ctl("restore", "backup", "--as", "t-2").stderr
    assert (copies(ctl), selected(ctl), selected(ctl, "t-2")) == (["t-2"], ["t-1"], ["t-2"])
    assert "keyspace t-2: a restored copy" in ctl("keyspaces").stdout
    assert ctl.json("keyspaces", "set", "t-2", "--quota", "1GiB")["restored_copy"]
    for _ in range(2):
        assert "restored_copy" not in ctl.json("keyspaces", "declare-live", "t-2")
    assert "restored_copies" not in ctl.json("restore", "backup", "--as", "t-2")
    assert (copies(ctl), selected(ctl)) == ([], ["t-1", "t-2"])
    ctl("keyspaces", "declare-copy", "t-1")
    assert selected(ctl) == ["t-2"]


def test_a_restore_under_the_same_name_is_no_copy(ctl):
    ctl("keyspaces", "delete", "t-1", "--yes")
    ctl("restore", "backup", "--as", "t-1")
    assert (copies(ctl), selected(ctl)) == ([], ["t-1"])


def test_the_keyspaces_admin_can_restore_a_copy_but_not_declare_it_live(ctl, monkeypatch):
    ctl("keyspaces", "create", "t-2")
    monkeypatch.setenv("KVCTL_TOKEN", ctl.json("tokens", "create", "tenant", "--grant", "t-2:admin")["token"])
    assert ctl.json("restore", "backup", "--as", "t-2")["restored_copies"] == ["t-2"]
    assert "FORBIDDEN" in ctl("keyspaces", "declare-live", "t-2", exit_code=1).stderr
    assert selected(ctl) == ["t-1"]


@pytest.mark.parametrize(("owner", "step"), [(run, "prepare_keyspaces"), (KeyspaceRestore, "write")])
def test_an_unfinished_copy_is_never_matched(ctl, monkeypatch, owner, step):
    original = getattr(owner, step)

    async def failing(*arguments):
        await original(*arguments)
        raise CommandFailed("TIMEOUT", "no answer")

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, failing)
        ctl("restore", "backup", "--as", "t-2", exit_code=1)
    assert selected(ctl) == ["t-1"]
    assert "has not finished" in ctl("keyspaces", "declare-live", "t-2", exit_code=4).stderr
    ctl(*(("keyspaces", "end-restore", "t-2") if step == "write" else ("restore", "backup", "--as", "t-2")))
    assert (copies(ctl), selected(ctl)) == (["t-2"], ["t-1"])


@pytest.mark.parametrize("source", [("all",), ("all", "--only", "t-2"), ("arc",)])
def test_backups_and_archives_keep_the_mark(ctl, site, source):  # noqa: F811
    ctl("restore", "backup", "--as", "t-2")
    ctl("backup", "all")
    ctl.cut()
    other = site("b")
    other("restore", *source)
    assert copies(other) == ["t-2"]
    assert "t-2" not in selected(other)


def test_a_promoted_standby_has_the_marks_of_the_last_cuts(ctl, site):  # noqa: F811
    for name in ("t-2", "t-3"):
        ctl("restore", "backup", "--as", name)
    new = site("b")
    new.standby_follow()
    new.await_cuts(ctl.cut())
    ctl("keyspaces", "declare-live", "t-3")
    new.await_cuts(ctl.cut())
    ctl.demote()
    new.promote()
    assert (copies(new), selected(new)) == (["t-2"], ["t-1", "t-3"])


def test_a_cluster_of_the_previous_release_says_that_it_cannot_mark(ctl, monkeypatch):
    monkeypatch.setattr("kvstore.backups.restore.keyspaces.ClusterVersion", lambda _: ClusterVersion("0.6.0"))
    assert "kvctl keyspaces declare-copy t-2" in ctl("restore", "backup", "--as", "t-2").stderr
    assert copies(ctl) == []

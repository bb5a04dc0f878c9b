"""The second switch, and what both sites must agree on: the bucket, and whose credentials are whose."""

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.backups.archive.guest import Guest
from kvstore.backups.backup.store import DirectoryStore, StoreError
from kvstore.backups.standby.applier import Applier
from kvstore.backups.standby.promotion import Promotion
from kvstore.backups.standby.source import Source
from kvstore.remote.failure import CommandFailed
from kvstore.testing.polling import eventually
from tests.backups.standby.sites import end, http, site  # noqa: F401

pytestmark = pytest.mark.slow


def value(one, keyspace="default"):
    return one("--keyspace", keyspace, "get", "key").stdout


def test_after_a_switch_and_back_a_failover_keeps_each_keyspaces_newest_cut(site):  # noqa: F811
    first, second = site("a"), site("b")
    first("keyspaces", "create", "other")
    for keyspace in ("default", "other"):
        first("--keyspace", keyspace, "put", "key", "first")
    second.standby_follow()
    second.await_cuts(first.cut())
    first.demote()
    second.promote()
    for keyspace in ("default", "other"):
        second("--keyspace", keyspace, "put", "key", "second")
    second.cut()
    first.standby_follow()
    first.await_role("standby")
    second.demote()
    first.promote()

    first("put", "key", "third")
    earlier = set(Path("arc/cuts").iterdir())
    first.cut()
    for series in set(Path("arc/cuts").iterdir()) - earlier:  # as if that base were still being read
        if '"name":"other"' in next(series.iterdir()).read_text():
            shutil.rmtree(series)
    shutil.rmtree("arc/idle")
    second.standby_follow()
    second.await_role("standby")
    eventually(lambda: second.status()["promotable"], seconds=60)
    assert list(second.promote("--failover")["cuts"]) == ["default"]
    assert (value(second), value(second, "other")) == ("third", "second")


def test_a_demoted_site_takes_over_again_if_its_successor_has_stored_no_cut(site):  # noqa: F811
    first, second = site("a"), site("b")
    first("put", "key", "first")
    second.standby_follow()
    second.await_cuts(first.cut())
    first.demote()
    second.promote()
    assert "was not demoted" in first.refusal("promote")
    first.promote("--failover")
    assert value(first) == "first"


def test_a_standby_that_has_missed_whole_periods_loads_the_newest_cut(site):  # noqa: F811
    old, new = site("a"), site("b")
    applier = new.standby_follow()
    new.await_cuts(old.cut())
    end(applier)
    for text in ("2", "3"):
        old("put", "key", text)
        old.demote()
        old.promote()
    earlier = set(Path("arc/cuts").iterdir())
    old.cut()
    for series in (*(set(Path("arc/cuts").iterdir()) - earlier), "arc/idle"):
        shutil.rmtree(series)
    new.promote("--failover")
    assert value(new) == "3"


def test_an_interrupted_promotion_does_not_finish_after_another_one(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    new.standby_follow()
    new.await_cuts(old.cut())
    old.demote()
    with monkeypatch.context() as patch:
        patch.setattr(Promotion, "_open", Mock(side_effect=CommandFailed("REFUSED", "interrupted")))
        new.refusal("promote")
    assert new.status()["role"] == "promoting"
    old.promote("--failover")
    assert "was promoted in this one's place" in new.refusal("promote")
    assert (old.status()["role"], new.status()["role"]) == ("active", "fenced")


def test_a_demotion_that_is_undone_meanwhile_releases_nothing(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    new.standby_follow()
    new.await_cuts(old.cut())
    release = Guest.release

    async def release_after_a_promotion(self, confirm):
        assert await asyncio.to_thread(old.start("standby", "promote", "arc").wait, 60) == 0
        return await release(self, confirm)

    monkeypatch.setattr(Guest, "release", release_after_a_promotion)
    assert "another command has promoted" in old.refusal("demote")
    assert "was not demoted" in new.refusal("promote")
    old("put", "key", "1")


def test_a_second_standby_does_not_displace_the_one_that_has_just_taken_over(site):  # noqa: F811
    old, new, other = site("a"), site("b"), site("c")
    for one in (new, other):
        one.standby_follow()
        one.await_cuts(old.cut())
    new.promote("--failover")
    assert "has already replaced" in other.refusal("promote", "--failover")
    other.promote("--failover", "--force")


def test_a_standby_of_a_copy_of_the_archive_is_not_promotable(site):  # noqa: F811
    old, new = site("a"), site("b", archive=("copy",))
    old.archive_follow()
    old.cut()

    def replicate_and_look():
        for path in sorted(Path("arc").rglob("*"), key=lambda one: one.parts[1] != "pieces"):
            if path.suffix in (".json", ".kvb") and not (copy := "copy" / path.relative_to("arc")).exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                try:
                    copy.hardlink_to(path)
                except FileNotFoundError:  # an idle record that was replaced
                    continue
        return new.status()["problem"] or ""

    replicate_and_look()
    applier = new.standby_follow()
    eventually(lambda: "the same bucket" in replicate_and_look(), seconds=60)
    end(applier)
    new.refusal("promote", "--check")
    assert "the same bucket" in new.refusal("promote", "--failover")
    assert not old.status()["paired"]

    new.archive = ("arc",)
    new.standby_follow()
    eventually(lambda: new.status()["promotable"], seconds=60)
    assert old.status()["paired"]
    assert new.promote("--check")["promotable"]
    assert new.status()["role"] == "standby"


def test_a_switch_needs_a_running_applier_and_its_archive(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    applier = new.standby_follow()
    new.await_cuts(old.cut())
    end(applier)
    shutil.copytree("arc", "copy")
    monkeypatch.setattr("kvstore.backups.standby.promotion.NEXT_REPORT_SECONDS", 1)
    assert "no applier is running" in new.refusal("promote", "--check")
    old.archive = new.archive = ("copy",)
    assert "may be another copy" in new.refusal("promote", "--check")
    old.demote()
    assert "may be another copy" in new.refusal("promote")
    new.standby_follow()
    eventually(lambda: new.status()["location"].endswith("copy"), seconds=60)
    assert new.promote()["complete"]


@pytest.mark.parametrize("role", ["active", "standby"])
def test_an_empty_site_can_be_the_first(site, role):  # noqa: F811
    one = site("a", initial_role=role)
    one.standby_follow("--and-archive")
    if role == "standby":
        eventually(lambda: "there is no archive" in one("standby", "status", exit_code=None).stdout, seconds=60)
        one.promote("--failover", "--force")
    eventually(lambda: one.status()["paired"], seconds=60)
    one("put", "key", "1")
    assert one.cut()


def test_a_standby_that_has_loaded_nothing_is_not_promoted_without_its_archive(site, monkeypatch):  # noqa: F811
    new = site("b")
    applier = new.standby_follow()
    eventually(lambda: "there is no archive" in (new.status()["problem"] or ""), seconds=60)
    end(applier)
    old = site("a")
    old("put", "key", "1")
    old.cut()

    new.archive = ("mistyped",)
    assert "has loaded nothing" in new.refusal("promote", "--failover", "--force")
    new.archive = ("arc",)
    with monkeypatch.context() as patch:
        patch.setattr(Source, "open", Mock(side_effect=StoreError("the bucket is unreachable")))
        assert "has loaded nothing" in new.refusal("promote", "--failover", "--force")
    new.promote("--failover")
    assert new.contents() == old.contents()


def test_each_site_keeps_its_own_credentials_through_a_switch_and_back(site):  # noqa: F811
    old, new = site("a"), site("b")
    tokens = {one: one.json("tokens", "create", "prometheus", "--role", "monitor")["token"] for one in (old, new)}
    shared = old.json("tokens", "create", "shared", "--role", "monitor")["token"]
    old("put", "key", "1")
    old.cut()
    for one in (old, new):
        one.standby_follow("--and-archive")
    eventually(lambda: old.status()["own"] == ["prometheus"], seconds=60)

    def accepts(one, token):
        return http(one.cluster.endpoints[0], "/metrics", token=token)[0] == 200

    for turn in range(2):
        old.demote()
        new.promote()
        old, new = new, old
        if not turn:
            assert accepts(old, shared)
            old("tokens", "revoke", "shared")
        old.cut()
        eventually(lambda new=new: new.status()["promotable"] and not accepts(new, shared), seconds=60)
        assert [accepts(one, tokens[one]) for one in (old, new)] == [True, True]
        assert not accepts(new, tokens[old])
    new("tokens", "revoke", "prometheus")
    eventually(lambda: accepts(new, tokens[old]))


def test_a_replaced_site_names_the_revocations_that_the_failover_has_lost(site):  # noqa: F811
    old, new = site("a"), site("b")
    for name in ("revoked", "rotated", "kept", "repeated"):
        old("tokens", "create", name, "--role", "monitor")
    new.standby_follow()
    new.await_cuts(old.cut())
    for command in ("revoke revoked", "rotate rotated", "revoke repeated"):
        old("tokens", *command.split())
    new.promote("--failover")
    new("tokens", "revoke", "repeated")
    new("tokens", "create", "later", "--role", "monitor")
    new.cut()
    assert "repeat that there: revoked, rotated\n" in old("standby", "demote", "arc").stderr


def test_a_half_restored_keyspace_stays_closed_after_a_switch(site):  # noqa: F811
    old, new = site("a"), site("b")
    old("keyspaces", "create", "half")
    assert http(old.cluster.endpoints[0], "/v1/restore/half", method="PUT")[0] == 200
    new.standby_follow()
    new.await_cuts(old.cut())
    old.demote()
    new.promote()
    assert b"keyspace_restoring" in http(new.cluster.endpoints[0], "/v1/kv/half/key")[1]


def test_an_idle_appliers_requests_do_not_grow_with_the_keyspaces(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    for number in range(12):
        old("keyspaces", "create", f"tenant{number}")
    old.cut()
    old.cut()  # its record calls them idle
    listings, by_round, one_round, list_names = Counter(), [], Applier.round, DirectoryStore.list

    async def counted_round(self):
        listings.clear()
        problems = await one_round(self)
        by_round.append(listings.total())
        if len(by_round) == 6:
            raise KeyboardInterrupt
        return problems

    monkeypatch.setattr(DirectoryStore, "list", lambda *arguments: listings.update("l") or list_names(*arguments))
    monkeypatch.setattr(Applier, "round", counted_round)
    monkeypatch.setattr(Applier, "_poll_seconds", lambda _: 0)
    new("standby", "follow", "arc", exit_code=None)
    assert by_round[0] > 12 and by_round[2:] == [3] * 4

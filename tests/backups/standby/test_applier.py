"""What a standby has of the active site, also after its applier's restart, a gap or damage."""

import shutil
import time
from pathlib import Path

import pytest

from kvstore.backups.standby.shards import CutWriter
from kvstore.base.errors import Unauthenticated
from kvstore.client import SyncClient
from kvstore.remote.failure import CommandFailed
from kvstore.testing.polling import eventually
from tests.backups.standby.sites import end, site  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(site):  # noqa: F811
    return site("a"), site("b")


def fill(kv, prefix, count, value="x"):
    for first in range(0, count, 500):
        batch = kv.batch()
        for number in range(first, min(count, first + 500)):
            batch.put(f"{prefix}{number:05}", value)
        batch.commit()


def described(one):
    figures = ("kind", "long_keys", "quota_bytes", "rate_limit", "suspended", "history_seconds", "replication_factor")
    return (
        {row["name"]: [row[name] for name in figures] for row in one.json("keyspaces")},
        {row["name"]: row["value"] for row in one.json("settings") if row["changed"]},
        [row for row in one.json("tokens", "list") if row["name"] != "own"],
    )


def test_keyspaces_credentials_limits_and_settings_come_and_go(pair):
    old, new = pair
    new("tokens", "create", "own", "--role", "monitor")
    for name, options in {"gone": (), "reborn": (), "etcd": ("--kind", "etcd"), "limited": ()}.items():
        old("keyspaces", "create", name, *options)
        old("--keyspace", name, "put", "first", name)
    revoked, rotated = (
        old.json("tokens", "create", name, "--role", "admin")["token"] for name in ("revoked", "rotated")
    )
    old("settings", "set", "rebalance=false")
    old("keyspaces", "set", "default", "--quota", "1GiB")
    new.standby_follow()
    new.await_cuts(old.cut())

    for name in ("gone", "reborn"):
        old("keyspaces", "delete", name, "--yes")
    old("keyspaces", "create", "reborn", "--kind", "etcd")
    with old.client(keyspace="limited") as kv:
        fill(kv, "key", 3_000)
    old("tokens", "revoke", "revoked")
    current = old.json("tokens", "rotate", "rotated")["token"]
    old("settings", "set", "rebalance=default", "replication_factor/limited=1")
    old("keyspaces", "set", "default", "--quota", "0")
    wanted = old.contents()
    old("keyspaces", "set", "limited", "--quota", "1KiB", "--rate-limit", "1", "--suspend")
    configured = described(old)
    old.demote()
    assert new.promote()["complete"]

    assert described(new) == configured
    assert "own" in [row["name"] for row in new.json("tokens", "list")]
    new("keyspaces", "set", "limited", "--rate-limit", "0", "--resume")
    assert new.contents() == wanted
    for token in (revoked, rotated):
        with pytest.raises(Unauthenticated), SyncClient(new.cluster.endpoints, token=token) as kv:
            kv.get("key")
    with SyncClient(new.cluster.endpoints, token=current) as kv:
        kv.put("key", "1")


def test_a_promotion_counts_the_age_of_ttls_and_gives_leases_their_time_back(pair):
    old, new = pair
    for one, key in ((old, "m"), (new, "f")):
        one("shards", "split", "--at", key)
    new.standby_follow()
    with old.client() as kv:
        kv.put("aged", "1", ttl=1_000)
        kv.put("kept", "1", ttl=1_000)
        ended, living = kv.grant_lease(1_000), kv.grant_lease(1_000)
        for key in ("0", "g", "~"):
            kv.put(f"{key}ended", "1", lease=ended)
            kv.put(f"{key}living", "1", lease=living)
        new.await_cuts(old.cut())
        time.sleep(2)
        kv.set_ttl("kept", None)
        kv.revoke_lease(ended)
        short = kv.grant_lease(4)
        kv.put("~short", "1", lease=short)
        kv.put("short", "1", ttl=4)
        new.await_cuts(old.cut())
    time.sleep(6)
    new.promote("--failover")
    with new.client() as kv:
        keys = [one.key.decode() for one in kv.scan()]
        assert keys == ["0living", "aged", "gliving", "kept", "~living", "~short"]
        assert 900 < kv.ttl("aged") < 993
        assert kv.ttl("kept") is None
        eventually(lambda: kv.get("~short") is None)
        assert not kv.revoke_lease(ended)
        kv.revoke_lease(living)
        eventually(lambda: [one.key for one in kv.scan()] == [b"aged", b"kept"])
    new("check")


def test_a_ttl_ages_while_its_keyspace_is_idle(pair):
    old, new = pair
    new.standby_follow()
    with old.client() as kv:
        put_at = time.monotonic()
        kv.put("code", "1", ttl=1_000)
        old.archive_follow()
        new.await_cuts(old.cut())
        eventually(lambda: kv.ttl("code") < 992)
    old.demote()
    new.promote()
    with new.client() as kv:
        left = kv.ttl("code")
    assert 1_000 - (time.monotonic() - put_at) <= left < 994


def test_the_applier_resumes_and_reloads_after_a_gap(pair):
    old, new = pair
    with old.client() as kv:
        fill(kv, "a", 2_500)
        applier = new.standby_follow()
        new.await_cuts(old.cut())
        end(applier)
        kv.put("a00007", "changed")
        applier = new.standby_follow()
        new.await_cuts(old.cut())
        assert Path("b.log").read_text().count("loading cut") == 1
        end(applier)
        kv.delete_range(start="a00100", end="a02400")
        fill(kv, "b", 10)
    cuts = old.cut("--base")  # it has no deletes
    new.standby_follow()
    new.await_cuts(cuts)
    new.promote("--failover")
    assert new.contents() == old.contents()


def test_a_promotion_finishes_an_interrupted_cut_and_never_serves_part_of_one(pair, monkeypatch):
    old, new = pair
    applier = new.standby_follow()
    with old.client() as kv:
        fill(kv, "a", 10)
        new.await_cuts(old.cut())
        end(applier)
        fill(kv, "a", 2_500, "changed")
    old.cut()

    async def fail(*_):
        raise CommandFailed("DISK_FULL", "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(CutWriter, "write_leases", fail)
        assert "not at a whole cut: default; keyspace default: the disk is full" in new.refusal(
            "promote", "--failover", "--force"
        )
    assert not new.status()["promotable"]
    assert "not at a whole cut" in new("standby", "status").stdout
    Path("arc").rename("away")
    assert "not at a whole cut" in new.refusal("promote", "--failover", "--force")
    Path("away").rename("arc")
    new.promote("--failover")
    assert new.contents() == old.contents()


@pytest.mark.parametrize("loss", ["piece", "manifest", "archive", "foreign"])
def test_a_standby_keeps_its_last_whole_cut_when_the_archive_fails(site, pair, loss):  # noqa: F811
    old, new = pair
    old("put", "key", "1")
    applier = new.standby_follow()
    new.await_cuts(old.cut())
    end(applier)
    wanted = old.contents()
    old("put", "key", "2")
    old.demote()
    if loss in ("piece", "manifest"):
        max(path for path in Path("arc", "pieces" if loss == "piece" else "cuts").glob("????????????????/*")).unlink()
    else:
        shutil.move("arc", "away")
    if loss == "foreign":
        site("c").cut()
    new.standby_follow()
    eventually(lambda: new.status()["problem"])
    assert "last round failed" in new("doctor", exit_code=None).stdout
    assert not new.status()["promotable"]
    new.refusal("promote", "--check")
    new.refusal("promote")
    if loss == "foreign":
        shutil.rmtree("arc")
    assert not new.promote("--force", *(["--failover"] if loss in ("archive", "foreign") else []))["complete"]
    assert new.contents() == wanted


def test_the_lag_grows_without_a_follower_and_an_idle_keyspace_stays_young(pair):
    old, new = pair
    follower = old.archive_follow()
    new.standby_follow()

    def lag():
        return max([row["lag_seconds"] for row in new.status()["keyspaces"] if row["state"] == "whole"], default=None)

    eventually(lambda: lag() is not None)
    time.sleep(4)
    eventually(lambda: lag() < 3)
    end(follower)
    eventually(lambda: lag() > 4)


def test_a_standby_without_authentication_takes_no_credentials(site):  # noqa: F811
    old, new = site("a"), site("b", root_tokens=())
    old("tokens", "create", "app", "--role", "monitor")
    cuts = old.cut()
    new.standby_follow()
    new.await_cuts(cuts)
    assert "authentication is off" in new.refusal("promote", "--failover")


def test_a_standby_that_lacks_a_keyspace_is_not_promotable(pair):
    old, new = pair
    old.cut()
    others = set(Path("arc/pieces").iterdir())
    old("keyspaces", "create", "late")
    old.cut()
    (pieces,) = set(Path("arc/pieces").iterdir()) - others
    pieces.rename("away")
    new.standby_follow()
    eventually(lambda: sorted(row["state"] for row in new.status()["keyspaces"]) == ["missing", "whole"])
    assert not new.status()["promotable"]
    Path("away").rename(pieces)
    eventually(lambda: new.status()["promotable"])

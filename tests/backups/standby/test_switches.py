"""Planned switches, failovers and the way back, as the manual has them."""

import json
import random
import secrets
import shutil
import threading
import time
from pathlib import Path
from unittest.mock import ANY, Mock

import pytest

from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.claim import Claim
from kvstore.backups.backup.store import DirectoryStore
from kvstore.backups.standby.promotion import Promotion
from kvstore.backups.standby.source import Source
from kvstore.base.errors import KVError, Unavailable
from kvstore.client import SyncClient
from kvstore.recipes import Lock
from kvstore.server.admin.sites import SiteAdmin
from kvstore.testing.polling import eventually, until
from tests.backups.archive.follower_process import ROOT, contents
from tests.backups.archive.s3_server import imitate, s3_server, s3_url  # noqa: F401
from tests.backups.standby.sites import end, http, site  # noqa: F401
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow


def write_until_refused(kv, acknowledged, name):
    try:
        for number in range(10**9):
            kv.put(key := f"{name}/{number:06}", "x")
            acknowledged.append(key.encode())
    except KVError:
        return


def test_switches_lose_no_acknowledged_write_and_tokens_rise(site):  # noqa: F811
    old, new = site("a", 3), site("b", 3)
    old("shards", "split", "--at", "m")
    old.cut()
    for one in (old, new):
        one.standby_follow("--and-archive")
    acknowledged, tokens = [], []
    for turn in range(3):
        new.await_role("standby")
        with old.client(timeout=2) as kv:
            with Lock(kv, "lock", 5) as lock:
                tokens.append(lock.token)
            writers = [
                threading.Thread(target=write_until_refused, args=(kv, acknowledged, f"{first}{turn}"))
                for first in "az"
            ]
            for writer in writers:
                writer.start()
            count = len(acknowledged)
            eventually(lambda count=count: len(acknowledged) > count + 50)
            old.demote()
            for writer in writers:
                writer.join()
        assert new.promote()["complete"]
        assert set(acknowledged) <= new.contents()["default"].keys()
        old, new = new, old
    assert tokens == sorted(set(tokens))
    old("archive", "verify", "arc")
    old("check")


def test_a_failover_keeps_a_cut_and_the_old_site_is_fenced_and_returns_as_the_standby(site):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "archived", "1")
    cuts, follower, applier = old.cut(), old.archive_follow(), new.standby_follow()
    new.await_cuts(cuts)
    eventually(lambda: "following" in Path("a.log").read_text())
    end(follower)
    assert "was not demoted" in new.refusal("promote")
    assert "was not demoted" in new.refusal("promote", "--force")
    archived = old.contents()
    with old.client() as kv:
        unarchived = kv.put("lost", "2")

    assert not new.promote("--failover")["complete"]
    assert (applier.wait(30), new.contents()) == (0, archived)
    with new.client() as kv:
        assert kv.put("later", "3") > unarchived
    assert "already active" in new("standby", "promote", "arc").stdout

    old("put", "lost", "3")  # nothing has told it yet
    follower = old.standby_follow("--and-archive")
    old.await_role("fenced")
    assert b"not_active" in http(old.cluster.endpoints[0], "/v1/kv/default/lost")[1]
    assert "another cluster was promoted" in old("doctor", exit_code=None).stdout
    assert not old.status()["promotable"]
    assert "was promoted in this one's place" in old.refusal("promote")
    new.archive_follow()
    cuts = new.cut()
    assert "lacks the writes that cluster" in old.refusal("promote", "--failover")
    old("backup", "unarchived")
    assert old.status()["role"] == "fenced"  # only a command gives its writes up
    assert "in no archive" in old("standby", "demote", "arc").stderr
    old.await_cuts(cuts)

    wanted = new.contents()
    new.demote()
    old.promote()
    assert old.contents() == wanted
    follower.terminate()
    assert follower.wait(60) == 0


def test_a_demotion_is_undone_by_a_promotion(site):  # noqa: F811
    one = site("a")
    one("put", "key", "1")
    assert "there is no archive" in one("standby", "demote", "arc", exit_code=3).stderr
    one.cut()
    follower = one.archive_follow()
    with one.client(timeout=20) as kv:
        lease = kv.grant_lease(2)
        kv.put("leased", "1", lease=lease)
        one.demote()
        assert one.demote()["cuts"] == {}
        assert "stores no cuts" in one.ctl.error("archive", "cut", "arc", exit_code=1)
        time.sleep(3)
        one.promote()
        assert kv.get("leased") is not None  # the same client, and the lease has stood still
        eventually(lambda: kv.get("leased") is None)
    one("put", "key", "2")
    eventually(lambda: contents()["key"] == ("2", False))  # the follower has waited, and continues
    follower.terminate()
    assert follower.wait(60) == 0


def test_a_restored_cluster_is_promoted_and_a_stranger_is_not(site):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "key", "1")
    old.cut()
    new("put", "other", "1")
    assert "not related" in new.refusal("promote", "--force")
    assert "is not empty" in new.refusal("follow")
    assert "not related" in new.refusal("demote")
    new("delete", "other")
    new("restore", "arc")
    follower = old.archive_follow()
    eventually(lambda: "following" in Path("a.log").read_text())
    assert "was not demoted" in new.refusal("promote")
    assert "may still be serving" in new.ctl.error("archive", "follow", "arc", exit_code=1)
    new.promote("--failover")
    assert not new.status()["paired"]  # it has no standby
    old.await_role("fenced")
    new("put", "key", "2")
    assert new.cut()
    follower.terminate()
    assert follower.wait(60) == 0


@pytest.mark.parametrize("is_demoted", [False, True])
def test_a_restored_cluster_is_promoted_only_with_the_newest_cuts(site, is_demoted):  # noqa: F811
    options = () if is_demoted else ("--failover",)
    old, early, late = site("a"), site("b"), site("c")
    old("put", "key", "1")
    old.cut()
    early("restore", "arc")
    old("put", "key", "2")
    old.cut()
    if is_demoted:
        old.demote()
    assert "lacks the cuts" in early.refusal("promote", *options)
    late("restore", "arc")
    late.promote(*options)
    assert late.contents()["default"][b"key"][0] == b"2"


def test_a_cluster_that_is_founded_as_a_standby_takes_no_write_before_its_promotion(site, monkeypatch):  # noqa: F811
    old = site("a", etcd_listen=("127.0.0.1:0",))
    old("put", "key", "1")
    may_record, record = threading.Event(), SiteAdmin.record_initial_role

    async def record_late(self):
        await until(may_record.is_set)
        await record(self)

    monkeypatch.setattr(SiteAdmin, "record_initial_role", record_late)
    new = site("b", nodes=3, initial_role="standby", etcd_listen=("127.0.0.1:0",))
    new("tokens", "create", "own", "--role", "monitor")  # a later policy, which the founders learn
    for endpoint in new.cluster.endpoints:
        assert "is not active" in Kvctl(endpoint)("put", "key", "2", "--timeout", "1", exit_code=1).stderr
    new.standby_follow()
    may_record.set()
    new.await_cuts(old.cut())
    assert [row["name"] for row in new.json("tokens", "list")] == ["own"]
    old.demote()
    assert new.promote()["complete"]
    assert new.contents() == {"default": {b"key": (b"1", ANY, ANY, 1)}, "etcd": {}}


def test_the_initial_role_does_not_change_a_cluster_that_exists(site):  # noqa: F811
    old = site("a")
    old.cluster._cluster._settings["initial_role"] = "standby"
    old.cluster.stop("n1")
    old.cluster.start("n1")
    old.cluster.add("n2")
    old.cluster.wait_ready()
    assert {node.config.initial_role for node in old.cluster.nodes.values()} == {"standby"}
    for endpoint in old.cluster.endpoints:
        Kvctl(endpoint)("put", "key", "1")


def test_clients_that_list_both_sites_reach_the_active_one(site):  # noqa: F811
    old, new = (site(name, etcd_listen=("127.0.0.1:0",)) for name in "ab")
    old("put", "key", "1")
    new.standby_follow()
    new.await_role("standby")
    both = [*new.cluster.endpoints, *old.cluster.endpoints]

    def serving():
        def etcd(one):
            try:
                return http(f"http://{one.etcd_address}", "/v3/kv/range", b'{"key": "YQ=="}')[0] == 200
            except OSError:
                return False

        assert [http(one.cluster.endpoints[0], "/readyz")[0] for one in (old, new)] == [200, 200]
        return [(http(one.cluster.endpoints[0], "/readyz?active=true")[0] == 200, etcd(one)) for one in (old, new)]

    assert serving() == [(True, True), (False, False)]
    assert "is not active" in new.ctl.error("get", "key", "--timeout", "1", exit_code=1)
    assert "between two cuts" in new.ctl.error("backup", "copy", exit_code=1)
    old.cut()
    with SyncClient(both, token=ROOT, timeout=3) as running:
        running.put("key", "2")
        assert not running.is_replaced
        old.demote()
        new.promote()
        with pytest.raises(Unavailable, match="create a new client or restart the program"):
            running.put("key", "3")
        assert running.is_replaced
    for _ in range(5):
        with SyncClient(both, token=ROOT) as started:
            assert started.get("key") == b"2"
    assert serving() == [(False, False), (True, True)]


@pytest.mark.parametrize("trait", ["conditional", "ignores"])
def test_a_switch_through_an_encrypted_bucket(site, s3_url, monkeypatch, trait):  # noqa: F811
    """Without conditional writes, a demoted cluster and a standby still give kvctl its locks."""
    if trait != "conditional":
        imitate(monkeypatch, trait)
    Path("key").write_text(secrets.token_hex(32))
    Path("wrong").write_text(secrets.token_hex(32))
    old, new = (site(name, archive=(s3_url, "--encryption-key-file", "key")) for name in "ab")
    old("put", "key", "1")
    cuts = old.cut()
    assert "WRONG_KEY" in new.refusal("follow", "--encryption-key-file", "wrong")
    assert new.status()["role"] == "active"
    new.standby_follow()
    new.await_cuts(cuts)
    old("put", "key", "2")
    old.demote()
    assert "WRONG_KEY" in new.refusal("promote", "--force", "--encryption-key-file", "wrong")
    assert new.promote()["complete"]
    assert new("get", "key").stdout.strip() == "2"


def test_a_promotion_that_misses_the_archive_fences_the_old_site_once_the_archive_is_back(site):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "owner", "old")
    follower, service = old.archive_follow(), new.standby_follow()
    eventually(lambda: "following" in Path("a.log").read_text())
    new.await_cuts(old.cut())
    end(follower)
    Path("arc").rename("away")
    assert "cannot read the archive" in new.refusal("promote", "--failover")
    assert "does not show that the other site was demoted" in new.refusal("promote", "--force")
    new.promote("--failover", "--force")
    assert service.wait(30) == 0
    new("put", "key", "new")
    Path("away").rename("arc")
    old("put", "owner", "still")
    old.cut()
    new.archive_follow()
    eventually(lambda: "key" in (contents() or {}), seconds=60)

    old.standby_follow("--and-archive")
    old.await_role("fenced")
    old.demote()
    old.await_role("standby")
    new.demote()
    assert old.promote()["complete"]
    assert old("get", "key").stdout.strip() == "new"


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_site_with_a_separate_history_is_promoted_only_with_the_other_sites_writes(site, is_removed):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "key", "old")
    old.cut()
    new("restore", "arc")
    new("put", "key", "new")
    (claim := Claim(Archive(DirectoryStore(Path("arc"))), random.Random(1), guest=True)).read()
    cluster = json.loads(http(new.cluster.endpoints[0], "/v1/routes")[1])["cluster_id"]
    claim._amend(time.time_ns() // 10**6, cluster=cluster)  # without a mark, as after a recovery
    new.archive_follow()
    eventually(lambda: contents()["key"][0] == "new", seconds=60)
    returned = old.archive_follow()
    eventually(lambda: "following" in Path("a.log").read_text(), seconds=60)
    old.demote()
    end(returned)
    new.demote()

    assert "in history main, which has later cuts" in old.refusal("promote")
    if is_removed:
        shutil.rmtree("arc/histories")
    old.standby_follow(*([] if is_removed else ["--history", "main"]))
    eventually(lambda: (old.status()["following"] or {}).get("archive"))
    assert old.promote()["complete"]
    assert old("get", "key").stdout.strip() == "new"


def test_an_applier_that_starts_during_a_promotion_leaves_it_alone(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "key", "old")
    service, catch_up = new.standby_follow(), Promotion._catch_up
    new.await_cuts(old.cut())
    end(service)
    old("put", "key", "last")
    old.demote()

    def start_applier():
        earlier = Path("b.log").read_text()
        new.standby_follow()
        eventually(lambda: Path("b.log").read_text() != earlier, seconds=60)

    async def beside_a_new_applier(self, applier):
        start_applier()
        await catch_up(self, applier)

    monkeypatch.setattr(Promotion, "_catch_up", beside_a_new_applier)
    assert new.promote()["complete"]
    assert new("get", "key").stdout.strip() == "last"


def test_an_unreadable_related_history_stops_only_an_unforced_promotion(site, monkeypatch):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "key", "old")
    new.standby_follow()
    new.await_cuts(old.cut())
    monkeypatch.setattr(Source, "later_branch", Mock(side_effect=OSError("Input/output error")))
    assert "cannot read the archive's other histories" in new.refusal("promote", "--failover")
    new.promote("--failover", "--force")
    assert new("get", "key").stdout.strip() == "old"


def test_a_worker_that_lists_both_sites_exits_after_a_switch(site):  # noqa: F811
    old, new = site("a"), site("b")
    Path("flows.py").write_text("from kvstore.workflows import workflow\n@workflow\nasync def one() -> int: return 1\n")
    new.standby_follow()
    new.await_cuts(old.cut())
    both = ",".join([*old.cluster.endpoints, *new.cluster.endpoints])
    worker = old.start("worker", "flows", "--endpoints", both, program="kvstore")
    eventually(lambda: "is ready" in Path("a.log").read_text())
    old.demote()
    time.sleep(2)
    assert worker.poll() is None  # the demotion may still be undone
    new.promote()
    assert worker.wait(60) == 1
    assert "was replaced: exiting" in Path("a.log").read_text()


def test_a_promoted_site_is_rewound_to_a_cut_of_the_lost_one(site):  # noqa: F811
    old, new = site("a"), site("b")
    old("put", "key", "good")
    at = old.json("archive", "cut", "arc")["at"]
    old("put", "key", "bad")
    new.standby_follow()
    new.await_cuts(old.cut())
    new.promote("--failover")
    new.cut()
    new("rewind", "--all", "--to", at, "--from", "arc", "--yes")
    assert new("get", "key").stdout.strip() == "good"

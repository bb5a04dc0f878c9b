"""When a paired site serves: after restarts, without a meta leader, without its follower, and after a rollback."""

import shutil
import threading
from pathlib import Path

import pytest

from kvstore.base.errors import Conflict, KVError
from kvstore.server.meta.site_door import OPEN_MS, Door
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import contents
from tests.backups.standby.sites import end, http, site  # noqa: F401

KEY = "/v1/kv/default/key"


def test_a_ticket_opens_only_the_process_that_issued_it_and_only_from_that_moment():
    now = [1_000]
    door, restarted = Door(lambda: now[0]), Door(lambda: now[0])
    ticket = door.ticket()
    for wrong in (restarted.ticket(), "", "-", ticket + "0", ticket + "²", ticket + "-1"):
        with pytest.raises(Conflict):
            door.open(wrong)
    now[0] += OPEN_MS - 1
    door.open(ticket)
    now[0] += 1
    assert not door.is_open
    with pytest.raises(Conflict):
        door.open(ticket)


def paired(site, nodes=1):  # noqa: F811
    """An active site, and its follower."""
    one = site("a", nodes)
    one("put", "key", "1")
    follower = one.standby_follow("--and-archive")
    eventually(lambda: one.status()["paired"] and "stored base" in Path("a.log").read_text(), seconds=60)
    return one, follower


def restart(one):
    names = list(one.cluster.nodes)
    for name in names:
        one.cluster.stop(name)
    for name in names:
        one.cluster.start(name)
    one.cluster.wait_ready()


def answers(one):
    return {http(endpoint, KEY)[0] for endpoint in one.cluster.endpoints}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_restarted_site_is_closed_until_a_follower_or_a_promotion_has_read_the_archive(site, nodes):  # noqa: F811
    one, follower = paired(site, nodes)
    restart(one)
    eventually(lambda: answers(one) == {200})  # the follower has outlived its nodes
    end(follower)
    restart(one)
    assert (answers(one), one.status()["closed"]) == ({503}, True)
    assert http(one.cluster.endpoints[0], "/readyz?active=true")[0] == 503
    assert b"kvstore_site_closed 1" in http(one.cluster.endpoints[0], "/metrics")[1]
    assert "is closed until" in one("doctor", exit_code=1).stdout
    assert "only a site that serves" in one.refusal("unpair")
    assert "open again" in one("standby", "promote", "arc").stdout
    assert answers(one) == {200}

    restart(one)
    Path("arc").rename("away")
    assert "cannot read the archive" in one.refusal("promote")
    one.promote("--force")
    assert answers(one) == {200}
    Path("away").rename("arc")
    one("standby", "unpair", "arc")
    restart(one)
    assert (answers(one), one.status()["paired"]) == ({200}, None)


@pytest.mark.slow
def test_a_rolling_restart_refuses_no_client_even_without_a_follower(site):  # noqa: F811
    one, follower = paired(site, 3)
    end(follower)
    done, failures, writes = threading.Event(), [], []

    def work():
        with one.client(timeout=30) as running:
            while not done.is_set():
                try:
                    with one.client(timeout=30) as new:
                        writes.extend(kv.put("key", "2") for kv in (running, new) if kv.get("key"))
                except KVError as error:
                    failures.append(error)

    (thread := threading.Thread(target=work)).start()
    try:
        for name in [*one.cluster.nodes] * 2:
            one.cluster.stop(name)
            one.cluster.start(name)
            one.cluster.wait_ready()
            count = len(writes)
            eventually(lambda count=count: len(writes) > count or failures, seconds=60)
    finally:
        done.set()
        thread.join()
    assert (failures, answers(one)) == ([], {200})


@pytest.mark.slow
def test_a_surviving_minority_closes_and_does_not_reopen_the_site(site, monkeypatch):  # noqa: F811
    one, follower = paired(site, 3)
    end(follower)
    monkeypatch.setattr("kvstore.server.meta.site_door.OPEN_MS", 3_000)
    survivor = one.cluster.nodes["n1"].admin.sites
    for name in ("n2", "n3"):
        one.cluster.stop(name)
    eventually(lambda: survivor.is_closed, seconds=60)
    assert b"not_active" in http(one.cluster.endpoints[0], KEY + "?consistency=stale&max_staleness_ms=600000")[1]
    for name in ("n2", "n3"):
        one.cluster.start(name)
    one.cluster.wait_ready()
    assert answers(one) == {503}


@pytest.mark.slow
def test_a_site_that_returns_after_a_failover_serves_nothing(site):  # noqa: F811
    (old, follower), new = paired(site), site("b")
    new.standby_follow()
    new.await_cuts(old.cut())
    end(follower)
    old.cluster.stop("n1")
    new.promote("--failover")
    old.standby_follow("--and-archive")  # before its node
    eventually(lambda: "waiting for the cluster" in Path("a.log").read_text(), seconds=60)
    old.cluster.start("n1")
    eventually(lambda: answers(old) != {503} or "now refuses clients" in Path("a.log").read_text(), seconds=60)
    assert (answers(old), old.status()["role"]) == ({503}, "fenced")


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["failover", "accept"])
def test_a_site_that_returns_from_a_snapshot_is_fenced_and_its_standby_keeps_the_writes(site, choice):  # noqa: F811
    (old, _), new = paired(site), site("b")
    new.standby_follow()
    old.cluster.stop("n1")
    shutil.copytree(old.cluster.folder, "snapshot")
    old.cluster.start("n1")
    eventually(lambda: answers(old) == {200}, seconds=60)
    with old.client() as kv:
        forgotten = kv.put("key", "2")
    new.await_cuts(old.cut())
    old.cluster.stop("n1")
    shutil.rmtree(old.cluster.folder)
    shutil.copytree("snapshot", old.cluster.folder)
    old.cluster.start("n1")
    old.cluster.wait_ready()
    old.await_role("fenced")
    assert "behind its archive" in old.refusal("promote")
    assert "behind its archive" in old.refusal("demote")
    if choice == "failover":
        new.promote("--failover")
        new.archive_follow()
        old.demote()
        old.await_role("standby")
        new.demote()
    old.promote(*(["--force"] if choice == "accept" else []))
    with old.client() as kv:
        assert kv.get("key") == (b"2" if choice == "failover" else b"1")
        assert kv.put("key", "3") > forgotten
    assert old.cut()


@pytest.mark.slow
def test_a_passive_shard_refuses_reads_that_an_outdated_node_admits(site, monkeypatch):  # noqa: F811
    one = site("a")
    one("put", "key", "1")
    one.cut()
    one.demote()
    monkeypatch.setattr("kvstore.server.meta.policy_cache.PolicyCache.serves", True)
    for path in (KEY, KEY + "?consistency=stale&max_staleness_ms=600000", "/v1/kv/default?prefix=k"):
        status, body = http(one.cluster.endpoints[0], path)
        assert (status, b"not_active" in body) == (503, True)
    with one.client(timeout=1) as kv:
        for read in (lambda: kv.get("key"), lambda: kv.get_many(["key", "other"]), kv.count, lambda: kv.ttl("key")):
            with pytest.raises(KVError):
                read()


@pytest.mark.slow
def test_a_sites_service_continues_once_a_second_follower_has_stopped(site):  # noqa: F811
    one, service = paired(site)
    second = one.archive_follow()
    eventually(lambda: "this one waits" in Path("a.log").read_text(), seconds=60)
    end(second)
    one("put", "key", "2")
    eventually(lambda: contents()["key"][0] == "2", seconds=60)
    assert service.poll() is None

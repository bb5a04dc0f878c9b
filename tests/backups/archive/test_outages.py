"""Buckets that fail for a while, throttle, or lack conditional writes."""

import itertools
import os
import random
import secrets
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvstore.backups.backup import outage, s3
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.outage import Failures, Outage
from kvstore.backups.backup.store import AlreadyExists, StoreError
from kvstore.testing.local_cluster import ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from tests.backups.archive.gateway import gateway
from tests.backups.archive.s3_server import imitate, s3_server, s3_url, use_endpoint  # noqa: F401
from tests.cli.conftest import Kvctl

KVCTL = "from kvstore.cli.main import kvctl; kvctl()"
SLOW_BODY = (400, "RequestTimeout")
FAULTS = [
    (503, "ServiceUnavailable"),
    (500, "InternalError"),
    (429, ""),
    SLOW_BODY,
    "reset",
    "lost",
    "cut",
]


@pytest.fixture
def url(request, monkeypatch):
    """With short pauses."""
    monkeypatch.setattr(outage, "PAUSE_SECONDS_MAX", 0.001)
    return request.getfixturevalue("s3_url")


@pytest.fixture
def through(request, monkeypatch, url):
    with ExitStack() as stack:

        def start(fault, port=0):
            stack.enter_context(gateway(monkeypatch, request.getfixturevalue("s3_server"), fault, port))
            monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
            monkeypatch.setenv("AWS_RETRY_MODE", "adaptive")

        yield start


def repeated(faults, times):
    """Each distinct request fails that many times at first, with each of `faults` in turn."""
    tries, faults = Counter(), itertools.cycle(faults)

    def fault(request):
        tries[key := (request.command, request.path, request.headers["If-Match"])] += 1
        chosen = next(faults) if tries[key] <= times else None
        return "reset" if chosen == SLOW_BODY and request.command == "HEAD" else chosen  # it has no body to be slow

    return fault


def create(store, name, data):
    with store.upload(name) as upload:
        upload.write(data)
        upload.commit()


class Waiter:
    def __init__(self):
        self.now = 0.0
        self.outage = Outage(lambda: self.now, random.Random(1))

    def wait(self, meanwhile=lambda: None):
        """The seconds after which a request that always fails is given up."""
        begun, failures = self.now, Failures()
        while (pause := self.outage.pause(failures)) is not None:
            assert 0 < pause <= outage.PAUSE_SECONDS_MAX
            self.now += pause
            meanwhile()
        return pytest.approx(self.now - begun)


def test_an_outage_is_waited_for_once_and_less_long_if_the_server_is_unknown():
    waiter = Waiter()
    assert [waiter.wait(), waiter.wait()] == [outage.FIRST_PATIENCE_SECONDS, 0]
    waiter.outage.end()
    assert [waiter.wait(), waiter.wait()] == [outage.PATIENCE_SECONDS, 0]


def test_a_request_is_given_up_although_others_succeed():
    waiter = Waiter()
    assert waiter.wait(waiter.outage.end) == outage.PATIENCE_SECONDS


@pytest.mark.medium
@pytest.mark.parametrize(
    "answer", [(403, "InvalidAccessKeyId"), (404, "NoSuchBucket"), (501, "NotImplemented")], ids=str
)
def test_a_refusal_is_not_repeated(monkeypatch, answer):
    requests = []
    with gateway(monkeypatch, "", lambda request: requests.append(request) or answer):
        with pytest.raises(StoreError, match=rf"\({answer[1]}\) when calling the ListObjectsV2 operation:"):
            open_store("s3://bucket").list()
        assert len(requests) == 1


@pytest.mark.medium
def test_a_wrong_endpoint_is_named_and_waited_for_once(monkeypatch):
    monkeypatch.setattr(outage, "FIRST_PATIENCE_SECONDS", 0.2)
    use_endpoint(monkeypatch, endpoint := f"http://127.0.0.1:{free_port()}")
    store, tries = open_store("s3://bucket"), []
    store.client.meta.events.register("before-send.s3", lambda **_: tries.append(1))
    for is_first in (True, False):
        tries.clear()
        with pytest.raises(StoreError, match=f"Could not connect.*{endpoint}"):
            store.list()
        assert (len(tries) > 1) == is_first


@pytest.mark.slow
def test_a_server_that_refuses_connections_is_waited_for(url, through, monkeypatch):
    port, tries = free_port(), itertools.count(1)
    use_endpoint(monkeypatch, f"http://127.0.0.1:{port}")
    store = open_store(url)
    store.client.meta.events.register(
        "before-send.s3", lambda **_: through(lambda _: None, port) if next(tries) == 10 else None
    )
    assert store.list() == []


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_every_call_outlasts_a_fault(url, through, fault):
    through(repeated([fault], 4))
    store = open_store(url)
    for name, data in (("a/1.json", b"small"), ("a/2", secrets.token_bytes(s3.PART_BYTES + 1))):
        create(store, name, data)
        with pytest.raises(AlreadyExists):
            create(store, name, data)
        with store.replace(name) as upload:
            upload.write(data[::-1])
            upload.commit()
        assert b"".join(store.read(name)) == data[::-1]
    store.delete("a/2")
    store.clean(0)
    assert (store.folders(), store.list(), store.clean(0)) == (["a"], ["a/1.json"], 0)


@pytest.mark.slow
def test_a_repeated_delete_may_find_the_file_gone(url, through):
    faults = ["lost", (404, "NoSuchKey")]
    create(open_store(url), "a", b"")
    through(lambda request: faults.pop(0) if request.command == "DELETE" else None)
    open_store(url).delete("a")
    assert (faults, open_store(url).list()) == ([], [])


@pytest.mark.slow
def test_the_probe_suits_a_server_that_limits_the_writes_to_an_object(url, through, monkeypatch):
    imitate(monkeypatch, "ignores")
    answers = [None, *[(429, "SlowDown")] * 5, None, None]  # only a new prefix needs a second write
    through(lambda request: answers.pop(0) if request.command == "PUT" else None)
    for left in (1, 0):
        store = open_store(url)
        with ThreadPoolExecutor(4) as pool:
            assert not any(pool.map(s3.S3Store.has_conditional_writes, [store] * 4))
        assert len(answers) == left


@pytest.mark.slow
@pytest.mark.parametrize("trait", ["faulty", "ignores", (501, "NotImplemented")], ids=str)
def test_every_command_works(url, through, s3_server, monkeypatch, tmp_path, trait):  # noqa: F811
    if trait == "faulty":
        through(repeated(FAULTS, 3))
    else:
        imitate(monkeypatch, trait)
    monkeypatch.setattr("kvstore.backups.archive.location.SILENCE_MS_MAX", 0)  # no follower runs
    old, new = secrets.token_hex(32), secrets.token_hex(32)
    (keys := tmp_path / "keys").write_text(old)
    backup, archive = ((f"{url}/{name}", "--encryption-key-file", str(keys)) for name in ("backup", "archive"))
    with ThreadedCluster(1) as first, ThreadedCluster(1) as second:
        here, there = Kvctl(first.endpoints[0]), Kvctl(second.endpoints[0])
        here("put", "k", "first")
        here("backup", *backup)
        here("backup", "verify", *backup)
        here("restore", *backup, "--only", "default", "--as", "copy")
        assert here.json("get", "k", "--keyspace", "copy")["value"] == "first"

        at = here.json("archive", "cut", *archive)["at"]
        here("put", "k", "mistake")
        here("keyspaces", "delete", "copy", "--yes")
        here("archive", "cut", *archive)
        here("rewind", "--all", "--to", at, "--from", *archive, "--yes")
        assert here.json("get", "k")["value"] == "first"
        here("archive", "cut", *archive, "--base")
        eventually(lambda: here.json("archive", "prune", *archive, "--retain", "1s")["files"], what="a chain expires")
        keys.write_text(f"{new}\n{old}")
        assert here.json("archive", "rekey", *archive)["changed"]
        here("archive", "list", *archive)
        here("archive", "verify", *archive)

        here("standby", "demote", *archive)
        here("standby", "promote", *archive)  # a closed cluster takes the locks
        here("put", "k", "last")
        follow = [sys.executable, "-c", KVCTL, "--endpoints", there.endpoints, "standby", "follow", *archive]
        with subprocess.Popen(follow, env=os.environ | {"AWS_ENDPOINT_URL": s3_server}) as process:
            try:
                eventually(lambda: there.json("standby", "status")["promotable"], seconds=60, what="it is a standby")
            finally:
                process.terminate()
        here("standby", "demote", *archive)
        assert there.json("standby", "promote", *archive)["complete"]  # and so does a standby
        assert there.json("get", "k")["value"] == "last"
        there("archive", "cut", *archive)

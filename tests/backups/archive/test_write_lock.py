"""Writing to a server without conditional writes: SeaweedFS, with the conditions removed or refused on the way."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.verify import verify
from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.store import AlreadyExists, EncryptedStore, StoreError, put
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.cli.backups import write_lock
from kvstore.cli.backups.storage_options import Storage
from kvstore.cli.target import Target
from kvstore.client import SyncClient
from kvstore.recipes import Lock
from kvstore.testing.local_cluster import ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from tests.backups.archive.s3_server import imitate, s3_server, s3_url  # noqa: F401
from tests.backups.archive.samples import build
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow

ROOT = "root-token-for-tests"
MAIN = """
import pytest
from kvstore.cli.main import kvctl
from tests.backups.archive.s3_server import imitate
imitate(pytest.MonkeyPatch(), "ignores")
kvctl(prog_name="kvctl")
"""


@pytest.fixture(scope="module")
def endpoint():
    with ThreadedCluster(1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def url(request):
    return request.getfixturevalue("s3_url")


def write(endpoint, url, work):
    """Runs `work(backend)` as a command does."""
    return work(Storage(Target((endpoint,), timeout=30)).backend(url))


def get(url, name):
    return b"".join(open_store(url).read(name))


@pytest.mark.parametrize("trait", ["ignores", (501, "NotImplemented"), (400, "InvalidArgument")], ids=str)
def test_one_of_racing_writers_wins_and_none_writes_without_a_lock(endpoint, url, monkeypatch, trait):
    imitate(monkeypatch, trait)
    barrier = threading.Barrier(3)

    def race(backend, data):
        assert not backend.has_conditional_writes()
        barrier.wait(60)
        try:
            put(backend, "1.json", data)
        except AlreadyExists:
            return []
        return [data]

    with ThreadPoolExecutor(3) as pool:
        results = pool.map(lambda data: write(endpoint, url, lambda backend: race(backend, data)), (b"a", b"b", b"c"))
        assert [data for won in results for data in won] == [get(url, "1.json")]
    with pytest.raises(StoreError, match="does not honour If-None-Match"):
        put(open_store(url), "piece", b"")
    assert open_store(url).list() == ["1.json"]
    for keyspace in ("default", LOCK_KEYSPACE):
        with SyncClient(endpoint, keyspace=keyspace, timeout=30) as kv:
            assert kv.count() == 0


def test_the_cluster_is_needed_only_without_conditional_writes(url, monkeypatch, tmp_path):
    nowhere = f"127.0.0.1:{free_port()}"
    for place in (str(tmp_path), url):
        write(nowhere, place, lambda backend: put(backend, "1.json", b"1"))
    imitate(monkeypatch, "ignores")
    with pytest.raises(StoreError, match="needs a running cluster"):
        write(nowhere, url, lambda backend: put(backend, "2.json", b"2"))
    assert (open_store(url).list(), get(url, "1.json")) == (["1.json"], b"1")


def test_the_wait_for_a_lock_is_bounded(endpoint, url, monkeypatch):
    imitate(monkeypatch, "ignores")

    def work(backend):
        with backend.lock(backend.url("1.json")):
            put(backend, "2.json", b"")
            monkeypatch.setattr(write_lock, "WAIT_SECONDS", 0.1)
            put(backend, "1.json", b"")

    with pytest.raises(StoreError, match="another writer has held its lock"):
        write(endpoint, url, work)
    assert open_store(url).list() == ["2.json"]


@pytest.mark.parametrize(("after", "names"), [("HeadObject", []), ("PutObject", ["1.json"])])
def test_a_commit_fails_once_its_lock_is_lost(endpoint, url, monkeypatch, after, names):
    imitate(monkeypatch, "ignores")
    locks = []

    def remembered(*arguments, **options):
        locks.append(Lock(*arguments, **options))
        return locks[-1]

    monkeypatch.setattr("kvstore.recipes.Lock", remembered)

    def lose(**_):
        with SyncClient(endpoint, keyspace=LOCK_KEYSPACE, timeout=30) as kv:
            kv.delete(locks[0].key)
        eventually(lambda: locks[0].lost, what="the holder notices")

    def work(backend):
        assert not backend.has_conditional_writes()
        backend.client.meta.events.register(f"after-call.s3.{after}", lose)
        put(backend, "1.json", b"1")

    with pytest.raises(StoreError, match="may have been lost"):
        write(endpoint, url, work)
    assert open_store(url).list() == names


def test_rekey_takes_the_lock(endpoint, url, monkeypatch, tmp_path):
    old, new = b"o" * 32, b"n" * 32
    (tmp_path / "keys").write_text(f"{new.hex()}\n{old.hex()}")
    monkeypatch.setattr("kvstore.backups.archive.location.SILENCE_MS_MAX", 0)  # no follower runs
    build(EncryptedStore(open_store(url), Keys([old])))
    imitate(monkeypatch, (501, "NotImplemented"))
    files = len(open_store(url).list())
    rekeyed = Kvctl(endpoint).json("archive", "rekey", url, "--encryption-key-file", f"{tmp_path}/keys")
    assert rekeyed["changed"] == files > 0
    assert verify(Archive(EncryptedStore(open_store(url), Keys([new])))).problems == []


def test_a_tenant_follows_cuts_and_restores_under_the_lock(url, monkeypatch, tmp_path):
    imitate(monkeypatch, "ignores")
    (tmp_path / "root").write_text(ROOT)
    root, tenant = (("--token-file", str(tmp_path / name)) for name in ("root", "tenant"))
    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster, (tmp_path / "log").open("wb") as log:
        ctl = Kvctl(cluster.endpoints[0])
        grants = ("--grant", "default:read", "--grant", f"{LOCK_KEYSPACE}:write")
        ctl("keyspaces", "create", LOCK_KEYSPACE, *root)
        (tmp_path / "tenant").write_text(ctl.json("tokens", "create", "tenant", *grants, *root)["token"])
        follow = ("--endpoints", ctl.endpoints, "archive", "follow", url, "--interval", "0.3", "--only", "default")
        command = [sys.executable, "-c", MAIN, *follow, *tenant]
        with subprocess.Popen(command, stderr=log, cwd=Path(__file__).parents[3]) as process:
            try:
                eventually(lambda: "stored base" in (tmp_path / "log").read_text() or process.poll() is not None)
                ctl("put", "k", "on request", *root)
                at = ctl.json("archive", "cut", url, *root)["at"]
                ctl("put", "k", "last", *root)
                process.terminate()
                assert process.wait(60) == 0, (tmp_path / "log").read_text()
            finally:
                process.kill()
        assert ctl.json("archive", "verify", url)["keyspaces"] == 1
        for name, choice, value in (("then", ("--at", at), "on request"), ("now", (), "last")):
            ctl("restore", url, "--as", name, *choice, *root)
            assert ctl.json("get", "k", "--keyspace", name, *root)["value"] == value
        assert ctl("count", "--keyspace", LOCK_KEYSPACE, *root).stdout.strip() == "0"

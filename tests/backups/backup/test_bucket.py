"""kvctl backup, verify and restore with a real S3 server."""

import secrets

import pytest

from kvstore.backups.backup import fetch
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.run import BackupRun
from kvstore.backups.backup.store import put
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.remote.failure import CommandFailed
from kvstore.testing.local_cluster import ThreadedCluster
from tests.backups.archive.s3_server import imitate, s3_server, s3_url  # noqa: F401
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow

DATA = {b"a": b"secret-a", b"z": b"secret-z"}


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running, running.sync_client(timeout=30) as kv:
        kv.put_many(DATA)
        Kvctl(running.endpoints[0])("shards", "split", str(kv.routes()[-1].id), "--at", "m")
        yield running


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_backup_in_a_bucket_resumes_verifies_and_restores(cluster, s3_url, tmp_path, monkeypatch, encrypted):  # noqa: F811
    ctl, bucket, copy = Kvctl(cluster.endpoints[0]), open_store(s3_url), f"copy-{encrypted:d}"
    (tmp_path / "key").write_text(secrets.token_hex(32))
    place = (s3_url, *(("--encryption-key-file", str(tmp_path / "key")) if encrypted else ()))

    def stop(run, piece):
        raise CommandFailed("STOPPED", "after the first piece")

    with monkeypatch.context() as patch:
        patch.setattr(fetch, "STREAMS_PER_KEYSPACE", 1)
        patch.setattr(BackupRun, "_keep", stop)
        assert "STOPPED" in ctl("backup", *place, "--only", "default", "--no-compress", exit_code=1).stderr
    assert "never finished" in ctl.error("restore", *place, exit_code=1)
    taken = ctl.json("backup", *place, "--resume", "--only", "default", "--no-compress")
    assert (taken["kept"], taken["records"], taken["per_shard"]) == (1, 2, [])
    _, *pieces = bucket.list()
    assert [b"secret" in b"".join(bucket.read(name)) for name in pieces] == [not encrypted] * 2
    assert ctl.json("backup", "verify", *place)["sound"]
    assert "already holds a complete backup" in ctl.error("backup", *place, exit_code=1)
    ctl("restore", *place, "--as", copy)
    with cluster.sync_client(keyspace=copy, timeout=30) as kv:
        assert {item.key: item.value for item in kv.scan()} == DATA
    bucket.delete(pieces[1])
    assert f"{pieces[1]} is missing" in ctl("backup", "verify", *place, exit_code=1).stdout


def test_a_server_without_conditional_writes_takes_a_lock_that_is_not_backed_up(cluster, s3_url, monkeypatch):  # noqa: F811
    imitate(monkeypatch, "ignores")
    ctl = Kvctl(cluster.endpoints[0])
    names = {one["name"] for one in ctl.json("backup", s3_url)["keyspaces"]}
    assert {row["name"] for row in ctl.json("keyspaces")} - names == {LOCK_KEYSPACE}
    assert ctl.json("backup", "verify", s3_url)["sound"]


def test_a_prefix_with_other_files_is_refused(cluster, s3_url):  # noqa: F811
    put(open_store(s3_url), "letters/ada.txt", b"dear")
    assert "letters/ada.txt" in Kvctl(cluster.endpoints[0]).error("backup", s3_url, exit_code=1)

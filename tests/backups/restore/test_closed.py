"""A keyspace serves only its restore until that has finished."""

import http.client
import json
from contextlib import closing

import pytest

from kvstore.backups.restore import run
from kvstore.backups.restore.records import KeyspaceRestore
from kvstore.base.errors import KeyspaceRestoring
from kvstore.base.origins import RESTORE_HEADER
from kvstore.client import SyncClient
from kvstore.remote.failure import CommandFailed
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster

ROOT = "r" * 32


@pytest.fixture
def ctl(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(3, root_tokens=(ROOT,)) as cluster:
        ctl = Kvctl(",".join(cluster.endpoints))
        ctl("put", "k", "v")
        ctl("backup", "backup", "--only", "default")
        yield ctl


def interrupted(ctl, monkeypatch, name, owner=KeyspaceRestore, step="finish"):
    """Stop the restore after that step."""
    original = getattr(owner, step)

    async def failing(*arguments):
        await original(*arguments)
        raise CommandFailed("TIMEOUT", "no answer")

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, failing)
        ctl("restore", "backup", "--as", name, exit_code=1)


def outcomes(ctl, method, path, token=ROOT, headers=()):
    """Each node's status and reason."""
    found = set()
    for endpoint in ctl.endpoints.split(","):
        with closing(http.client.HTTPConnection(endpoint.rpartition("/")[2], timeout=30)) as connection:
            connection.request(method, path, headers={"Authorization": f"Bearer {token}", **dict(headers)})
            response = connection.getresponse()
            found.add((response.status, json.loads(response.read()).get("reason") if response.status > 299 else None))
    return found


CLOSED, OPEN = {(503, "keyspace_restoring")}, {(200, None)}


@pytest.mark.slow
@pytest.mark.parametrize("ending", [("restore", "backup", "--as", "copy"), ("keyspaces", "end-restore", "copy")])
def test_an_interrupted_restore_refuses_clients(ctl, monkeypatch, ending):
    ctl("keyspaces", "create", "copy")
    with SyncClient(ctl.endpoints, keyspace="copy", token=ROOT, timeout=0.5) as kv:
        interrupted(ctl, monkeypatch, "copy")
        ctl("keyspaces", "set", "copy", "--quota", "1GiB")
        for request in "GET /v1/kv/copy/k", "PUT /v1/kv/copy/new", "GET /v1/kv/copy", "GET /v1/watch/copy":
            assert outcomes(ctl, *request.split()) == CLOSED, request
        for call in (lambda: kv.get("k"), kv.count, lambda: kv.cas("new", "v", absent=True)):
            with pytest.raises(KeyspaceRestoring):
                call()
        assert outcomes(ctl, "GET", "/v1/kv/default/k") == OPEN
        ctl(*ending)
    assert outcomes(ctl, "GET", "/v1/kv/copy/k") == OPEN


@pytest.mark.slow
def test_a_new_keyspace_is_closed_from_its_creation_and_only_its_admin_may_restore(ctl, monkeypatch):
    interrupted(ctl, monkeypatch, "copy", run, "prepare_keyspaces")
    assert outcomes(ctl, "GET", "/v1/kv/copy/k") == CLOSED
    for access, outcome in ("write", CLOSED), ("admin", OPEN):
        token = ctl.json("tokens", "create", access, "--grant", f"copy:{access}")["token"]
        assert outcomes(ctl, "GET", "/v1/kv/copy", token, {RESTORE_HEADER: "1"}) == outcome
    monkeypatch.setenv("KVCTL_TOKEN", token)
    ctl("restore", "backup", "--as", "copy")
    assert outcomes(ctl, "GET", "/v1/kv/copy/k") == OPEN


@pytest.mark.slow
def test_a_rerun_does_not_close_a_finished_keyspace(ctl, monkeypatch):
    ctl("restore", "backup", "--as", "copy")
    interrupted(ctl, monkeypatch, "copy")
    assert outcomes(ctl, "GET", "/v1/kv/copy/k") == OPEN


@pytest.mark.slow
def test_the_mark_of_an_earlier_release_closes_nothing(ctl, monkeypatch):
    def marked():
        return [row["name"] for row in ctl.json("keyspaces") if row.get("restoring")]

    ctl("keyspaces", "create", "copy")
    assert outcomes(ctl, "PUT", "/v1/restore/copy") == OPEN
    assert (marked(), outcomes(ctl, "GET", "/v1/kv/copy")) == (["copy"], OPEN)
    ctl("restore", "backup", "--as", "copy")
    assert marked() == []


@pytest.mark.slow
def test_the_etcd_api_refuses_too(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with EtcdCluster(1) as cluster, GrpcClient(cluster.etcd_address("n1")) as etcd:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("put", "k", "v")
        ctl("backup", "backup", "--only", "default")
        with etcd.stream("Watch") as watch:
            watch.send(create_request={"key": b"k"})
            assert watch.receive().created
            interrupted(ctl, monkeypatch, "etcd")
            for method, fields in ("Range", {"key": b"k"}), ("Put", {"key": b"new"}), ("LeaseGrant", {"TTL": 60}):
                with pytest.raises(Refused, match="has not finished"):
                    etcd.call(method, **fields)
            with etcd.stream("Snapshot") as stream, pytest.raises(Refused, match="has not finished"):
                stream.send()
                stream.finish()
                stream.receive()
            ctl("restore", "backup", "--as", "etcd")
            ended = watch.receive()  # it has waited, and its client lists again
            assert ended.canceled and ended.compact_revision and not ended.events
        assert etcd.call("Range", key=b"k").count == 1

"""Maintenance/Snapshot, judged by etcdutl and by an etcd that is restored from the file."""

import base64
import contextlib
import http.client
import json
import random
import shutil
import subprocess

import psutil
import pytest

from kvstore.server.api.etcd import errors, snapshot
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import Status
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused
from tests.server.api.etcd.gateway_support import fetch
from tests.server.api.etcd.servers import EtcdCluster, run_etcd
from tests.server.api.etcd.snapshot_files import finish, save, started
from tests.server.api.etcd.tenants import rest

pytestmark = pytest.mark.slow
needs_etcd = pytest.mark.skipif(not shutil.which("etcdutl"), reason="etcd is not installed")
ALL = {"key": b"\0", "range_end": b"\0"}


def run(*command):
    done = subprocess.run(list(map(str, command)), capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


@contextlib.contextmanager
def restored(data, folder):
    """Yields a client of the restored etcd, and the file's status, which includes bbolt's consistency check."""
    folder.mkdir(exist_ok=True)
    (file := folder / "snapshot.db").write_bytes(data)
    status = json.loads(run("etcdutl", "snapshot", "status", file, "-w", "json"))
    run("etcdutl", "snapshot", "restore", file, "--data-dir", folder / "default.etcd")
    with run_etcd(folder) as address, GrpcClient(address) as client:
        yield client, status


def contents(client):
    found = client.call("Range", **ALL)
    leases = {}
    for lease in client.call("LeaseLeases").leases:
        info = client.call("LeaseTimeToLive", ID=lease.ID, keys=True)
        leases[lease.ID] = info.grantedTTL, sorted(info.keys)
    return found.header.revision, list(found.kvs), leases


def converters():
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            found += [child] if snapshot.from_backup.__name__ in child.cmdline() else []
    return found


def fill(client, megabytes):
    for number in range(megabytes):
        client.call("Put", key=b"large/%d" % number, value=bytes([number]) * 1_000_000)


@needs_etcd
def test_etcd_serves_the_same_keys_and_leases_and_continues(tmp_path):
    rng = random.Random(1)
    with EtcdCluster(1) as cluster, GrpcClient(address := cluster.etcd_address("n1")) as client:
        with restored(save(client), tmp_path / "empty") as (etcd, _):
            assert contents(etcd) == (1, [], {})
        leases = [client.call("LeaseGrant", ID=lease, TTL=ttl).ID for lease, ttl in ((0, 600), (7, 9_000_000_000))]
        client.call("LeaseGrant", TTL=300)
        for _ in range(40):
            puts = [
                {"key": b"k\xff%d" % key, "value": rng.randbytes(rng.choice((0, 1, 127, 128, 4_000, 16_384)))}
                for key in rng.sample(range(1_500), 60)
            ]
            client.call("Txn", success=[{"request_put": {**put, "lease": rng.choice((0, 0, *leases))}} for put in puts])
        client.call("Put", key=b"x" * 4_096, value=bytes(1_500_000))
        deleted = client.call("DeleteRange", key=b"k\xff10", range_end=b"k\xff11", prev_kv=True).prev_kvs
        expected = revision, kvs, _ = contents(client)
        run("etcdctl", "--endpoints", address, "snapshot", "save", tmp_path / "saved.db")
        data = (tmp_path / "saved.db").read_bytes()
        with GatewayClient(address) as gateway, gateway.post("Snapshot") as response:
            assert b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in response) == data
        assert cluster.nodes["n1"].metrics.etcd_snapshot_bytes > 2 * len(data)
    with restored(data, tmp_path) as (etcd, status):
        assert status["revision"] == revision
        assert contents(etcd) == expected
        with pytest.raises(Refused, match="compacted"):
            etcd.call("Range", **ALL, revision=revision - 1)
        with etcd.stream("Watch") as watch:
            watch.send(create_request={**ALL, "start_revision": revision})
            assert watch.receive().created
            replayed = [(event.type, event.kv.key, event.kv.mod_revision) for event in watch.receive().events]
            assert replayed == [(pb.Event.DELETE, one.key, revision) for one in deleted] != []
            etcd.call("Put", key=kvs[0].key, value=b"new")
            (event,) = watch.receive().events
            assert (event.kv.mod_revision, event.kv.version) == (revision + 1, kvs[0].version + 1)
        etcd.call("LeaseRevoke", ID=7)
        last = etcd.call("DeleteRange", key=b"k\xff2", range_end=b"y").header.revision
        etcd.call("Compact", revision=last, physical=True)
        run("etcdutl", "snapshot", "status", write(tmp_path / "again.db", etcd))
        etcd.call("Defragment")
        kept = [one for one in kvs[1:] if one.lease != 7 and one.key < b"k\xff2"]
        assert [one for one in etcd.call("Range", **ALL).kvs if one.key != kvs[0].key] == kept


def write(file, client):
    with started(client) as (first, stream):
        file.write_bytes(b"".join(one.blob for one in (first, *iter(stream.receive, None))))
    return file


@needs_etcd
def test_a_node_without_a_replica_saves_one_revision_across_changes(tmp_path):
    with EtcdCluster(3) as cluster:
        rest(cluster, "PATCH", "settings", {"rebalance": False})  # or n4 would receive a replica
        cluster.add("n4")
        with GrpcClient(cluster.etcd_address("n1")) as writer, GrpcClient(cluster.etcd_address("n4")) as client:
            fill(writer, 12)
            expected = contents(client)
            (shard,) = (
                group
                for group, replica in list(cluster.nodes["n1"].multiraft.core.replicas.items())
                if replica.state.settings and replica.state.settings.etcd
            )
            assert shard not in cluster.nodes["n4"].multiraft.core.replicas
            with started(client) as (first, stream):
                writer.call("Compact", revision=writer.call("DeleteRange", **ALL).header.revision)
                cluster.kill(cluster.leader(shard))
                data = finish(first, stream)
    with restored(data, tmp_path) as (etcd, _):
        assert contents(etcd) == expected


def test_snapshots_are_limited_and_end_with_their_calls(monkeypatch):
    with EtcdCluster(1) as cluster, GrpcClient(address := cluster.etcd_address("n1")) as client:
        fill(client, 36)
        with contextlib.ExitStack() as unread:
            for _ in range(2):
                gateway = unread.enter_context(GatewayClient(address))
                assert unread.enter_context(gateway.post("Snapshot")).status == 200
            assert len(converters()) == 2
            assert cluster.nodes["n1"].admin.backups._open.used == 0
            with pytest.raises(Refused, match=errors.TOO_MANY_REQUESTS.message):
                save(client)
        eventually(lambda: cluster.nodes["n1"].metrics.etcd_requests.get(("Snapshot", "CANCELLED")) == 2)
        assert not converters()
        with GatewayClient(address) as gateway, gateway.post("Snapshot") as response:
            (converter,) = converters()
            converter.kill()
            assert json.loads(response.readlines()[-1])["error"]["grpc_code"] == Status.UNAVAILABLE
        with monkeypatch.context() as patch, pytest.raises(Refused, match="the snapshot failed"):
            patch.setattr(snapshot, "__version__", "0.0.1")  # the package was upgraded under the running node
            save(client)
        monkeypatch.setattr(snapshot, "free_bytes_wanted", lambda _: 1 << 62)
        with pytest.raises(Refused, match="too little disk space"):
            save(client)
        client.call("DeleteRange", key=b"large/30", range_end=b"large/36")
        assert len(save(client)) > 30_000_000  # this much is sorted in memory
        assert client.call("DeleteRange", **ALL).deleted == 30  # a revision that history stores divided
        assert save(client).count(b"large/") == 30


def test_a_snapshot_needs_the_whole_keyspace_until_its_end(tmp_path):
    root, audit = "root-token-for-the-snapshot-tests", tmp_path / "audit"
    settings = {"etcd_listen": ("127.0.0.1:0", "127.0.0.1:0=red"), "root_tokens": (root,), "audit_log": audit}
    with ThreadedCluster(1, **settings) as cluster, contextlib.ExitStack() as stack:

        def administer(method, path, body=None):
            headers = {"Authorization": f"Bearer {root}", "Content-Type": "application/json"}
            status, document = fetch(cluster.address("n1"), f"/v1/{path}", body, headers, method=method)
            assert status < 300, document
            return document

        def connect(token):
            return stack.enter_context(GrpcClient(cluster.etcd_address("n1"), metadata=[("token", token)]))

        def grant(name, access, prefix=""):
            grants = [{"keyspace": "red", "access": access, "prefix": prefix}]
            return administer("POST", "tokens", {"name": name, "grants": grants})["token"]

        connect(root).call("Put", key=b"other tenant")
        fill(connect(grant("writer", "write")), 20)
        with pytest.raises(Refused, match="permission denied"):
            save(connect(grant("partial", "admin", "large/")))
        token = grant("reader", "read")
        data = save(connect(token))
        assert b"large/19" in data
        assert not [text for text in ("other tenant", "writer", "reader", token, root) if text.encode() in data]
        gateway = stack.enter_context(contextlib.closing(http.client.HTTPConnection(cluster.etcd_address("n1"))))
        gateway.request("POST", "/v3/maintenance/snapshot", headers={"Authorization": token})
        with gateway.getresponse() as response:
            administer("DELETE", "tokens/reader")
            assert json.loads(response.readlines()[-1])["error"]["message"] == errors.INVALID_TOKEN.message
    lines = [json.loads(line) for line in audit.read_text().splitlines() if snapshot.PATH in line]
    assert [(one["event"], one["principal"], one.get("outcome")) for one in lines if one["event"] == "backup"] == [
        ("backup", "reader", "OK"),
        ("backup", "reader", "UNAUTHENTICATED"),
    ]
    assert (lines[0]["event"], lines[0]["principal"]) == ("forbidden", "partial")

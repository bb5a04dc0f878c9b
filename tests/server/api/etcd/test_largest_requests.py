"""The largest requests that a keyspace can allow work with the other features, on nodes with the smallest budget."""

import base64
import shutil
import subprocess
from functools import partial
from pathlib import Path

import msgspec
import pytest

from kvstore.backups.archive.catalog import Archive
from kvstore.backups.backup.store import DirectoryStore
from kvstore.base.errors import TooLarge
from kvstore.base.limits import MIB
from kvstore.operations import Item
from kvstore.server.api.etcd import errors
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import ROOT, contents, follow  # noqa: F401
from tests.cli.conftest import Kvctl
from tests.server.api.etcd.clients import GatewayClient, GrpcClient
from tests.server.api.etcd.gateway_support import fetch
from tests.server.api.etcd.large_requests import (
    DEFAULTS,
    HIGHEST,
    WRITE_BYTES_MAX,
    fullest_txn,
    limits_of,
    put_of,
    refusal,
)
from tests.server.api.etcd.servers import EtcdCluster, run_etcd

pytestmark = pytest.mark.slow
LARGEST = put_of(WRITE_BYTES_MAX)
ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture(scope="module")
def cluster():
    """n4 has no replica of the keyspace."""
    with EtcdCluster(memory_bytes=BUDGET_BYTES_MIN) as running:
        ctl = Kvctl(running.endpoints[0])
        ctl("settings", "set", "rebalance=false")
        running.add("n4")
        running.wait_ready()
        yield running


@pytest.fixture
def ctl(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ctl = Kvctl(cluster.endpoints[0])
    ctl("keyspaces", "set", "etcd", *HIGHEST, "--rate-limit", "0", "--quota", "0")
    return ctl


def values_in(cluster, keyspace):
    with cluster.sync_client(keyspace=keyspace, timeout=60) as kv:
        return {item.key: item.value for item in kv.scan()}


@pytest.mark.parametrize("kind", [GrpcClient, GatewayClient])
def test_every_node_takes_them(cluster, ctl, kind):
    long_deletes = [{"request_delete_range": {"key": b"%04d" % n * 750}} for n in range(1_024)]  # twice each key
    for name in cluster.nodes:
        with kind(cluster.etcd_address(name)) as client:
            client.call("Txn", **fullest_txn())
            assert refusal(client, "Txn", success=long_deletes[:680]) is None
            assert refusal(client, "Txn", success=long_deletes) == errors.TOO_LARGE
            assert refusal(client, "Put", **put_of(WRITE_BYTES_MAX + 1)) == errors.TOO_LARGE
            client.call("Put", **LARGEST)
            replaced = client.call("Put", key=LARGEST["key"], prev_kv=True)
            previous = replaced.prev_kv.value if kind is GrpcClient else base64.b64decode(replaced["prev_kv"]["value"])
            assert previous == LARGEST["value"]
    cluster.wait_agreed()


def test_watches_get_them_with_their_previous_values(cluster, ctl):
    with GrpcClient(cluster.etcd_address("n4")) as client:
        client.call("Put", **LARGEST)
        first = client.call("Txn", **fullest_txn(b"a")).header.revision + 1
        with client.stream("Watch") as live, client.stream("Watch") as late:
            live.send(create_request={**ALL, "prev_kv": True})
            assert live.receive().created
            client.call("Txn", **fullest_txn(b"b"))
            client.call("Put", **LARGEST)
            late.send(create_request={**ALL, "prev_kv": True, "start_revision": first})
            assert late.receive().created
            for watch in (live, late):
                events = []
                while len(events) < 1_025:
                    response = watch.receive()
                    assert not response.canceled
                    events += response.events
                changes = {(one.kv.mod_revision, one.prev_kv.value[:1], one.kv.value[:1]) for one in events[:-1]}
                assert changes == {(first, b"a", b"b")}
                assert events[-1].kv.value == events[-1].prev_kv.value == LARGEST["value"]


def test_the_native_api_has_the_same_limit_on_values(cluster, ctl):
    escaped = b"\1" * (3 * MIB)  # takes the most room in an export
    keys = [b"native/%d" % n for n in range(6)]  # more than one reply holds
    with cluster.sync_client(keyspace="etcd", timeout=60) as kv:
        for key in keys:
            kv.put(key, escaped)
        with pytest.raises(TooLarge):
            kv.put("native", escaped + b"\1")
        assert kv.get_many(keys) == [escaped] * len(keys)
        exported = ctl("export", "-", "--keyspace", "etcd", "--prefix", "native/0").stdout_bytes
        kv.delete_range(prefix="native/")
        ctl("import", "-", "--keyspace", "etcd", stdin=exported)
        ctl("keyspaces", "set", "etcd", *DEFAULTS)
        assert kv.get(keys[0]) == escaped
        with pytest.raises(TooLarge, match="1572864"):
            kv.put(keys[0], escaped)
        kv.delete(keys[0])


def test_a_rate_limit_and_a_quota_hold_them_back(cluster, ctl):
    with GrpcClient(cluster.etcd_address("n2")) as client:
        ctl("keyspaces", "set", "etcd", "--rate-limit", "10")
        client.call("Txn", **fullest_txn())
        assert refusal(client, "Txn", **fullest_txn()) == errors.TOO_MANY_REQUESTS
        client.call("Put", key=b"next")
        ctl("keyspaces", "set", "etcd", "--rate-limit", "0", "--quota", "1MiB")
        eventually(lambda: refusal(client, "Put", key=b"next") == errors.NO_SPACE)
        assert refusal(client, "Txn", **fullest_txn()) == errors.NO_SPACE


def test_a_backup_brings_back_the_limits_and_values_beyond_them(cluster, ctl):
    with GrpcClient(cluster.etcd_address()) as client:
        client.call("Txn", **fullest_txn())
        client.call("Put", key=b"leased", value=LARGEST["value"][20:], lease=client.call("LeaseGrant", TTL=600).ID)
    expected = values_in(cluster, "etcd")
    ctl("backup", "raised", "--only", "etcd")
    ctl("keyspaces", "set", "etcd", *DEFAULTS)
    ctl("backup", "lowered", "--only", "etcd")
    for name, limits in (("raised", (1_024, 3 * MIB)), ("lowered", (128, 3 * MIB // 2))):
        Kvctl(cluster.endpoints[3])("restore", name, "--as", name)
        assert limits_of(ctl, name) == limits
        assert values_in(cluster, name) == expected


def test_the_leader_takes_what_another_node_has_accepted(cluster, ctl):
    ctl("keyspaces", "create", "forwarded", "--kind", "etcd")
    for name in cluster.nodes:
        body = msgspec.msgpack.encode([name.encode(), 5, [Item(name.encode(), LARGEST["value"], 5, 5, 1)]])
        status, answer = fetch(cluster.nodes[name].address, "/v1/restore/forwarded", body)
        assert status == 200, answer
    assert list(values_in(cluster, "forwarded").values()) == [LARGEST["value"]] * len(cluster.nodes)


@pytest.mark.skipif(not shutil.which("etcdutl"), reason="etcd is not installed")
def test_they_move_to_etcd_and_back(cluster, ctl, tmp_path):
    with GrpcClient(cluster.etcd_address()) as client:
        client.call("Put", **LARGEST)
    expected = values_in(cluster, "etcd")
    for command in (
        f"etcdctl --endpoints {cluster.etcd_address('n4')} snapshot save saved.db",
        "etcdutl snapshot restore saved.db --data-dir default.etcd",
    ):
        subprocess.run(command.split(), check=True, capture_output=True, timeout=120)
    with run_etcd(tmp_path, *HIGHEST) as address:
        for name, source in (("live", ("--from-etcd", address)), ("file", ("saved.db",))):
            assert "--max-request-bytes" in ctl("import", *source, "--keyspace", name).stderr
            assert values_in(cluster, name) == expected


def test_a_new_replica_gets_them_in_a_snapshot(cluster, ctl):
    with cluster.sync_client(keyspace="etcd") as kv, GrpcClient(cluster.etcd_address("n4")) as client:
        client.call("Put", **LARGEST)
        client.call("Txn", **fullest_txn())
        (route,) = kv.routes()
        installed = cluster.nodes["n4"].multiraft.environment.metrics.snapshots_installed
        ctl("settings", "set", "replication_factor/etcd=4")
        eventually(lambda: cluster.nodes["n4"].multiraft.environment.metrics.snapshots_installed > installed)
        eventually(lambda: route.id in cluster.nodes["n4"].multiraft.core.replicas)
        cluster.wait_agreed()
        with GrpcClient(cluster.etcd_address("n1")) as first:
            assert client.call("HashKV").hash == first.call("HashKV").hash


def test_an_archive_brings_the_limits_to_a_keyspace_that_the_new_cluster_has_created(follow, monkeypatch):  # noqa: F811
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with EtcdCluster(1, root_tokens=(ROOT,)) as old:
        ctl = Kvctl(old.endpoints[0])
        follower = follow(ctl.endpoints)
        eventually(lambda: contents("etcd") == {})
        ctl("keyspaces", "set", "etcd", *HIGHEST)
        ctl("put", "large", "-", "--keyspace", "etcd", stdin=b"v" * (3 * MIB))
        eventually(lambda: contents("etcd"))
        archive = partial(Archive, DirectoryStore(Path("arc")))
        eventually(lambda: any(one.max_txn_ops == 1_024 for one in archive().cluster_at().policy.tenants))
        follower.kill()
    with EtcdCluster(1, root_tokens=(ROOT,)) as new:
        ctl = Kvctl(new.endpoints[0])
        ctl("restore", "arc")
        assert limits_of(ctl, "etcd") == (1_024, 3 * MIB)
        assert values_in(new, "etcd") == {b"large": b"v" * (3 * MIB)}

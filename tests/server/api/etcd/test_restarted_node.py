"""A node that has just restarted answers as one that has not."""

import json
import time
import urllib.error
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.node import etcd as node_etcd
from kvstore.server.quotas.tenant_usage import LEASE_BYTES
from kvstore.server.replica.countdown import Countdown
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import TIMEOUT_SECONDS, GrpcClient, Refused, to_json
from tests.server.api.etcd.servers import EtcdCluster

pytestmark = pytest.mark.slow

STRICT = [("hasleader", "true")]
GAUGES = [
    "etcd_server_has_leader",
    "etcd_server_quota_backend_bytes",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_keys_total",
]


def get(cluster, name, path):
    try:
        with urllib.request.urlopen(f"http://{cluster.etcd_address(name)}{path}", timeout=TIMEOUT_SECONDS) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


def members(cluster, name):
    with GrpcClient(cluster.etcd_address(name)) as client:
        return [one.name for one in client.call("MemberList").members]


def report(cluster, name, lease):
    """What the node says about the cluster. The first figures are those that it keeps in memory."""
    with GrpcClient(cluster.etcd_address(name), metadata=STRICT) as client:
        with client.stream("LeaseKeepAlive") as renewals:
            renewals.send(ID=lease)
            found = {"renewal": to_json(renewals.receive())}
        samples = [
            one for family in text_string_to_metric_families(get(cluster, name, "/metrics")) for one in family.samples
        ]
        found["gauges"] = {one.name: one.value for one in samples if one.name in GAUGES}
        found["peers"] = {one.labels["To"] for one in samples if one.name == "etcd_network_peer_sent_bytes_total"}
        for method in ("Alarm", "MemberList", "Status", "LeaseLeases", "Hash"):
            found[method] = to_json(client.call(method))
        for changing in ("leader", "raftIndex", "raftAppliedIndex", "dbSize", "dbSizeInUse"):
            assert found["Status"].pop(changing)
        found["HashKV"] = to_json(client.call("HashKV", revision=3))
        found["Range"] = to_json(client.call("Range", key=b"k", serializable=True))
    return found | {path: get(cluster, name, path) for path in ("/version", "/health", "/readyz")}


def holders(cluster, keyspace):
    return {
        name
        for name, node in cluster.nodes.items()
        for replica in list(node.multiraft.core.replicas.values())
        if replica.state is not None and replica.state.descriptor.keyspace == keyspace
    }


def settle(cluster, size):
    """Wait until every node has the exact size. They may all agree on an earlier one for a while."""

    def is_settled():
        nodes = cluster.nodes.values()
        states = [one.state for node in nodes for one in list(node.multiraft.core.replicas.values()) if one.state]
        used = {node.admin.tenants.describe(2)["used_bytes"] for node in nodes}
        return used == {size} and not any(one.unflushed_bytes for one in states)

    eventually(is_settled)


def test_reports_are_the_same_after_a_restart_also_while_a_member_is_down(monkeypatch):
    monkeypatch.setattr(node_etcd, "HOLD_SECONDS", TIMEOUT_SECONDS / 2)
    with EtcdCluster(4, flush_interval_ms=200) as cluster:
        cluster.hold_placement()
        with GrpcClient(cluster.etcd_address("n1")) as client:
            lease = client.call("LeaseGrant", TTL=600).ID
            for _ in range(4):
                client.call("Put", key=b"k", value=b"v" * 1_000, lease=lease)
            for name in cluster.nodes:
                report(cluster, name, lease)  # hashes revision 3 before it is compacted
            client.call("Compact", revision=3)
        cluster._call(cluster.nodes["n1"].admin.tenants.update("etcd", {"quota_bytes": 100}))
        settle(cluster, LEASE_BYTES + 4 + len("k") + 1_000)
        groups = holders(cluster, 0), holders(cluster, 2)  # of the meta group, and of the keyspace
        outsiders = {name for name in cluster.nodes if not all(name in group for group in groups)}
        down, insider, *_ = sorted(set(cluster.nodes) - outsiders)
        before = {name: report(cluster, name, lease) for name in sorted({insider, *outsiders})}
        assert all(len(one["MemberList"]["members"]) == 4 and one["Alarm"]["alarms"] for one in before.values())

        def restart(name, end):
            end(name)
            cluster.start(name)
            assert report(cluster, name, lease) == before[name], name

        restart(insider, cluster.kill)
        cluster.stop(down)
        for name in before:
            restart(name, cluster.stop)

        cluster._call(cluster.nodes[insider].admin.remove_node(down, force=True))
        eventually(lambda: all(members(cluster, name) == sorted(cluster.nodes) for name in cluster.nodes))


def test_the_first_size_includes_leases_that_take_long_to_load(monkeypatch):
    with EtcdCluster(1, flush_interval_ms=200) as cluster:
        with GrpcClient(cluster.etcd_address("n1")) as client:
            lease = client.call("LeaseGrant", TTL=600).ID
            client.call("Put", key=b"k", value=b"v" * 1_000, lease=lease)
        cluster._call(cluster.nodes["n1"].admin.tenants.update("etcd", {"quota_bytes": 100}))
        size = LEASE_BYTES + 4 + len("k") + 1_000
        settle(cluster, size)
        cluster.stop("n1")

        load_step, loaded_at = Countdown.load_step, time.monotonic() + 3
        monkeypatch.setattr(
            Countdown, "load_step", lambda *args, **more: time.monotonic() < loaded_at or load_step(*args, **more)
        )
        cluster.start("n1")
        assert f"etcd_mvcc_db_total_size_in_bytes {size}.0" in get(cluster, "n1", "/metrics")


def test_without_a_quorum_the_port_opens_in_time_and_a_stop_has_lost_nothing(monkeypatch, caplog):
    with EtcdCluster(flush_interval_ms=600_000) as cluster:
        with GrpcClient(cluster.etcd_address("n1")) as client:
            revision = client.call("Put", key=b"k", value=b"v").header.revision
        cluster.wait_agreed()
        cluster.kill("n2")
        cluster.kill("n3")
        cluster.stop("n1")
        monkeypatch.setattr(node_etcd, "HOLD_SECONDS", 1.0)
        cluster.start("n1")
        with GrpcClient(cluster.etcd_address("n1")) as client:
            assert client.call("Range", key=b"k", serializable=True).kvs[0].value == b"v"
            status = client.call("Status")
            assert (status.header.revision, list(status.errors)) == (revision, ["etcdserver: no leader"])
        with (
            GrpcClient(cluster.etcd_address("n1"), metadata=STRICT) as strict,
            pytest.raises(Refused, match="no leader"),
        ):
            strict.call("Range", key=b"k")
        assert members(cluster, "n1") == ["n1", "n2", "n3"]
        assert json.loads(get(cluster, "n1", "/health"))["reason"] == "RAFT NO LEADER"
        assert "although this node lacks" in caplog.text

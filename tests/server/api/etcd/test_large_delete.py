"""Deletes that are spread over several entries, through the etcd API. The thresholds are lowered."""

import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.base.key_ranges import prefix_end
from kvstore.node.components import NodeStores
from kvstore.operations import Put
from kvstore.server.api.etcd import deletes
from kvstore.server.multiraft import upkeep
from kvstore.server.replica import maintainer
from kvstore.server.replica.environment import Environment
from kvstore.server.state import conditional, large_delete, nested
from kvstore.server.state.maintenance import Compact
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused, to_json
from tests.server.api.etcd.servers import EtcdCluster
from tests.server.api.etcd.tenants import rest

KEYS = 100


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", 10)
    monkeypatch.setattr(large_delete, "STEP_KEYS", 16)
    monkeypatch.setattr(conditional, "TXN_VISITED_KEYS_MAX", KEYS + 50)


def fill(client, prefix, lease=0):
    """Write twice as many keys as one transaction may visit. Return their range and the revision."""
    for first in range(0, 3 * KEYS, KEYS):
        keys = [prefix + b"%03d" % number for number in range(first, first + KEYS)]
        done = client.call("Txn", success=[{"request_put": {"key": k, "value": k, "lease": lease}} for k in keys])
    return {"key": prefix, "range_end": prefix_end(prefix)}, done.header.revision


def states(cluster):
    replicas = [one for node in cluster.nodes.values() for one in list(node.multiraft.core.replicas.values())]
    return [one.state for one in replicas if one.state and one.state.settings and one.state.settings.etcd]


def gauges(cluster):
    values = set()
    for name in cluster.nodes:
        with urllib.request.urlopen(f"http://{cluster.address(name)}/metrics") as response:
            values.add(float(re.search(rb"^kvstore_etcd_large_deletes (.*)$", response.read(), re.MULTILINE)[1]))
    return values


def test_it_has_one_revision_and_detaches_leased_keys(etcd, prefix):
    lease = etcd.call("LeaseGrant", TTL=600).ID
    keys, revision = fill(etcd, prefix, lease)
    before = etcd.call("Range", **keys).kvs
    done = etcd.call("DeleteRange", **keys)
    assert (done.deleted, done.header.revision) == (3 * KEYS, revision + 1)
    assert etcd.call("Range", **keys).count == 0
    assert etcd.call("Range", **keys, revision=revision).kvs == before
    assert not etcd.call("LeaseTimeToLive", ID=lease, keys=True).keys
    assert etcd.call("LeaseRevoke", ID=lease).header.revision == revision + 1


@pytest.mark.parametrize("prev_kv", [False, True])
def test_a_transaction_with_two_ranges_and_other_operations(etcd, prefix, prev_kv):
    (first, _), (second, revision) = fill(etcd, prefix + b"a"), fill(etcd, prefix + b"c")
    before = etcd.call("Range", **second).kvs
    done = etcd.call(
        "Txn",
        compare=[{"key": prefix + b"b", "target": "VERSION", "version": 0}],
        success=[
            {"request_delete_range": {**second, "prev_kv": prev_kv}},
            {"request_put": {"key": prefix + b"b", "value": b"marker"}},
            {"request_txn": {"success": [{"request_delete_range": first}]}},
            {"request_range": {"key": prefix, "range_end": prefix_end(prefix)}},
        ],
    )
    deleted, _, inner, left = done.responses
    assert (done.succeeded, done.header.revision) == (True, revision + 1)
    assert deleted.response_delete_range.deleted == 3 * KEYS
    assert list(deleted.response_delete_range.prev_kvs) == (list(before) if prev_kv else [])
    assert inner.response_txn.responses[0].response_delete_range.deleted == 3 * KEYS
    assert [(one.value, one.mod_revision) for one in left.response_range.kvs] == [(b"marker", revision + 1)]
    assert etcd.call("Range", key=prefix, range_end=prefix_end(prefix)).kvs == left.response_range.kvs


def test_previous_values_are_served_up_to_the_response_limit(etcd, etcd_cluster, prefix, monkeypatch):
    keys, _ = fill(etcd, prefix)
    before = etcd.call("Range", **keys).kvs
    with monkeypatch.context() as patch:
        patch.setattr(etcd_cluster.memory("n1"), "response_bytes_max", 10_000)
        with pytest.raises(Refused, match="the response exceeds"):
            etcd.call("DeleteRange", **keys, prev_kv=True)
    with GatewayClient(etcd_cluster.etcd_address("n2")) as gateway:
        done = gateway.call("DeleteRange", **keys, prev_kv=True)
    assert (done["deleted"], done["prev_kvs"]) == (str(3 * KEYS), list(map(to_json, before)))


def test_previous_values_include_a_write_that_came_after_the_size_check(etcd, prefix, monkeypatch):
    keys, _ = fill(etcd, prefix)
    original = deletes._list

    async def list_then_write(reader, call, remove, revision, budget):
        listed = await original(reader, call, remove, revision, budget)
        if not revision:
            await call.service.execute(call.keyspace, [Put(0, prefix + b"late", b"")], timeout_ms=60_000)
        return listed

    monkeypatch.setattr(deletes, "_list", list_then_write)
    done = etcd.call("DeleteRange", **keys, prev_kv=True)
    assert (done.deleted, len(done.prev_kvs), done.prev_kvs[-1].key) == (3 * KEYS + 1, 3 * KEYS + 1, prefix + b"late")


@pytest.mark.slow
def test_it_completes_across_a_leader_change_and_a_restart_while_renewals_continue(monkeypatch):
    original, allowed = maintainer.Maintainer.continue_delete, [3]

    def continue_some(self, state):
        if len(state.deletion.starts) < allowed[0]:
            original(self, state)

    monkeypatch.setattr(maintainer.Maintainer, "continue_delete", continue_some)
    with EtcdCluster() as cluster, ThreadPoolExecutor(2) as pool:
        rest(cluster, "PATCH", "settings", {"rebalance": False})
        leader = cluster.leader(eventually(lambda: states(cluster))[0].group)
        with GrpcClient(cluster.etcd_address(min(cluster.nodes.keys() - {leader}))) as client:
            lease = client.call("LeaseGrant", TTL=600).ID
            keys, revision = fill(client, b"/doomed/")
            deleting = pool.submit(client.call, "DeleteRange", **keys)
            eventually(lambda: all(one.deletion and len(one.deletion.starts) >= 3 for one in states(cluster)))
            cluster.stop(leader)  # which flushes the half-deleted range
            with client.stream("LeaseKeepAlive") as renewals:
                renewals.send(ID=lease)
                assert renewals.receive().TTL == 600
            assert client.call("Range", key=b"elsewhere").header.revision == revision
            cluster.start(leader)
            assert not deleting.done()
            allowed[0] = 1_000
            assert client.call("Range", **keys, count_only=True).count == 0
            assert (deleting.result().deleted, deleting.result().header.revision) == (3 * KEYS, revision + 1)
            assert client.call("Put", key=b"/doomed/new").header.revision == revision + 2
        cluster.wait_agreed()
        with GrpcClient(cluster.etcd_address(leader)) as client:
            assert len(client.call("Range", **keys, revision=revision, serializable=True).kvs) == 3 * KEYS


@pytest.mark.parametrize("step", ["propose", "apply"])
def test_it_waits_for_room_in_the_memtable_and_completes_without_its_caller(etcd, etcd_cluster, prefix, step):
    keys, revision = fill(etcd, prefix)

    def is_deleting(environment):
        replicas = etcd_cluster.nodes[environment.config.name].multiraft.core.replicas.values()
        return any(one.state.deletion for one in replicas)

    with pytest.MonkeyPatch.context() as patch:
        if step == "propose":
            patch.setattr(maintainer, "DELETE_MEMTABLE_PART", -1)
        else:
            patch.setattr(Environment, "memtable_is_full", lambda environment, _: is_deleting(environment))
        with etcd.stream("DeleteRange") as caller:
            caller.send(**keys)
            caller.finish()
            eventually(lambda: all(one.deletion for one in states(etcd_cluster)))
        assert {one.deletion.counts for one in states(etcd_cluster)} == {(0,)}
        assert gauges(etcd_cluster) == {1}
    left = etcd.call("Range", **keys)
    assert (left.count, left.header.revision) == (0, revision + 1)
    eventually(lambda: gauges(etcd_cluster) == {0})


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_it_works_when_puts_are_refused(limit, monkeypatch):
    monkeypatch.setattr(upkeep, "FULL_DISK", Compact(2_000, 100))
    with EtcdCluster(1) as cluster, GrpcClient(cluster.etcd_address("n1")) as client:
        keys, revision = fill(client, b"/doomed/")
        if limit == "quota":
            rest(cluster, "PATCH", "keyspaces/etcd", {"quota_bytes": 1})
        else:
            monkeypatch.setattr(NodeStores, "is_full", property(lambda stores: lambda: True), raising=False)
        eventually(lambda: client.call("Alarm").alarms)
        done = client.call("DeleteRange", **keys)
        assert (done.deleted, done.header.revision) == (3 * KEYS, revision + 1)
        assert client.call("Range", **keys).count == 0

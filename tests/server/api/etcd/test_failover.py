"""Transactions and watches through the etcd API stay exact when the keyspace's leader dies, and Status goes on."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.server.api.etcd.rpc import Status
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster
from tests.server.api.etcd.tenants import rest

KEY = b"counter"
WRITERS = 6
INCREMENTS = 40  # before the kill, and again after it


def increment(addresses, writer, stop):
    """Write "COUNT WRITER ATTEMPT" until stopped. Return each value's revision: 0 if it lost, None if unknown."""
    outcomes = {}
    turn = writer
    while not stop.is_set():
        turn += 1
        try:
            with GrpcClient(addresses[turn % len(addresses)]) as client:
                while not stop.is_set():
                    [item] = client.call("Range", key=KEY).kvs
                    assert item.mod_revision >= max(filter(None, outcomes.values()), default=0)
                    value = b"%d %d %d" % (int(item.value.split()[0]) + 1, writer, len(outcomes))
                    outcomes[value] = None
                    done = client.call(
                        "Txn",
                        compare=[{"key": KEY, "target": "MOD", "mod_revision": item.mod_revision}],
                        success=[{"request_put": {"key": KEY, "value": value}}],
                    )
                    outcomes[value] = done.header.revision if done.succeeded else 0
        except Refused as error:
            if error.code != Status.UNAVAILABLE:
                raise
    return outcomes


def read_until(watch, events, revision):
    while not events or events[-1].kv.mod_revision < revision:
        response = watch.receive()
        assert not response.canceled
        events += response.events


@pytest.mark.slow
def test_increments_and_a_watch_are_exact_across_a_leader_kill():
    events, stop = [], threading.Event()
    with EtcdCluster() as cluster, ThreadPoolExecutor(WRITERS) as pool:
        rest(cluster, "PATCH", "settings", {"rebalance": False})
        [shard] = [shard["id"] for shard in rest(cluster, "GET", "shards") if shard["keyspace"] == "etcd"]
        leader = cluster.leader(shard)
        addresses = [cluster.etcd_address(name) for name in cluster.nodes]
        survivor = cluster.etcd_address(min(cluster.nodes.keys() - {leader}))
        with GrpcClient(survivor) as client, client.stream("Watch") as watch:
            start = client.call("Put", key=KEY, value=b"0").header.revision
            watch.send(create_request={"key": KEY, "prev_kv": True})
            assert watch.receive().created
            writers = [pool.submit(increment, addresses, writer, stop) for writer in range(WRITERS)]
            try:
                read_until(watch, events, start + INCREMENTS)
                cluster.kill(leader)
                read_until(watch, events, events[-1].kv.mod_revision + INCREMENTS)
            finally:
                stop.set()
            outcomes = {value: revision for writer in writers for value, revision in writer.result().items()}
            end = client.call("DeleteRange", key=KEY).header.revision
            read_until(watch, events, end)

    puts = [event.kv for event in events[:-1]]
    assert [put.mod_revision for put in puts] == list(range(start + 1, end))
    assert [int(put.value.split()[0]) for put in puts] == list(range(1, end - start))
    assert [event.prev_kv for event in events[1:]] == puts
    applied = {put.value: put.mod_revision for put in puts}
    assert applied.keys() <= outcomes.keys()
    known = {value: revision for value, revision in outcomes.items() if revision is not None}
    assert {value: applied.get(value, 0) for value in known} == known
    assert 0 in known.values(), "the writers never conflicted"


def put_everywhere(cluster):
    """Return the revision of a put, once every replica has applied it."""
    with GrpcClient(cluster.etcd_address("n1")) as client:
        revision = client.call("Put", key=KEY, value=b"0").header.revision
    cluster.wait_agreed()
    return revision


def holders(cluster, keyspace):
    """The names of the nodes with a replica of the keyspace with that number, the leader first."""
    replicas = {
        name: replica
        for name, node in cluster.nodes.items()
        for replica in list(node.multiraft.core.replicas.values())
        if replica.state is not None and replica.state.descriptor.keyspace == keyspace
    }
    return sorted(replicas, key=lambda name: not replicas[name].is_leader)


@pytest.mark.slow
def test_a_node_without_a_replica_asks_the_one_that_is_left():
    with EtcdCluster(4) as cluster:
        cluster.hold_placement()
        revision = put_everywhere(cluster)
        leader, follower, left = holders(cluster, 2)
        (outsider,) = set(cluster.nodes) - {leader, follower, left}
        cluster.kill(follower)
        cluster.kill(leader)
        with GrpcClient(cluster.etcd_address(outsider)) as client:
            assert client.call("Status").header.revision == revision
            assert client.call("Range", key=KEY, serializable=True).kvs[0].value == b"0"


@pytest.mark.slow
def test_a_node_that_restarts_without_the_meta_group_learns_the_keyspace_from_a_peer(monkeypatch):
    with EtcdCluster(4) as cluster:
        cluster.hold_placement()
        revision = put_everywhere(cluster)
        meta = holders(cluster, 0)
        (outsider,) = set(cluster.nodes) - set(meta)
        for name in meta[:2]:
            cluster.kill(name)
        cluster.stop(outsider)
        monkeypatch.setattr("kvstore.node.etcd.HOLD_SECONDS", 1.0)
        cluster.start(outsider)

        def status():
            with contextlib.suppress(Refused), GrpcClient(cluster.etcd_address(outsider)) as client:
                return client.call("Status")

        assert eventually(status).header.revision == revision


@pytest.mark.slow
def test_status_reports_the_members_own_figures_without_a_leader():
    with EtcdCluster() as cluster, GrpcClient(cluster.etcd_address("n1")) as client:
        revision = client.call("Put", key=KEY, value=b"0").header.revision
        client.call("Put", key=b"later")  # its append tells n1 that the first is committed
        cluster.kill("n2")
        cluster.kill("n3")
        after = eventually(lambda: not (status := client.call("Status")).leader and status)
    assert after.header.revision >= revision and after.dbSize > 0
    assert after.raftIndex >= revision and list(after.errors) == ["etcdserver: no leader"]

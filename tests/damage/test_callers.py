"""A request that meets damage on the leader is answered by the next leader, and the damaged replica is rebuilt."""

import json
from itertools import islice

import pytest

from kvstore.base.errors import Conflict
from kvstore.base.ids import META_SHARD
from kvstore.base.position import Position
from kvstore.base.resume_token import encode_token, origin_of
from kvstore.client import SyncClient
from tests.damage.disks import Damage, follower, in_record, marker, new_keyspace, rest, shard_of
from tests.server.api.etcd.clients import GrpcClient

pytestmark = pytest.mark.slow

SHARD = 2


@pytest.fixture
def kv(cluster):
    with cluster.sync_client(timeout=30) as client:
        yield client


def client_of(cluster, name):
    return SyncClient([f"http://{cluster.address(name)}"], timeout=30)


def stream_get(cluster, name, key, value):
    with client_of(cluster, name) as client:
        assert client.get_many([key, key + b"!"]) == [value, None]


def stream_scan(cluster, name, key, value):
    with client_of(cluster, name) as client:
        assert [(item.key, item.value) for item in client.scan(prefix=key)] == [(key, value)]


def stream_create_if_absent(cluster, name, key, value):
    with client_of(cluster, name) as client:
        with pytest.raises(Conflict):
            client.cas(key, b"other", revision=0)
        assert client.get(key) == value


def rest_get(cluster, name, key, value):
    assert rest(cluster, name, "GET", f"kv/default/{key.decode()}") == value


def rest_put(cluster, name, key, value, **headers):
    rest(cluster, name, "PUT", f"kv/default/{key.decode()}", b"new", **headers)
    with client_of(cluster, name) as client:
        record = client.get_record(key)
    assert (record.value, record.version) == (b"new", 2)


def rest_idempotent_put(cluster, name, key, value):
    rest_put(cluster, name, key, value, Idempotency_Key=key.decode())


@pytest.mark.parametrize(
    ("send", "through"),
    [
        (stream_get, "leader"),
        (stream_scan, "follower"),
        (stream_create_if_absent, "leader"),
        (rest_get, "leader"),
        (rest_get, "follower"),
        (rest_put, "leader"),
        (rest_put, "follower"),
        (rest_idempotent_put, "leader"),
    ],
)
def test_a_request_is_answered_by_the_next_leader(cluster, kv, send, through):
    key, value = marker(), marker()
    kv.put(key, value)
    leader = cluster.leader(SHARD)
    name = leader if through == "leader" else follower(cluster, SHARD)
    with Damage(cluster, leader, SHARD, value):
        send(cluster, name, key, value)


def test_a_stale_read_leaves_a_damaged_follower(cluster, kv):
    key, value = marker(), marker()
    kv.put(key, value)
    with Damage(cluster, name := follower(cluster, SHARD), SHARD, value):
        assert rest(cluster, name, "GET", f"kv/default/{key.decode()}?consistency=stale") == value


def test_a_watch_replays_damaged_history_without_a_gap(cluster):
    keyspace, shard = new_keyspace(cluster)
    key, values = marker(), [marker() for _ in range(5)]
    with cluster.sync_client(keyspace=keyspace, timeout=30) as kv:
        first, *_ = [kv.put(key, value) for value in values]
        origin = origin_of(cluster.nodes["n1"].admin.status()["cluster_id"], kv.routes()[0].keyspace)
        token = encode_token(origin, Position([(key, first - 1)], key + b"\0"))  # no node has these changes in memory
        with Damage(cluster, cluster.leader(shard), shard, values[2]), kv.watch(key, resume=token) as watch:
            assert [event.value for event in islice(watch, len(values))] == values


def test_an_etcd_watch_on_the_damaged_node_has_no_gap(cluster):
    leader, key, values = cluster.leader(shard := shard_of(cluster, "etcd")), marker(), [marker() for _ in range(5)]
    with GrpcClient(cluster.etcd_address(leader)) as client:
        first, *_ = [client.call("Put", key=key, value=value).header.revision for value in values]
        with Damage(cluster, leader, shard, values[2]), client.stream("Watch") as watch:
            watch.send(create_request={"key": key, "start_revision": first})
            seen = []
            while len(seen) < len(values):
                response = watch.receive()
                assert not response.canceled
                seen += [event.kv.value for event in response.events]
            assert seen == values
            client.call("Put", key=key, value=b"later")
            assert [event.kv.value for event in watch.receive().events] == [b"later"]


def test_a_key_history_is_complete(cluster, kv):
    key, values = marker(), [marker() for _ in range(5)]
    for value in values:
        kv.put(key, value)
    with Damage(cluster, cluster.leader(SHARD), SHARD, values[2]):
        assert [change.record.value for change in kv.history(key)] == values[::-1]


def etcd_range(client, key, value):
    assert [one.value for one in client.call("Range", key=key).kvs] == [value]


def etcd_serializable(client, key, value):
    assert [one.value for one in client.call("Range", key=key, serializable=True).kvs] == [value]


def etcd_txn(client, key, value):
    compare, put = {"key": key, "target": "CREATE", "create_revision": 0}, {"key": key, "value": b"other"}
    done = client.call(
        "Txn", compare=[compare], success=[{"request_put": put}], failure=[{"request_range": {"key": key}}]
    )
    assert not done.succeeded
    assert done.responses[0].response_range.kvs[0].value == value


def etcd_hash(client, key, value):
    assert client.call("HashKV").hash == client.call("HashKV").hash


@pytest.mark.parametrize(
    ("send", "through"),
    [(etcd_range, "leader"), (etcd_serializable, "leader"), (etcd_txn, "follower"), (etcd_hash, "leader")],
)
def test_an_etcd_request_is_answered_by_the_next_leader(cluster, send, through):
    leader, key, value = cluster.leader(shard := shard_of(cluster, "etcd")), marker(), marker()
    with GrpcClient(cluster.etcd_address(leader if through == "leader" else follower(cluster, shard))) as client:
        client.call("Put", key=key, value=value)
        with Damage(cluster, leader, shard, value):
            send(client, key, value)


def test_a_lease_ends_although_one_of_its_keys_is_damaged(cluster, kv):
    key, value, lease = marker(), marker(), kv.grant_lease(600)
    kv.put(key, value, lease=lease)
    with Damage(cluster, cluster.leader(SHARD), SHARD, value):
        assert kv.revoke_lease(lease)
        assert kv.get(key) is None


def test_a_split_point_and_a_transaction_across_shards_come_from_the_next_leader(cluster):
    keyspace, shard = new_keyspace(cluster)
    data = {b"%03d" % number: marker() for number in range(100)}
    with cluster.sync_client(keyspace=keyspace, timeout=30) as kv:
        kv.put_many(data)
        with Damage(cluster, cluster.leader(shard), shard, data[b"001"]):
            child = json.loads(rest(cluster, "n1", "POST", f"shards/{shard}/split", {}))["child"]
        with Damage(cluster, cluster.leader(child), child, data[b"099"]):
            kv.batch().put(b"000", b"new").put(b"099", b"new").commit()
            assert kv.get_many([b"000", b"099"]) == [b"new", b"new"]


def test_damaged_cluster_records_are_read_on_the_next_leader(cluster):
    keyspace, _ = new_keyspace(cluster)
    leader = cluster.leader(META_SHARD)
    with Damage(cluster, leader, META_SHARD, in_record(keyspace)):
        assert keyspace in [row["name"] for row in json.loads(rest(cluster, leader, "GET", "keyspaces"))]


def test_a_follower_reports_damaged_keyspace_records(cluster):
    keyspace, _ = new_keyspace(cluster)
    with Damage(cluster, name := follower(cluster, META_SHARD), META_SHARD, in_record(keyspace)):
        later, _ = new_keyspace(cluster)
        rest(cluster, name, "PUT", f"kv/{later}/key", b"value")

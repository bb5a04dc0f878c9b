"""An update can keep its key's TTL or lease, through every interface and across shards."""

import asyncio
import json
import urllib.error
import urllib.request

import pytest

from kvstore.base.errors import Conflict, Invalid, NotFound
from kvstore.base.versions import ClusterVersion, Feature
from kvstore.operations import KeptPut, Put, Txn, traits
from kvstore.operations.two_phase import Attempt, Prepare
from kvstore.recipes import Lock
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def node():
    with ThreadedCluster(nodes=1) as cluster:
        cluster._call(cluster.nodes["n1"].admin.split(2, b"m"))
        yield cluster


@pytest.fixture
def kv(node):
    with node.sync_client(timeout=60) as client:
        client.delete_range(all=True)
        yield client


def http(node, method, path, body):
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://{node.address('n1')}/v1/{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def fenced(node, kv, key):
    with Lock(kv, "lock", 60) as lock:
        kv.cas(key, "new", expected="old", keep_ttl=True, fence=lock)


def transact(node, kv, key):
    kv.transact(lambda txn: (txn.put(key, "new", keep_ttl=True), txn.put("a-", ""), txn.put("z-", "")))


def step(op, key, **fields):
    return {"op": op, "key": key, "value": "new", "keep_ttl": True, **fields}


UPDATES = {
    "put": lambda node, kv, key: kv.put(key, "new", keep_ttl=True),
    "cas": lambda node, kv, key: kv.cas(key, "new", expected="old", keep_ttl=True),
    "async": lambda node, kv, key: kv.run(lambda aio: aio.cas(key, "new", expected="old", keep_ttl=True)),
    "fenced": fenced,
    "batch put": lambda node, kv, key: kv.batch().put(key, "new", keep_ttl=True).commit(),
    "batch cas": lambda node, kv, key: kv.batch().cas(key, "new", expected="old", keep_ttl=True).delete("n").commit(),
    "txn": lambda node, kv, key: kv.txn([], [KeptPut(0, key.encode(), b"new")]),
    "transact": transact,
    "PUT": lambda node, kv, key: http(node, "PUT", f"kv/default/{key}?keep_ttl=true", b"new"),
    "PUT if": lambda node, kv, key: http(node, "PUT", f"kv/default/{key}?keep_ttl=true&expect=old", b"new"),
    "POST txn": lambda node, kv, key: http(node, "POST", "txn/default", {"then": [step("put", key)]}),
    "POST batch": lambda node, kv, key: http(
        node, "POST", "batch/default", {"operations": [step("cas", key, expected="old")]}
    ),
    "kvctl put": lambda node, kv, key: Kvctl(node.endpoints[0])("put", key, "new", "--keep-ttl"),
    "kvctl cas": lambda node, kv, key: Kvctl(node.endpoints[0])("cas", key, "new", "--expect", "old", "--keep-ttl"),
}


@pytest.mark.parametrize("name", UPDATES)
def test_an_update_keeps_the_ttl_or_the_lease(node, kv, name):
    lease = kv.grant_lease(600)
    kv.put("timed", "old", ttl=600)
    kv.put("plain", "old")
    for key in "az":  # one of them is outside the lease's home shard
        kv.put(key, "old", lease=lease)
    before = kv.ttl("timed")
    for key in ("timed", "plain", "a", "z"):
        UPDATES[name](node, kv, key)
        record = kv.get_record(key)
        assert (record.value, record.version) == (b"new", 2)
        assert [change.record.value for change in kv.history(key, 2)] == [b"new", b"old"]
    assert (0 < kv.ttl("timed") <= before, kv.ttl("plain")) == (True, None)
    assert kv.lease_info(lease, keys=True).keys == [b"a", b"z"]
    kv.revoke_lease(lease)
    assert kv.get_many(["a", "z", "plain"]) == [None, None, b"new"]


def test_a_key_that_is_updated_all_the_time_still_expires(kv):
    async def update_until_gone(aio):
        await aio.put("k", "v", ttl=0.2)
        async with asyncio.timeout(60):
            with pytest.raises(Conflict) as caught:
                while True:
                    await aio.cas("k", "v", expected="v", keep_ttl=True)
        return caught.value.detail

    assert kv.run(update_until_gone) is None


def test_it_does_not_bring_back_a_key_that_has_expired(node, kv):
    for name in ("put", "batch put", "txn", "transact"):
        with pytest.raises(NotFound, match="may have expired"):
            UPDATES[name](node, kv, "k")
    assert UPDATES["PUT"](node, kv, "k") == UPDATES["POST txn"](node, kv, "k") == 404
    Kvctl(node.endpoints[0])("put", "k", "new", "--keep-ttl", exit_code=3)
    assert kv.count() == 0


def test_a_caller_that_has_found_the_key_absent_may_create_it(kv):
    kv.cas("a", "new", absent=True, keep_ttl=True)
    kv.transact(lambda txn: txn.put("z", txn.get("z") or "new", keep_ttl=True))
    kv.batch().put("b", "first").put("b", "new", keep_ttl=True).commit()
    assert kv.get_many(["a", "b", "z"]) == [b"new"] * 3


def test_it_keeps_what_an_earlier_write_of_the_same_commit_left(kv):
    def function(txn):
        txn.put("timed", "1", ttl=600)
        txn.put("plain", "1")
        txn.delete("deleted")
        txn.delete_range(prefix="range")
        for key in keys:
            txn.put(key, "2", keep_ttl=True)

    def batch():
        builder = kv.batch().put("timed", "1", ttl=600).put("plain", "1").delete("deleted").delete("range")
        for key in keys:
            builder.put(key, "2", keep_ttl=True)
        builder.commit()

    keys = ["timed", "plain", "deleted", "range"]
    for commit in (lambda: kv.transact(function), batch):
        kv.put_many(dict.fromkeys(keys, "0"), ttl=60_000)
        commit()
        assert kv.get_many(keys) == [b"2"] * 4
        assert [(ttl := kv.ttl(key)) and ttl <= 600 for key in keys] == [True, None, None, None]


def test_it_keeps_a_lease_in_an_etcd_keyspace_under_a_snapshot(node):
    node._call(node.nodes["n1"].admin.keyspaces.create("k8s", 1, {"kind": "etcd"}))
    with node.sync_client(keyspace="k8s", timeout=60) as kv, kv.lease(600) as lease:
        kv.put("a", "old", lease=lease)
        with kv.snapshot() as view:
            kv.put("a", "new", keep_ttl=True)
            assert view.get("a") == b"old"
        [change] = kv.history("a", 1)
        assert (change.record.value, kv.lease_info(lease, keys=True).keys) == (b"new", [b"a"])


def test_it_cannot_be_combined_with_a_new_ttl_a_lease_or_a_delete(node, kv):
    for options in ({"ttl": 1}, {"lease": 1}):
        for call in (
            lambda options: kv.put("k", "v", keep_ttl=True, **options),
            lambda options: kv.cas("k", "v", absent=True, keep_ttl=True, **options),
            lambda options: kv.transact(lambda txn: txn.put("k", "v", keep_ttl=True, **options)),
        ):
            with pytest.raises(Invalid, match="keep_ttl cannot be combined"):
                call(options)
        [name] = options
        assert http(node, "PUT", f"kv/default/k?keep_ttl=true&{name}=1", b"v") == 400
        assert http(node, "POST", "txn/default", {"then": [step("put", "k", **options)]}) == 400
        assert http(node, "POST", "batch/default", {"operations": [step("put", "k", **options)]}) == 400
        Kvctl(node.endpoints[0])("put", "k", "v", "--keep-ttl", f"--{name}", "1", exit_code=2)
    with pytest.raises(Invalid, match="a delete cannot"):
        kv.cas("k", None, expected="v", keep_ttl=True)
    assert kv.count() == 0


def test_no_shard_proposes_it_before_every_member_can_apply_it(node, kv, monkeypatch):
    txn, old = Txn(0, [], [Put(0, b"a", b""), KeptPut(0, b"z", b"")]), ClusterVersion("0.6.0")
    for operation in (txn, Prepare(0, b"", b"", Attempt(b"id", None, 0, 0), txn)):
        assert traits.missing_feature([operation], old) is Feature.KEPT_EXPIRY
    refused = []
    kv.put("z", "")
    monkeypatch.setattr(ClusterVersion, "allows", lambda self, feature: bool(refused))
    monkeypatch.setattr(ClusterVersion, "refusal", lambda self, feature: refused.append(feature) or "not yet")
    for batch in (kv.batch(), kv.batch().put("a", "v")):  # in one shard, and across two
        refused.clear()
        batch.put("z", "v", keep_ttl=True).commit()  # the client retries until the upgrade is complete
        assert refused == [Feature.KEPT_EXPIRY]

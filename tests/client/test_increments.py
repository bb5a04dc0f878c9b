"""Increments in transactions and batches, through every interface. The keys a and z are in different shards."""

import asyncio
import json
import random

import aiohttp
import pytest

from kvstore.client import Add, Compare, Conflict, Get, IncrementRefused, Invalid, Put
from kvstore.recipes import Lock
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.medium
MAX = 2**63 - 1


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


def post(node, path, document, **headers):
    async def send():
        url = f"http://{node.address('n1')}/v1/{path}/default"
        async with aiohttp.request("POST", url, json=document, headers=headers) as response:
            return response.status, await response.json(content_type=None)

    return asyncio.run(send())


def steps(key, delta):
    return [{"op": "put", "key": "a-record", "value": "v"}, {"op": "incr", "key": key, "delta": delta}]


def function(key, delta):
    return lambda txn: (txn.put("a-record", "v"), txn.incr(key, delta))


def fenced(node, kv, key, delta):
    with Lock(kv, "lock", 60) as lock:
        kv.batch(fence=lock).put("a-record", "v").incr(key, delta).commit()


def over_http(path, field):
    def increment(node, kv, key, delta):
        status, body = post(node, path, {field: steps(key, delta)})
        if status != 200:
            assert (status, body["reason"], "current" in body) == (412, "increment_refused", False)
            raise IncrementRefused(json.dumps(body))
        assert body["results"][1] == {"revision": kv.get_record(key).mod_revision}

    return increment


def by_kvctl(node, kv, key, delta):
    result = Kvctl(node.endpoints[0])("txn", stdin=json.dumps({"then": steps(key, delta)}), exit_code=None)
    if result.exit_code:
        assert result.exit_code == 4
        raise IncrementRefused(result.stderr)
    assert f"incr {key}: ok, revision" in result.stdout


INCREMENTS = {
    "transact": lambda node, kv, key, delta: kv.transact(function(key, delta)),
    "async": lambda node, kv, key, delta: kv.run(lambda aio: aio.transact(function(key, delta), wait_applied=False)),
    "batch": lambda node, kv, key, delta: kv.batch().put("a-record", "v").incr(key, delta).commit(),
    "fenced": fenced,
    "txn": lambda node, kv, key, delta: kv.txn([], [Put(0, b"a-record", b"v"), Add(0, key.encode(), delta)]),
    "POST txn": over_http("txn", "then"),
    "POST batch": over_http("batch", "operations"),
    "kvctl": by_kvctl,
}


@pytest.mark.parametrize("name", INCREMENTS)
def test_an_increment_creates_its_key_or_keeps_its_ttl_or_lease(node, kv, name):
    lease = kv.grant_lease(600)
    kv.put("a", "40", ttl=600)
    kv.put("z", "40", lease=lease)
    for key in ("a", "z", "new"):
        INCREMENTS[name](node, kv, key, -2)
    assert kv.get_many(["a", "z", "new"]) == [b"38", b"38", b"-2"]
    assert [change.record.value for change in kv.history("z", 2)] == [b"38", b"40"]
    assert (0 < kv.ttl("a") <= 600, kv.ttl("new")) == (True, None)
    kv.revoke_lease(lease)
    assert kv.get("z") is None


@pytest.mark.parametrize("name", INCREMENTS)
def test_a_refused_increment_fails_the_whole_commit(node, kv, name):
    for key in "az":
        for value, cause in (("text", "not a decimal integer"), (str(MAX), "could overflow")):
            kv.put(key, value)
            with pytest.raises(IncrementRefused, match=f"cannot increment b'{key}': .*{cause}") as caught:
                INCREMENTS[name](node, kv, key, 1)
            assert isinstance(caught.value, Conflict) and caught.value.definite
            assert kv.get_many([key, "a-record"]) == [value.encode(), None]


def test_a_repeated_request_increments_once(node, kv):
    for path, field in (("txn", "then"), ("batch", "operations")):
        document = {field: [{"op": "incr", "key": "a"}, {"op": "incr", "key": "z"}]}
        first, second = [post(node, path, document, **{"Idempotency-Key": path}) for _ in range(2)]
        assert first == second and first[0] == 200
    assert kv.get_many(["a", "z"]) == [b"2", b"2"]


def test_bad_arguments_are_refused(node, kv):
    for delta, error in ((1.0, TypeError), (True, TypeError), ("1", TypeError), (MAX + 1, Invalid)):
        with pytest.raises(error, match="delta"):
            kv.transact(function("z", delta))
        with pytest.raises(error, match="delta"):
            kv.batch().incr("z", delta)
    with pytest.raises(Invalid, match="64-bit"):
        kv.txn([], [Add(0, b"z", MAX + 1)])
    for fields in (
        {"delta": 1.5},
        {"delta": "1"},
        {"delta": MAX + 1},
        {"ttl": 1},
        {"value": "1"},
        {"op": "get", "delta": 1},
    ):
        step = {"op": "incr", "key": "z"} | fields
        assert post(node, "txn", {"then": [step]})[0] == post(node, "batch", {"operations": [step]})[0] == 400
    assert kv.count() == 0


def test_a_txn_reads_its_increments_and_a_batch_reads_what_was_before(kv):
    kv.put("z", "1")
    done = kv.txn([Compare(b"z", "value", "==", b"1")], [Add(0, b"a", 1), Add(0, b"z", 2), Get(0, b"z")])
    assert done.results[2] == kv.get_record("z") and done.results[2].value == b"3"
    assert kv.batch().incr("z").incr("z").get("z").commit().results[2].value == b"3"
    assert kv.get("z") == b"5"


def test_a_function_that_cannot_compute_a_sum_raises(kv):
    kv.put("z", "text")
    for refused in (
        lambda txn: (txn.put("a", "text"), txn.incr("a")),
        lambda txn: (txn.incr("a", MAX), txn.incr("a")),
        lambda txn: (txn.incr("z"), txn.get("z")),
        lambda txn: (txn.incr("z"), list(txn.scan())),
    ):
        with pytest.raises(IncrementRefused):
            kv.transact(refused)
    assert kv.get_many(["a", "z"]) == [None, b"text"]


def test_an_increment_keeps_the_ttl_that_the_functions_earlier_write_left(kv):
    def combine(txn):
        txn.put("a", "1", ttl=600)
        txn.put("kept", "1", keep_ttl=True)
        txn.delete("z")
        for key in ("a", "kept", "z", "read", "replaced"):
            txn.incr(key)
        txn.put("read", txn.get("read"), keep_ttl=True)
        txn.put("replaced", "text")

    kv.put_many(dict.fromkeys(["a", "kept", "z", "replaced"], "text"), ttl=6_000)
    kv.transact(combine)
    assert kv.get_many(["a", "kept", "z", "read", "replaced"]) == [b"2", b"2", b"1", b"1", b"text"]
    assert kv.ttl("a") <= 600 < kv.ttl("kept") and kv.ttl("z") is kv.ttl("replaced") is None


def test_random_functions_see_and_commit_what_a_dictionary_would(kv):
    keys, stored = [b"a", b"b", b"y", b"z"], {}

    def play(txn, rng, model):
        for _ in range(rng.randint(1, 6)):
            key, number = rng.choice(keys), rng.randint(-9, 9)
            match rng.choice(["incr", "incr", "incr", "put", "delete", "delete_range", "get", "scan"]):
                case "incr":
                    txn.incr(key, number)
                    model[key] = model.get(key, 0) + number
                case "put":
                    txn.put(key, str(number))
                    model[key] = number
                case "delete":
                    txn.delete(key)
                    model.pop(key, None)
                case "delete_range":
                    txn.delete_range(key, None)
                    model = {one: value for one, value in model.items() if one < key}
                case "get":
                    assert txn.get(key) == (b"%d" % model[key] if key in model else None)
                case _:
                    items = txn.scan(limit=3, reverse=number < 0)
                    assert [(one.key, int(one.value)) for one in items] == sorted(model.items(), reverse=number < 0)[:3]
        return model

    for seed in range(100):
        stored = kv.transact(lambda txn, seed=seed, stored=stored: play(txn, random.Random(seed), dict(stored)))
        assert {one.key: int(one.value) for one in kv.scan()} == stored


def test_it_works_in_an_etcd_keyspace(node):
    node._call(node.nodes["n1"].admin.keyspaces.create("k8s", 1, {"kind": "etcd"}))
    with node.sync_client(keyspace="k8s", timeout=60) as kv, kv.lease(600) as lease:
        kv.put("a", "1", lease=lease)
        with kv.snapshot() as view:
            kv.batch().incr("a").incr("a").incr("b").commit()
            assert view.get("a") == b"1"
        [change] = kv.history("a", 1)
        assert (change.record.value, change.previous.value) == (b"3", b"1")
        assert kv.lease_info(lease, keys=True).keys == [b"a"]


@pytest.mark.parametrize("key", ["a", "z"])
def test_a_condition_bounds_a_counter(node, kv, key):
    kv.incr(key, 8)
    document = {"compare": [{"key": key, "op": "<", "value": "11"}], "then": steps(key, 1)}
    assert [post(node, "txn", document)[1]["succeeded"] for _ in range(4)] == [True, True, True, False]
    name = key.encode()
    spend = [Compare(name, "value", ">", b"4")], [Put(0, b"a-record", b"v"), Add(0, name, -5)]
    assert [kv.txn(*spend).failed for _ in range(3)] == [None, None, 0]
    assert kv.get(key) == b"1"

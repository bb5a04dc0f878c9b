"""The KV service at its limits, under concurrency and without a leader. Other cases are compared with etcd itself."""

import contextlib

import pytest

from kvstore.server.api.etcd import errors
from kvstore.server.state import conditional, etcd_reads
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster


def put(key, value=b"v"):
    return {"request_put": {"key": key, "value": value}}


def nested(success=(), failure=()):
    return {"request_txn": {"success": success, "failure": failure}}


def concurrently(client, method, requests, meanwhile=lambda: None):
    """The responses, with (code, message) for a refusal."""
    results = []
    with contextlib.ExitStack() as stack:
        calls = [stack.enter_context(client.stream(method)) for _ in requests]
        for call, request in zip(calls, requests, strict=True):
            call.send(**request)
            call.finish()
        meanwhile()
        for call in calls:
            try:
                results.append(call.receive())
            except Refused as refused:
                results.append(refused.args)
    return results


GET = {"request_range": {"key": b"a"}}
DELETE = {"request_delete_range": {"key": b"a", "range_end": b"c"}}


@pytest.mark.parametrize(
    ("branch", "error"),
    [
        ([put(b"")] * 129, errors.TOO_MANY_OPERATIONS),
        ([nested([GET] * 128)], errors.TOO_MANY_OPERATIONS),
        ([nested([GET] * 64)] * 64, errors.TOO_MANY_OPERATIONS),
        ([put(b"a"), put(b"a"), put(b"")], errors.EMPTY_KEY),
        ([put(b"a"), nested([], [put(b"a")])], errors.DUPLICATE_KEY),
        ([put(b"b"), nested([DELETE])], errors.DUPLICATE_KEY),
        ([nested([put(b"b")]), DELETE], errors.DUPLICATE_KEY),
        ([{}], errors.KEY_NOT_FOUND),
        ([{"request_range": {"key": b"a", "sort_target": -1}}], errors.INVALID_SORT),
        ([put(b"a", bytes(800_000)), put(b"b", bytes(800_000))], errors.TOO_LARGE),
    ],
)
def test_a_branch_is_validated_even_if_it_does_not_run(etcd, branch, error):
    assert concurrently(etcd, "Txn", [{"failure": branch}]) == [error]


def test_each_operation_reports_the_revision_after_it(etcd, prefix):
    before = etcd.call("Put", key=prefix, value=b"old").header.revision
    past, now = ({"request_range": {"key": prefix, "revision": revision}} for revision in (before, 0))
    response = etcd.call("Txn", success=[past, nested([put(prefix, b"new")], [put(prefix)]), past, now])
    reads = [one.response_range for one in response.responses if one.HasField("response_range")]
    assert [(one.header.revision - before, one.kvs[0].value) for one in reads] == [
        (0, b"old"),
        (1, b"old"),
        (1, b"new"),
    ]


def test_refused_puts_do_not_fail_concurrent_ones(etcd, prefix):
    kinds = [{}, {"key": bytes(5_000)}, {"lease": 404}, {"key": prefix + b"x", "ignore_value": True}]
    results = concurrently(etcd, "Put", [{"key": prefix, **kind} for kind in kinds * 5])
    assert len({one.header.revision for one in results[::4]}) == etcd.call("Range", key=prefix).kvs[0].version == 5
    del results[::4]
    assert results == [errors.TOO_LARGE, errors.LEASE_NOT_FOUND, errors.KEY_NOT_FOUND] * 5


def test_the_largest_values_pass_through_every_node(etcd_cluster, prefix):
    value = bytes(1_572_000)
    for name in etcd_cluster.nodes:
        with GrpcClient(etcd_cluster.etcd_address(name)) as client:
            client.call("Put", key=prefix, value=value)
            assert all(one.kvs[0].value == value for one in concurrently(client, "Range", [{"key": prefix}] * 12))
            assert client.call("DeleteRange", key=prefix, prev_kv=True).prev_kvs[0].value == value


def test_pages_and_read_only_transactions_span_many_parts(etcd_cluster, etcd, prefix, monkeypatch):
    keys = [prefix + b"%03d" % number for number in range(100)]
    revision = etcd.call("Txn", success=list(map(put, keys))).header.revision
    etcd_cluster.wait_agreed()  # a follower that applied that transaction under the lower limit would refuse it
    monkeypatch.setattr(etcd_reads, "PAGE_KEYS", 16)
    monkeypatch.setattr(etcd_reads, "COUNT_KEYS", 32)
    monkeypatch.setattr(conditional, "TXN_VISITED_KEYS_MAX", 50)
    request = {"key": prefix, "range_end": prefix + b"z"}
    response = etcd.call("Txn", success=[{"request_range": request}])
    assert [one.key for one in response.responses[0].response_range.kvs] == keys
    for at in range(0, 100, 25):
        etcd.call("DeleteRange", key=keys[at + 3])
        page = etcd.call("Range", **request, limit=25, revision=revision)
        assert ([one.key for one in page.kvs], page.count, page.more) == (keys[at : at + 25], 100 - at, at < 75)
        request["key"] = page.kvs[-1].key + b"\0"


@pytest.mark.slow
def test_writes_survive_the_leader_and_serializable_reads_the_quorum():
    with EtcdCluster() as cluster, contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(GrpcClient(cluster.etcd_address(name))) for name in cluster.nodes}
        statuses = {name: client.call("Status") for name, client in clients.items()}
        last, other, leader = sorted(clients, key=lambda name: statuses[name].leader == statuses[name].header.member_id)
        client = clients[last]
        client.call("Put", key=b"early", value=b"v")
        keys = [b"k%02d" % number for number in range(50)]
        results = concurrently(client, "Put", [{"key": key} for key in keys], lambda: cluster.kill(leader))
        stored = {one.key: one for one in client.call("Range", key=b"k", range_end=b"l").kvs}
        assert all(one.version == 1 for one in stored.values())
        for key, result in zip(keys, results, strict=True):
            if result not in (errors.TIMED_OUT, errors.NO_LEADER):  # an election may outlast the deadline
                assert stored[key].mod_revision == result.header.revision
        client.call("Put", key=b"late")  # the last node must acknowledge it, and so learns of the earlier commits
        cluster.kill(other)
        assert client.call("Range", key=b"early", serializable=True).kvs[0].value == b"v"


def test_followers_serve_frequent_gets_and_see_each_completed_put(etcd_cluster, etcd, prefix, monkeypatch):
    monkeypatch.setattr("kvstore.server.router.follower_reads.BUSY_MS", 60_000)
    for name, node in etcd_cluster.nodes.items():
        served = node.multiraft.environment.metrics.reads_linearizable
        with GrpcClient(etcd_cluster.etcd_address(name)) as reader:
            for _ in range(10):
                revision = etcd.call("Put", key=prefix, value=b"v").header.revision
                assert reader.call("Range", key=prefix).kvs[0].mod_revision == revision
        assert node.multiraft.environment.metrics.reads_linearizable > served

"""Watch over gRPC."""

import pytest

from kvstore.base.limits import LONG_KEY_BYTES_MAX, MIB
from kvstore.base.policy_document import GrantEntry, NewCredential
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.watch import DUPLICATE_ID, EMPTY_RANGE
from kvstore.testing import ThreadedCluster
from tests.server.api.etcd.clients import GrpcClient, Refused


@pytest.fixture
def stream(etcd):
    with etcd.stream("Watch") as opened:
        yield opened


def create(stream, key, **fields):
    stream.send(create_request={"key": key, **fields})
    return stream.receive()


def until_progress(stream):
    """The responses up to the current revision, by watch id."""
    stream.send(progress_request={})
    found = {}
    while (response := stream.receive()).watch_id != -1:
        found.setdefault(response.watch_id, []).append(response)
    return found


def test_pipelined_requests_are_answered_in_order(etcd, stream, prefix):
    requests = [{"watch_id": 1}, {}, {"watch_id": 1}, {"range_end": prefix}, {"start_revision": -2}, *[{}] * 100]
    for fields in requests:
        stream.send(create_request={"key": prefix, **fields})
    answers = [stream.receive() for _ in requests]
    assert [one.watch_id for one in answers] == [1, 0, -1, -1, -1, *range(2, 102)]
    reasons = [one.cancel_reason for one in answers if one.canceled]
    assert reasons == [DUPLICATE_ID, EMPTY_RANGE, errors.COMPACTED.message]
    stream.send()
    stream.send(cancel_request={"watch_id": 999})
    stream.send(cancel_request={"watch_id": 0})
    assert stream.receive().canceled
    etcd.call("Put", key=prefix)
    assert sorted(until_progress(stream)) == list(range(1, 102))


def test_a_half_closed_stream_watches_a_longest_key(etcd, stream, prefix):
    key = prefix.ljust(LONG_KEY_BYTES_MAX, b"k")
    assert create(stream, key + b"k").canceled
    assert not create(stream, key).canceled
    stream.finish()
    etcd.call("Put", key=key)
    assert stream.receive().events[0].kv.key == key


def test_options_apply_to_each_watch_of_a_range(etcd, stream, prefix):
    lease = etcd.call("LeaseGrant", TTL=600).ID
    first = etcd.call("Put", key=prefix + b"a", lease=lease).header.revision
    for fields in ({"start_revision": first}, {"filters": [0], "prev_kv": True}, {"filters": [1]}):
        stream.send(create_request={"key": prefix, "range_end": prefix + b"z", **fields})
    before = until_progress(stream)[0][-1].events
    assert [(one.kv.mod_revision, one.kv.lease) for one in before] == [(first, lease)]
    writes = [{"request_put": {"key": prefix + b"b"}}, {"request_delete_range": {"key": prefix + b"a"}}]
    etcd.call("Txn", success=writes)
    found = {
        number: [(one.type, one.kv.key[-1:], one.prev_kv.lease) for one in response.events]
        for number, (response,) in until_progress(stream).items()
    }
    assert found == {0: [(0, b"b", 0), (1, b"a", 0)], 1: [(1, b"a", lease)], 2: [(0, b"b", 0)]}
    etcd.call("LeaseRevoke", ID=lease)


def test_a_watch_can_start_at_the_compacted_revision_but_not_before(etcd, stream, prefix):
    create(stream, prefix + b"other")  # keeps the compacted changes in memory
    etcd.call("Put", key=prefix)
    revision = etcd.call("DeleteRange", key=prefix).header.revision
    etcd.call("Compact", revision=revision)
    assert not create(stream, prefix, start_revision=revision - 1).canceled
    ended = stream.receive()
    assert (ended.watch_id, ended.canceled, ended.compact_revision) == (1, True, revision)
    create(stream, prefix, start_revision=revision)
    assert [(one.type, one.kv.mod_revision) for one in stream.receive().events] == [(1, revision)]


def test_only_fragments_divide_a_revision(etcd, stream, prefix):
    first, *_ = [etcd.call("Put", key=prefix + key, value=bytes(MIB)).header.revision for key in (b"a", b"b")]
    bounds = {"key": prefix, "range_end": prefix + b"z"}
    etcd.call("DeleteRange", **bounds)
    for fragment in (False, True):
        stream.send(create_request={**bounds, "start_revision": first, "prev_kv": True, "fragment": fragment})
    whole, divided = ([(len(one.events), one.fragment) for one in got[1:]] for got in until_progress(stream).values())
    assert whole == [(1, False), (1, False), (2, False)]
    assert divided == [(1, False), (1, False), (1, True), (1, False)]


@pytest.mark.medium
def test_a_watch_needs_a_grant_and_ends_with_its_token():
    with ThreadedCluster(1, etcd_listen=("127.0.0.1:0",), root_tokens=("r" * 32,)) as cluster:
        admin = cluster.nodes["n1"].admin
        cluster._call(admin.keyspaces.ensure_etcd("etcd"))
        reader = NewCredential(name="reader", grants=(GrantEntry(keyspace="etcd", access="read", prefix="a/"),))
        metadata = [("token", cluster._call(admin.credentials.create(reader))["token"])]
        with GrpcClient(cluster.etcd_address("n1"), metadata=metadata) as client, client.stream("Watch") as stream:
            denied = create(stream, b"a/", range_end=b"b")
            assert (denied.watch_id, denied.created, denied.canceled) == (-1, True, True)
            assert denied.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            assert not create(stream, b"a/", range_end=b"a0").canceled
            assert until_progress(stream) == {}
            cluster._call(admin.credentials.revoke("reader"))
            with pytest.raises(Refused, match=errors.INVALID_TOKEN.message):
                stream.receive()

"""Authentication, keyspace selection, isolation and alarms. n1 handles the administration."""

import contextlib
import json
import ssl
import urllib.request

import grpc
import pytest

from kvstore.server.api.etcd import messages as pb
from kvstore.server.service.authorizer import Authorizer
from kvstore.server.transport.certificates import make_client
from kvstore.testing.polling import eventually
from tests.server.api.etcd import tenants
from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.gateway_support import all_methods, fetch
from tests.server.api.etcd.tenants import CA, ROOT, _names, administer, create, refusal, write_files
from tests.server.service.audit_file import audit_text

cluster = tenants.cluster

EVERYTHING = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
def connect(cluster):
    with contextlib.ExitStack() as stack:

        def connect(token="", listener="etcd", node="n1", **options):
            address = cluster.etcd_address(node, listener)
            return stack.enter_context(GrpcClient(address, metadata=[("token", token)], **options))

        yield connect


@pytest.mark.slow
def test_every_rpc_needs_a_grant_on_the_keyspace(cluster, connect):
    private = [method for method in all_methods() if not method.public]
    assert len(private) == 26
    for token, texts in (
        ("", ["user name is empty"]),
        ("wrong", ["invalid auth token", "too many requests"]),
        (create(cluster, "blue", access="admin", role="monitor"), ["permission denied"]),
    ):
        client, address = connect(token, "red", "n2"), cluster.etcd_address("n2", "red")
        for method in private:
            assert refusal(client, method.path.rpartition("/")[2]) in texts, method.path
            for route in method.routes[:1]:
                _, body = fetch(address, f"/v3/{route}", {}, {"Authorization": token})
                assert (body["error"] if method.streaming else body)["message"].removeprefix("etcdserver: ") in texts


def test_a_connection_does_not_keep_an_earlier_calls_identity_or_keyspace(cluster, connect):
    name, key = next(_names), {"key": b"repeated"}
    red, blue = create(cluster, "red", name=name), create(cluster, "blue")
    with grpc.insecure_channel(cluster.etcd_address("n1", "etcd")) as channel:
        get = channel.unary_unary("/etcdserverpb.KV/Range", pb.RangeRequest.SerializeToString)

        def answer(token):
            try:
                return pb.RangeResponse.FromString(get(pb.RangeRequest(**key), metadata=[("token", token)])).count
            except grpc.RpcError as error:
                return error.details().removeprefix("etcdserver: ")

        connect(red).call("Put", **key)
        assert [answer(token) for token in (red, red, blue, red, "", red)] == [1, 1, 0, 1, "user name is empty", 1]
        connect(red).call("DeleteRange", **key)
        administer(cluster, "DELETE", f"tokens/{name}")
        assert answer(red) == "invalid auth token"


def test_tenants_of_one_listener_are_isolated(cluster, connect):
    red, blue = (connect(create(cluster, keyspace, access="admin")) for keyspace in ("red", "blue"))
    blue.call("DeleteRange", **EVERYTHING)
    with blue.stream("Watch") as watch, blue.stream("Observe") as observe, blue.stream("LeaseKeepAlive") as renew:
        watch.send(create_request=EVERYTHING)
        assert watch.receive().created
        red.call("LeaseGrant", ID=7, TTL=3_600)
        first = red.call("Put", key=b"k", value=b"red", lease=7).header
        held = red.call("Lock", name=b"lock", lease=7).key
        leader = red.call("Campaign", name=b"vote", lease=7, value=b"red").leader
        before = red.call("Range", **EVERYTHING)

        observe.send(name=b"vote")
        observe.finish()
        renew.send(ID=7)
        assert renew.receive().TTL == 0
        assert blue.call("Range", **EVERYTHING).count == 0
        assert blue.call("DeleteRange", **EVERYTHING).deleted == 0
        assert not blue.call("Txn", compare=[{"key": b"k", "target": "VALUE", "value": b"red"}]).succeeded
        assert blue.call("LeaseTimeToLive", ID=7).TTL == -1
        assert not blue.call("LeaseLeases").leases
        assert refusal(blue, "LeaseRevoke", ID=7) == "requested lease not found"
        assert refusal(blue, "Leader", name=b"vote") == "election: no leader"
        assert refusal(blue, "Proclaim", leader=leader) == "election: not leader"
        blue.call("Resign", leader=leader)
        blue.call("Unlock", key=held)
        blue.call("LeaseGrant", ID=7, TTL=3_600)
        blue.call("Put", key=b"k", value=b"blue")
        blue.call("Lock", name=b"lock", lease=7)
        blue.call("Campaign", name=b"vote", lease=7, value=b"blue")
        assert watch.receive().events[0].kv.value == observe.receive().kv.value == b"blue"
    last = blue.call("LeaseRevoke", ID=7).header
    blue.call("Compact", revision=last.revision)
    for method in ("Status", "Alarm", "MemberList"):
        assert blue.call(method).header.cluster_id == last.cluster_id != first.cluster_id
    assert red.call("Range", **EVERYTHING) == before
    assert red.call("Range", key=b"k", revision=first.revision).count == 1


def test_a_prefix_grant_confines_every_rpc(cluster, connect):
    root, client = connect(ROOT, "red"), connect(create(cluster, "red", prefix="mine/"))
    foreign, own = (one.call("LeaseGrant", TTL=3_600).ID for one in (root, client))
    leader = root.call("Campaign", name=b"other", lease=foreign).leader
    client.call("Put", key=b"mine/a")
    key, named = {"key": leader.key}, {"name": b"other", "lease": own}
    for method, fields in (
        *((method, key) for method in ("Range", "Put", "DeleteRange", "Unlock")),
        *((method, {"key": b"mine/", "range_end": b"\0"}) for method in ("Range", "RangeStream", "DeleteRange")),
        ("Txn", {"compare": [{"key": b"mine/", "range_end": b"\0"}]}),
        ("Txn", {"failure": [{"request_txn": {"success": [{"request_range": key}]}}]}),
        ("Compact", {"revision": leader.rev}),
        ("Lock", named),
        ("Campaign", named),
        *((method, {"name": b"other"}) for method in ("Leader", "Observe")),
        *((method, {"leader": leader}) for method in ("Proclaim", "Resign")),
    ):
        assert refusal(client, method, **fields) == "permission denied", method
    assert refusal(client, "LeaseRevoke", ID=foreign)
    with client.stream("Watch") as watch:
        watch.send(create_request=key)
        assert "permission denied" in watch.receive().cancel_reason


def test_keyspace_selection(cluster, connect):
    def selected(*arguments):
        return connect(*arguments).call("Alarm").header.cluster_id

    red, both = selected(ROOT, "red"), create(cluster, "red", "blue")
    assert len({selected(ROOT), red, selected(ROOT, "blue")}) == 3
    assert selected(create(cluster, "red", "default")) == selected(both, "red") == red
    assert "several etcd keyspaces (blue, red)" in refusal(connect(both), "Alarm")
    assert refusal(connect(create(cluster, "default")), "Alarm") == "permission denied"
    for member in connect(listener="red").call("MemberList").members:
        assert member.clientURLs == [f"http://{cluster.etcd_address(member.name, 'red')}"]


def test_a_login_works_on_every_node_until_it_is_revoked(cluster, connect):
    secret, failed = create(cluster, "red", name="alice"), "authentication failed, invalid user ID or password"
    assert refusal(connect(), "Authenticate", name="root", password=secret) == failed
    token = connect("outdated").call("Authenticate", name="alice", password=secret).token
    connect(token, node="n2").call("Put", key=b"login")
    url, body = f"http://{cluster.etcd_address()}/v3/watch", b'{"create_request":{"key":"YQ=="}}'
    request = urllib.request.Request(url, body, {"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as watch:
        assert b"canceled" not in watch.readline()
        administer(cluster, "DELETE", "tokens/alice")
        assert b"invalid auth token" in watch.readline()
    assert refusal(connect(token), "Range", key=b"login") == "invalid auth token"
    assert refusal(connect(), "Authenticate", name="alice", password=secret) == failed
    audit = audit_text(cluster.nodes["n1"].config.audit_log)
    events = [(one["event"], one["principal"], one["action"]) for one in map(json.loads, audit.splitlines())]
    assert ("unauthenticated", "alice", "/etcdserverpb.Auth/Authenticate") in events
    assert secret not in audit


def test_failed_logins_are_paced_without_blocking_valid_ones(connect):
    client = connect(node="n2")
    assert "too many requests" in (refusal(client, "Authenticate", name="root", password="no") for _ in range(1_000))
    assert client.call("Authenticate", name="root", password=ROOT).token


def test_a_client_certificate_selects_the_keyspace(cluster, connect, tmp_path):
    create(cluster, "red", name="apiserver", certificate=True)
    pair = make_client(CA, "apiserver")
    connect(credentials=grpc.ssl_channel_credentials(CA.cert, pair.key, pair.cert)).call("Put", key=b"tls")
    assert connect(ROOT, "red").call("Range", key=b"tls").count == 1
    context = ssl.create_default_context(cadata=CA.cert.decode())
    context.load_cert_chain(**write_files(tmp_path, certfile=pair.cert, keyfile=pair.key))
    assert fetch(cluster.etcd_address(), "/v3/kv/range", {"key": "dGxz"}, tls=context)[1]["count"] == "1"


def test_a_full_quota_raises_an_alarm_for_its_tenant_only(cluster, connect):
    client, address = connect(ROOT), cluster.etcd_address()
    client.call("Put", key=b"large", value=bytes(100))
    administer(cluster, "PATCH", "keyspaces/etcd", {"quota_bytes": 1})
    assert eventually(lambda: client.call("Alarm").alarms)[0].alarm == pb.AlarmMember.NOSPACE
    assert refusal(client, "Put", key=b"more") == "mvcc: database space exceeded"
    assert "NOSPACE" in client.call("Status").errors[-1]
    assert fetch(address, "/health") == (503, {"health": "false", "reason": "ALARM NOSPACE"})
    assert fetch(address, "/health?exclude=NOSPACE&serializable=true")[0] == 200
    assert not connect(ROOT, "red").call("Alarm").alarms
    administer(cluster, "PATCH", "keyspaces/etcd", {"quota_bytes": 0})
    assert not client.call("Alarm").alarms


def test_a_lease_without_an_owner_serves_only_those_who_may_write_its_keys(cluster, connect, monkeypatch):
    tokens = [create(cluster, "red", prefix=prefix) for prefix in ("a/", "b/")]
    with monkeypatch.context() as patch:  # leaves the owner empty, as an import does
        patch.setattr(Authorizer, "bind_leases", lambda *_, **__: None)
        connect(ROOT, "red").call("LeaseGrant", ID=77, TTL=600)
    a, b = (connect(token, node="n2") for token in tokens)
    b.call("Put", key=b"b/leader", lease=77)
    for method, fields in [
        ("LeaseTimeToLive", {"ID": 77, "keys": True}),
        ("LeaseKeepAlive", {"ID": 77}),
        ("LeaseRevoke", {"ID": 77}),
        ("Put", {"key": b"a/k", "lease": 77}),
        ("Lock", {"name": b"a/lock", "lease": 77}),
        ("Campaign", {"name": b"a/election", "lease": 77}),
    ]:
        assert refusal(a, method, **fields) == "permission denied", method
    assert [77 in [one.ID for one in client.call("LeaseLeases").leases] for client in (a, b)] == [False, True]
    assert b.call("LeaseTimeToLive", ID=77, keys=True).keys == [b"b/leader"]
    assert b.call("LeaseKeepAlive", ID=77).TTL == 600
    b.call("LeaseRevoke", ID=77)


def test_range_deletes_and_compactions_are_audited(cluster, connect):
    client = connect(create(cluster, "blue", name="cleaner"), node="n2")
    for key in (b"old/1", b"old/2", b"tmp/1", b"one", b"kept/1"):
        revision = client.call("Put", key=key).header.revision
    client.call("DeleteRange", key=b"one")
    client.call("DeleteRange", key=b"old/", range_end=b"old0")
    tmp, kept = ({"request_delete_range": {"key": one + b"/", "range_end": one + b"0"}} for one in (b"tmp", b"kept"))
    client.call("Txn", success=[{"request_txn": {"success": [tmp], "failure": [kept]}}], failure=[kept])
    client.call("Compact", revision=revision)
    lines = map(json.loads, audit_text(cluster.nodes["n2"].config.audit_log).splitlines())
    *deletes, compaction = [one for one in lines if one["principal"] == "cleaner"]
    assert [(one["keyspace"], one["start"], one["deleted"]) for one in deletes] == [
        ("blue", "old/", 2),
        ("blue", "tmp/", 1),
    ]
    assert (compaction["event"], compaction["revision"], compaction["address"]) == ("compact", revision, "127.0.0.1")

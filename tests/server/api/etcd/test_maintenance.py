"""Hash, HashKV, Defragment, MoveLeader and raised alarms. Four nodes, so one member has no replica."""

import contextlib
import json
import re
import shutil
import subprocess
import urllib.request

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from kvstore.cli import main
from kvstore.cli.diagnosis.doctor import BAD
from kvstore.server.admin import tenants
from kvstore.server.api.etcd import messages as pb
from kvstore.server.multiraft.defrag import Defragmenter
from kvstore.server.placement.model.view import View
from kvstore.server.state import etcd_reads
from kvstore.testing.polling import eventually
from tests.cli.doctor import checks, evidence
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.gateway_support import fetch
from tests.server.api.etcd.servers import EtcdCluster
from tests.server.api.etcd.tenants import ROOT, administer, create, refusal
from tests.server.service.audit_file import audit_text

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3", "n4")
AS_ROOT = {"Authorization": f"Bearer {ROOT}"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    audit = tmp_path_factory.mktemp("maintenance") / "audit"
    listeners = ("127.0.0.1:0", "127.0.0.1:0=other")
    with EtcdCluster(4, etcd_listen=listeners, root_tokens=(ROOT,), audit_log=audit) as cluster:
        cluster.hold_placement()
        yield cluster


@pytest.fixture
def connect(cluster):
    with contextlib.ExitStack() as stack:
        yield lambda node="n1", token=ROOT, keyspace="etcd": stack.enter_context(
            GrpcClient(cluster.etcd_address(node, keyspace), metadata=[("token", token)])
        )
    administer(cluster, "PATCH", "keyspaces/etcd", {"disarm": True})


def keyspaces(cluster):
    return json.loads(administer(cluster, "GET", "keyspaces"))


def metrics(cluster):
    request = urllib.request.Request(f"http://{cluster.address('n1')}/metrics", headers=AS_ROOT)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return response.read().decode()


def replicas(cluster):
    """By node, the states of the keyspace "etcd"."""
    (number,) = [row["number"] for row in keyspaces(cluster) if row["name"] == "etcd"]
    return {
        name: replica.state
        for name, node in cluster.nodes.items()
        for replica in list(node.multiraft.core.replicas.values())
        if replica.state is not None and replica.state.descriptor.keyspace == number
    }


def audited(cluster, principal):
    lines = map(json.loads, audit_text(cluster.nodes["n1"].config.audit_log).splitlines())
    return [(one["event"], one["action"].rpartition("/")[2], one.get("outcome")) for one in lines
            if one["principal"] == principal]  # fmt: skip


def alarms(response):
    return sorted((one.memberID, one.alarm) for one in response.alarms)


def test_members_agree_on_the_hash_of_a_revision_whatever_follows(connect, monkeypatch):
    first, *_ = clients = [connect(node) for node in NODES]
    lease = first.call("LeaseGrant", TTL=600).ID
    for number in range(8):
        revision = first.call("Put", key=b"h%d" % number, value=b"v", lease=lease * (number % 2)).header.revision
    (expected,) = {client.call(method).hash for client in clients for method in ("Hash", "HashKV")}
    monkeypatch.setattr(etcd_reads, "PAGE_KEYS", 3)
    seen = {expected}
    for method, fields in [
        ("Put", {"key": b"h0", "value": b"v"}),
        ("Put", {"key": b"new"}),
        ("LeaseRevoke", {"ID": lease}),
        ("DeleteRange", {"key": b"h2"}),
    ]:
        current = first.call(method, **fields).header.revision
        responses = [client.call("HashKV", revision=revision) for client in clients]
        assert {(one.hash, one.header.revision) for one in responses} == {(expected, current)}
        seen.add(first.call("HashKV").hash)
    assert len(seen) == 5


def test_a_member_hashes_its_own_replica(cluster, connect, monkeypatch):
    connect().call("Put", key=b"diverges", value=b"right")
    expected, read = connect().call("HashKV").hash, etcd_reads.EtcdReader.read
    states = replicas(cluster)
    for damaged, state in states.items():

        def misread(reader, operation, state=state):
            result = read(reader, operation)
            if reader._progress is state and hasattr(result, "items"):
                return replace(result, items=[replace(one, value=b"wrong") for one in result.items])
            return result

        monkeypatch.setattr(etcd_reads.EtcdReader, "read", misread)
        assert [node for node in states if connect(node).call("HashKV").hash != expected] == [damaged]


def hash_story(client):
    """The responses, and separately `compact_revision` in the hash of a revision before and after compacting at it."""

    def hashed(revision):
        try:
            response = client.call("HashKV", revision=revision)
        except Refused as error:
            return error.args
        return response.compact_revision, response.header.revision

    story = [client.call("Hash").hash != 0, hashed(0)]
    for number in range(6):
        client.call("Put", key=b"k", value=b"%d" % number)
    story += [hashed(0), hashed(8)]
    compactions = []
    for revision in (3, 5):
        before = client.call("HashKV", revision=revision)
        client.call("Compact", revision=revision, physical=True)
        client.call("Defragment")
        after = client.call("HashKV", revision=revision)
        compactions.append((before.compact_revision, after.compact_revision))
        after.compact_revision = before.compact_revision
        story += [after == before, after.header.revision, hashed(2), hashed(6), hashed(0)]
    return story, compactions


def alarm_story(client, kind):
    def alarm(action, **fields):
        return alarms(client.call("Alarm", action=action, **fields))

    lease = client.call("LeaseGrant", TTL=600).ID
    revision = client.call("Put", key=b"a").header.revision
    story = [alarm("ACTIVATE"), *(alarm("ACTIVATE", alarm=kind, memberID=one) for one in (0, 2**64 - 1, 0))]
    story += [alarm("GET"), alarm("GET", alarm="NOSPACE"), sorted(client.call("Status").errors)]
    for method, fields in [
        ("Range", {"key": b"a"}),
        ("Put", {"key": b"a"}),
        ("Txn", {"success": [{"request_range": {"key": b"a"}}]}),
        ("Txn", {"failure": [{"request_put": {"key": b"a"}}]}),
        ("Txn", {"success": [{"request_delete_range": {"key": b"a"}}]}),
        ("DeleteRange", {"key": b"a"}),
        ("Compact", {"revision": revision}),
        ("LeaseGrant", {"TTL": 60}),
        ("LeaseKeepAlive", {"ID": lease}),
        ("LeaseRevoke", {"ID": lease}),
        ("HashKV", {}),
    ]:
        story.append((method, refusal(client, method, **fields)))
    for member in (7, 0, 0, 2**64 - 1):
        story += [alarm("DEACTIVATE", alarm=kind, memberID=member), refusal(client, "Put", key=b"a")]
    return story


def test_hashes_and_alarms_behave_as_in_etcd(connect, real_etcd):
    ours = connect("n2", keyspace="other")
    with GrpcClient(real_etcd) as theirs:
        (our_story, our_compactions), (their_story, their_compactions) = hash_story(ours), hash_story(theirs)
        assert our_story == their_story
        # For the revision of a compaction, etcd returns the hash that it took while compacting. That covers the history
        # since the previous compaction, and so names that one. Our hash covers no history, and names the latest.
        assert (our_compactions, their_compactions) == ([(-1, 3), (3, 5)], [(-1, -1), (3, 3)])
        for kind in ("NOSPACE", "CORRUPT"):
            assert alarm_story(ours, kind) == alarm_story(theirs, kind)


@pytest.mark.parametrize("kind", ["NOSPACE", "CORRUPT"])
def test_a_raised_alarm_holds_on_every_node_and_api_for_its_keyspace_only(cluster, connect, kind):
    connect("n2").call("Alarm", action="ACTIVATE", alarm=kind, memberID=5)
    administer(cluster, "PATCH", "keyspaces/etcd", {"rate_limit": 0})
    for node in NODES:
        assert alarms(connect(node).call("Alarm")) == [(5, pb.AlarmMember.AlarmType.Value(kind))]
        address = cluster.etcd_address(node)
        assert fetch(address, "/health") == (503, {"health": "false", "reason": f"ALARM {kind}"})
        assert fetch(address, f"/health?exclude={kind}&serializable=true")[0] == 200
        status, body = fetch(cluster.address(node), "/v1/kv/etcd/k", "v", AS_ROOT, method="PUT")
        assert (status, f"alarm_{kind.lower()}" in str(body)) == (507, True)
        assert fetch(cluster.address(node), "/v1/kv/default/k", "v", AS_ROOT, method="PUT")[0] < 300
        assert not connect(node, keyspace="other").call("Alarm").alarms

    def kvctl(*arguments):
        result = CliRunner().invoke(
            main.kvctl, ["--endpoints", cluster.address("n3"), *arguments], env={"KVCTL_TOKEN": ROOT}
        )
        assert result.exit_code == 0, result.output
        return result.output

    assert f"alarm {kind}" in kvctl("keyspaces")
    assert re.search(r'^kvstore_keyspace_alarms{keyspace="etcd"} 1', metrics(cluster), re.MULTILINE)
    found = evidence()
    found.keyspaces = keyspaces(cluster)
    assert checks(found) == [("alarm", BAD)]
    kvctl("keyspaces", "set", "etcd", "--disarm")
    eventually(lambda: not connect("n3").call("Alarm").alarms)
    connect("n3").call("Put", key=b"k")


def test_alarms_are_bounded_and_wait_for_the_cluster_version(connect, monkeypatch):
    client, raising = connect(), {"action": "ACTIVATE", "alarm": "NOSPACE"}
    assert "unknown alarm" in refusal(client, "Alarm", action="ACTIVATE", alarm=9)
    assert "unknown alarm" in refusal(client, "Alarm", action=9)
    monkeypatch.setattr(tenants, "ALARMS_MAX", 1)
    client.call("Alarm", **raising)
    assert "at most 1 alarms" in refusal(client, "Alarm", **raising, memberID=1)


def test_an_alarm_and_the_hash_survive_a_restart():
    with EtcdCluster(1) as cluster:
        with GrpcClient(cluster.etcd_address()) as client:
            client.call("Put", key=b"k")
            client.call("Alarm", action="ACTIVATE", alarm="NOSPACE")
            before = client.call("Hash").hash
        cluster.kill("n1")
        cluster.start("n1")
        with GrpcClient(cluster.etcd_address()) as client:
            assert refusal(client, "Put", key=b"k") == "mvcc: database space exceeded"
            assert client.call("Hash").hash == before


def test_each_rpc_needs_its_grant_and_is_audited(cluster, connect, monkeypatch):
    runs, defragment = [], Defragmenter.defragment
    monkeypatch.setattr(Defragmenter, "defragment", lambda self: runs.append(self) or defragment(self))
    part = connect(token=create(cluster, "etcd", access="admin", prefix="p/"))
    writer = connect(token=create(cluster, "etcd", name="writer"))
    owner = connect(token=create(cluster, "etcd", name="owner", access="admin"))
    raising, disarming = ({"action": action, "alarm": "NOSPACE"} for action in ("ACTIVATE", "DEACTIVATE"))
    assert [refusal(part, method) for method in ("Hash", "HashKV")] == ["permission denied"] * 2
    assert writer.call("Hash").hash
    assert not writer.call("Alarm", **disarming).alarms
    owner.call("Alarm", **raising)
    for method, fields in [("Defragment", {}), ("MoveLeader", {}), ("Alarm", raising), ("Alarm", disarming)]:
        assert refusal(part, method, **fields) == refusal(writer, method, **fields) == "permission denied"
    owner.call("Defragment")
    assert not runs
    assert fetch(cluster.etcd_address("n2"), "/v3/maintenance/defragment", {}, AS_ROOT)[0] == 200
    assert runs == [cluster.nodes["n2"].admin.defrag.local]
    assert audited(cluster, "owner") == [("maintenance", "Alarm", "OK"), ("maintenance", "Defragment", "skipped")]
    assert [event for event, _, _ in audited(cluster, "writer")] == ["maintenance", *["forbidden"] * 4]
    assert ("admin", "Defragment", "OK") in audited(cluster, "root")


def test_move_leader(cluster, connect, monkeypatch):
    kept, keep = [], View.keep
    monkeypatch.setattr(View, "keep", lambda view, shard: (keep(view, shard), kept.append(shard)))
    ids = {node: connect(node).call("Alarm").header.member_id for node in NODES}
    states = replicas(cluster)
    leader = eventually(lambda: next((one for one in states if connect(one).call("Status").leader == ids[one]), None))
    target, (outsider,) = min(states.keys() - {leader}), set(NODES) - states.keys()
    assert refusal(connect(target), "MoveLeader", targetID=ids[target]) == "not leader"
    for wrong in (0, 12345, ids[outsider]):
        assert refusal(connect(leader), "MoveLeader", targetID=wrong) == "bad leader transferee"
    connect(leader).call("MoveLeader", targetID=ids[leader])
    connect(leader).call("MoveLeader", targetID=ids[target])
    eventually(lambda: {connect(node).call("Status").leader for node in states} == {ids[target]})
    assert states[leader].descriptor.id in kept


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_etcdctl(cluster, connect):
    def etcdctl(*arguments):
        endpoints = ",".join(map(cluster.etcd_address, NODES))
        command = ["etcdctl", "--endpoints", endpoints, "--user", f"root:{ROOT}", "--command-timeout=60s", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    rows = json.loads(etcdctl("endpoint", "hashkv", "-w", "json"))
    assert (len(rows), len({row["HashKV"]["hash"] for row in rows})) == (4, 1)
    assert etcdctl("defrag").count("Finished defragmenting") == 4
    connect().call("Alarm", action="ACTIVATE", alarm="NOSPACE", memberID=3)
    eventually(lambda: all(connect(node).call("Alarm").alarms for node in NODES))
    assert "NOSPACE" in etcdctl("alarm", "list")
    assert "NOSPACE" in etcdctl("alarm", "disarm")
    eventually(lambda: not etcdctl("alarm", "list"))
    statuses = [connect(node).call("Status") for node in replicas(cluster)]
    target = next(one.header.member_id for one in statuses if one.leader != one.header.member_id)
    assert "Leadership transferred" in etcdctl("move-leader", f"{target:x}")

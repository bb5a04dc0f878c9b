"""The JSON gateway, the cluster and maintenance RPCs, and the table of RPCs in the documentation."""

import base64
import contextlib
import fnmatch
import http.client
import json
import re
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from kvstore.cli import main
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.transport.gateway_stream import JsonStream
from kvstore.server.api.etcd.unsupported import REPLACEMENTS
from kvstore.server.resources.pool import Pool
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.server.api.etcd.gateway_support import all_methods, fetch


@pytest.fixture
def address(etcd_cluster):
    return etcd_cluster.etcd_address("n1")


@pytest.fixture
def key(prefix):
    return base64.b64encode(prefix).decode()


@contextlib.contextmanager
def chunked(address, path):
    """Yields the connection and a function that sends one chunk of the request body."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("POST", path, headers={"Transfer-Encoding": "chunked"})
        yield connection, lambda text: connection.send(f"{len(text):x}\r\n{text}\r\n".encode())


@pytest.mark.medium
def test_accepts_and_refuses_the_same_json_as_etcd(address, real_etcd, key):
    fields = """ "keysOnly":true | "keys_only":"true" | "count_only":1 | "limit":"" | "limit":"1" | "limit":null
        | "limit":true | "limit":9223372036854775808 | "sort_order":2 | "sort_order":"DESCEND" | "unknown":[1]
        | "revision":"99999999999" | "range_end":5 | "limit":1} trailing """
    bodies = ["", "[]", "{", *(f'{{"key":"{key}",{one}}}' for one in fields.split("|"))]
    requests = [("kv/put", {"key": key, "value": key}), *(("kv/range", body) for body in bodies)]
    requests += [(route, {"ID": 4}) for route in ("kv/lease/revoke", "kv/lease/timetolive", "lease/keepalive")]
    requests += [("auth/authenticate", ""), ("election/leader", {"name": key})]

    def outcome(server, route, body):
        status, document = fetch(server, f"/v3beta/{route}", body)
        if status != 200:
            # Builds of etcd with grpc-gateway 2 omit `error`, and answer FAILED_PRECONDITION with 400.
            assert document.pop("error", document["message"]) == document["message"]
            status = 400 if status == 412 else status
            return status, sorted(document), document["code"], re.findall("^etcdserver.*", document["message"])
        return re.sub(r'"[0-9]+"', "NUMBER", json.dumps(document))

    for request in requests:
        assert outcome(address, *request) == outcome(real_etcd, *request), request


@pytest.mark.parametrize(
    ("field", "status"),
    [
        ('"limit":1.0', 400),
        ('"sort_order":"x"', 400),
        ('"range_end":"AQ"', 400),
        ('"range_end":"-_8="', 400),
        ('"range_end":"AQ\\n=="', 200),
        ('"range_end":[1]', 200),
    ],
)
def test_follows_etcd_3_4_where_builds_of_etcd_differ(address, key, field, status):
    assert fetch(address, "/v3/kv/range", f'{{"key":"{key}",{field}}}')[0] == status
    assert fetch(address, "/v3/kv/range", "null")[1]["message"] == "etcdserver: key is not provided"


def test_watch_streams_in_both_directions(address, key):
    with chunked(address, "/v3alpha/watch") as (connection, send):
        send('{"create_request":{"ke')
        send(f'y":"{key}"}}}}')
        response = connection.getresponse()

        def receive():
            return json.loads(response.fp.read(int(response.fp.readline(), 16) + 2))  # exactly one chunk

        assert receive()["result"]["created"]
        fetch(address, "/v3/kv/put", {"key": key})
        assert receive()["result"]["events"][0]["kv"]["key"] == key
        send('{"cancel_request":{}}')
        assert receive()["result"]["canceled"]
        send("nonsense")
        assert receive()["error"]["grpc_code"] == 3
        assert response.read() == b""


def test_a_wait_for_a_lock_ends_with_its_client_or_deadline(address, etcd, prefix, key):
    def waiting():
        return etcd.call("Range", key=prefix, range_end=prefix + b"\xff").count - 1

    holder, waiter = (etcd.call("LeaseGrant", TTL=3_600).ID for _ in range(2))
    etcd.call("Lock", name=prefix, lease=holder)
    request = json.dumps({"name": key, "lease": waiter})
    with chunked(address, "/v3/lock/lock") as (_, send):
        send(request)
        send("")
        eventually(waiting)
    eventually(lambda: not waiting())
    assert fetch(address, "/v3/lock/lock", request, {"Grpc-Timeout": "20m"})[0] == 504
    assert fetch(address, "/v3/lock/lock", request, {"Grpc-Timeout": "soon"})[0] == 400
    for lease in (holder, waiter):
        etcd.call("LeaseRevoke", ID=lease)


def test_bodies_are_bounded(address, key):
    value = base64.b64encode(bytes(1_572_000)).decode()
    assert fetch(address, "/v3/kv/put", {"key": key, "value": value})[0] == 200
    assert fetch(address, "/v3/kv/deleterange", {"key": key, "prev_kv": True})[1]["prev_kvs"][0]["value"] == value
    text = "etcdserver: request is too large"
    for route, size in (("kv/put", (3 << 20) + 1), ("auth/authenticate", 70_000)):
        refusal = fetch(address, f"/v3/{route}", "", {"Content-Length": size})
        assert refusal == (400, {"error": text, "message": text, "code": 3})
    error = {"grpc_code": 3, "http_code": 400, "message": text, "http_status": "Bad Request"}
    assert fetch(address, "/v3/watch", "{" * 70_000) == (400, {"error": error})


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "http://other.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "http://rebound.example", "Host": "rebound.example"}, 403),
        ({"Host": "etcd.example:2379", "User-Agent": "Mozilla/5.0", "Accept-Language": "en"}, 200),
    ],
)
def test_browser_guard(address, etcd, prefix, key, headers, status):
    assert fetch(address, "/v3/kv/put", {"key": key}, headers)[0] == status
    assert etcd.call("Range", key=prefix).count == (status == 200)


def test_version_and_health(address, etcd):
    version = etcd.call("Status").version
    assert tuple(map(int, version.split("."))) >= (3, 5, 13)
    assert fetch(address, "/version") == (200, {"etcdserver": version, "etcdcluster": "3.5.0"})
    eventually(lambda: fetch(address, "/health") == (200, {"health": "true"}))
    eventually(lambda: fetch(address, "/readyz") == fetch(address, "/livez") == (200, "ok\n"))
    for name in ("Check", "Watch"):
        responses = etcd.channel.unary_stream(f"/grpc.health.v1.Health/{name}")(b"", timeout=60)
        assert pb.HealthCheckResponse.FromString(next(responses)).status == pb.HealthCheckResponse.SERVING
        responses.cancel()
    assert "enabled" not in fetch(address, "/v3/auth/status", "")[1]
    assert (fetch(address, "/v3/kv/range")[0], fetch(address, "/v2/keys")[0]) == (405, 404)


def test_every_member_reports_the_same_cluster(etcd, prefix):
    written = etcd.call("Put", key=prefix).header
    eventually(lambda: len(etcd.call("MemberList").members) == 3)
    members = {str(one.ID): one.clientURLs[0].removeprefix("http://") for one in etcd.call("MemberList").members}
    for member, address in members.items():

        def status_with_leader(address=address):
            status = fetch(address, "/v3/maintenance/status", "")[1]
            return status.get("leader") in members and status

        status = eventually(status_with_leader)
        assert int(status["header"].pop("revision")) >= written.revision
        assert status["header"] == {"cluster_id": str(written.cluster_id), "member_id": member, "raft_term": "1"}
        assert int(status["dbSize"]) > 0


@pytest.mark.slow
def test_a_stopping_node_ends_its_streams_and_the_other_reports_no_leader(key):
    with ThreadedCluster(2, etcd_listen=("127.0.0.1:0",)) as cluster:
        with chunked(cluster.etcd_address("n2"), "/v3/watch") as (connection, send):
            send(json.dumps({"create_request": {"key": key}}))
            response = connection.getresponse()
            assert json.loads(response.readline())["result"]["created"]
            cluster.stop("n2")
            assert json.loads(response.read())["error"]["grpc_code"] == 14
        address = cluster.etcd_address("n1")
        eventually(lambda: fetch(address, "/health") == (503, {"health": "false", "reason": "RAFT NO LEADER"}))
        assert (fetch(address, "/readyz")[0], fetch(address, "/livez")[0]) == (503, 200)
        assert fetch(address, "/v3/maintenance/status", "")[1]["errors"] == ["etcdserver: no leader"]
        status, error = fetch(address, "/v3/maintenance/alarm", "", {"Grpc-Metadata-Hasleader": "true"})
        assert (status, error["message"]) == (503, "etcdserver: no leader")


@pytest.mark.slow
async def test_a_stream_that_is_cut_off_keeps_no_unsent_response():
    response, message = Mock(prepare=AsyncMock(side_effect=ConnectionResetError)), bytes(1_000_000)
    stream = JsonStream(Mock(), Mock(keyspace="etcd"), Mock(), response, Pool(10_000_000))
    references = sys.getrefcount(message)

    async def handler():
        stream.send(b"")
        stream.send(message)

    with pytest.raises(ConnectionResetError):
        await stream.serve(handler())
    assert sys.getrefcount(message) == references


@pytest.mark.medium
def test_a_node_whose_disk_stalls_is_not_healthy(monkeypatch):
    with ThreadedCluster(2, etcd_listen=("127.0.0.1:0",)) as cluster:
        stalled, other = cluster.etcd_address("n1"), cluster.etcd_address("n2")
        eventually(lambda: fetch(stalled, "/health")[0] == 200)
        monitor = cluster.nodes["n1"].multiraft.health
        monkeypatch.setattr(monitor, "_slow_flush", lambda: "a flush waits")
        eventually(lambda: fetch(stalled, "/health")[1].get("reason") == "this node is unhealthy: a flush waits")
        assert (fetch(stalled, "/readyz")[0], fetch(stalled, "/livez")[0]) == (503, 200)
        eventually(lambda: fetch(other, "/health")[0] == 200)


def test_unsupported_rpcs_name_real_commands(address):
    for route, command in REPLACEMENTS.values():
        if route:
            status, error = fetch(address, f"/v3/{route}", {"name": "x"})
            assert (status, error["code"]) == (501, 12)
            assert f"`{command}`" in error["message"]
        words, _, flag = command.partition(" --")
        program, *arguments = words.split()
        output = CliRunner().invoke(getattr(main, program), [*arguments, "--help"]).output
        assert output.startswith(f"Usage: {words} ")
        assert f"--{flag}" in output


def test_documentation_names_every_service_and_each_exception():
    text = (Path(__file__).parents[4] / "docs/etcd-reference.md").read_text().partition("\n## RPCs\n")[2]
    served, table, public, without_route = text.strip().split("\n\n")
    methods = {method.path.rpartition(".")[2]: method for method in all_methods()}

    def named(part):
        matches = [fnmatch.filter(methods, pattern) for pattern in re.findall(r"`([A-Z]\w+/\w+\*?)`", part)]
        assert all(matches), part
        return {name for names in matches for name in names}

    assert {name.partition("/")[0] for name in methods} <= set(re.findall(r"\w+", served))
    assert named(table) == set(REPLACEMENTS)
    for rpcs, command in re.findall(r"^\| (`.*`) \| `(.*)` \|$", table, re.MULTILINE):
        for name in named(rpcs):
            real = REPLACEMENTS[name][1]
            assert command == (real.rpartition(" ")[0] if "*" in rpcs else real)
    assert named(public) == {name for name, one in methods.items() if one.public and name not in REPLACEMENTS}
    assert named(without_route) == {name for name, one in methods.items() if not one.routes}

"""The etcd listener of a real node, and its configuration."""

import asyncio
import base64
import contextlib
import json
import socket
import ssl
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import grpc
import ngh2
import pytest
import uvloop

from kvstore.base.errors import Invalid, StartRefused, Unavailable
from kvstore.cli.server.dev_processes import plan_nodes
from kvstore.cli.server.dev_view import what_to_try
from kvstore.cli.server.serve import serve
from kvstore.cli.server.settings import resolve
from kvstore.node import Node
from kvstore.node.etcd_urls import EtcdUrls, own_urls
from kvstore.server.config.node import EtcdAddress, NodeConfig, split_address
from kvstore.server.gossip.member import Member
from kvstore.testing import LocalCluster
from kvstore.testing.secure import secure_flags
from tests.server.api.etcd.clients import TIMEOUT_SECONDS, GrpcClient, Refused


def connect(address):
    return socket.create_connection(split_address(address), TIMEOUT_SECONDS)


def post_http2(connection, path, document, *headers):
    """Returns the first JSON document of the response, and closes the connection."""
    h2, body = ngh2.Connection(ngh2.Role.CLIENT), b""
    h2.initiate_connection()
    start = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"h"), (b":path", path)]
    h2.send_data(h2.send_request([*start, *headers]), json.dumps(document).encode(), end_stream=True)
    with connection:
        while True:
            connection.sendall(h2.data_to_send())
            data = connection.recv(1 << 20)
            assert data
            h2.receive_data(data)
            body += b"".join(one.data for one in h2.events() if isinstance(one, ngh2.DataReceived))
            with contextlib.suppress(ValueError):
                return json.loads(body.partition(b"\n")[0])


def test_json_over_http2(etcd_cluster, prefix):
    address = etcd_cluster.etcd_address("n2")
    key, value = base64.b64encode(prefix).decode(), "dmFs" * 200_000
    assert "header" in post_http2(connect(address), b"/v3/kv/put", {"key": key, "value": value})
    assert post_http2(connect(address), b"/v3/kv/range", {"key": key})["kvs"][0]["value"] == value
    assert post_http2(connect(address), b"/v3/watch", {"create_request": {"key": key}})["result"]["created"]


def check_tls(address, folder):
    def connect_tls(protocol):
        context = ssl.create_default_context(cafile=folder / "ca.crt")
        context.set_alpn_protocols([protocol])
        connection = context.wrap_socket(connect(address), server_hostname="127.0.0.1")
        assert connection.selected_alpn_protocol() == protocol
        return connection

    credentials = grpc.ssl_channel_credentials((folder / "ca.crt").read_bytes())
    for metadata in (("token", "secret"), ("authorization", "Bearer secret")):
        with GrpcClient(address, credentials=credentials, metadata=[metadata]) as client:
            client.call("Put", key=b"a", value=bytes(500_000))
            assert client.call("Range", key=b"a").kvs[0].value == bytes(500_000)
            assert client.call("MemberList").members[0].clientURLs == [f"https://{address}"]
    with GrpcClient(address, metadata=[metadata]) as client, pytest.raises(Refused, match="requires TLS"):
        client.call("Range", key=b"a")
    request = (b"/v3/kv/range", {"key": "YQ=="}, (b"authorization", b"secret"))
    assert post_http2(connect_tls("h2"), *request)["count"] == "1"
    assert "requires TLS" in post_http2(connect(address), *request)["detail"]
    with connect_tls("http/1.1") as connection:
        for part in (b"G", b"ET /version HTTP/1.1\r\n", b"Host: h\r\n\r\n"):
            connection.sendall(part)
        assert connection.recv(12) == b"HTTP/1.1 200"
    return connect_tls("h2")


@pytest.mark.medium
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_tls_connection_limit_and_stop(run, tmp_path, caplog):
    secure_flags(folder := tmp_path / "tls")
    files = {"tls_ca": folder / "ca.crt", "tls_cert": folder / "node.crt", "tls_key": folder / "node.key"}

    async def scenario():
        async with LocalCluster(1, etcd_listen=("127.0.0.1:0",), root_tokens=("secret",), **files) as cluster:
            node, address = cluster.nodes["n1"], cluster.etcd_address()
            slots = node.http.slots
            with await asyncio.to_thread(check_tls, address, folder):  # stays open and silent
                slots.budget = slots.budget._replace(clients=1)
                with connect(address) as refused:
                    assert await asyncio.to_thread(refused.recv, 1) == b""
                assert node.metrics.connections_refused == 1
                await cluster.stop("n1")
            assert not slots._clients

    run(scenario())
    assert not [one for one in caplog.records if one.levelname == "ERROR"]


async def test_start_is_refused_for_a_busy_port_or_without_the_extra(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        config = NodeConfig(name="n", data=tmp_path, listen="127.0.0.1:0", etcd_listen=(address,))
        with pytest.raises(StartRefused, match=f"cannot listen on {address}"):
            await Node(config).start()
        monkeypatch.setitem(sys.modules, "kvstore.node.etcd", None)
        with pytest.raises(StartRefused, match="-m pip install ngh2"):
            await Node(config).start()


@pytest.mark.medium
async def test_a_keyspace_of_another_kind_stops_the_node():
    async with LocalCluster(1) as cluster:
        config = replace(cluster.nodes["n1"].config, etcd_listen=("127.0.0.1:0=native",))
        await cluster.nodes["n1"].admin.keyspaces.create("native", None)
        await cluster.stop("n1")
        cluster.nodes["n1"] = node = Node(config)
        await node.start()
        error = await node.fatal
        assert isinstance(error, StartRefused) and "=native" in str(error)


async def test_each_incarnation_of_a_peer_is_asked_for_its_urls_once():
    members = {name: Member(name, name, name, 1) for name in ("self", "new", "old", "down")}
    answers = {"new": {"urls": {"": ["first"]}}, "old": Invalid("no such operation"), "down": Unavailable("refused")}
    asked = []

    async def admin(address, call):
        asked.append(address)
        if isinstance(answers[address], Exception):
            raise answers[address]
        return call.decode_reply(answers[address])

    gossip = SimpleNamespace(members=lambda: [SimpleNamespace(member=one) for one in members.values()])
    urls = EtcdUrls("self", {"": ["own"]}, gossip, SimpleNamespace(admin=admin), lambda seconds: asyncio.sleep(0))
    assert await urls.of("") == {"self": ["own"], "new": ["first"]}
    assert await urls.of("other") == {}
    assert asked == ["new", "old", "down", "down"]
    members["new"], answers["new"] = Member("new", "new", "new", 2), {"urls": {"": ["second"]}}
    assert (await urls.of(""))["new"] == ["second"]


@pytest.mark.slow
def test_the_extra_is_not_imported_unless_used():
    code = "import sys, kvstore.testing, kvstore.cli.server.dev; print({'ngh2', 'google.protobuf'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code]) == b"set()\n"


def configured(*arguments, variables=None, file=None):
    given = serve.make_context("serve", ["--name=n", "--data=d", *arguments]).params
    flags = {name.replace("_", "-"): value for name, value in given.items()}
    return resolve(flags=flags, variables=variables or {}, config_file=file).config


def test_flags_environment_and_file(tmp_path):
    wanted = ("localhost:1", "[::1]:2=b")
    (file := tmp_path / "c.toml").write_text(f"etcd-listen = {list(wanted)}")
    assert configured(*(f"--etcd-listen={one}" for one in wanted)).etcd_listen == wanted
    assert configured(variables={"KVSTORE_ETCD_LISTEN": ",".join(wanted)}).etcd_listen == wanted
    assert configured(file=file).etcd_listen == wanted


@pytest.mark.parametrize(
    ("argument", "text"),
    [
        ("--etcd-listen=http://localhost:2379", "is not HOST:PORT"),
        ("--etcd-listen=localhost:70000", "is not HOST:PORT"),
        ("--etcd-listen=localhost:1=a/b", "is not HOST:PORT"),
        ("--etcd-listen=localhost:1=default", "not an etcd keyspace"),
        ("--etcd-listen=127.0.0.1:7001", "its own port"),
        ("--etcd-listen=0.0.0.0:2379", "beyond loopback"),
        ("--etcd-advertise=0.0.0.0:2379", "cannot connect"),
        ("--etcd-advertise=h:2379", "no --etcd-listen"),
    ],
)
def test_bad_addresses(argument, text):
    with pytest.raises(StartRefused, match=text):
        configured(argument)


def test_advertised_urls():
    listen = "--etcd-listen=0.0.0.0:1,[::1]:2=b,[::]:3=c"
    config = configured(listen, "--insecure", "--advertise=node:7001", "--etcd-advertise=proxy:9=c")
    wanted = {"": ["http://node:1"], "b": ["http://[::1]:2"], "c": ["http://proxy:9"]}
    assert own_urls(config, config.etcd_listeners) == wanted


def test_dev_assigns_distinct_ports_and_prints_them():
    etcd = [EtcdAddress("127.0.0.1", 2379), EtcdAddress("127.0.0.1", 2381, "b")]
    nodes = plan_nodes(nodes=3, port=7001, data=Path("d"), log_level="info", etcd=etcd)
    assert [[one.port for one in node.etcd] for node in nodes] == [[2379, 2381], [2380, 2382], [2383, 2384]]
    assert "--etcd-listen=127.0.0.1:2382=b" in nodes[1].command
    assert "http://127.0.0.1:2379,http://127.0.0.1:2380," in "".join(what_to_try(nodes))

"""A token goes beyond loopback only over TLS, unless an endpoint says http://.

Against real nodes, only `localhost` counts as loopback here. The nodes advertise 127.0.0.1, as if from behind a tunnel.
"""

import asyncio
import pickle
import re

import pytest

from kvstore.base import loopback
from kvstore.client import Client, SyncClient, TLSError, Unavailable
from kvstore.client.blocking.blocking_stream import dial
from kvstore.client.connection import ConnectionLost, WebSocketConnector
from kvstore.client.credentials import Credentials
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest
from kvstore.server.api.http.connection import Connection
from kvstore.testing import LocalCluster
from tests.cli.conftest import Kvctl
from tests.client.fake_cluster import Cluster
from tests.client.fake_guard import Guard
from tests.client.fake_transport import serve

TOKEN = "a-root-token-for-these-tests"
NEVER = 3_600.0  # a call that waits for this timeout fails the test


@pytest.mark.parametrize(
    ("endpoints", "token", "encrypted"),
    [
        ("a:1", TOKEN, "a:1 b:1 found:1"),
        ("a:1", "", ""),
        ("127.0.0.1:1", TOKEN, "a:1 b:1 found:1"),
        ("127.0.0.1:1,a:1", TOKEN, "a:1 b:1 found:1"),
        ("http://a:1", TOKEN, ""),
        ("HTTP://127.0.0.1:1/", TOKEN, ""),
        ("http://a:1,B:1/", TOKEN, "b:1"),
        ("https://a:1,b:1", "", "a:1 b:1 found:1 127.0.0.1:1"),
    ],
)
def test_the_choice_survives_copies_and_rebuilt_endpoints(endpoints, token, encrypted):
    addresses = ["a:1", "b:1", "found:1", "127.0.0.1:1"]
    given = Credentials(endpoints.split(","), token=token)
    rest = Rest(tuple(map(given.url, addresses)), timeout=1, credentials=given)
    for credentials in (given, pickle.loads(pickle.dumps(given)), Credentials(rest.addresses, token=token)):
        assert [one for one in addresses if credentials.url(one).startswith("https://")] == encrypted.split()
        assert [one for one in addresses if credentials.ssl_context_for(one)] == encrypted.split()


def test_only_certain_loopback_addresses_are_exempt():
    exempt = ["localhost:1", "LocalHost:1", "127.8.0.1:1", "[::1]:1"]
    others = ["localhost.example:1", "127.0.0.1.example:1", "10.0.0.1:1", "[2001:db8::1]:1", "n1:1"]
    for token, login in ((TOKEN, ""), ("", "localhost:password@")):
        credentials = Credentials(token=token)
        assert [one for one in exempt + others if credentials.uses_tls(login + one)] == others


@pytest.fixture
def hosts_sent_the_token(monkeypatch):
    hosts, receive = set(), Connection.data_received

    def record(self, data):
        if f"Bearer {TOKEN}".encode() in data:
            hosts.add(re.search(rb"(?i)\r\nhost: ([^:]*)", data)[1].decode())
        receive(self, data)

    monkeypatch.setattr(Connection, "data_received", record)
    monkeypatch.setattr(loopback, "is_loopback", lambda host: host == "localhost")
    monkeypatch.setenv("KVSTORE_TOKEN", TOKEN)
    return hosts


async def kvctl(endpoint, command, exit_code=0):
    return (await asyncio.to_thread(Kvctl(endpoint), *command.split(), exit_code=exit_code)).output


@pytest.mark.medium
async def test_a_plaintext_node_gets_no_token_and_the_error_names_the_step(hosts_sent_the_token, tmp_path, caplog):
    step = "credentials need TLS beyond loopback, but the node does not serve TLS.*http://"
    async with LocalCluster(1) as cluster:
        address = cluster.address("n1")
        hosts_sent_the_token.clear()
        async with Client(address, timeout=NEVER) as kv:
            with pytest.raises(TLSError, match=step):
                await kv.get("a")
        with SyncClient(address, timeout=NEVER) as blocking, pytest.raises(TLSError, match=step):
            await asyncio.to_thread(blocking.get, "a")
        with pytest.raises(ConnectionLost):
            await asyncio.to_thread(dial, address, Credentials([address]))
        for command in ("get a", "status", "doctor", "keyspaces create k", f"backup {tmp_path}/backup"):
            assert re.search(step, await kvctl(address, command, 1)), command
        assert not hosts_sent_the_token
        await kvctl(f"http://{address}", "put a 1")
        assert hosts_sent_the_token == {"127.0.0.1"}
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []


async def test_an_unknown_ca_is_explained(hosts_sent_the_token, tmp_path):
    guard = Guard(tmp_path)
    async with (
        serve(guard.cluster, middlewares=[guard.check], tls=guard.context) as addresses,
        Client(addresses[0], timeout=NEVER) as kv,
    ):
        with pytest.raises(TLSError, match=r"cannot verify.*give the cluster's CA file"):
            await kv.get("a")
    assert guard.paths == []


async def test_a_token_follows_no_redirect(tmp_path):
    guard = Guard(tmp_path)
    guard.statuses = [307]
    async with serve(Cluster(1), middlewares=[guard.check]) as (address,):
        connector = WebSocketConnector(Credentials([address], token=TOKEN))
        with pytest.raises(ConnectionLost, match="redirect"):
            await connector.dial(address)
        await connector.close()
    assert guard.paths == ["/v1/stream"]


@pytest.mark.slow
async def test_a_loopback_endpoint_serves_for_the_advertised_addresses(hosts_sent_the_token, tmp_path):
    async with LocalCluster(3, root_tokens=(TOKEN,)) as cluster:
        await cluster.nodes["n1"].admin.placement.set_settings({"rebalance": False})  # the follower must stay one
        name = min(set(cluster.nodes) - {await cluster.leader()})
        tunnel = cluster.address(name).replace("127.0.0.1", "localhost")
        hosts_sent_the_token.clear()
        commands = ("put a 1", "get a", "status", "doctor", "shards", f"backup {tmp_path}/backup", "delete a")
        for command in (
            *commands,
            f"restore {tmp_path}/backup --only default --as copy",
            f"archive cut {tmp_path}/cuts",
        ):
            await kvctl(tunnel, command)
        credentials = Credentials([tunnel])
        async with (
            Client(tunnel, timeout=60) as kv,
            Rest((credentials.url(tunnel),), timeout=10, credentials=credentials) as rest,
        ):
            await kv.put("b", "1")
            await rest.routes()
            await cluster.stop(name)  # the other nodes' failed handshakes must not make this outage final
            with pytest.raises(CommandFailed, match="no node answers"):
                await rest.routes()
            with pytest.raises(Unavailable) as caught:
                await kv.get("b", timeout=1)
            assert not isinstance(caught.value, TLSError)
            waiting = asyncio.create_task(kv.put("b", "2"))
            await cluster.start(name)
            await waiting
        assert hosts_sent_the_token == {"localhost"}
        await cluster.wait_ready()
        for command in ("put a 2", f"backup {tmp_path}/direct"):
            hosts_sent_the_token.clear()
            await kvctl(f"http://{tunnel}", command)
            assert hosts_sent_the_token == {"localhost", "127.0.0.1"}, command

"""Real nodes with TLS."""

import asyncio
import itertools
import os
import signal
import ssl
import subprocess
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import aiohttp
import pytest
from cryptography import x509

from kvstore.base.errors import Unavailable
from kvstore.client import Client
from kvstore.client.credentials import Credentials
from kvstore.remote.rest import Rest
from kvstore.server.api.http.connection import BoundedHandler, Connection
from kvstore.server.config.node import Phase
from kvstore.server.transport.certificates import _issue, make_ca, make_node
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.cli.dev_process import dev
from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import serve
from tests.tls.requests import call


async def test_require_mode(pki, monkeypatch):
    async with LocalCluster(1, **pki.settings) as cluster:
        address, key, value = cluster.address("n1"), "/v1/kv/default/a", b"v" * 1_000_000
        assert (await call(address, key, pki.context("app"), "PUT", data=value))[0] < 300
        with monkeypatch.context() as patch:
            patch.setattr(BoundedHandler, "data_received", None)  # leaves only the fast path
            assert await call(address, key, pki.context()) == (200, value)
        assert await call(address, key, pki.context(), headers={"Connection": "close"}) == (200, value)
        for path in (key, "/healthz", "/v1/peer/founding"):
            status, body = await call(address, path, None)
            assert status == 400 and b"requires TLS" in body
        for context in (pki.context(), pki.context("app")):
            for route in ("founding", "admin", "raft", "snapshot", "gossip"):
                assert (await call(address, f"/v1/peer/{route}", context))[0] == 403
            for header in ("Kv-Peer", "Kv-Peer-Signature"):
                assert (await call(address, "/v1/stream", context, headers={header: "1"}))[0] == 403
        assert (await call(address, "/v1/peer/founding", pki.context("node")))[0] == 200
        make_node(make_ca(), "other", ["127.0.0.1"]).write(pki.directory, "other")
        with pytest.raises(aiohttp.ClientError):
            await call(address, "/v1/peer/founding", pki.context("other"))


async def test_a_certificate_without_usages_is_only_a_clients(pki, caplog):
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    unmarked, token = _issue(pki.issuer, "web", 1, [names]), "a-root-token-for-this-test"
    files = unmarked.write(pki.directory, "web")
    async with LocalCluster(1, root_tokens=(token,), **pki.settings) as cluster:
        address, tls, root = cluster.address("n1"), cluster.nodes["n1"].tls, {"Authorization": f"Bearer {token}"}
        credential = {"name": "web", "certificate": True, "role": "monitor"}
        assert (await call(address, "/v1/tokens", pki.context(), "POST", json=credential, headers=root))[0] < 300
        assert (await call(address, "/v1/members", pki.context("web")))[0] == 200
        assert (await call(address, "/v1/peer/founding", pki.context("web")))[0] == 403

        posing = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        posing.load_cert_chain(*files)
        async with serve(Cluster(1), tls=posing) as (other,):
            assert (await call(other, "/", pki.context()))[0] == 404
            with pytest.raises(aiohttp.ClientSSLError, match="lacks extendedKeyUsage"):
                await call(other, "/", tls.contexts.client)

        contexts = tls.contexts
        unmarked.write(pki.directory, "node", replace=True)
        tls.request_reload()
        await until(lambda: "is not a node certificate" in caplog.text)
        assert tls.contexts is contexts


async def test_plaintext_connections_are_counted(pki, caplog):
    async with LocalCluster(1, tls_mode=Phase.SEND, etcd_listen=("127.0.0.1:0",), **pki.settings) as cluster:
        address, metrics = cluster.address("n1"), cluster.nodes["n1"].metrics

        def counts():
            return metrics.gauge("kvstore_tls_plaintext_connections")[""], metrics.tls_plaintext_opened

        async with Client([address], ca_file=pki.ca) as kv:
            await kv.put("a", "1")
            await call(cluster.etcd_address(), "/health", pki.context())
            assert counts() == (0, 0)
        await call(address, "/healthz", None)
        await call(cluster.etcd_address(), "/health", None)
        await until(lambda: counts() == (0, 2))
        async with Client([f"http://{address}"]) as kv:
            await kv.put("a", "2")
            _, http2 = await asyncio.open_connection(*cluster.etcd_address().split(":"))
            http2.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            await until(lambda: counts() == (2, 4))
            http2.close()
        await until(lambda: counts() == (0, 4))
    assert "127.0.0.1 connected without TLS" in caplog.text


async def test_peers_verify_the_host_name(pki):
    async with LocalCluster(1, **pki.settings) as cluster:
        peers = cluster.nodes["n1"].make_peers()
        assert (await peers.founding(cluster.address("n1"))).name == "n1"
        with pytest.raises(Unavailable, match="Hostname mismatch"):
            await peers.founding(cluster.address("n1").replace("127.0.0.1", "localhost"))
        await peers.close()


async def test_reload(pki, monkeypatch, caplog):
    monkeypatch.setattr("kvstore.server.transport.tls.POLL_SECONDS", 0.02)
    async with LocalCluster(1, **pki.settings) as cluster:
        node, old, issuer = cluster.nodes["n1"], pki.context(), make_ca()
        before, peers = node.tls.contexts, node.make_peers()
        await peers.founding(node.address)
        pki.renew(issuer=issuer, days=1)
        await until(lambda: "not trusted by" in caplog.text)
        assert (await call(node.address, "/healthz", old))[0] == 200
        pki.ca.write_bytes(issuer.cert)
        await until(lambda: node.tls.contexts is not before)
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await call(node.address, "/healthz", old)
        assert (await peers.founding(node.address)).name == "n1"
        await peers.close()
        lines = (await call(node.address, "/metrics", pki.context()))[1].decode().splitlines()
        (line,) = [line for line in lines if line.startswith('kvstore_tls_expiry_seconds{kind="node"}')]
        assert 80_000 < float(line.split()[1]) <= 86_401


async def test_an_open_session_of_kvctl_follows_a_ca_rotation(pki, monkeypatch):
    monkeypatch.setattr("kvstore.server.transport.tls.POLL_SECONDS", 0.02)
    async with LocalCluster(1, **pki.settings) as cluster:
        node, issuer = cluster.nodes["n1"], make_ca()
        before, url, trusted = node.tls.contexts, f"https://{node.address}", pki.directory / "trusted.crt"
        trusted.write_bytes(pki.ca.read_bytes())
        rest = Rest((url,), timeout=10, credentials=Credentials((url,), ca_file=trusted))
        async with rest.session() as session:
            pki.renew(issuer=issuer)
            pki.ca.write_bytes(issuer.cert)
            await until(lambda: node.tls.contexts is not before)
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await session.get(f"{url}/healthz")
            trusted.write_bytes(issuer.cert)
            async with session.get(f"{url}/healthz") as response:
                assert response.status == 200


@pytest.mark.slow
async def test_every_peer_connection_uses_mutual_tls(pki, monkeypatch):
    paths, receive = set(), Connection.data_received

    def record(self, data):
        if data.startswith((b"GET /", b"POST /")):
            assert not self.plaintext_refused
            if self.state.tls.is_peer(self.transport):
                paths.add(data.split()[1].decode().partition("?")[0].rpartition("/")[2])
        receive(self, data)

    monkeypatch.setattr(Connection, "data_received", record)
    async with LocalCluster(3, gossip_ms=200, cluster_secrets=(b"s" * 32,), **pki.settings) as cluster:
        node, context = await cluster.add("n4"), pki.context()
        await cluster.wait_ready()
        assert (await call(node.address, "/v1/kv/default/a", context, "PUT", data=b"v" * 900_000))[0] < 300
        status, _ = await call(node.address, "/v1/shards/2/backup", context, headers={"Kvstore-Forward": "true"})
        assert status == 200
        await cluster.nodes["n1"].admin.add_replica(2, "n4")
        await until(lambda: paths >= {"founding", "admin", "raft", "snapshot", "gossip", "stream", "backup"})


@pytest.mark.slow
async def test_rollout_under_writes(pki):
    async with LocalCluster(3, gossip_ms=200) as cluster:
        contexts = dict.fromkeys(cluster.nodes)
        written = {name: [] for name in contexts}

        async def write(name):
            for number in itertools.count():
                path = f"/v1/kv/default/{name}-{number}"
                with suppress(aiohttp.ClientError):
                    if (await call(cluster.address(name), path, contexts[name], "PUT", data=path))[0] < 300:
                        written[name].append(path)
                await asyncio.sleep(0.05)

        async def every_running_node_accepts_writes():
            goals = {name: len(written[name]) + 2 for name in cluster.nodes}
            await until(lambda: all(len(written[name]) >= goal for name, goal in goals.items()))

        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(write(name)) for name in contexts]
            for phase, name in itertools.product(Phase, contexts):
                await cluster.stop(name)
                await every_running_node_accepts_writes()
                cluster._settings |= pki.settings | {"tls_mode": phase}
                contexts[name] = None if phase is Phase.ACCEPT else pki.context()
                await cluster.start(name)
                await every_running_node_accepts_writes()
            await cluster.kill(await cluster.leader())
            await every_running_node_accepts_writes()
            for writer in writers:
                writer.cancel()
        leader = await cluster.leader()
        async with aiohttp.ClientSession(f"https://{cluster.address(leader)}") as http:
            for path in itertools.chain(*written.values()):
                assert await (await http.get(path, ssl=contexts[leader])).text() == path


@pytest.mark.slow
def test_dev_sighup_and_container_health_check(pki, tmp_path):
    flags = [f"--{name.replace('_', '-')}={path}" for name, path in pki.settings.items()]
    with dev("--nodes", "1", "--data", str(tmp_path / "data"), *flags, temporary=tmp_path) as run:
        run.wait_for("n1 is up at https://")
        run.wait_for("curl --cacert")
        run.nodes()[0].send_signal(signal.SIGHUP)
        asyncio.run(until(lambda: "TLS certificates reloaded" in (tmp_path / "data/n1.log").read_text()))
        script = Path(__file__).parents[2] / "deploy/docker/ready.py"
        subprocess.run([sys.executable, script], env=os.environ | {"KVSTORE_LISTEN": f":{run.port}"}, check=True)

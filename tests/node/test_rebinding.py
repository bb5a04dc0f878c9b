"""Under a stranger's host name, a node serves data only to callers that cannot be a web page, or are vouched for."""

import asyncio
import socket

import pytest

from kvstore.base import documents
from kvstore.client import Client
from kvstore.client.blocking.blocking_stream import dial
from kvstore.client.credentials import Credentials
from kvstore.remote.rest import Rest
from kvstore.server.api.routes import ROUTES
from kvstore.server.config.node import Phase
from kvstore.testing import LocalCluster
from tests.tls.conftest import Pki
from tests.tls.requests import call

pytestmark = pytest.mark.medium

TOKEN = "a-root-token-for-these-tests"
KEY = "/v1/kv/default/k"
REBOUND = {"Host": "rebound.example:7001"}
ETCD = {"etcd_listen": ("127.0.0.1:0",)}


async def test_an_open_node_answers_only_probes():
    async with LocalCluster(1, **ETCD, insecure=True, etcd_advertise=("etcd.example:2379",)) as cluster:
        main, etcd, served = cluster.address("n1"), cluster.etcd_address(), []
        paths = [name.removeprefix("GET ") for name in ROUTES if name.startswith("GET ")]
        for address, path in [*((main, one) for one in (KEY, *paths)), (etcd, "/metrics"), (etcd, "/health")]:
            status, body = await call(address, path, None, headers=REBOUND)
            if status != 403:
                served.append(path)
            else:
                assert b"add http://rebound.example:7001 to its --allowed-origins" in body
        assert served == ["/healthz", "/readyz", "/health"]
        assert (await call(main, "/v1/peer/founding", None, headers=REBOUND))[0] == 200
        assert (await call(etcd, "/metrics", None, headers={"Host": "etcd.example:2379"}))[0] == 200


@pytest.mark.parametrize(("mode", "refusal"), [(Phase.ACCEPT, 403), (Phase.REQUIRE, 401)])
async def test_only_a_valid_credential_counts(mode, refusal):
    async with LocalCluster(1, **ETCD, root_tokens=(TOKEN,), auth_mode=mode) as cluster:
        main = cluster.address("n1")
        for address, path in ((main, KEY), (main, "/v1/members"), (cluster.etcd_address(), "/metrics")):
            valid = {"Authorization": f"Bearer {TOKEN}"}
            assert (await call(address, path, None, headers=REBOUND | valid))[0] == (404 if path == KEY else 200)
            for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic YTpi"}):
                assert (await call(address, path, None, headers=REBOUND | headers))[0] == refusal
        posing = {"Authorization": "Bearer wrong", "Kv-Peer": "1", "Kv-Peer-Signature": "wrong"}
        assert (await call(main, "/v1/shards/2/backup", None, headers=REBOUND | posing))[0] == refusal


async def test_the_certificate_vouches_for_a_name(tmp_path):
    pki = Pki(tmp_path)
    async with LocalCluster(1, **ETCD, tls_mode=Phase.ACCEPT, **pki.settings) as cluster:
        main = cluster.address("n1")
        for address, path in ((main, KEY), (main, "/v1/members"), (cluster.etcd_address(), "/metrics")):
            assert (await call(address, path, pki.context(), headers=REBOUND))[0] == (404 if path == KEY else 200)
            assert (await call(address, path, None, headers=REBOUND))[0] == 403


async def test_the_clients_and_kvctl_work_under_any_name(monkeypatch):
    async with LocalCluster(1) as cluster:
        alias = cluster.address("n1").replace("127.0.0.1", "alias.example")
        resolve = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more, **named: resolve("127.0.0.1", *more, **named))
        async with Client(alias) as kv, Rest((f"http://{alias}",), timeout=10) as rest:
            await kv.put("k", "v")
            assert len(await rest.get("/v1/members", list[documents.Member])) == 1
        stream, _ = await asyncio.to_thread(dial, alias, Credentials())
        stream.close()
        assert (await call(cluster.address("n1"), KEY, None, headers={"Host": alias}))[0] == 403

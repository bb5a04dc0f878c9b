"""Access control on running nodes: isolation, revocation, forwarding, rollout and auditing."""

import asyncio
import itertools
import json

import aiohttp
import pytest

from kvstore.base.errors import Code, Forbidden, Unavailable
from kvstore.operations import Get, Put
from kvstore.server.api.rest.backup import BackupEndpoint
from kvstore.server.config.node import Phase
from kvstore.server.replica.replica import Replica
from kvstore.server.service import authenticator
from kvstore.server.service.gate import Gate
from kvstore.wire import stream
from tests.node.serving import running
from tests.server.service.secured import Secured, ask, bearer, frame, secured, token

KEY = "/v1/kv/default/a"


@pytest.fixture
def principals(monkeypatch):
    """The principal of each write that reaches the default shard."""
    seen, stage_write = [], Replica.stage_write

    def record(self, frame, *rest):
        if frame.shard == 2:
            seen.append(frame.principal)
        return stage_write(self, frame, *rest)

    monkeypatch.setattr(Replica, "stage_write", record)
    return seen


async def test_a_tenant_routes_across_shards_and_sees_no_other_keyspace(monkeypatch):
    async with secured() as api:
        assert await api.status("root", "PUT", "/v1/keyspaces/other") == 200
        await api.cluster.nodes["n1"].admin.split(2, b"a/5")
        assert [row["name"] for row in await api.get("prefix", "/v1/keyspaces")] == ["default"]
        assert {row["keyspace"] for row in (await api.get("prefix", "/v1/routes"))["shards"]} == {"default"}
        assert (await api.get("prefix", "/v1/whoami"))["grants"][0]["prefix"] == "a/"
        for keyspace in ("other", "missing"):
            assert await api.status("prefix", "GET", f"/v1/kv/{keyspace}/a") == 403
        connect = aiohttp.ClientSession.ws_connect

        def with_token(self, *arguments, **options):
            return connect(self, *arguments, **options | {"headers": bearer("prefix")})

        monkeypatch.setattr(aiohttp.ClientSession, "ws_connect", with_token)
        async with api.cluster.client() as kv:
            await kv.put_many({"a/1": "", "a/9": ""})
            assert await api.status("prefix", "DELETE", "/v1/kv/default?start=a/&end=b") == 403
            cursor = (await api.get("prefix", "/v1/kv/default?prefix=a/"))["cursor"]
            assert (await api.get("prefix", f"/v1/kv/default?prefix=a/&cursor={cursor}"))["items"][0]["key"] == "a/9"
            for reverse in (False, True):
                assert len([item async for item in kv.scan(prefix="a/", reverse=reverse)]) == 2
            assert await kv.delete_range(prefix="a/") == 2
        with pytest.raises(Forbidden):
            async with api.cluster.client(keyspace="other") as kv:
                await kv.get("a")


async def test_revocation_ends_everything_that_is_open(monkeypatch):
    monkeypatch.setattr(BackupEndpoint, "_stream", lambda *_: asyncio.Event().wait())
    async with secured() as api, asyncio.timeout(20), api.stream("admin") as socket:
        version = (await api.get("admin", "/v1/routes"))["version"]
        poll = asyncio.create_task(api.status("admin", "GET", f"/v1/routes?version={version}&wait_ms=30000"))
        responses = [await api.request("admin", "GET", path) for path in ("/v1/events", "/v1/shards/2/backup")]
        assert await api.status("admin", "PUT", KEY) == 200
        await api.set_credentials({})
        assert await api.status("admin", "PUT", KEY) == await poll == 401
        assert (await socket.receive()).data == 4401
        for response in responses:
            with pytest.raises(aiohttp.ClientError):
                await response.read()
        assert api.cluster.nodes["n1"].admin.backups._open.used == 0


async def test_revocation_applies_to_the_next_frame_and_to_a_delayed_body(monkeypatch):
    monkeypatch.setattr("kvstore.server.api.http.identity.RECHECK_SECONDS", 3_600)
    async with secured() as api, api.stream("writer") as socket:

        async def slow_body():
            yield b"{"
            assert await api.status("admin", "GET", "/v1/whoami") == 200
            await api.set_credentials({})
            yield b"}"

        assert await api.status("admin", "PUT", "/v1/keyspaces/late", data=slow_body()) == 401
        for request in (frame(Get(0, b"a")), frame(Put(0, b"a", b"")), stream.GetRoutes(1)):
            assert (await ask(socket, request)).code == Code.UNAUTHENTICATED


@pytest.mark.slow
async def test_only_a_verified_peer_can_act_for_a_caller(principals):
    async with secured(nodes=4) as api:
        edge = next(name for name, node in api.cluster.nodes.items() if 2 not in node.multiraft.core.replicas)
        assert await api.status("writer", "PUT", KEY, node=edge) == 200
        assert await api.status("reader", "GET", KEY, node=edge) == 200
        async with api.stream("owner", edge, {"Kv-Peer": "1"}) as socket:
            assert type(await ask(socket, frame(Put(0, b"a", b""), forward=True, principal="root"))) is stream.Results
        assert list(dict.fromkeys(principals)) == ["writer", "owner"]
        backup = "/v1/shards/2/backup"
        for who, status in (("reader", 200), ("stranger", 403)):
            assert await api.status(who, "GET", backup, node=edge, headers={"Kvstore-Forward": "true"}) == status
        signed = api.cluster.nodes[edge]._authenticator.peer_signature(backup, "stranger")
        for signature, name, status in ((signed, "stranger", 403), (signed, "root", 401), ("unsigned", "", 401)):
            headers = {"Kv-Peer": "1", "Kv-Peer-Signature": signature, "Kv-Principal": name}
            assert await api.status("", "GET", backup, headers=headers) == status
            assert await api.status("", "GET", "/v1/stream", headers=headers) == 401


@pytest.mark.slow
async def test_authentication_is_turned_on_node_by_node():
    async with running(cluster_secrets=(b"s" * 32,)) as (cluster, http):
        api = Secured(cluster, http)
        for mode, callers in ((Phase.ACCEPT, ("", "root")), (Phase.REQUIRE, ("root",))):
            cluster._settings.update(root_tokens=(token("root"),), auth_mode=mode)
            for name in list(cluster.nodes):
                await cluster.stop(name)
                await cluster.start(name)
                await cluster.wait_ready()
                for node, who in itertools.product(cluster.nodes, callers):
                    assert await api.status(who, "PUT", KEY, node=node) == 200
        assert [await api.status("", "PUT", KEY, node=node) for node in cluster.nodes] == [401] * 3


async def test_the_fast_path_does_not_continue_past_a_temporary_refusal_of_the_gate(monkeypatch, principals):
    admit, errors = Gate.admit, []

    def refuse_once(*arguments, **options):
        if errors:
            raise errors.pop()
        admit(*arguments, **options)

    monkeypatch.setattr(Gate, "admit", refuse_once)
    async with secured() as api:
        for who, status in (("reader", 403), ("writer", 200)):
            errors.append(Unavailable())
            assert await api.status(who, "DELETE", KEY) == 503
            assert await api.status(who, "DELETE", KEY) == status
        assert principals == ["writer"]


async def test_accept_mode_serves_anonymous_callers_and_checks_the_others(principals):
    async with secured(auth_mode=Phase.ACCEPT) as api:
        assert [await api.status(who, "PUT", KEY) for who in ("", "root", "reader", "unknown")] == [200, 200, 403, 401]
        assert principals == ["", "root"]
        assert api.cluster.nodes["n1"].metrics.auth_anonymous == 1


async def test_without_authentication_credentials_are_ignored_and_the_system_keyspace_stays_closed(principals):
    async with running(1) as parts, (api := Secured(*parts)).stream("unknown") as socket:
        await ask(socket, frame(Put(0, b"a", b""), principal="root"))
        assert principals == [""]
        assert (await ask(socket, frame(Get(0, b"policy/version"), shard=1))).code == Code.FORBIDDEN
        assert (await api.get("unknown", "/v1/whoami"))["authentication"] is False


async def test_failures_are_limited_and_audited_without_secrets(monkeypatch, tmp_path):
    monkeypatch.setattr(authenticator, "FAILURES_BURST", 2)
    monkeypatch.setattr(authenticator, "FAILURES_PER_SECOND", 0)
    log = tmp_path / "audit"
    async with secured(audit_log=log) as api:
        assert [await api.status("unknown", "GET", KEY) for _ in range(3)] == [401, 401, 429]
        assert await api.status("reader", "PUT", "/v1/kv/default/private") == 403
        assert await api.status("root", "PUT", "/v1/keyspaces/shop") == 200
        metrics = api.cluster.nodes["n1"].metrics
        assert (metrics.auth_failures, metrics.auth_denials) == (3, 1)
    lines = list(map(json.loads, log.read_text().splitlines()))
    assert [line["event"] for line in lines] == ["unauthenticated"] * 3 + ["forbidden", "admin"]
    assert lines[-1].items() >= {"principal": "root", "name": "shop", "outcome": "OK", "address": "127.0.0.1"}.items()
    assert token("") not in log.read_text() and "private" not in log.read_text()
    assert log.stat().st_mode & 0o777 == 0o600


async def test_only_the_admin_role_backs_up_a_suspended_keyspace():
    async with secured() as api:
        assert await api.status("root", "PATCH", "/v1/keyspaces/default", json={"suspended": True}) == 200
        for who, reason in (("owner", "keyspace_suspended"), ("stranger", None)):
            async with api.request(who, "GET", "/v1/shards/2/backup") as response:
                assert (response.status, (await response.json()).get("reason")) == (403, reason)
        assert await api.status("admin", "GET", "/v1/shards/2/backup") == await api.status("", "GET", "/readyz") == 200

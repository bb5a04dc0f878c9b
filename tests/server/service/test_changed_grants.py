"""Open connections follow a change of their credential's grants."""

import asyncio
import json

import pytest

from kvstore.base.errors import Forbidden
from kvstore.base.limits import ROUTES_WAIT_MS_MAX
from kvstore.cli.admin.tokens import parse_grant
from kvstore.server.config.node import Phase
from kvstore.server.meta.policy import Grant
from kvstore.testing import ThreadedCluster
from kvstore.wire import stream
from tests.cli.conftest import Kvctl
from tests.server.service.audit_file import audit_text
from tests.server.service.secured import CREDENTIALS, ask, credential, secured, token

pytestmark = pytest.mark.medium


async def update(api, name, add="", remove="", who="root"):
    body = {
        field: [
            {"keyspace": one.keyspace, "access": one.access, "prefix": one.prefix}
            for one in map(parse_grant, text.split())
        ]
        for field, text in (("add_grants", add), ("remove_grants", remove))
    }
    return await api.status(who, "PATCH", f"/v1/tokens/{name}", json=body)


async def split(api, at):
    assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": at}) == 200


async def test_a_waiting_poll_gets_the_whole_routes():
    async with secured() as api, api.stream("stranger") as socket:
        routes = await ask(socket, stream.GetRoutes(1))
        for change, names in ({"add": "def*:read"}, ["default"]), ({"remove": "def*:read"}, []):
            await socket.send_bytes(stream.encode([stream.GetRoutes(2, routes.version, ROUTES_WAIT_MS_MAX)]))
            assert await update(api, "stranger", **change) == 200
            (routes,) = stream.decode_replies(await socket.receive_bytes(timeout=20))
            while list(routes.keyspaces) != names:  # an unrelated change came first
                routes = await ask(socket, stream.GetRoutes(2, routes.version, ROUTES_WAIT_MS_MAX))
            assert (routes.whole, len(routes.routes)) == (True, len(names))


async def test_one_client_follows_wider_and_narrower_grants():
    async with secured() as api, api.cluster.client(token=token("prefix")) as kv, asyncio.timeout(60):
        for at in ("x", "m", "a/5"):
            await split(api, at)
        async with kv.watch(prefix="a/") as watch:
            events = aiter(watch)
            with pytest.raises(Forbidden):
                await kv.put("n/1", "")
            for grant in ("def*:write:n/", "default:write"):
                assert await update(api, "prefix", add=grant) == 200
                await kv.put_many({"n/1": grant, "a/7": grant})
                assert (await anext(events)).value == grant.encode()
            assert [item.key async for item in kv.scan()] == [b"a/7", b"n/1"]
            assert await update(api, "prefix", remove="default:write default:admin:a/") == 200
            with pytest.raises(Forbidden):
                await anext(events)
        with pytest.raises(Forbidden):
            await kv.get("a/7")
        assert [item.key async for item in kv.scan(prefix="n/")] == [b"n/1"]


async def test_the_dashboards_feed_changes_its_view_on_the_same_connection():
    async with secured() as api, asyncio.timeout(60):
        await split(api, "secret")
        async with api.request("monitor", "GET", "/v1/events") as response:

            async def next_map():
                while await response.content.readline() != b"event: hello\n":
                    pass
                while await response.content.readline() != b"event: map\n":
                    pass
                return await response.content.readline()

            hidden = await next_map()
            assert await update(api, "monitor", add="d*:read") == 200
            shown = await next_map()
            assert await update(api, "monitor", remove="d*:read") == 200
            assert [b"secret" in one for one in (hidden, shown, await next_map())] == [False, True, False]


async def test_only_the_admin_role_changes_grants_and_each_change_is_audited(tmp_path):
    async with secured(audit_log=tmp_path / "audit", auth_mode=Phase.ACCEPT) as api:
        await api.set_credentials(CREDENTIALS | {"wide": credential("wide", Grant("*", "admin"))})
        for who in ("wide", "monitor", "reader"):
            assert await update(api, who, add="default:admin", who=who) == 403
        assert await update(api, "reader", add="default:admin", who="") == 401
        assert await update(api, "reader", add="t-*:write:a/", remove="default:read", who="admin") == 200
        line = json.loads(audit_text(tmp_path / "audit").splitlines()[-1])
        assert [line[field] for field in ("principal", "name", "outcome")] == ["admin", "reader", "OK"]
        assert (line["added"], line["removed"]) == (["t-*:write:a/"], ["default:read"])


def test_kvctl_tokens_update(monkeypatch):
    monkeypatch.setenv("KVCTL_TOKEN", token("root"))
    with ThreadedCluster(nodes=1, root_tokens=(token("root"),)) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        app = ctl("tokens", "create", "app", "--grant", "d*:write", "--grant", "default:read").stdout.strip()
        with cluster.sync_client(token=app) as kv:
            kv.grant_lease(600)
            assert "through 'd*:write'" in ctl.error(
                "tokens", "update", "app", "--remove-grant", "default:read", exit_code=4
            )
            assert "does not hold" in ctl.error("tokens", "update", "app", "--remove-grant", "typo:read", exit_code=3)
            assert "give --grant" in ctl("tokens", "update", "app", exit_code=2).stderr
            arguments = ("tokens", "update", "app", "--remove-grant", "d*:write", "--grant", "t-*:read")
            done = ctl(*arguments)
            assert done.stdout == ctl(*arguments).stdout == "app has default:read t-*:read\n"
            assert "keeps part of the access of 'd*:write' through 'default:read'" in done.stderr
            assert "can no longer renew its 1 lease in keyspace default" in done.stderr
            assert kv.get("a") is None
            with pytest.raises(Forbidden):
                kv.put("a", "1")

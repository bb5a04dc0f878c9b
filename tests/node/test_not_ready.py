"""A node that is not ready, or may be behind the meta group, answers UNAVAILABLE and never a definite "no"."""

import asyncio
import json
import threading
from contextlib import asynccontextmanager

import aiohttp
import pytest

from kvstore.cli.diagnosis import observed
from kvstore.client import Client
from kvstore.node import Node
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Report, Rest
from kvstore.server.config.node import NodeConfig
from kvstore.storage.log import journaled_env
from kvstore.testing.local_cluster import TEST_MAP_BYTES, FreePort
from kvstore.testing.polling import until
from kvstore.testing.ports import free_port
from tests.node.serving import running, url

ROOT = "r" * 40
PAGE = "http://app.example"
EVENT_SOURCE = {"Accept": "text/event-stream"}


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


@asynccontextmanager
async def joining(folder):
    """The URL of a node whose cluster never answers."""
    port = FreePort.take()
    address = port.address
    config = NodeConfig(
        name="new", data=folder, listen=address, join=(f"127.0.0.1:{free_port()}",), allowed_origins=(PAGE,),
        map_bytes=TEST_MAP_BYTES, reserve_bytes=0, start_timeout_ms=600_000,
    )  # fmt: skip
    start = asyncio.create_task(Node(config, listener=port.listener, datagrams=port.datagrams).start())
    try:
        yield f"http://{address}"
    finally:
        start.cancel()
        await asyncio.gather(start, return_exceptions=True)


async def test_a_joining_node_is_unavailable_on_every_route(tmp_path):
    requests = [
        *(("GET", path) for path in ("/", "/readyz", "/metrics", "/v1/stream", "/v1/events", "/v1/watch/default")),
        *((method, "/v1/kv/default/a%0Ab") for method in ("GET", "PUT", "DELETE")),
        ("POST", "/v1/leases/default/1/renew"),
    ]
    async with joining(tmp_path) as base, aiohttp.ClientSession() as http:
        for method, path in requests:
            async with http.request(method, base + path) as response:
                assert (response.status, response.headers.get("Retry-After")) == (503, "1"), (method, path)
                problem = await response.json()
                assert (problem["code"], problem["definite"]) == ("UNAVAILABLE", True)
        async with http.get(f"{base}/healthz") as response:
            assert response.status == 200
        for origin, status in ((PAGE, 204), ("http://other.example", 403)):
            async with http.options(f"{base}/v1/kv/default/a", headers={"Origin": origin}) as response:
                assert response.status == status


@pytest.mark.medium
async def test_kvctl_and_the_client_move_on_from_a_joining_node(tmp_path):
    async with running(nodes=1) as (cluster, _), joining(tmp_path) as base:
        endpoints = (base, url(cluster, "n1", ""))
        async with Rest(endpoints, timeout=30) as rest:
            assert (await rest.get("/v1/status", object))["name"] == "n1"
            assert (await rest.change("PUT", "/v1/keyspaces/other", {}))["created"]
        async with Report(endpoints, timeout=30, is_patient=False) as report:
            assert (await observed.look(report))[0].beat
        async with Client(list(endpoints)) as client:
            await client.put("a", b"1")
        async with Rest((base,), timeout=30) as rest:
            with pytest.raises(CommandFailed, match="still forming or joining"):
                await rest.change("PUT", "/v1/keyspaces/other", {})


@pytest.mark.parametrize("path", ["/v1/watch/default?prefix=a", "/v1/events"])
async def test_an_event_source_gets_a_temporary_error_as_an_event(tmp_path, path):
    headers = {**EVENT_SOURCE, "Last-Event-ID": "w1abc", "Origin": PAGE}
    async with joining(tmp_path) as base, aiohttp.ClientSession() as http:
        async with http.get(base + path, headers=headers) as response:
            assert (response.status, response.content_type) == (200, "text/event-stream")
            assert response.headers["Access-Control-Allow-Origin"] == PAGE
            head, _, data = (await response.text()).partition("data: ")
        assert head == "id: w1abc\nretry: 1000\nevent: error\n"
        assert json.loads(data)["code"] == "UNAVAILABLE"
        async with http.get(f"{base}/v1/kv/default/a", headers=headers) as response:
            assert response.status == 503


async def test_an_event_source_outlasts_overload_but_not_a_permanent_error(monkeypatch):
    async with running(nodes=1, allowed_origins=(PAGE,)) as (cluster, http):
        await cluster.nodes["n1"].admin.keyspaces.all()
        for path, status in (("/v1/watch/absent", 404), ("/v1/watch/default?resume=damaged", 400)):
            async with http.get(url(cluster, "n1", path), headers=EVENT_SOURCE) as response:
                assert response.status == status
        slots = cluster.nodes["n1"].http.slots
        monkeypatch.setattr(slots, "budget", slots.budget._replace(clients=0))
        async with (
            aiohttp.ClientSession() as new,
            new.get(url(cluster, "n1", "/v1/watch/default"), headers={**EVENT_SOURCE, "Origin": PAGE}) as response,
        ):
            assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, PAGE)
            assert '"code":"OVERLOADED"' in await response.text()


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [True, False])
async def test_a_node_that_missed_changes_does_not_deny_them(restarted):
    async with running(root_tokens=(ROOT,)) as (cluster, http):

        async def ask(name, method, path, token=ROOT, **options):
            async with http.request(method, url(cluster, name, path), headers=bearer(token), **options) as response:
                return response.status, await response.read()

        async def change(method, path, **body):
            async def done():
                answers.append(await ask("n1", method, path, json=body))
                return answers[-1][0] < 300

            answers = []
            await cluster.until(done)
            return json.loads(answers[-1][1])

        async def statuses(*requests):
            return [status for status, _ in await asyncio.gather(*(ask("n3", "GET", *one) for one in requests))]

        async def caught_up():
            return await statuses(("/v1/whoami", "wrong"), ("/v1/routes?keyspace=absent",)) == [401, 404]

        await change("PATCH", "/v1/keyspaces/default", suspended=True)
        await cluster.until(caught_up)
        await (cluster.stop("n3") if restarted else cluster.partition(["n1", "n2"], ["n3"]))
        await change("PATCH", "/v1/keyspaces/default", suspended=False)
        await change("PUT", "/v1/keyspaces/new")
        token = (await change("POST", "/v1/tokens", name="late", role="monitor"))["token"]
        if not restarted:
            assert await statuses(("/v1/whoami", token), ("/v1/kv/new/a",)) == [503, 503]
        else:
            await cluster.kill("n1")
            await cluster.kill("n2")
            await cluster.start("n3")

        async def undecided():
            paths = ("/v1/kv/new/a", "/v1/routes?keyspace=new", "/v1/kv/default/a?timeout_ms=100")
            return await statuses(("/v1/whoami", token), *((path,) for path in paths)) == [503] * 4

        if restarted:
            assert await undecided()
            await cluster.start("n1")
        else:
            await cluster.until(undecided)  # once it has noticed the partition
            await cluster.heal()
        await cluster.until(caught_up)
        assert await statuses(("/v1/whoami", token)) == [200]


@pytest.mark.slow
async def test_a_node_with_a_wrong_clock_signs_and_checks_credentials_by_the_time_of_most(monkeypatch):
    async with running(root_tokens=(ROOT,)) as (cluster, http):

        async def ask(name, method, path, token=ROOT, **options):
            async with http.request(method, url(cluster, name, path), headers=bearer(token), **options) as response:
                return response.status, await response.json()

        async def is_unhealthy():
            return (await ask("n3", "GET", "/v1/status"))[1]["health"]["state"] == "unhealthy"

        clock = cluster.nodes["n3"].clock
        right = clock.wall_ms
        monkeypatch.setattr(clock, "wall_ms", lambda: right() + 8 * 3_600_000)
        await cluster.until(is_unhealthy)
        status, made = await ask(
            "n3", "POST", "/v1/tokens", json={"name": "a", "role": "admin", "expires_seconds": 600}
        )
        assert status < 300, made
        assert (await ask("n3", "PUT", "/v1/kv/default/k", made["token"], data=b"v"))[0] == 200

        async def is_listed():
            members = (await ask("n1", "GET", "/v1/members"))[1]
            return [one["ailments"] for one in members] == [[], [], ["clock"]]

        await cluster.until(is_listed)


async def test_a_node_serves_while_its_policy_waits_for_the_disk(monkeypatch):
    async with running(nodes=1, root_tokens=(ROOT,)) as (cluster, http):
        cache, disk, saved = cluster.nodes["n1"].admin.policy.cache, threading.Event(), []
        monkeypatch.setattr(cache, "_save", lambda policy: disk.wait(60) and saved.append(policy))
        monkeypatch.setattr("kvstore.server.admin.policy.NOTIFY_SECONDS", 0.05)
        monkeypatch.setattr("kvstore.server.admin.policy.CONFIRMED_MS", 0)
        try:
            for name in "ab":
                body = {"name": name, "role": "monitor"}
                async with http.post(url(cluster, "n1", "/v1/tokens"), headers=bearer(ROOT), json=body) as response:
                    token = (await response.json())["token"]
                async with http.get(url(cluster, "n1", "/v1/whoami"), headers=bearer(token)) as response:
                    assert (response.status, saved) == (200, [])
        finally:
            disk.set()
        await cache.save()
        assert saved[-1].credentials.keys() == {"a", "b"}


async def test_a_node_serves_while_its_cluster_version_waits_for_the_disk(monkeypatch):
    """It must store nothing meanwhile, or a restart could find entries of a feature that is turned off."""
    async with running(nodes=1) as (cluster, http), cluster.client() as kv:
        environment, disk, threads = cluster.nodes["n1"].multiraft.environment, threading.Event(), []
        await kv.put("k", "old")

        def stalled(*arguments, write=journaled_env._write_put):
            threads.append(threading.current_thread())
            disk.wait(60)
            write(*arguments)

        monkeypatch.setattr(journaled_env, "_write_put", stalled)
        monkeypatch.setattr("kvstore.base.versions.__version__", "9.0.0")
        try:
            assert environment.cluster_version.learn("9.0.0")
            await until(lambda: threads)
            assert threads != [threading.current_thread()]
            stored = asyncio.Event()
            environment.log_store.submit([], stored.set)
            async with http.get(url(cluster, "n1", "/v1/kv/default/k")) as response:
                assert (await response.read(), stored.is_set()) == (b"old", False)
        finally:
            disk.set()
        await stored.wait()
        assert environment.log_store.node_identity().cluster_version == "9.0.0"
        await kv.put("k", "new")

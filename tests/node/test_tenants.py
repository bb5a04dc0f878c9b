"""Tenant limits in a cluster, through REST and the client."""

import asyncio

import pytest

from kvstore.client import KeyspaceSuspended, QuotaExceeded, RateLimited
from tests.node.serving import running, url

pytestmark = pytest.mark.slow


async def set_limits(cluster, http, **limits):
    async def everywhere():
        async with http.patch(url(cluster, "n2", "/v1/keyspaces/default"), json=limits) as response:
            assert response.status in (200, 503), await response.text()
        return all(limits.items() <= node.admin.tenants.describe(1).items() for node in cluster.nodes.values())

    await cluster.until(everywhere)


async def wait_for_usage(cluster, size):
    async def everywhere():
        return all(node.admin.tenants.describe(1)["used_bytes"] == size for node in cluster.nodes.values())

    await cluster.until(everywhere)


async def put_on_every_node(cluster, http):
    outcomes = set()
    for name in cluster.nodes:
        async with http.put(url(cluster, name, "/v1/kv/default/k"), data=b"v") as response:
            outcomes.add((response.status, (await response.json()).get("reason"), "Retry-After" in response.headers))
    return outcomes


@pytest.mark.parametrize("secrets", [(), (b"s" * 32,)])
async def test_requests_are_charged_once_and_refused_with_a_reason(secrets):
    async with running(cluster_secrets=secrets) as (cluster, http), cluster.client() as kv:
        await set_limits(cluster, http, rate_limit=1_000)
        assert await put_on_every_node(cluster, http) == {(200, None, False)}
        for node in cluster.nodes.values():
            assert node.metrics.gauge("kvstore_keyspace_admitted_operations") == {"default": 1}

        await set_limits(cluster, http, rate_limit=1)
        batch = {"operations": [{"op": "put", "key": f"k{number}", "value": "v"} for number in range(16)]}
        for name in cluster.nodes:
            async with http.post(url(cluster, name, "/v1/batch/default"), json=batch) as response:
                assert response.status == 200
        assert await put_on_every_node(cluster, http) == {(429, "rate_limited", True)}
        with pytest.raises(RateLimited):
            await kv.get("k")

        await set_limits(cluster, http, rate_limit=0, suspended=True)
        assert await put_on_every_node(cluster, http) == {(403, "keyspace_suspended", False)}
        with pytest.raises(KeyspaceSuspended):
            await kv.get("k")
        await cluster.wait_ready()  # readiness probes read from the suspended keyspace


async def test_the_quota_follows_splits_and_deletes_and_needs_no_leader():
    async with running(flush_interval_ms=600_000) as (cluster, http), cluster.client() as kv:
        await set_limits(cluster, http, quota_bytes=50_000)
        await kv.put_many({f"k{number:02}": b"x" * 993 for number in range(100)})
        leader = cluster.nodes[await cluster.leader()]
        await wait_for_usage(cluster, 100_000)
        leader.multiraft.core.replicas[2].state.grow(70_000)  # as a wrong estimate would
        await leader.admin.split(2, b"k50")
        assert await put_on_every_node(cluster, http) == {(507, "quota_exceeded", True)}
        put, deleted = await asyncio.gather(kv.put("k00", "v"), kv.delete("k01"), return_exceptions=True)
        assert (type(put), deleted) == (QuotaExceeded, True)
        await kv.delete_range("k00", "k90")
        await wait_for_usage(cluster, 10_000)
        await kv.put("k00", b"x" * 49_993)
        await wait_for_usage(cluster, 60_000)

        last = await cluster.leader()
        for name in set(cluster.nodes) - {last}:
            await cluster.kill(name)
        meter = cluster.nodes[last].admin.tenants.reports.meters[1]
        before = meter.usage

        async def exchanged():
            return meter.usage is not before

        await cluster.until(exchanged)
        assert await put_on_every_node(cluster, http) == {(507, "quota_exceeded", True)}

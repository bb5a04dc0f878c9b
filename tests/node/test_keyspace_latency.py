"""Each keyspace's request latency, from the samples to the metrics and the API."""

import asyncio
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.server.quotas.latency import STRIDE, TIMED_FIRST, Latency
from kvstore.server.quotas.tenant_usage import Ledger, Report
from kvstore.server.service.timer import Timer
from kvstore.wire.stream import Results
from tests.node.serving import running, url

NAME = "kvstore_keyspace_request_seconds"


@pytest.mark.parametrize("requests", [1, TIMED_FIRST, TIMED_FIRST + 1, 100])
def test_the_samples_of_several_rounds_stand_for_every_request_once(requests):
    latency = Latency()
    for round_ in range(1, STRIDE + 1):
        latency.begin_round(round_)
        for place in range(requests):
            if sample := next(latency.turns):
                sample.record(place)
    assert (latency.histogram.count, latency.histogram.sum) == (STRIDE * requests, STRIDE * sum(range(requests)))


async def test_a_request_is_timed_from_its_arrival_to_its_last_answer():
    seconds, answers, clock = [], [], SimpleNamespace(perf=lambda: now)
    sample, done, now = SimpleNamespace(record=seconds.append), Results(1, 0, []), 10
    in_parts = Timer(sample, clock, 500).before(lambda answer, last: answers.append(last))
    resumed = Timer(sample, clock, 0).before(answers.append)
    in_parts(done, False)
    resumed(lambda timeout_ms: asyncio.sleep(0, done))
    now = 12
    in_parts(done, True)
    now = 13
    assert await answers.pop(1)(1_000) is done
    assert (answers, seconds) == ([False, True], [2.5, 3])


def test_the_mean_is_weighted_by_each_nodes_requests():
    ledger = Ledger()
    ledger.add(Report("a", [], {}, timed={1: (9.0, 9_000.0)}), 0)
    ledger.add(Report("b", [], {}, timed={1: (1.0, 11_000.0)}), 0)
    ledger.sum_sizes([(2, 1), (3, 2)])
    assert {number: usage.latency_ms for number, usage in ledger.usage_for("a", {}, 2).items()} == {1: 2.0, 2: None}


@pytest.mark.slow
async def test_every_interface_is_measured_until_the_keyspace_is_deleted():
    async with running(1) as (cluster, http):
        reports = cluster.nodes["n1"].admin.tenants.reports

        async def send(method, path, **options):
            async with http.request(method, url(cluster, "n1", path), raise_for_status=True, **options) as response:
                return await response.text()

        async def series():
            families = text_string_to_metric_families(await send("GET", "/metrics"))
            return next(family.samples for family in families if family.name == NAME)

        async def count():
            return sum(one.value for one in await series() if one.name == f"{NAME}_count")

        async def has_mean():
            return cluster.nodes["n1"].admin.tenants.describe(2)["latency_ms"] is not None

        await send("PUT", "/v1/keyspaces/shop")
        assert await series() == []
        async with cluster.client(keyspace="shop") as kv:
            await kv.put("a", "1")
            for call in (
                lambda: kv.put("a", "1"),
                lambda: kv.get("a"),
                lambda: kv.count(prefix="a"),
                lambda: kv.grant_lease(600),
                lambda: send("GET", "/v1/kv/shop/a"),
                lambda: send("GET", "/v1/kv/shop?prefix=a"),
                lambda: send("POST", "/v1/incr/shop/n"),
            ):
                reports.meters[2].latency.begin_round(-(before := await count()) - 1)
                await call()
                assert await count() > before
        assert [one.labels["keyspace"] for one in await series()] == ["shop"] * 9
        await cluster.until(has_mean)
        await send("DELETE", "/v1/keyspaces/shop")
        assert await series() == []
        await send("PUT", "/v1/keyspaces/shop")
        assert await series() == []

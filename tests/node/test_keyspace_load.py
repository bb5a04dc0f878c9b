"""Each keyspace's cost, shed work and open resources, from the nodes' counters to the API."""

import pytest

from kvstore.server.quotas.tenant_usage import LEASE_BYTES, Ledger, Report, ShardSize, Smoother, Usage
from tests.node.serving import running, url


def test_costs_are_summed_over_nodes_and_leases_over_shards():
    ledger = Ledger()
    ledger.add(Report("a", [ShardSize(2, True, 0, 0, 5)], {}, {1: (10.0, 1.0), 9: (1.0, 1.0)}, {1: 2}), 0)
    ledger.add(
        Report("b", [ShardSize(2, False, 0, 0, 5), ShardSize(3, True, 0, 0, 1)], {}, {1: (20.0, 2.0)}, {1: 1}), 0
    )
    ledger.sum_sizes([(2, 1), (3, 1)])
    for node in "ab":
        assert ledger.usage_for(node, {}, 2) == {1: Usage(cost_rate=30.0, shed_rate=3.0, leases=6, watches=3)}


def test_rates_follow_the_counters_and_are_never_negative():
    smoother = Smoother()
    assert smoother.rates({1: (2_000, 200)}, 20) == {1: pytest.approx((100, 10))}
    assert smoother.rates({1: (0, 400)}, 20) == {1: pytest.approx((0, 10), abs=1e-3)}
    assert smoother.rates({1: (0, 400)}, 20) == {}


@pytest.mark.slow
async def test_load_is_seen_on_every_node_until_its_keyspace_is_deleted():
    async with running() as (cluster, http):
        async with http.put(url(cluster, "n1", "/v1/keyspaces/bulk")) as response:
            number = (await response.json())["number"]
        async with cluster.client(keyspace="bulk") as kv:
            await kv.grant_lease(600)
            async with kv.snapshot(), kv.watch(prefix="a"):

                async def held():
                    row = cluster.nodes["n3"].admin.tenants.describe(number)
                    return (row["pins"], row["watches"]) == (1, 1) and row["sessions"] >= 1

                await cluster.until(held)
        metrics = cluster.nodes["n2"].metrics

        async def seen():
            metrics.keyspace_cost[number] += 100
            metrics.keyspace_shed[number] += 10
            async with http.get(url(cluster, "n3", "/v1/keyspaces")) as response:
                rows = {row["name"]: row for row in await response.json()}
            bulk = rows["bulk"]
            assert rows["default"]["shed_per_second"] == 0
            leased = bulk["leases"] == 1 and bulk["used_bytes"] >= LEASE_BYTES
            return leased and bulk["cost_per_second"] > bulk["shed_per_second"] > 0

        await cluster.until(seen)
        async with http.get(url(cluster, "n2", "/metrics")) as response:
            shed = float(metrics.keyspace_shed[number])
            assert f'kvstore_keyspace_shed_cost_total{{keyspace="bulk"}} {shed}\n' in await response.text()
        async with http.delete(url(cluster, "n1", "/v1/keyspaces/bulk")) as response:
            assert response.status == 200

        async def dropped():
            return number not in metrics.keyspace_cost.keys() | metrics.keyspace_shed.keys()

        await cluster.until(dropped)
        assert metrics.gauge("kvstore_keyspace_cost").keys() == {"default"}

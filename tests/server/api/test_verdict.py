"""GET /v1/verdict: one gathering for all callers, which no member can hold up."""

import asyncio

from jepsen.sim.loop import simulated
from kvstore.server.api.rest.verdict import RECORD_AGE_SECONDS_MAX, REPLICAS_A_SECOND, VerdictEndpoint
from tests.server.api.sample_cluster import SampleAdmin, SampleCluster, SampleRouter


class Members(SampleAdmin):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.asked, self.delays = [], {}

    async def member_report(self, name, path, address):
        self.asked.append(name)
        await asyncio.sleep(self.delays.get(name, 0))
        return await super().member_report(name, path)


def endpoint_of(cluster):
    admin = Members(cluster)
    return VerdictEndpoint(SampleRouter(cluster), admin, node_name="n1"), admin


@simulated
async def test_callers_share_a_gathering_for_longer_in_a_larger_cluster():
    endpoint, admin = endpoint_of(SampleCluster(nodes=3, shards=REPLICAS_A_SECOND))
    for _ in range(3):
        verdicts = await asyncio.gather(*(endpoint.current(seconds=5) for _ in range(20)))
        assert {one["state"] for one in verdicts} == {"healthy"}
        await asyncio.sleep(1.1)
    assert admin.asked == ["n2", "n3"]
    admin.cluster.kill("n3")
    assert (await endpoint.current(seconds=5))["unreached"] == ["n3"]


@simulated
async def test_a_slow_member_counts_and_a_frozen_one_is_named():
    endpoint, admin = endpoint_of(SampleCluster(nodes=3, shards=2))
    admin.delays["n2"] = 1.2
    assert (await endpoint.current(seconds=5))["state"] == "unknown"
    await asyncio.sleep(1)
    assert (await endpoint.current(seconds=5))["state"] == "healthy"
    admin.delays["n2"] = 3_600
    for _ in range(3):
        await asyncio.sleep(RECORD_AGE_SECONDS_MAX)
        verdict = await endpoint.current(seconds=5)
    assert [one["text"] for one in verdict["reasons"]] == ["no details of n2: it did not answer in time"]
    assert admin.asked.count("n2") == 3, "one request at a time"
    endpoint.close()

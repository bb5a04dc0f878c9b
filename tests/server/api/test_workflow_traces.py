"""A run that REST starts joins the request's trace."""

import aiohttp
import pytest

from kvstore.testing import LocalCluster
from kvstore.workflows import Worker, Workflows
from tests.workflows.simulated import job
from tests.workflows.spans import PARENT, spans

__all__ = ["spans"]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_the_traceparent_header_becomes_the_parent(spans):
    async with (
        LocalCluster(nodes=1) as cluster,
        cluster.client() as kv,
        aiohttp.ClientSession() as http,
        Worker(kv, [job]),
    ):
        for run_id, parent in (("valid", PARENT), ("malformed", "00-nonsense")):
            url, body = f"{cluster.endpoints[0]}/v1/workflows/default", {"name": "job", "id": run_id}
            async with http.post(url, json=body, headers={"traceparent": parent, "tracestate": "a=1"}) as response:
                assert response.status == 201
            await Workflows(kv).result(run_id, timeout=30)
    parents = {one.attributes["kvstore.run_id"]: one.parent for one in spans.named("run job")}
    assert parents["malformed"] is None
    valid = parents["valid"]
    assert (f"00-{valid.trace_id:032x}-{valid.span_id:016x}-01", dict(valid.trace_state)) == (PARENT, {"a": "1"})

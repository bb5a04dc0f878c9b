"""The revisions that a restore skips are not reported as load."""

import msgspec

from kvstore.server.admin.monitoring.observation import Tally
from kvstore.server.placement.reports import Reporter
from tests.node.serving import running, url


async def test_a_restore_counts_as_one_write() -> None:
    async with running(1) as (cluster, http):
        multiraft = cluster.nodes["n1"].multiraft
        tally, reporter = Tally(), Reporter("n1", multiraft.core.replicas, lambda: (1, 1))
        tally.look(multiraft)
        reporter.collect(0.0)
        body, headers = msgspec.msgpack.encode((b"", 10**12, [])), {"Content-Type": "application/msgpack"}
        async with http.post(url(cluster, "n1", "/v1/restore/default"), data=body, headers=headers) as response:
            assert response.status == 200
        tally.look(multiraft)
        reporter.collect(1.0)
        assert multiraft.core.replicas[2].state.writes == 1
        assert 1 <= tally.writes < 100  # the meta group also writes
        assert reporter.load(2) == (0, 1)

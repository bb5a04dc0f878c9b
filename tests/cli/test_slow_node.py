"""A node that answers late is slow, not down."""

import asyncio

import msgspec
import pytest

from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.server.api.dashboard.snapshot import RateMeter
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl
from tests.server.api.sample_cluster import SampleCluster, busy


@pytest.mark.slow
def test_a_leader_that_misses_the_poll(monkeypatch):
    perform = NodeAdmin.perform
    with ThreadedCluster() as cluster:
        slow = cluster.leader(1)

        async def delayed(admin, operation, arguments):
            if admin is cluster.nodes[slow].admin and operation in ("pulse", "census", "member_report"):
                await asyncio.sleep(2.4)
            return await perform(admin, operation, arguments)

        monkeypatch.setattr(NodeAdmin, "perform", delayed)
        ctl = Kvctl(cluster.address(next(name for name in cluster.nodes if name != slow)))
        top = ctl.json("top", "--once")
        (row,) = [one for one in top["nodes"] if one["name"] == slow]
        assert (row["answers"], row["slow"], row["clock_ms"]) == (True, True, None)
        assert {shard["state"] for shard in top["shards"]} == {"well"}
        assert [slow, "slow"] in [line.split()[1:3] for line in ctl("top", "--once").stdout.splitlines()]
        found = msgspec.json.decode(ctl("doctor", "-o", "json", exit_code=1).stdout)
        checks = {one["check"] for one in found}
        assert "node_slow" in checks
        assert not checks & {"node_down", "under_replicated", "clock"}
        assert "there is no placement driver" not in [one["what"] for one in found]

        monkeypatch.setattr(
            "kvstore.remote.rest.Rest.url", lambda *_: f"http://{ctl.endpoints}"
        )  # only the relay is left
        for flags, state in (((), "up"), (("--timeout", "2"), "slow")):  # a node that is not frozen gets the full time
            assert [slow, state] in [line.split()[:2] for line in ctl(*flags, "status").stdout.splitlines()]


def test_a_slow_node_keeps_its_rates():
    cluster, meter = busy(SampleCluster()), RateMeter()
    assert meter.take("n2", {"slow": True}).writes is None
    meter.take("n2", cluster.pulses()["n2"])
    pulse = cluster.pulses()["n2"]
    rates = meter.take("n2", pulse)
    assert rates.writes
    assert meter.take("n2", pulse | {"slow": True}) == rates
    assert meter.take("n2", None).writes is None

"""`kvctl check` and the matching finding of `kvctl doctor`, against real nodes."""

import msgspec

from kvstore.base.shards import keyspace_prefix
from kvstore.storage.protocol import Record
from kvstore.testing import LocalCluster
from tests.cli.clusters import settled
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes


async def diverge_a_follower(cluster: LocalCluster) -> str:
    name = min(cluster.nodes.keys() - {await cluster.leader()})
    cluster.nodes[name].multiraft.environment.state_store.put(keyspace_prefix(1) + b"stray", Record(b"v", 1, 1, 1))
    return name


def findings(ctl: Kvctl) -> list[str]:
    found = msgspec.json.decode(ctl("doctor", "-o", "json", exit_code=None).stdout)
    return [one["why"] for one in found if one["check"] == "inconsistent"]


def test_a_diverged_replica_is_reported_and_rebuilt() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        on_loop(cluster, settled)
        assert "2 shards: 2 consistent" in ctl("check").stdout
        name = on_loop(cluster, diverge_a_follower)
        lines = ctl("check", "2", exit_code=1).stdout.splitlines()
        assert [line.split()[0] for line in lines if "(rebuilding)" in line] == [name]
        (why,) = findings(ctl)
        assert name in why
        on_loop(cluster, settled)
        assert not findings(ctl)
        reports = msgspec.json.decode(ctl("check", "99", "2", "-o", "json", exit_code=1).stdout)
        assert [report["status"] for report in reports] == ["incomplete", "consistent"]
        assert "no shard 99" in reports[0]["error"]

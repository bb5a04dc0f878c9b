"""Whole hosts are checked, drained, lost and removed. Uses simulated nodes with host labels."""

import asyncio
import dataclasses
import random

import pytest

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import VirtualLoop
from kvstore.base.errors import Conflict, Invalid, NotFound
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.server.config.node import NodeConfig
from kvstore.testing.polling import until


class Hosts:
    """Node n<k> runs on the host named by letter k of `letters`."""

    def __init__(self, cluster, letters):
        self.cluster = cluster
        self.host = {f"n{number}": letter for number, letter in enumerate(letters, 1)}

    async def ask(self, request):
        machine = self.cluster.machines["n1"]
        return await machine.process.spawn(request(machine.node.admin), "request")

    async def until(self, host, field):
        """Wait for a field of the host's drain progress, and return the progress."""
        for _ in range(100):
            progress = await self.ask(lambda admin: admin.placement.drain_progress(host, host=True))
            if progress[field]:
                return progress
            await asyncio.sleep(0.2)
        raise AssertionError(progress)

    async def join(self):
        await self.cluster.start_until_it_serves(self.cluster.join(), forget=None)

    def voters(self, shard):
        leader = self.cluster.machines[self.cluster.leader(shard)].node
        (row,) = [row for row in leader.admin.shards() if row["id"] == shard]
        return "".join(sorted(self.host[one["node"]] for one in row["replicas"]))


def run(monkeypatch, letters, scenario, founders=3):
    def labelled(**settings):
        return NodeConfig(**settings, labels={"host": hosts.host[settings["name"]]})

    monkeypatch.setattr("jepsen.sim.cluster.NodeConfig", labelled)
    options = dataclasses.replace(
        swarm.draw(1, ("register",), ()), nodes=founders, latency_seconds=(0.001, 0.002), loss=0.0
    )
    loop = VirtualLoop()
    try:
        hosts = Hosts(SimCluster(loop, options, random.Random(1)), letters)
        loop.run_until_complete(hosts.cluster.begin())
        loop.run_until_complete(asyncio.sleep(2))  # the founders register their labels
        loop.run_until_complete(scenario(hosts))
        assert hosts.cluster.crashes == []
    finally:
        loop.end()


@pytest.mark.slow
def test_a_host_is_replaced_without_doubling_up(monkeypatch):
    async def scenario(hosts):
        await hosts.until("z", "can_stop")
        for _ in range(2):
            await hosts.join()
        await hosts.ask(lambda admin: admin.placement.drain("z", host=True))
        await asyncio.sleep(3)
        progress = await hosts.until("z", "blocked")
        assert (progress["nodes"], progress["leaders"], progress["replicas"]) == (["n3", "n5"], 0, 2)
        await hosts.ask(lambda admin: admin.placement.undrain("z", host=True))
        assert not (await hosts.ask(lambda admin: admin.placement.drain_progress("n5")))["draining"]

        await hosts.cluster.stop("n2")
        progress = await hosts.until("z", "needed_by")
        assert (progress["can_stop"], progress["needed_by"]) == (False, [META_SHARD, DEFAULT_SHARD])
        with pytest.raises(Invalid, match="kvctl node drain --host z"):
            await hosts.ask(lambda admin: admin.remove_host("z"))
        await hosts.ask(lambda admin: admin.placement.set_settings({"dead_after_seconds": 1}))
        await asyncio.sleep(3)
        assert hosts.voters(META_SHARD) == hosts.voters(DEFAULT_SHARD) == "xyz"
        await hosts.ask(lambda admin: admin.keyspaces.create("new", None))
        shard = DEFAULT_SHARD + 1
        await until(lambda: hosts.cluster.leader(shard))
        assert hosts.voters(shard) == "xyz"
        hosts.cluster.start("n2")
        await until(lambda: hosts.cluster.machines["n2"].serves)
        await until(lambda: shard in [row["id"] for row in hosts.cluster.machines["n2"].node.admin.shards()])
        await hosts.until("z", "can_stop")

        await hosts.ask(lambda admin: admin.placement.drain("z", host=True))
        await hosts.join()
        await hosts.until("z", "done")
        assert hosts.voters(META_SHARD) == hosts.voters(DEFAULT_SHARD) == "wxy"
        ids = {row["name"]: row["node_id"] for row in await hosts.ask(lambda admin: admin.members())}
        with pytest.raises(Conflict):
            await hosts.ask(lambda admin: admin.remove_host("z", ids["n1"]))
        for name in ("n3", "n5"):
            hosts.cluster.machines[name].may_end = True
        for removed in (["n3", "n5"], []):
            assert (await hosts.ask(lambda admin: admin.remove_host("z", ids["n3"])))["nodes"] == removed
        await until(lambda: hosts.cluster.serving == ["n1", "n2", "n4", "n6"])

    run(monkeypatch, "xyzxzw", scenario)


def test_the_only_host_stays_and_old_clusters_are_not_asked(monkeypatch):
    async def scenario(hosts):
        await hosts.until("x", "ready")
        for request, error, text in (
            (lambda admin: admin.placement.drain("x", host=True), Invalid, "last host"),
            (lambda admin: admin.remove_host("x"), Invalid, "last host"),
            (lambda admin: admin.placement.drain("n1", host=True), NotFound, "no host 'n1'"),
            (lambda admin: admin.remove_host("y"), NotFound, "no host 'y'"),
        ):
            with pytest.raises(error, match=text):
                await hosts.ask(request)

    run(monkeypatch, "x", scenario, founders=1)


@pytest.mark.parametrize(("letters", "successor"), [("xxy", "n3"), ("xyx", "n2")])
def test_a_stopping_node_hands_leadership_to_another_host(monkeypatch, letters, successor):
    async def scenario(hosts):
        cluster = hosts.cluster
        await until(lambda: all(len(cluster.machines[name].node.gossip.alive()) == 3 for name in cluster.names))
        await hosts.ask(lambda admin: admin.placement.set_settings({"rebalance": False}))
        await hosts.ask(lambda admin: admin.transfer(DEFAULT_SHARD, "n1"))
        await asyncio.sleep(0.5)
        await cluster.stop("n1")
        assert cluster.leader(DEFAULT_SHARD) == successor

    run(monkeypatch, letters, scenario)

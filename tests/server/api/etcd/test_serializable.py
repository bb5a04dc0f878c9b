"""Serializable reads through one node never go back, and need no quorum. On simulated nodes, in virtual time."""

import asyncio
from itertools import permutations

import pytest

from kvstore.server.api.etcd import errors, kv
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.directory import Keyspace
from kvstore.server.api.etcd.request_limits import DEFAULT_LIMITS
from kvstore.server.api.etcd.rpc import Call, RpcError
from kvstore.server.api.etcd.traffic import Traffic
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.availability import Availability
from tests.server.api.etcd.simulated import _expose_services, create_keyspace  # noqa: F401
from tests.server.service.watch_world import run

pytestmark = pytest.mark.medium

ONE, ALL = {"key": b"k", "serializable": True}, {"key": b"a", "range_end": b"z", "serializable": True}


class Front:
    """The KV service of one node."""

    def __init__(self, world, name):
        service = world.cluster.machines[name].node.service
        availability = Availability(service._router, lambda _: True)
        keyspace = Keyspace(availability, "etcd", 2, 1, 1, Traffic(), DEFAULT_LIMITS)
        self.name, self.has_leader = name, True
        self.call = Call(
            service, ANONYMOUS, "etcd", keyspace.header, lambda: self.has_leader, 7_000, shown=keyspace.shown
        )
        self.methods = {one.path.rpartition("/")[2]: one for one in kv.methods(Batcher())}

    async def ask(self, name, **fields):
        method = self.methods[name]
        try:
            response = await method.unary(self.call, method.request(**fields))
        except RpcError as error:
            return error.kind
        if isinstance(response, Composed):
            response = b"".join(response.pieces())
        return getattr(pb, f"{name}Response").FromString(response) if isinstance(response, bytes) else response

    async def read_all_ways(self, revision):
        """For each kind of serializable read, its revision and values, or its error."""

        async def read(name, **fields):
            if isinstance(response := await self.ask(name, **fields), errors.EtcdError):
                return response
            ranged = response.responses[0].response_range if name == "Txn" else response
            return response.header.revision, *(one.value for one in ranged.kvs)

        ranges = [ONE, ALL, ALL | {"revision": revision}]
        reads = [read("Range", **one) for one in ranges]
        reads += [read("Txn", success=[{"request_range": one}]) for one in ranges]
        return set(await asyncio.gather(*reads))


async def fronts(world):
    """Those of the leader, the two followers and the node without a replica."""
    replicas = await create_keyspace(world)
    await world.admin(lambda admin: admin.placement.set_settings({"rebalance": False}))
    await asyncio.sleep(10)
    holders = sorted(replicas(), key=lambda name: not replicas()[name].is_leader)
    (outsider,) = set(world.cluster.names) - set(holders)
    found = [Front(world, name) for name in (*holders, outsider)]
    await found[0].ask("Put", key=b"k", value=b"old")
    await asyncio.sleep(1)
    return found


def links(world, *fronts):
    ends = {world.cluster.end_of(one.name) for one in fronts}
    return [pair for pair in permutations(world.cluster.ends(), 2) if ends & set(pair)]


PUT = {"key": b"k", "value": b"new"}
WRITES = {
    "put": ("Put", PUT),
    "put with its previous value": ("Put", PUT | {"prev_kv": True}),
    "puts": ("Txn", {"success": [{"request_put": PUT}, {"request_put": {"key": b"~"}}]}),
    "update": ("Txn", {"compare": [{"key": b"~", "target": "MOD"}], "success": [{"request_put": PUT}]}),
    "nested": ("Txn", {"success": [{"request_txn": {"success": [{"request_put": PUT}]}}]}),
}
READS = {"get": {"key": b"k"}, "serializable get": ONE, "serializable range": ALL}


async def show(way, front, leader):
    """Have the front show a new value, and return its revision."""
    if way in WRITES:
        name, fields = WRITES[way]
        return (await front.ask(name, **fields)).header.revision
    await leader.ask("Put", **PUT)
    return (await front.ask("Range", **READS[way])).header.revision


@pytest.mark.parametrize("way", ["put", "serializable get"])
@pytest.mark.parametrize(("reader", "left"), [(1, 1), (2, 2), (3, 1), (3, 2)])
def test_the_last_replica_serves_what_was_shown_just_before_the_others_hung(way, reader, left):
    async def scenario(world):
        all_fronts = await fronts(world)
        revision = await show(way, all_fronts[reader], all_fronts[0])
        for one in all_fronts[:3]:
            if one is not all_fronts[left]:
                world.cluster.pause(one.name)
        for _ in range(2):  # before and after the node notices
            assert await all_fronts[reader].read_all_ways(revision) == {(revision, b"new")}
            all_fronts[reader].has_leader = False

    run(scenario, nodes=4, seed=reader + left)


@pytest.mark.parametrize("way", [*WRITES, *READS])
def test_a_replica_that_lacks_what_was_shown_serves_no_read(way):
    async def scenario(world):
        leader, follower, behind, outsider = await fronts(world)
        world.cluster.network.cut(links(world, behind))
        revision = await show(way, outsider, leader)
        for one in (leader, follower):
            world.cluster.pause(one.name)
        await asyncio.sleep(0.5)
        lost = links(world, leader, follower)
        world.cluster.network.heal([pair for pair in links(world, behind) if pair not in lost])
        assert await outsider.read_all_ways(revision) == {errors.TIMED_OUT}
        outsider.has_leader = False
        assert await outsider.read_all_ways(revision) == {errors.NO_LEADER}
        assert (await behind.ask("Range", **ONE)).kvs[0].value == b"old"  # this node has shown nothing newer
        world.cluster.resume(follower.name)
        assert await outsider.read_all_ways(revision) == {(revision, b"new")}

    run(scenario, nodes=4)


def test_a_node_whose_own_replica_is_behind_reads_from_another():
    async def scenario(world):
        leader, _, behind, _ = await fronts(world)
        ends = {world.cluster.end_of(one.name) for one in (leader, behind)}
        world.cluster.network.cut(list(permutations(ends)))
        while isinstance(put := await behind.ask("Put", **PUT), errors.EtcdError):  # until it takes a detour
            pass
        world.cluster.pause(leader.name)
        behind.has_leader = False
        (own,) = [one for name, one in world.cluster.replicas() if name == behind.name and one.group > 2]
        assert own.state.revision < put.header.revision
        assert await behind.read_all_ways(put.header.revision) == {(put.header.revision, b"new")}

    run(scenario, nodes=4)


def test_reads_do_not_go_back_to_a_former_leader():
    async def scenario(world):
        former, *others, outsider = await fronts(world)
        world.cluster.network.cut(links(world, former))
        await asyncio.sleep(10)
        revision = await show("put", outsider, None)
        world.cluster.network.cut(links(world, *others))
        world.cluster.network.heal([pair for pair in links(world, former) if pair not in links(world, *others)])
        outsider.has_leader = False
        assert await outsider.read_all_ways(revision) == {errors.NO_LEADER}
        world.cluster.network.heal(links(world, *others))
        await asyncio.sleep(5)
        assert await outsider.read_all_ways(revision) == {(revision, b"new")}

    run(scenario, nodes=4)

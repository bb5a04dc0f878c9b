"""With one link between simulated nodes cut permanently, every kind of request works through both of its ends."""

import asyncio
import random

import pytest

from jepsen.sim.http import connect
from jepsen.sim.wire import SimConnector, dial
from jepsen.workloads.base import EtcdAccess
from jepsen.workloads.etcd_client import EtcdClient, EtcdWatcher
from kvstore.base.errors import Invalid, NotFound, Unavailable
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.client import Client
from kvstore.recipes import Lock
from kvstore.server.admin.peers import calls
from kvstore.testing.polling import until
from tests.node.simulated import simulated_nodes

ETCD_SHARD = DEFAULT_SHARD + 1
ends = pytest.mark.parametrize("end", [pytest.param("follower", marks=pytest.mark.slow), "outsider"])


async def choose_ends(nodes, shard, end):
    """(the shard's leader, a node with or without a replica). Nothing moves for the sake of balance."""
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    await asyncio.sleep(3)
    leader, holders = nodes.leader(shard), nodes.holders(shard)
    if end == "follower":
        return leader, next(name for name in holders if name != leader)
    return leader, nodes.but(*holders)[-1]


def client_of(nodes, name):
    """A client that reaches only this node, as through a tunnel."""
    address, network = nodes.cluster.machines[name].address, nodes.cluster.network
    connector = SimConnector(network)
    connector.dial = lambda _: dial(network, address)
    return Client([address], connector=connector, rng=random.Random(name), timeout=8)


def etcd_client_of(nodes, name):
    address, network = nodes.cluster.machines[name].address, nodes.cluster.network

    def dial(address, protocol):
        return connect(network, address, lambda host: host.accept_etcd["etcd"], protocol)

    access = EtcdAccess(lambda: [address], dial, random.Random(0))
    return EtcdClient(access, seconds=8)


@pytest.mark.slow
@ends
@simulated_nodes(joining=1)
async def test_watches_locks_and_transactions(nodes, end):
    await nodes.on("n1", lambda node: node.admin.split(DEFAULT_SHARD, b"m"))
    leader, other = await choose_ends(nodes, DEFAULT_SHARD, end)

    async def move(txn):
        count = int(await txn.get("a") or 0) + 1
        txn.put("a", str(count))
        txn.put("z", str(count))

    near, far = client_of(nodes, leader), client_of(nodes, other)
    async with near, far, far.watch(prefix="a") as watch, Lock(far, "held", ttl=10) as held:
        nodes.cut(leader, other)
        for count, kv in enumerate([far, near] * 4, 1):
            async with asyncio.timeout(15), Lock(kv, "b"):
                await kv.transact(move)
                assert (await anext(watch)).value == b"%d" % count
            await asyncio.sleep(2)
        assert not held.lost


@pytest.mark.slow
@ends
@simulated_nodes(joining=1, etcd_keyspaces=["etcd"])
async def test_etcd_watches_leases_and_transactions(nodes, monkeypatch, end):
    monkeypatch.setattr("jepsen.workloads.etcd_client.SILENT_PERIODS_MAX", 100)  # one watch must last
    names = await choose_ends(nodes, ETCD_SHARD, end)
    clients = [etcd_client_of(nodes, name) for name in names]
    leases = [await client.grant(10) for client in clients]
    revision, _ = await clients[0].get("k")
    watchers = [EtcdWatcher(client, "k", revision + 1, random.Random(1)) for client in clients]
    watching = [asyncio.ensure_future(watcher.watch(lambda: False)) for watcher in watchers]
    await asyncio.sleep(1)
    nodes.cut(*names)
    for turn in range(8):
        for client, lease in zip(clients, leases, strict=True):
            await client.renew(lease)
            revision, swapped, _ = await client.swap(f"k{turn}-{lease}", 0, "v", lease)
            assert swapped
            await until(lambda revision=revision: all(one.reached >= revision for one in watchers), seconds=5)
        await asyncio.sleep(2)
    assert [len(watcher.segments[0].events) for watcher in watchers] == [16, 16]
    for task in watching:
        task.cancel()
    await asyncio.wait(watching)


@pytest.mark.slow
@ends
@pytest.mark.parametrize("shard", [META_SHARD, DEFAULT_SHARD])
@simulated_nodes(joining=3)
async def test_administration(nodes, shard, end):
    names = await choose_ends(nodes, shard, end)
    nodes.cut(*names)
    await asyncio.sleep(8 if end == "follower" else 0)  # the leader moves
    for name, peer, key in ((*names[::-1], b"m"), (*names, b"c")):
        await nodes.on(name, lambda node: node.admin.placement.settings())
        await nodes.on(name, lambda node, key=key: node.admin.split(DEFAULT_SHARD, key))
        await nodes.create(f"from-{name}", name)
        status = await nodes.on(name, lambda node, peer=peer: node.admin.member_report(peer, "/v1/status"))
        assert status["name"] == peer
        with pytest.raises(NotFound):
            await nodes.on(name, lambda node: node.admin.placement.cancel_operator(7))


@simulated_nodes()
async def test_a_request_is_relayed_once_and_only_to_a_member(nodes):
    async def relay(address, operation):
        call = calls.relay(address=address, name=operation, arguments={}, seconds=1.0)
        return await nodes.on("n1", lambda node: node.admin.dispatcher.run(call))

    member = nodes.cluster.machines["n2"].address
    assert (await relay(member, "pulse"))["boot"] == nodes["n2"].multiraft.environment.boot
    with pytest.raises(Invalid, match="only once"):
        await relay(member, "relay")
    with pytest.raises(Unavailable, match="no live member"):
        await relay("stranger:1", "pulse")

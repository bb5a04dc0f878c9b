"""Requests with `hasleader` metadata are refused at once by a node that knows no leader."""

import asyncio
import http.client
import json
from contextlib import closing
from itertools import permutations

import pytest

from kvstore.node.node import Node
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.leader_guard import LEADERLESS_CHECKS_MAX
from kvstore.server.service.availability import Availability
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.simulated import create_keyspace
from tests.server.service.watch_world import run


def test_both_protocols_refuse_only_requests_that_require_a_leader(etcd_cluster, etcd, prefix, monkeypatch):
    address = etcd_cluster.etcd_address("n1")
    etcd.call("Put", key=prefix, value=b"old")
    monkeypatch.setattr(Availability, "leader", lambda *_: None)
    with GrpcClient(address, metadata=[("hasleader", "true")]) as strict:
        with pytest.raises(Refused) as caught:
            strict.call("Put", key=prefix, value=b"new")
        assert caught.value.args == errors.NO_LEADER
        for method in ("Watch", "LeaseKeepAlive"):
            with strict.stream(method) as stream, pytest.raises(Refused, match="no leader"):
                stream.receive()
        with closing(http.client.HTTPConnection(address)) as connection:
            connection.request("POST", "/v3/kv/range", b'{"key": "YQ=="}', {"Grpc-Metadata-Hasleader": "true"})
            response = connection.getresponse()
            assert (response.status, json.load(response)["message"]) == (503, errors.NO_LEADER.message)
        assert strict.call("MemberList").members
        assert etcd.call("Range", key=prefix).kvs[0].value == b"old"
        monkeypatch.setattr(Availability, "leader", lambda *_: "n1")
        assert strict.call("Range", key=prefix).count == 1


@pytest.mark.slow
def test_isolated_replicas_soon_know_no_leader(monkeypatch):
    make = Node._make_router
    monkeypatch.setattr(Node, "_make_router", lambda node, *rest: vars(node).setdefault("router", make(node, *rest)))

    async def scenario(world):
        await create_keyspace(world)
        nodes = [machine.node for machine in world.cluster.machines.values()]
        views = [Availability(node.router, node.multiraft.core.liveness.is_alive) for node in nodes]

        async def leaders_after(seconds):
            await asyncio.sleep(seconds)
            return [view.leader(view.keyspaces.numbers()["etcd"]) for view in views]

        assert all(await leaders_after(10))
        links = list(permutations(world.cluster.ends(), 2))
        world.cluster.network.cut(links)
        assert await leaders_after(5) == [None] * 3
        world.cluster.network.heal(links)
        assert all(await leaders_after(10))

    run(scenario, nodes=3)


@pytest.mark.slow
def test_a_replica_that_is_cut_off_has_a_leader_while_it_can_forward(monkeypatch):
    make = Node._make_router
    monkeypatch.setattr(Node, "_make_router", lambda node, *rest: vars(node).setdefault("router", make(node, *rest)))

    async def scenario(world):
        await create_keyspace(world)
        cluster = world.cluster
        machine, end = cluster.machines["n3"], cluster.end_of("n3")
        view = Availability(machine.node.router, machine.node.multiraft.core.liveness.is_alive)
        others = [one for one in cluster.ends() if one != end]

        async def answers(seconds):
            found = []
            for _ in range(seconds):
                found.append(view.leader(view.keyspaces.numbers()["etcd"]) is not None)
                await asyncio.sleep(1)
            return found

        await asyncio.sleep(10)
        cluster.network.raft.partition([end], others)
        assert (await answers(30)).count(False) < LEADERLESS_CHECKS_MAX
        cluster.network.cut([pair for other in others for pair in ((end, other), (other, end))])
        assert not any((await answers(10))[3:])
        await view.close()

    run(scenario, nodes=3)

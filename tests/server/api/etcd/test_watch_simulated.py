"""Watch streams on simulated nodes, in virtual time: failures, slow readers and everything that has a timer."""

import asyncio
from itertools import permutations

import pytest

from kvstore.base.errors import ShareExceeded
from kvstore.operations import Put
from kvstore.operations.etcd import CompactTo, NestedTxn, Remove
from kvstore.server.api.etcd import election, errors, watch
from kvstore.server.api.etcd import messages as pb
from kvstore.server.service.watch import deltas, hub
from tests.server.api.etcd import simulated
from tests.server.api.etcd.simulated import Client, create_keyspace
from tests.server.service.watch_world import run

_expose_services = simulated._expose_services


@pytest.mark.slow
def test_watches_on_every_node_outlive_leader_changes_moves_and_partitions(monkeypatch):
    monkeypatch.setattr(deltas, "FRAME_BYTES_MAX", 500)  # a native watch would get a revision in parts

    async def scenario(world):
        replicas = await create_keyspace(world)
        clients = {name: Client(world, name) for name in world.cluster.names}
        for client in clients.values():
            await client.create()
            await client.create(b"quiet", b"")
        written = []

        async def write(writer):
            for key in (b"a", b"b", b"c"):
                written.append(await writer.write(Put(0, key, b"")))
                await world.rng.choice(list(clients.values())).request(progress_request={})
            written.extend([(await writer.write(NestedTxn(0, [], [Remove(b"a", b"d")]))).revision] * 3)

        async def check():
            for client in clients.values():
                revision = await clients["n1"].write(Put(0, b"~unwatched", b""))
                progress = await client.request(progress_request={})
                assert (progress.watch_id, progress.header.revision) == (-1, revision)
                assert (client.revisions(), client.revisions(1)) == (written, [])

        await write(clients["n1"])
        await check()
        (spare,) = clients.keys() - replicas().keys()
        leader, shard = next((name, one.group) for name, one in replicas().items() if one.is_leader)

        async def move():
            await world.admin(lambda admin: admin.add_replica(shard, spare))
            await world.admin(lambda admin: admin.transfer(shard, spare))
            await world.admin(lambda admin: admin.remove_replica(shard, leader))

        moving = asyncio.ensure_future(move())
        while not moving.done():
            await write(clients[spare])
        await moving
        await asyncio.sleep(1)  # a poll may still be waiting at the former leader
        await check()
        leader = next(name for name, one in replicas().items() if one.is_leader)
        links = [pair for pair in permutations(world.cluster.ends(), 2) if world.cluster.end_of(leader) in pair]
        world.cluster.network.cut(links)
        await asyncio.sleep(7)  # the hub gives up on the watchers there
        await write(next(client for name, client in clients.items() if name != leader))
        assert clients[leader].revisions() == written[:-6]
        world.cluster.network.heal(links)
        await asyncio.sleep(6)
        await check()

    run(scenario, nodes=4)


def test_a_slow_reader_catches_up_from_history_unless_that_was_compacted():
    async def scenario(world):
        await create_keyspace(world)
        slow, slower = Client(world, "n1"), Client(world, "n1")
        await slower.create(start_revision=100, watch_id=5)
        for client in (slow, slower):
            await client.create()
            client.room.clear()
        written = [await slow.write(Put(0, b"a", bytes(100_000))) for _ in range(30)]
        await slow.request(progress_request={})
        await asyncio.sleep(16)
        assert len(slow.responses) == 1
        slow.room.set()
        await asyncio.sleep(1)
        assert slow.revisions() == written
        assert slow.responses[-1].watch_id == -1
        await slow.write(CompactTo(0, written[-1]))
        slower.room.set()
        await asyncio.sleep(1)
        ended = [(one.watch_id, one.canceled, one.compact_revision) for one in slower.responses[2:]]
        assert ended == [(0, True, written[-1])]
        await asyncio.gather(*[slow.write(Put(0, b"a", b"")) for _ in range(101 - written[-1])])
        await asyncio.sleep(1)
        assert slower.revisions(5) == [100, 101]

    run(scenario, nodes=1)


def test_notifications_limits_and_the_end_of_a_stream(monkeypatch):
    monkeypatch.setattr(watch, "STREAM_WATCHES_MAX", 3)

    async def scenario(world):
        await create_keyspace(world)
        client = Client(world, "n1")
        await client.create(progress_notify=True, start_revision=1)
        await client.create(progress_notify=True, start_revision=99)
        await client.create()
        assert "at most 3" in (await client.create()).cancel_reason
        revision = await client.write(Put(0, b"~unwatched", b""))
        client.leader = False
        await asyncio.sleep(11)
        assert {(one.watch_id, one.header.revision) for one in client.responses[4:]} == {(0, revision)}
        assert (await client.request(cancel_request={"watch_id": 2})).canceled
        assert len(client.node.service._hub._watchers) == 2
        client.node.service.end_watches()
        await asyncio.sleep(0.1)
        assert client.task.exception().message == errors.STOPPED.message

    run(scenario, nodes=1)


def test_watches_and_observers_count_towards_the_limit_of_their_keyspace(monkeypatch):
    monkeypatch.setattr(hub, "NODE_WATCHES_MAX", 4)

    async def scenario(world):
        await create_keyspace(world)
        first, second, observer = (Client(world, "n1") for _ in range(3))
        observer.task.cancel()
        await first.create()
        await first.create()
        refused = await second.create()
        assert refused.created and refused.canceled
        assert refused.cancel_reason == "rpc error: code = ResourceExhausted desc = etcdserver: too many requests"
        observer.requests.put_nowait(pb.LeaderRequest(name=b"election"))
        with pytest.raises(ShareExceeded):
            await asyncio.wait_for(election.methods(observer.batcher)[-1].streaming(observer.call, observer), 5)
        revision = await first.write(Put(0, b"k", b""))
        await first.request(cancel_request={"watch_id": 1})
        assert first.revisions() == [revision]
        assert not (await second.create()).canceled

    run(scenario, nodes=1)

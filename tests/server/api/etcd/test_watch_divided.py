"""What watches get of a delete that takes several entries, on simulated nodes."""

import asyncio

import pytest

from kvstore.base import limits
from kvstore.operations import Put
from kvstore.operations.etcd import CompactTo, NestedTxn, Remove
from kvstore.server.api.etcd import watch_divided, watch_events
from kvstore.server.service.watch.source import Source
from kvstore.server.state import history_reads, large_delete, nested
from kvstore.server.state.history import GRACE_MS
from tests.server.api.etcd.simulated import Client, _expose_services, create_keyspace  # noqa: F401
from tests.server.service.watch_world import run

KEYS = [b"k%02d" % number for number in range(40)]
VALUE = bytes(200)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", 8)
    monkeypatch.setattr(large_delete, "STEP_KEYS", 4)
    monkeypatch.setattr(history_reads, "PART_COST_BYTES", 1 << 30)  # one part per read
    monkeypatch.setattr(watch_events, "RESPONSE_BYTES", 1_000)


async def fill(client):
    return max(await asyncio.gather(*[client.write(Put(0, key, VALUE)) for key in KEYS]))


async def delete(client):
    revision = (await client.write(NestedTxn(0, [], [Remove(b"k", b"l")]))).revision
    await asyncio.sleep(0.5)
    return revision


def with_events(client, watch_id):
    return [one for one in client.responses if one.watch_id == watch_id and one.events]


def keys_of(responses):
    return [event.kv.key for one in responses for event in one.events]


class Stalling(Client):
    """Its stream is full after each fragment, until the test makes room."""

    def send(self, response):
        super().send(response)
        if self.responses[-1].fragment:
            self.room.clear()


@pytest.mark.slow
def test_live_and_replaying_watches_on_every_node_get_each_event_once():
    async def scenario(world):
        await create_keyspace(world)
        clients = [Client(world, name) for name in world.cluster.names]  # one has no replica
        before = await fill(clients[0])

        async def create(client, base, **fields):
            await client.create(watch_id=base + 1, **fields)
            await client.create(watch_id=base + 2, prev_kv=True, fragment=True, **fields)
            await client.create(b"k10", b"k30", watch_id=base + 3, prev_kv=True, **fields)
            await client.create(b"k39", b"", watch_id=base + 4, **fields)
            await client.create(watch_id=base + 5, filters=["NODELETE"], **fields)

        for client in clients:
            await create(client, 0)
        revision = await delete(clients[1])
        assert revision == before + 1
        assert await clients[0].write(Put(0, b"m", b"")) == revision + 1
        for client in clients:
            await create(client, 10, start_revision=revision)
            await asyncio.sleep(1)
            assert (await client.request(progress_request={})).header.revision == revision + 1
            for base in (0, 10):
                whole, fragments, middle, one, puts = (with_events(client, base + at) for at in range(1, 6))
                assert [keys_of([response]) for response in whole] == [KEYS, [b"m"]]
                assert not any(event.HasField("prev_kv") for event in whole[0].events)
                assert {(event.type, event.kv.mod_revision) for event in whole[0].events} == {(1, revision)}
                assert keys_of(fragments) == [*KEYS, b"m"]
                assert [response.fragment for response in fragments] == [True] * 9 + [False, False]
                assert [(event.kv.key, event.prev_kv.value) for event in middle[0].events] == [
                    (key, VALUE) for key in KEYS[10:30]
                ]
                assert (keys_of(one), keys_of(puts)) == ([b"k39"], [b"m"])

    run(scenario, nodes=4)


def test_watches_of_other_keys_read_nothing(monkeypatch):
    reads, changes = [], Source.changes
    monkeypatch.setattr(Source, "changes", lambda *args, **options: reads.append(args) or changes(*args, **options))

    async def scenario(world):
        await create_keyspace(world)
        client = Client(world, "n1")
        await fill(client)
        for key in (b"a", b"b", b"c", b"m", b"n", b"o", b"p"):
            await client.create(key, b"")
        reads.clear()
        revision = await delete(client)
        assert len(reads) <= 4  # the first of ten parts, and a binary search over four keys
        assert (await client.request(progress_request={})).header.revision == revision
        await client.write(Put(0, b"p", b""))
        await asyncio.sleep(0.1)
        assert client.revisions(6) == [revision + 1]

    run(scenario, nodes=1)


@pytest.mark.parametrize("compact", [False, True])
def test_nothing_comes_between_fragments(compact):
    async def scenario(world):
        await create_keyspace(world)
        client = Stalling(world, "n1")
        await fill(client)
        await client.create(watch_id=1, prev_kv=True, fragment=True)
        await client.create(b"m", b"", watch_id=2)
        revision = await delete(client)
        await client.write(Put(0, b"m", b""))
        await client.request(progress_request={})
        await client.create(b"n", b"", watch_id=3)
        if compact:
            await client.write(CompactTo(0, revision + 1))
            await asyncio.sleep(GRACE_MS / 1_000 + 5)
        for _ in range(12):
            client.room.set()
            await asyncio.sleep(0.2)
        sent = client.responses[2:]
        last = next(at for at, one in enumerate(sent) if not one.fragment)
        assert {one.watch_id for one in sent[: last + 1]} == {1}
        if compact:
            assert last and sent[last].canceled and sent[last].compact_revision == revision + 1
        else:
            assert keys_of(sent[: last + 1]) == KEYS
        assert {one.watch_id for one in sent[last + 1 :]} >= {-1, 2, 3}
        assert keys_of(with_events(client, 2)) == [b"m"]

    run(scenario, nodes=1)


@pytest.mark.slow
@pytest.mark.parametrize("watched", [False, True])
def test_a_compaction_keeps_the_revision_for_a_while_if_watches_are_open(watched):
    async def scenario(world):
        replicas = await create_keyspace(world)
        clients = [Client(world, name) for name in world.cluster.names]  # one has no replica
        writer = clients[0]
        await fill(writer)
        for client in clients if watched else ():
            await client.create(watch_id=1, prev_kv=True)
            await client.create(watch_id=2, fragment=True)
            await client.create(b"m", b"", watch_id=3)
        revision = (await writer.write(NestedTxn(0, [], [Remove(b"k", b"l")]))).revision
        await asyncio.gather(writer.write(Put(0, b"m", b"")), writer.write(CompactTo(0, revision + 1)))
        await asyncio.sleep(2)

        def floors():
            return {one.state.history.floors[0][1] for one in replicas().values()}

        assert floors() == {revision - watched}
        for client in clients if watched else ():
            assert [keys_of(with_events(client, one)) for one in (1, 2, 3)] == [[*KEYS, b"m"]] * 2 + [[b"m"]]
        assert (await writer.create(watch_id=4, start_revision=revision)).compact_revision == revision + 1
        await asyncio.sleep(GRACE_MS / 1_000 + 5)
        assert floors() == {revision}

    run(scenario, nodes=4)


def test_a_replay_reports_the_current_revision_in_every_header():
    async def scenario(world):
        await create_keyspace(world)
        client = Stalling(world, "n1")
        await fill(client)
        await delete(client)
        created = await client.write(Put(0, b"~", b""))
        await client.create(start_revision=2, prev_kv=True, fragment=True)
        await asyncio.sleep(0.5)
        early = len(client.responses)
        assert {one.header.revision for one in client.responses} == {created}
        later = await client.write(Put(0, b"~", b""))
        for _ in range(12):
            await asyncio.sleep(0.2)
            client.room.set()
        assert keys_of(client.responses)[-len(KEYS) :] == KEYS
        assert client.responses[early:] and client.responses[-1].header.revision == later

    run(scenario, nodes=1)


def test_a_response_over_the_limit_ends_only_its_watch_as_compacted(monkeypatch):
    monkeypatch.setattr(limits, "ETCD_EVENTS_BYTES_MAX", 2_000)

    async def scenario(world):
        await create_keyspace(world)
        client = Client(world, "n1")
        await fill(client)
        await client.create(watch_id=1, prev_kv=True)
        await client.create(watch_id=2)
        revision = await delete(client)
        (ended,) = [one for one in client.responses if one.canceled]
        assert (ended.watch_id, ended.compact_revision, with_events(client, 1)) == (1, revision + 1, [])
        assert keys_of(with_events(client, 2)) == KEYS
        await client.create(watch_id=3, prev_kv=True, start_revision=ended.compact_revision)
        await client.write(Put(0, b"m", b""))
        await asyncio.sleep(0.1)
        assert client.revisions(3) == [revision + 1]

    run(scenario, nodes=1)


def test_unread_responses_share_a_budget(monkeypatch):
    monkeypatch.setattr(limits, "ETCD_EVENTS_BYTES_MAX", 10_000)

    class Unread(Client):
        def send(self, response):
            super().send(response)
            if self.responses[-1].events:
                self.room.clear()

    async def scenario(world):
        await create_keyspace(world)
        first = Unread(world, "n1")
        first.batcher.memory.responses.total = 30_000
        clients = [first, *(Unread(world, "n1", method=first.method) for _ in range(4))]
        await fill(first)
        for client in clients:
            await client.create(prev_kv=True)
        await delete(first)
        served = [one for one in clients if with_events(one, 0)]
        assert len(served) == 2
        served[0].room.set()
        await asyncio.sleep(1)
        assert [keys_of(with_events(one, 0)) for one in clients].count(KEYS) == 3
        await asyncio.sleep(watch_divided.WAIT_SECONDS_MAX)
        assert sum(bool(one.responses[-1].compact_revision) for one in clients) == 2

    run(scenario, nodes=1)

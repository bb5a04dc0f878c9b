"""Watches on simulated nodes. They use raw frames, so that no client hides an error by resuming."""

import asyncio
from itertools import permutations

import pytest

from jepsen.sim import cluster as sim_cluster
from kvstore.base.errors import Code, Overloaded
from kvstore.base.resume_token import decode_token, encode_token
from kvstore.server.replica.bulk_reads import BulkReads
from kvstore.server.service.watch import hub
from kvstore.server.service.watch.retry import SILENCE_SECONDS
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.watcher import WATCH_BYTES
from kvstore.wire import stream
from tests.server.service.watch_world import run


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "history"), [(0, 600), (1, 0)])
def test_splits_merges_and_leader_changes_lose_and_repeat_nothing(seed, history):
    async def scenario(world):
        await world.configure(history_seconds=history)
        readers = [await world.watch(node) for node in world.cluster.names]
        narrow, stalled = await world.watch("n2", b"c", b"f"), await world.watch("n3", credit=100)
        written = []

        async def split_and_merge():
            for key in (b"e", b"c"):
                await world.admin(lambda admin, key=key: admin.split(2, key))
                await asyncio.sleep(0.3)
            await world.admin(lambda admin: admin.transfer(2, world.rng.choice(list(world.replicas()))))
            for _ in range(2):
                await world.admin(lambda admin: admin.merge(2))
                await asyncio.sleep(0.3)

        reshaping = asyncio.ensure_future(split_and_merge())
        while not reshaping.done():
            key = bytes([world.rng.choice(b"abcdefg")])
            written.append((key, await world.kv.put(key, b"")))
            await asyncio.sleep(0.01)
        await reshaping
        await asyncio.sleep(12 if history else 0)  # until only history has the changes
        assert len(stalled.events) < 10 < len(written)
        await stalled.send(stream.Credit(1, 1 << 20))
        await asyncio.sleep(2)
        for reader in (*readers, stalled):
            assert reader.by_key() == sorted(written)
        assert narrow.by_key() == sorted(one for one in written if b"c" <= one[0] < b"f")

    run(scenario, nodes=4 if history else 3, seed=seed)


def test_every_node_delivers_promptly_and_a_partitioned_one_gives_up():
    async def scenario(world):
        await world.configure(history_seconds=0)
        names = world.cluster.names
        readers = {node: await world.watch(node, previous=True) for node in names}
        assert len(world.replicas()) < len(names)
        await world.kv.put("k", b"0")
        for value in range(1, 6):
            await asyncio.sleep(0.73)
            await world.kv.put("k", b"%d" % value)
            await asyncio.sleep(0.02)
            assert {int(one.events[-1].previous.value) for one in readers.values()} == {value - 1}
        world.cluster.network.cut(permutations(world.cluster.ends(), 2))
        await asyncio.sleep(7.5)
        assert {one.refused.code for one in readers.values()} == {Code.UNAVAILABLE}

    run(scenario, nodes=4)


def test_a_listing_resumes_in_the_middle():
    async def scenario(world):
        keys = [(b"%04d" % n).ljust(480, b"x") for n in range(1_300)]
        await asyncio.gather(*(world.kv.put(key, b"old") for key in keys))
        await world.admin(lambda admin: admin.split(2, b"1200"))
        first = await world.watch(initial=True, credit=1)
        await asyncio.sleep(1)
        assert [one.key for one in first.events] == keys[:1_000]
        for key in (keys[0], keys[-1]):
            await world.kv.delete(key)
        second = await world.watch(resume=first.events[99].token)
        await asyncio.sleep(1)
        assert [(one.key, one.initial) for one in second.events] == [
            *((key, True) for key in keys[100:-1]),
            (keys[0], False),
        ]
        single = await world.watch(start=keys[5], end=keys[5] + b"\0", initial=True)
        await asyncio.sleep(1)
        assert [one.key for one in single.events] == [keys[5]]

    run(scenario, nodes=1)


def test_progress_outlives_compaction_and_old_tokens_fail():
    async def scenario(world):
        await world.configure(history_seconds=2)
        quiet, stalled = await world.watch(start=b"x"), await world.watch(credit=0)
        old = quiet.tracker.token
        await world.kv.put("a", b"")
        await asyncio.sleep(20)
        await stalled.send(stream.Credit(1, 1_000))
        assert (await world.watch(start=b"x", resume=quiet.tracker.token)).refused is None
        assert (await world.watch(start=b"x", resume=old)).refused.code == Code.COMPACTED
        assert (stalled.refused.code, stalled.events) == (Code.COMPACTED, [])
        origin, future = decode_token(old)
        future.advance(b"y", b"", 10**9)
        for start, token in (b"x", ""), (b"y", old), (b"x", encode_token(origin, future)):
            assert (await world.watch(start=start, resume=token)).refused.reason == "invalid_resume_token"

    run(scenario, nodes=1)


def test_open_watches_take_from_the_memory_budget_and_one_stream_leaves_room_for_others(monkeypatch):
    monkeypatch.setattr("kvstore.server.service.watch.watcher.FEW_WATCHES", 1)

    async def scenario(world):
        pool = world.cluster.machines["n1"].node.multiraft.environment.memory.open_watches
        pool.total = 8 * WATCH_BYTES
        greedy = await world.watch()
        for number in range(2, 9):
            await greedy.send(stream.Watch(number, "default", b"", b""))
        await asyncio.sleep(0.1)
        assert (pool.used, pool.shed) == (4 * WATCH_BYTES, 4)
        *opened, refused = [await world.watch() for _ in range(3)]
        assert [one.refused for one in opened] == [None, None]
        assert (refused.refused.code, refused.refused.reason) == (Code.OVERLOADED, "share_exceeded")
        for one, number in [*[(greedy, number) for number in range(1, 5)], *[(one, 1) for one in opened]]:
            await one.send(stream.Cancel(number))
        await asyncio.sleep(0.1)
        assert pool.used == 0

    run(scenario, nodes=1)


def test_limits_suspension_and_release(monkeypatch):
    monkeypatch.setattr(hub, "NODE_WATCHES_MAX", 4)

    async def scenario(world):
        assert (await world.watch(start=b"b", end=b"a")).refused.code == Code.INVALID
        for length in (481, 5_000):
            assert (await world.watch(start=bytes(length))).refused.code == Code.TOO_LARGE
        first, second, third = [await world.watch() for _ in range(3)]
        assert (third.refused.code, third.refused.reason) == (Code.OVERLOADED, "share_exceeded")
        await second.send(stream.Cancel(1))
        await asyncio.sleep(0.1)
        assert (await world.watch()).refused is None
        await world.configure(suspended=True)
        assert first.refused.reason == "keyspace_suspended"
        await asyncio.sleep(20)
        assert world.replicas()["n1"].state.observer is None
        assert not [task for task in asyncio.all_tasks() if "service/watch/" in task.get_coro().cr_code.co_filename]
        await world.configure(suspended=False, rate_limit=1)
        last = [await world.watch() for _ in range(2)]
        await last[1].send(stream.Cancel(1))
        assert (await world.watch()).refused.reason == "rate_limited"
        await world.cluster.stop("n1")
        await asyncio.sleep(0.1)
        assert last[0].refused.code == Code.UNAVAILABLE

    run(scenario, nodes=1)


def test_a_watched_shard_hibernates(monkeypatch):
    config = sim_cluster.NodeConfig
    monkeypatch.setattr(sim_cluster, "NodeConfig", lambda **fields: config(**fields | {"consistency_check_seconds": 0}))

    async def scenario(world):
        readers = [await world.watch(node) for node in world.cluster.names]
        await asyncio.sleep(8)
        for _ in range(20):
            await asyncio.sleep(0.2)
            assert all(replica.raw.asleep for replica in world.replicas().values())
        assert all(len(one.frames) >= 3 and one.refused is None for one in readers)

    run(scenario, nodes=3)


@pytest.mark.slow
def test_a_new_watch_of_a_busy_shard_needs_no_catching_up(monkeypatch):
    async def slow_read(*arguments, read=Source.revision):
        revision = await read(*arguments)
        await asyncio.sleep(0.01)  # a loaded node applies more entries before the reader's turn
        return revision

    monkeypatch.setattr(Source, "revision", slow_read)

    async def scenario(world):
        async def write(key):
            while True:
                await world.kv.put(key, b"")

        writers = [asyncio.ensure_future(write(b"busy%d" % number)) for number in range(20)]
        await world.watch(start=b"busy")
        for number in range(30):
            key = b"quiet%d" % number
            reader = await world.watch(world.cluster.names[number % 3], key, key + b"\0")
            revision = await world.kv.put(key, b"")
            await asyncio.sleep(0.02)
            assert reader.by_key() == [(key, revision)]
        for writer in writers:
            writer.cancel()
        assert not any(machine.node.metrics.watch_catchups for machine in world.cluster.machines.values())

    run(scenario, nodes=3)


def test_watches_that_lack_no_change_open_and_last_while_bulk_reads_are_shed(monkeypatch):
    async def scenario(world):
        names = world.cluster.names
        assert len(world.replicas()) < len(names)  # so one node polls the leader
        await world.kv.put("before", b"")
        readers = [await world.watch(node) for node in names]
        monkeypatch.setattr(BulkReads, "has_room", lambda self, request: False)
        with pytest.raises(Overloaded):
            await world.kv.scan_page(timeout=2 * SILENCE_SECONDS)
        readers += [await world.watch(node) for node in names]
        revision = await world.kv.put("k", b"")
        await asyncio.sleep(0.5)
        assert [reader.by_key() for reader in readers] == [[(b"k", revision)]] * len(readers)

    run(scenario, nodes=4)

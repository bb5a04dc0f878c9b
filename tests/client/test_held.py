"""Operations are held while their shard has a frame in flight, so that frames fill up and none is lost.

A node that answers late, or never, keeps frames in flight. Each call is made in a separate event loop iteration, so
that without holding each would get its own frame.
"""

import asyncio
from itertools import pairwise

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import KVError
from kvstore.client import Client, Unavailable
from kvstore.client.dispatch.held import FEW_KEYS, FULL_FRAME, PATIENCE_SECONDS, Held
from kvstore.client.dispatch.pending import MUTATION, Pending
from kvstore.operations import Put
from kvstore.wire.stream import Mutate, Read
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Act, Cluster, Delay, Node

SHARDS = [b"%02d" % number for number in range(8)]
"""One key in each shard."""
DELAY = 0.2


def slow_cluster() -> Cluster:
    cluster = Cluster(1, splits=tuple(SHARDS[1:]))
    cluster.script = lambda node, frame: Delay(DELAY)
    return cluster


async def one_by_one(kv: Client, keys: list[bytes]) -> list[asyncio.Future[int]]:
    calls = []
    for key in keys:
        calls.append(asyncio.ensure_future(kv.put(key, key)))
        await asyncio.sleep(0.001)
    return calls


def frame_sizes(node: Node) -> list[int]:
    return [len(msgspec.msgpack.decode(frame.operations)) for frame in node.frames]


@simulated
async def test_a_shard_has_one_frame_in_flight() -> None:
    """Operations submitted meanwhile share the next frame, in order, and are executed once."""
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        (node,) = cluster.nodes.values()
        node.frames.clear()
        late = [b"00-%02d" % number for number in range(20)]
        calls = await one_by_one(kv, SHARDS + late)
        assert frame_sizes(node) == [1] * len(SHARDS)
        await asyncio.gather(*calls)
        assert frame_sizes(node) == [1] * len(SHARDS) + [len(late)]
    assert [operation.key for _, _, operation in cluster.log() if operation.key.startswith(b"00-")] == late


@simulated
async def test_a_busy_node_gets_no_more_frames() -> None:
    """A client that gave up waiting would load the busy node with more, smaller frames."""
    sent: list[float] = []

    def slow(node: Node, frame: Mutate | Read) -> Delay:
        sent.append(asyncio.get_running_loop().time())
        return Delay(DELAY)

    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        for _ in range(4):  # let the client learn the latency
            await kv.put(b"00", b"")
        cluster.script = slow
        await asyncio.gather(*await one_by_one(kv, [b"00-%03d" % number for number in range(500)]))
    assert len(sent) > 3
    assert all(later - sooner >= DELAY for sooner, later in pairwise(sent))


@simulated
async def test_very_many_have_two_frames_that_take_turns() -> None:
    """With two alternating frames, the node and the callers work concurrently."""
    cluster = slow_cluster()
    keys = [b"00-%04d" % number for number in range(4 * FULL_FRAME)]
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        (node,) = cluster.nodes.values()
        node.frames.clear()
        await asyncio.gather(*(kv.put(key, b"") for key in keys))
        assert frame_sizes(node) == [2 * FULL_FRAME, 2 * FULL_FRAME]
    assert [operation.key for _, _, operation in cluster.log()][1:] == keys


@simulated
async def test_reads_and_writes_do_not_wait_for_each_other() -> None:
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        (node,) = cluster.nodes.values()
        node.frames.clear()
        calls = await one_by_one(kv, SHARDS)
        read = asyncio.ensure_future(kv.get(b"00"))
        await asyncio.sleep(0.001)
        assert frame_sizes(node) == [1] * (len(SHARDS) + 1)
        await asyncio.gather(read, *calls)


@simulated
async def test_the_deadline_of_what_waits() -> None:
    """It was never sent, so it is a definite failure."""
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        cluster.script = lambda node, frame: Act.HANG
        calls = await one_by_one(kv, SHARDS)
        with pytest.raises(Unavailable) as caught:
            await kv.put(b"00-late", b"", timeout=PATIENCE_SECONDS / 2)
        assert caught.value.definite
        cluster.script = lambda node, frame: None
        for node in cluster.nodes.values():
            for peer in list(node.connections):
                peer.close()
        await asyncio.gather(*calls)
    assert b"00-late" not in [operation.key for _, _, operation in cluster.log()]


@simulated
async def test_a_lost_connection_sends_what_waits_again() -> None:
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        cluster.script = lambda node, frame: Act.HANG_AFTER
        calls = await one_by_one(kv, [*SHARDS, b"00-late"])
        cluster.script = lambda node, frame: None
        for node in cluster.nodes.values():
            for peer in list(node.connections):
                peer.close()
        await asyncio.gather(*calls)
    keys = [operation.key for _, _, operation in cluster.log()]
    assert sorted(keys) == sorted([b"00", *SHARDS, b"00-late"])  # each once


@simulated
async def test_a_write_abandoned_while_held_is_not_sent() -> None:
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        *calls, given_up, last = await one_by_one(kv, [*SHARDS, b"00-given-up", b"00-last"])
        given_up.cancel()
        await asyncio.gather(*calls, last)
    keys = [operation.key for _, _, operation in cluster.log()]
    assert b"00-given-up" not in keys
    assert b"00-last" in keys


@simulated
async def test_closing_ends_what_waits() -> None:
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        cluster.script = lambda node, frame: Act.HANG
        calls = await one_by_one(kv, [*SHARDS, b"00-late"])
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(outcome, KVError) for outcome in outcomes)
    late = outcomes[-1]
    assert isinstance(late, KVError)
    assert late.definite


def test_two_frames_at_most() -> None:
    """A second frame is sent only if it is full and would overtake no held operation."""
    held = Held()
    key = (1, 1, MUTATION)
    assert not held.must_wait(key, 1)
    held.on_sent(key)
    assert held.must_wait(key, FULL_FRAME - 1)
    assert not held.must_wait(key, FULL_FRAME)
    held.on_sent(key)
    assert held.must_wait(key, FULL_FRAME)
    held.add(key, [])
    assert held.on_back(key, 0.0) is None
    assert held.must_wait(key, FULL_FRAME)  # queued behind the held operations
    assert held.on_back(key, 0.0) == []
    assert not held.must_wait(key, 1)


def test_one_frame_each_where_many_shards_are_busy() -> None:
    held = Held()
    keys = [(shard, 1, MUTATION) for shard in range(FEW_KEYS + 1)]
    for key in keys[:-1]:
        assert held.makes_two(key, 2 * FULL_FRAME)
        held.on_sent(key)
        assert not held.must_wait(key, FULL_FRAME)
    assert not held.makes_two(keys[-1], 2 * FULL_FRAME)
    held.on_sent(keys[-1])
    assert all(held.must_wait(key, FULL_FRAME) for key in keys)


@simulated
async def test_held_writes_leave_with_a_full_frame_before_the_last_one_returns() -> None:
    held = Held()
    key = (1, 1, MUTATION)
    future = asyncio.get_running_loop().create_future()
    full = [Pending(future, Put(0, b"k", b"v"), b"k", 0.0, MUTATION)] * FULL_FRAME
    for _ in range(2):
        held.on_sent(key)
    held.add(key, full)
    assert held.on_back(key, 0.0) == full
    assert held.on_back(key, 0.0) is None


@simulated
async def test_an_answer_that_does_not_come_is_not_waited_for() -> None:
    """A node that has lost leadership may never answer a frame that it proposed."""
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        cluster.script = lambda node, frame: Act.HANG
        (hanging,) = await one_by_one(kv, [b"00-hanging"])
        cluster.script = lambda node, frame: None
        began = asyncio.get_running_loop().time()
        await asyncio.gather(kv.put(b"00-a", b""), kv.put(b"00-b", b""))
        assert asyncio.get_running_loop().time() - began < 1.5 * PATIENCE_SECONDS
        assert not hanging.done()
        hanging.cancel()


@simulated
async def test_batches_that_never_cease_do_not_hold_an_operation_forever() -> None:
    """Atomic batches are sent immediately, so this shard always has a frame in flight."""
    cluster = slow_cluster()
    async with client_of(cluster) as kv:
        await kv.put(b"00", b"warm")
        batches = []
        puts = []
        for number in range(20):
            batches.append(asyncio.ensure_future(kv.batch().put(b"00-%02d" % number, b"x").commit()))
            if number in (4, 5):
                puts.append(asyncio.ensure_future(kv.put(b"00-put", b"x")))
            await asyncio.sleep(DELAY / 4)
        assert all(put.done() for put in puts)
        await asyncio.gather(*batches)

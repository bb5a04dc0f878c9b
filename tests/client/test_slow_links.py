"""A slow link is not a dead one: the client on a link of limited bandwidth, in virtual time."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from jepsen.sim.loop import simulated
from kvstore.client import Timeout
from kvstore.client.connection import WebSocketConnection
from kvstore.client.features import subscription
from kvstore.client.network.silence import PING_SECONDS, SILENCE_SECONDS
from kvstore.wire.channel import ChannelClosed
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Cluster, Peer
from tests.client.fake_watches import FakeWatches
from tests.server.transport.slow_wire import slow_pair

LARGE = bytes(800_000)
RATE = 20_000  # the value takes 40 s


class SlowConnector:
    def __init__(self, cluster):
        self._node = cluster.nodes["n1"]
        self._tasks = []
        self.watches = FakeWatches(cluster)
        self.wires = []
        self.closed = False

    async def dial(self, address):
        near, far = slow_pair(RATE)
        self.wires.append(far)
        self._tasks.append(asyncio.create_task(self._serve(far)))
        return WebSocketConnection(near.channel)

    async def _serve(self, wire):
        peer = Peer(self._node, wire.channel.send, wire.close)
        with suppress(ChannelClosed):
            await wire.channel.run(peer.receive)
        peer.close()

    async def close(self):
        self.closed = True
        for wire in self.wires:
            wire.close()
        await asyncio.gather(*self._tasks)


@asynccontextmanager
async def slow_client():
    cluster = Cluster(1)
    connector = SlowConnector(cluster)
    async with client_of(cluster, connector=connector, timeout=120) as kv:
        yield kv, connector


@simulated
async def test_a_large_put_event_and_get_cross_on_one_connection():
    async with slow_client() as (kv, connector), kv.watch() as watch:
        await kv.put("a", LARGE)
        connector.watches.write(LARGE)
        assert (await watch.next(60)).value == LARGE
        assert await kv.get("a") == LARGE
        assert len(connector.wires) == 1


@simulated
async def test_replies_may_wait_behind_a_large_one():
    async with slow_client() as (kv, _):
        await kv.put("a", LARGE)
        reading = asyncio.ensure_future(kv.get("a"))
        await asyncio.sleep(1)
        (node,) = kv._dispatcher.nodes
        assert (await node.get_routes(1.0)).routes
        assert await reading == LARGE


@simulated
async def test_the_deadline_of_a_call_holds_while_its_bytes_move():
    async with slow_client() as (kv, _):
        loop = asyncio.get_running_loop()
        began = loop.time()
        with pytest.raises(Timeout):
            await kv.put("a", LARGE, timeout=5)
        assert loop.time() - began == pytest.approx(5, abs=0.01)


@simulated
async def test_a_link_that_dies_within_a_message_is_dropped_as_soon_as_any_other():
    async with slow_client() as (kv, connector):
        await kv.put("a", LARGE)
        reading = asyncio.ensure_future(kv.get("a"))
        await asyncio.sleep(10)
        connector.wires[0].rate = 0
        await asyncio.sleep(SILENCE_SECONDS + PING_SECONDS)
        assert connector.wires[0].closed
        assert await reading == LARGE


@simulated
async def run_outages(records):
    cluster = Cluster(1)
    connector = SlowConnector(cluster)
    async with client_of(cluster, connector=connector) as kv, kv.watch(prefix="config/"):
        connector.wires[0].close()
        await asyncio.sleep(2 * subscription.STALLED_SECONDS)
        connector.watches.write(None)
        await asyncio.sleep(1)
        assert not records
        for _ in range(30):  # each connection opens the watch, and ends before any event
            connector.wires[-1].close()
            await asyncio.sleep(1)


def test_a_watch_without_progress_logs_a_warning(caplog):
    run_outages(caplog.records)
    (record,) = caplog.records
    assert "b'config/' has made no progress" in record.getMessage()
    assert "closed" in record.getMessage()

"""A peer connection survives while bytes move, and ends when they stop or trickle."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

from jepsen.sim.loop import simulated
from kvstore.server.transport.connection import LinkStats, PeerConnection
from kvstore.server.transport.settings import CONNECTION_SILENT_SECONDS, TransportSettings
from kvstore.wire import channel
from kvstore.wire.progress import GRACE_SECONDS
from tests.server.transport.rig import FAST, Node, Recorder, append, connect, stop_all
from tests.server.transport.slow_wire import slow_pair

SETTINGS = TransportSettings()


@asynccontextmanager
async def sending_large_append(rate):
    wires, handler, stats = slow_pair(rate), Recorder(), LinkStats()
    hello = SimpleNamespace(node="n", name="n")
    ends = [
        PeerConnection(wire.channel, hello, wire.close, SETTINGS, counters)
        for wire, counters in zip(wires, (LinkStats(), stats), strict=True)
    ]

    async def run_for(seconds):
        for _ in range(round(seconds / SETTINGS.beat_seconds)):
            await asyncio.sleep(SETTINGS.beat_seconds)
            for end in ends:
                end.beat()

    running = asyncio.gather(*(end.run(handler) for end in ends))
    ends[0].send([append(1, bytes(800_000))])
    yield SimpleNamespace(run_for=run_for, wire=wires[0], handler=handler, stats=stats, ends=ends)
    wires[0].close()
    await running


@simulated
async def test_a_large_append_crosses_a_slow_link_and_its_sender_is_heard_meanwhile():
    async with sending_large_append(20_000) as link:
        for _ in range(42):
            heard = link.stats.heard
            await link.run_for(1)
            assert link.stats.heard > heard
        assert link.handler.indexes("n") == [1]


@simulated
async def test_both_ends_report_a_delay_only_while_a_slow_message_crosses():
    async with sending_large_append(250_000) as link:
        for crossing in (True, True, True, None, False, False):
            before = [end.delays for end in link.ends]
            await link.run_for(1)
            if crossing is not None:
                assert [end.delays > count for end, count in zip(link.ends, before, strict=True)] == [crossing] * 2


@simulated
async def test_a_link_that_dies_within_a_message_is_closed():
    async with sending_large_append(20_000) as link:
        await link.run_for(10)
        assert not link.wire.closed
        link.wire.rate = 0
        await link.run_for(CONNECTION_SILENT_SECONDS + SETTINGS.beat_seconds)
        assert link.wire.closed


@simulated
async def test_a_trickle_is_not_progress_for_long():
    async with sending_large_append(100) as link:
        await link.run_for(GRACE_SECONDS + CONNECTION_SILENT_SECONDS + 2)
        assert link.wire.closed


async def test_a_snapshot_receiver_reports_a_chunk_that_is_still_arriving(monkeypatch):
    """The sender's heartbeat pings wait behind the chunk, so it would hear nothing else."""
    pongs, pong = [], channel.WebSocketChannel._pong
    monkeypatch.setattr(channel, "RECEIPT_SECONDS", 0)
    monkeypatch.setattr(channel.WebSocketChannel, "_pong", lambda self: (pongs.append(self._socket), pong(self)))
    settings = replace(FAST, silent_beats_max=1_000)
    one, two = Node("n1", settings=settings), Node("n2", settings=settings)
    await connect(one, two)

    async def read_chunk(number):
        return None if number else bytes(2 << 20)

    try:
        await one.transport.send_snapshot(two.node, b"header", read_chunk)
    finally:
        await stop_all(one, two)
    assert two.handler.snapshots[one.node, b"header"] == [bytes(2 << 20)]
    assert any(type(socket).__name__ == "WebSocketResponse" for socket in pongs)

"""A node serves a client whose bytes move slowly, but not one that stops or trickles."""

import asyncio
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from jepsen.sim.loop import simulated
from kvstore.base.errors import Invalid
from kvstore.base.limits import MIB
from kvstore.server.api.http import body
from kvstore.server.api.stream import socket as stream_socket
from kvstore.testing.polling import until
from kvstore.wire import channel as channels
from kvstore.wire.stream import encode
from tests.server.api.stream_frames import get
from tests.server.api.stream_sockets import channel, results  # noqa: F401


@simulated
async def check_upload(sizes, outcome):
    """Send one piece a second. `outcome` is the body's length, or None if it is refused, and the seconds taken."""
    loop = asyncio.get_running_loop()
    began, content = loop.time(), aiohttp.StreamReader(Mock(), MIB, loop=loop)
    for second, size in enumerate(sizes):
        loop.call_later(second, content.feed_data, bytes(size))
    loop.call_later(len(sizes), content.feed_eof)
    try:
        length = len(await body.BodyReader().read(make_mocked_request("PUT", "/", payload=content), 4 * MIB, "value"))
    except Invalid:
        length = None
    assert (length, round(loop.time() - began)) == outcome


@pytest.mark.parametrize(
    ("sizes", "outcome"),
    [([10_000] * 100, (1_000_000, 100)), ([1] * 100, (None, 30)), ([MIB] + [0] * 100, (None, 30))],
    ids=["slow", "trickle", "stopped"],
)
def test_a_body_is_read_while_it_moves(sizes, outcome, monkeypatch):
    monkeypatch.setattr(body, "recheck", lambda request: None)
    check_upload(sizes, outcome)


async def test_both_sides_notice_a_message_that_is_still_arriving(api, channel, monkeypatch):  # noqa: F811
    monkeypatch.setattr(channels, "RECEIPT_SECONDS", 0)
    (served,) = api.runner.app[stream_socket.STREAMS]._open
    before, served._channel.heard = channel.progress_at, False
    reading = asyncio.create_task(channel.receive())
    head = b"\x00\x00\x00\x10\x00" if type(channel) is not channels.WebSocketChannel else b"\x82\xfe\x10\x00\0\0\0\0"
    transport = channel._transport if len(head) == 5 else channel._socket._writer.transport
    transport.write(head)
    await until(lambda: served._channel.heard)
    transport.write(b"more")
    await until(lambda: channel.progress_at > before)
    reading.cancel()
    served.abort()


async def test_a_ping_may_wait_behind_replies_that_move(api, channel, monkeypatch):  # noqa: F811
    (served,) = api.runner.app[stream_socket.STREAMS]._open
    channel.send(encode([get(1, b"a")]))
    await results(channel, 1)

    def beat(undelivered):
        monkeypatch.setattr(stream_socket, "undelivered_bytes", lambda transport: undelivered)
        served._heartbeat.cancel()
        served._on_heartbeat()
        return served._request.transport.is_closing()

    assert [beat(size) for size in (900, 800, 700, 600, 500, 500, 500)] == [False] * 6 + [True]

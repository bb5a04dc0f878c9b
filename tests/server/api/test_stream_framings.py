"""The client stream negotiates its framing, and behaves the same in both."""

import asyncio

import aiohttp
import pytest

from kvstore.operations import Found
from kvstore.server.api.stream.socket import STREAMS
from kvstore.testing.polling import until
from kvstore.wire.channel import Channel, ChannelClosed
from kvstore.wire.framing import FRAMING_HEADER, OFFER, PLAIN
from kvstore.wire.stream import Hello, Mutate, Welcome, decode_replies, encode
from tests.server.api import stream_sockets
from tests.server.api.conftest import Served
from tests.server.api.stream_frames import get, put
from tests.server.api.stream_sockets import WAIT_SECONDS, results

channel = stream_sockets.channel


async def close_code(channel: Channel) -> int | None:
    with pytest.raises(ChannelClosed) as closed:
        await channel.receive()
    return closed.value.code


@pytest.mark.parametrize("headers", [{FRAMING_HEADER: PLAIN}, OFFER | {FRAMING_HEADER: "other"}])
async def test_a_proxied_or_unknown_offer_gets_a_websocket(api: Served, headers: dict[str, str]) -> None:
    async with api.http.ws_connect(f"{api.url}/v1/stream", headers=headers) as socket:
        await socket.send_bytes(encode([Hello(1)]))
        assert type(decode_replies(await socket.receive_bytes())[0]) is Welcome


async def test_an_offer_is_subject_to_the_origin_check(api: Served) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await api.http.ws_connect(f"{api.url}/v1/stream", headers=OFFER, origin="http://other.example")


async def test_input_pauses_and_resumes_in_order(api: Served, channel: Channel) -> None:
    api.router.hold = True
    for start in (0, 4_096):
        await channel.wait_writable()
        channel.send(encode([put(start + i) for i in range(4_096)]))
    await until(lambda: len(api.router.held) >= 4_096)
    await asyncio.sleep(0.02)
    assert len(api.router.held) == 4_096
    api.router.release()
    assert await results(channel, 8_192) == list(range(8_192))


async def test_draining_sends_every_reply_to_a_slow_client(api: Served, channel: Channel) -> None:
    (served,) = api.runner.app[STREAMS]._open
    api.router.state.data[b"big"] = Found(bytes(1 << 20), 1, 1, 1)
    api.router.hold = True
    channel.send(encode([get(i, b"big") for i in range(8)]))
    await until(lambda: len(api.router.held) == 8)
    served.session.drain()
    api.router.release()
    assert await results(channel, 8) == list(range(8))
    assert await close_code(channel) == 1001


async def test_a_client_that_stops_reading_is_disconnected(api: Served, channel: Channel) -> None:
    api.runner.server.state.stall_seconds = 0.02
    api.router.state.data[b"big"] = Found(bytes(1 << 20), 1, 1, 1)
    channel.send(encode([get(0, b"big")]))
    # One unread message makes the client stop reading.
    await until(lambda: api.metrics.stream_bytes_sent > 1 << 20, seconds=WAIT_SECONDS)
    channel.send(encode([get(i, b"big") for i in range(1, 24)]))
    await until(lambda: not api.runner.app[STREAMS]._open)
    assert api.metrics.connections_cut == 1


async def test_only_a_client_that_ignores_pings_is_disconnected(api: Served, channel: Channel) -> None:
    (served,) = api.runner.app[STREAMS]._open

    def beat(times: int) -> None:
        for _ in range(times):
            served._heartbeat.cancel()
            served._on_heartbeat()

    reading = asyncio.create_task(close_code(channel))
    beat(2)
    assert not served._channel.heard
    await until(lambda: served._channel.heard)
    beat(3)
    assert await reading is None


@pytest.mark.parametrize("frames", [1, 200], ids=["first step", "later step"])
async def test_a_broken_invariant_stops_the_node(api: Served, channel: Channel, frames: int) -> None:
    def check(frame: Mutate) -> None:
        assert frame.id < frames - 1

    api.router.refuse = check
    channel.send(encode([put(i, value=bytes(1_000)) for i in range(frames)]))
    await until(lambda: api.fatal)
    assert type(api.fatal[0]) is AssertionError

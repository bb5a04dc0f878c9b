"""Client streams to a real server, as WebSockets and with plain framing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import WSMsgType

from kvstore.client.connection import WebSocketConnector
from kvstore.server.api.stream.socket import STREAMS
from kvstore.testing.polling import until
from kvstore.wire.channel import Channel
from kvstore.wire.plain_channel import PlainChannel
from kvstore.wire.stream import Hello, Reply, Request, Results, Welcome, decode_replies, encode
from tests.server.api.conftest import Served

Socket = aiohttp.ClientWebSocketResponse
WAIT_SECONDS = 12  # outlasts a stall, but not the server's heartbeat


@asynccontextmanager
async def stream(api: Served, *, greet: bool = True, autoping: bool = True) -> AsyncIterator[Socket]:
    async with api.http.ws_connect(f"{api.url}/v1/stream", max_msg_size=0, autoping=autoping) as socket:
        if greet:
            await socket.send_bytes(encode([Hello(1, "test")]))
            (welcome,) = await receive(socket)
            assert isinstance(welcome, Welcome)
        yield socket


async def receive(socket: Socket) -> list[Reply]:
    message = await asyncio.wait_for(socket.receive(), WAIT_SECONDS)
    assert message.type is WSMsgType.BINARY, message
    return decode_replies(message.data)


async def ask(socket: Socket, *frames: Request) -> list[Reply]:
    """Send the frames in one message, and return all replies in arrival order."""
    await socket.send_bytes(encode(list(frames)))
    replies: list[Reply] = []
    while len(replies) < len(frames):
        replies += await receive(socket)
    return replies


async def closed(socket: Socket) -> tuple[int, str]:
    """Expect a close message next, and return its code and reason."""
    message = await asyncio.wait_for(socket.receive(), WAIT_SECONDS)
    assert message.type is WSMsgType.CLOSE, message
    return message.data, message.extra or ""


@pytest.fixture(params=["plain", "websocket"])
async def channel(api: Served, request: pytest.FixtureRequest) -> AsyncIterator[Channel]:
    connector = WebSocketConnector(plain_framing=request.param == "plain")
    connection = await connector.dial(f"127.0.0.1:{api.port}")
    assert isinstance(connection.channel, PlainChannel) == (request.param == "plain")
    await connection.send(encode([Hello(1)]))
    assert type(decode_replies(await connection.receive())[0]) is Welcome
    yield connection.channel
    await connection.close()
    await connector.close()
    await until(lambda: not api.runner.app[STREAMS]._open)


async def results(channel: Channel, count: int) -> list[int]:
    replies = []
    while len(replies) < count:
        replies += decode_replies(await channel.receive())
    return [reply.id for reply in replies if type(reply) is Results]

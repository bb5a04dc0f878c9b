"""The plain framing parser and its flow control, on a fake transport."""

import asyncio
import random

import pytest

from kvstore.wire.channel import ChannelClosed
from kvstore.wire.framing import CLOSE, HEAD, MESSAGE, PING, PONG, framed
from kvstore.wire.plain_channel import UNREAD_BYTES_MAX, PlainChannel

LIMIT = 300


class Wire(asyncio.Transport):
    def __init__(self) -> None:
        self.written = b""
        self.reading = True
        self.closed = False
        self.channel = PlainChannel(self, message_bytes_max=LIMIT, linger_seconds=0)

    def get_protocol(self) -> asyncio.Protocol:
        return asyncio.Protocol()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        pass

    def write(self, data: bytes) -> None:
        self.written += data

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True


def messages_in(data: bytes) -> list[bytes]:
    """A reference parser, which stops at the first frame that ends the connection."""
    messages = []
    while len(data) >= 5:
        kind, length = data[0], int.from_bytes(data[1:5])
        if kind >= CLOSE or length > min(len(data) - 5, 125 if kind else LIMIT):
            break
        if kind == MESSAGE:
            messages.append(data[5 : 5 + length])
        data = data[5 + length :]
    return messages


async def delivered(data: bytes, rng: random.Random) -> list[bytes]:
    channel, messages = Wire().channel, []

    def on_message(message: bytes) -> None:
        assert type(message) is bytes
        assert not channel.paused
        messages.append(message)
        if data and rng.random() < 0.3:
            channel.pause()

    running = asyncio.create_task(channel.run(on_message))
    while data:
        size = rng.choice([1, 3, 5, 40, 700])
        chunk, data = data[:size], data[size:]
        channel.data_received(chunk)
        if rng.random() < 0.3:
            channel.resume()
        if rng.random() < 0.5:
            await asyncio.sleep(0)
    channel.resume()
    channel.connection_lost(None)
    with pytest.raises(ChannelClosed):
        await running
    return messages


async def test_chunks_pauses_and_damage_match_the_reference_parser() -> None:
    for seed in range(400):
        rng = random.Random(seed)
        shapes = [(MESSAGE, 0), (MESSAGE, 1), (MESSAGE, 9), (MESSAGE, LIMIT), (PING, 0), (PONG, 2)]
        data = bytearray().join(framed(kind, rng.randbytes(size)) for kind, size in rng.choices(shapes, k=20))
        for _ in range(rng.choice([0, 10])):
            data[rng.randrange(len(data))] = rng.choice([0, 1, 3, 4, 255])
        assert await delivered(bytes(data), rng) == messages_in(bytes(data)), seed


@pytest.mark.parametrize(("kind", "length", "code"), [(MESSAGE, LIMIT + 1, 1009), (PING, 126, 1002), (4, 0, 1002)])
async def test_a_bad_frame_is_rejected_at_its_header(kind: int, length: int, code: int) -> None:
    wire = Wire()
    wire.channel.data_received(HEAD.pack(kind, length))
    with pytest.raises(ChannelClosed):
        await wire.channel.receive()
    assert (wire.written[0], int.from_bytes(wire.written[5:7])) == (CLOSE, code)
    assert not wire.channel.send(b"late")


async def test_unread_input_and_pongs_are_bounded() -> None:
    wire = Wire()
    wire.channel.pause_writing()
    wire.channel.data_received(framed(PING, bytes(100)) * (UNREAD_BYTES_MAX // 100) + framed(MESSAGE, b"a"))
    assert not wire.reading
    assert await wire.channel.receive() == b"a"
    assert wire.reading
    assert wire.written == b""


async def test_delivery_is_synchronous_and_stops_at_cancellation() -> None:
    channel, messages = Wire().channel, []
    running = asyncio.create_task(channel.run(messages.append))
    await asyncio.sleep(0)
    channel.data_received(framed(MESSAGE, b"a"))
    running.cancel()
    channel.data_received(framed(MESSAGE, b"b"))
    assert messages == [b"a"]
    await asyncio.wait([running])

"""Clients that do not read hold no more than their keyspace's share of the pools, and give it back when they leave."""

import asyncio
import socket

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import MIB
from kvstore.base.memory import BUDGET_BYTES_MIN, Memory
from kvstore.operations import Found
from kvstore.testing.polling import until
from kvstore.wire.stream import Refused, Results, encode
from tests.api.test_stream_session import Wire, get


def store(router, large_bytes):
    for key, size in ((b"large", large_bytes), (b"small", 100_000)):
        router.state.data[key] = Found(bytes(size), 1, 1, 1)


def reader(memory, keyspace, *keys):
    wire = Wire(memory=memory)
    store(wire.router, MIB)
    frames = [get(number, key) for number, key in enumerate(keys)]
    for frame in frames:
        frame.keyspace = keyspace
    wire.router.hold = True
    wire.send(*frames)
    wire.router.release()
    return wire


def test_unread_replies_of_many_streams_share_a_pool():
    memory = Memory(BUDGET_BYTES_MIN)
    pool = memory.responses
    slow = [reader(memory, 2, *[b"large"] * 10) for _ in range(20)]
    assert pool.total // 2 <= pool.used < pool.total // 2 + 2 * MIB
    assert slow[0].session.paused
    assert reader(memory, 2, b"large").one(Refused).code == Code.OVERLOADED
    reader(memory, 2, b"small").one(Results)
    reader(memory, 3, b"large").one(Results)

    used = pool.used
    assert slow[0].session.take()
    assert pool.used == used  # the transport has it now
    assert slow[0].session.take() is None
    assert pool.used < used - 10 * MIB
    assert not slow[0].session.paused
    for wire in slow:
        wire.session.lost()
    assert pool.used == 0


async def test_streams_stop_reading_while_waiting_input_fills_the_pool():
    memory = Memory(BUDGET_BYTES_MIN)
    message, wires = encode([get(1, *[bytes(400)] * 250)]), [Wire(memory=memory) for _ in range(20)]
    for wire in wires:
        while wire.session.has_room:
            wire.session.receive(message, busy=True)
    assert memory.requests.total // 2 <= memory.requests.used <= memory.requests.total // 2 + 20 * len(message)
    wires[0].session.process_backlog()
    assert wires[0].session.has_room
    for wire in wires[1:]:
        wire.session.lost()
    assert memory.requests.used == 0


@pytest.mark.parametrize("query", ["", "?timeout_ms=5000"], ids=["fast path", "handler"])
async def test_unread_rest_responses_share_a_pool(start, query):
    memory = Memory(BUDGET_BYTES_MIN)
    api, pool, loop = await start(memory=memory), memory.responses, asyncio.get_running_loop()
    store(api.router, 8 * MIB)

    async def status(key):
        async with api.http.get(f"http://127.0.0.1:{api.port}/v1/kv/default/{key}{query}") as response:
            await response.read()
            return response.status

    assert await status("large") == 200
    await until(lambda: pool.used == 0)
    with socket.socket() as first, socket.socket() as second:
        for count, slow in enumerate((first, second), 1):
            slow.setblocking(False)
            await loop.sock_connect(slow, ("127.0.0.1", api.port))
            await loop.sock_sendall(
                slow, f"GET /v1/kv/default/large{query} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
            )
            await until(lambda count=count: pool.used == count * 16 * MIB)
        pool.total = 60 * MIB
        assert [await status("large"), await status("small")] == [429, 200]
    await until(lambda: pool.used == 0)

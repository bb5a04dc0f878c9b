"""Clients that do not read hold no more than their keyspace's share of the pools, and give it back when they leave."""

import asyncio
import math
import socket
import sys
from contextlib import closing

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.base.limits import MIB
from kvstore.operations import Found
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.connection import BoundedHandler
from kvstore.server.api.rest.arguments import TIMEOUT_HEADER
from kvstore.server.api.stream.input_gate import InputGate
from kvstore.server.api.stream.socket import STREAMS
from kvstore.server.resources import stalled_readers
from kvstore.server.resources.memory import BUDGET_BYTES_MIN, Memory
from kvstore.server.resources.pool import Hold, Pool
from kvstore.server.resources.waiting_reads import UNREAD_REPLIES
from kvstore.testing.polling import until
from kvstore.wire.stream import Refused, Results, encode
from tests.server.api.stream_frames import Wire, get
from tests.server.api.stream_sockets import channel, results  # noqa: F401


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


@pytest.mark.parametrize("query", ["", "?consistency=linearizable"], ids=["fast path", "handler"])
async def test_a_rest_read_waits_for_the_memory_that_unread_responses_hold(start, query, monkeypatch):
    monkeypatch.setattr(stalled_readers, "IDLE_SECONDS", math.inf)
    memory = Memory(BUDGET_BYTES_MIN)
    api, pool, loop = await start(memory=memory), memory.responses, asyncio.get_running_loop()
    store(api.router, 8 * MIB)

    async def status(key, timeout_ms=60_000):
        url = f"http://127.0.0.1:{api.port}/v1/kv/default/{key}{query}"
        async with api.http.get(url, headers={TIMEOUT_HEADER: str(timeout_ms)}) as response:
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
        assert [await status("large", timeout_ms=50), await status("small")] == [429, 200]
        waiting = asyncio.gather(*[status("large") for _ in range(3)])
        await until(lambda: memory.reads.awaited_bytes == 3 * 16 * MIB)
        assert (pool.used, pool.shed, api.metrics.connections_cut) == (32 * MIB, 1, 0)
        monkeypatch.setattr(stalled_readers, "IDLE_SECONDS", 0.5)
        assert await waiting == [200] * 3
        assert api.metrics.connections_cut
    await until(lambda: pool.used == 0)


@simulated
async def test_a_waiting_read_cuts_only_clients_that_hold_much_of_its_share_and_take_nothing():
    memory, cut = Memory(BUDGET_BYTES_MIN), []
    pool, now = memory.responses, asyncio.get_running_loop().time
    for name, keyspace, size, progress in (
        ("idle", "a", 8 * MIB, lambda: 0),
        ("slow", "a", 8 * MIB, lambda: now() // 1.5),
        ("paused watch", "a", 128 * 1_024, lambda: 0),
        ("of another keyspace", "b", 4 * MIB, lambda: 0),
    ):
        memory.stalled.watch(Hold(pool, keyspace, size), lambda _, name=name: cut.append(name), progress)
    began = now()
    assert await memory.reads.again("a", MIB, 5, lambda: asyncio.sleep(0, "read")) == "read"
    assert (cut, now() - began) == (["idle"], pytest.approx(stalled_readers.IDLE_SECONDS, abs=0.6))
    with Hold(pool, "", 7 * MIB):  # now the whole pool is short
        await memory.reads.again("a", 17 * MIB, 5, lambda: asyncio.sleep(0))
    assert cut == ["idle", "of another keyspace"]


def test_a_forwarded_read_learns_that_the_node_lacks_memory():
    memory = Memory(BUDGET_BYTES_MIN)
    with Hold(memory.responses, 2, memory.responses.total // 2 + MIB):
        assert reader(memory, 2, b"large").one(Refused).reason == UNREAD_REPLIES


async def test_an_idle_connection_keeps_no_large_response(start):
    api = await start()
    store(api.router, MIB)
    value = api.router.state.data[b"large"].value
    references = sys.getrefcount(value)
    async with api.http.get(f"http://127.0.0.1:{api.port}/v1/kv/default/large?timeout_ms=5000") as response:
        assert await response.read() == value
    await until(lambda: sys.getrefcount(value) == references)


def long_poll(api):
    api.router.wait_routes = lambda _, seconds: asyncio.sleep(seconds)
    return b"GET /v1/routes?version=%d&wait_ms=30000 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % api.router.routes()[0]


def puts(count, size):
    head = b"PUT /v1/kv/default/%d HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n"
    return b"".join(head % (number, size) + bytes(size) for number in range(count))


@pytest.mark.parametrize(("count", "size"), [(10, 100_000), (100, 1)])
async def test_pipelined_requests_that_wait_share_a_pool(start, count, size):
    memory = Memory(BUDGET_BYTES_MIN)
    api, pool, writers = await start(memory=memory), memory.requests, []
    pool.total = 2 * MIB
    for _ in range(30):
        writers.append((await asyncio.open_connection("127.0.0.1", api.port))[1])
        writers[-1].write(long_poll(api) + puts(count, size))
    await until(lambda: api.metrics.connections_cut >= 20)
    assert 0 < pool.used < 0.75 * pool.total
    assert not api.router.state.data
    for connection in list(api.runner._shared.connections):  # a paused one would not notice its client's leaving
        connection.transport.abort()
    for writer in writers:
        writer.transport.abort()
    await until(lambda: pool.used == 0)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(200, 100_000), (3_000, 1)])
async def test_a_pipeline_beyond_the_pool_is_answered_in_full(start, count, size):
    memory = Memory(BUDGET_BYTES_MIN)
    api, memory.requests.total = await start(memory=memory), 2 * MIB
    last = b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"
    assert (await api.raw(puts(count, size) + last, wait=60)).count(b"HTTP/1.1 200") == count + 1
    await until(lambda: memory.requests.used == 0)


@pytest.mark.parametrize("late", [False, True])
async def test_an_idle_connection_does_not_keep_a_body_that_was_refused(start, monkeypatch, late):
    api, bodies, finish = await start(), [], BoundedHandler.finish_response

    async def finish_response(handler, request, *arguments):
        result = await finish(handler, request, *arguments)
        if late:  # the end arrives before aiohttp looks for it
            handler.front.data_received(b"x")
        bodies.append(request.content)
        return result

    monkeypatch.setattr(BoundedHandler, "finish_response", finish_response)
    _, writer = await asyncio.open_connection("127.0.0.1", api.port)
    with closing(writer):
        writer.write(b"PUT /nowhere HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 999\r\n\r\n" + bytes(999 - late))
        await until(lambda: bodies)
        assert bodies[0].at_eof()


async def test_a_wait_for_routes_ends_when_its_client_stops_sending(start):
    api = await start()
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(long_poll(api))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 0.2)
    writer.write_eof()
    assert (await asyncio.wait_for(reader.read(), 15)).startswith(b"HTTP/1.1 200")
    writer.close()


class Socket(asyncio.Transport, asyncio.Protocol):
    """Both neighbours of a gate."""

    def __init__(self, pool, overdrafts, keyspace=2):
        super().__init__()
        self.reading, self.received = True, 0
        self.gate = InputGate(self, pool, overdrafts, lambda: keyspace)

    def get_protocol(self):
        return self

    def set_protocol(self, protocol):
        pass

    def is_closing(self):
        return False

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True

    def data_received(self, data):
        self.received += len(data)
        if self.received == 4 * MIB:
            self.gate.on_message()

    async def upload(self, sample):
        for _ in range(64):
            while not self.reading:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            self.gate.data_received(bytes(MIB // 16))
            await asyncio.sleep(0.001)
            sample()


@simulated
async def test_many_large_messages_all_arrive_but_only_few_at_once():
    pool, overdrafts, incomplete = Pool(16 * MIB), Pool(4, keyspace_max=1), []
    sockets = [Socket(pool, overdrafts) for _ in range(30)]

    def sample():
        incomplete.append(sum(one.received % (4 * MIB) for one in sockets))

    uploads = [asyncio.create_task(one.upload(sample)) for one in sockets]
    await asyncio.sleep(0.03)
    for _ in range(2):  # one waiting, and one admitted
        lost = next(one for one in sockets if bool(one.gate.waiting) == (len(sockets) == 30) and one.gate._received)
        uploads.pop(sockets.index(lost)).cancel()
        sockets.remove(lost)
        lost.gate.connection_lost(None)
    await asyncio.gather(*uploads)
    await asyncio.sleep(10)
    assert {one.received for one in sockets} == {4 * MIB}
    assert max(incomplete) < (8 + 4 + 4) * MIB
    assert (pool.used, overdrafts.used) == (0, 0)


async def test_pings_never_take_a_turn():
    idle = Socket(pool := Pool(0), Pool(4))
    for _ in range(20_000):
        idle.gate.data_received(bytes(6))
    assert (idle.reading, idle.received, pool.used) == (True, 120_000, 0)


async def test_a_large_message_gets_through_a_full_pool(api, channel):  # noqa: F811
    pool = api.runner.app[STREAMS]._memory.requests
    with Hold(pool, "other", pool.total):
        channel.send(encode([get(number, *[bytes(400)] * 500) for number in range(10)]))
        await results(channel, 10)
    assert pool.used == 0


async def test_a_body_stays_charged_until_its_request_ends(start):
    api = await start(bodies=BodyReader(pool := Pool(8 * MIB)))
    during = []
    api.router.on_call = lambda: during.append(pool.used)
    async with api.http.put(f"http://127.0.0.1:{api.port}/v1/kv/default/k", data=bytes(MIB)) as response:
        assert (response.status, during) == (200, [MIB])
    await until(lambda: pool.used == 0)

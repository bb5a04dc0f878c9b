"""The gRPC server on an in-memory transport, with stand-in handlers."""

import asyncio
import gzip
import random
import zlib

import ngh2
import pytest

from kvstore.base.limits import KIB, MIB
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import Status
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.api.etcd.transport import http2
from tests.server.api.etcd import raw_grpc
from tests.server.api.etcd.raw_grpc import Client, compressed, frame, message

server = raw_grpc.server


async def test_concurrent_responses_share_one_write(server):
    client = Client(server)
    streams = [client.start("/wait") for _ in range(50)]
    client.h2.ping(b"12345678")
    await client.settle()
    assert ngh2.PingAcknowledged in client.events
    for future in server.waiting:
        future.set_result(pb.PutRequest(value=b"v"))
    await client.push()
    assert len(client.output) == 1
    await client.settle()
    assert all(client.bodies[one] == message() for one in streams)
    assert server.metrics.etcd_requests == {("wait", "OK"): 50}


@pytest.mark.parametrize("path", ["/echo", "/chat"])
async def test_statuses(server, path):
    client, plain = Client(server), message()[5:]
    for body, metadata, status in [
        (message(2 * MIB - 4), {}, Status.OK),
        (message(2 * MIB - 3), {}, Status.RESOURCE_EXHAUSTED),
        (compressed(gzip.compress(plain)), {"encoding": "gzip"}, Status.OK),
        (compressed(zlib.compress(plain)), {"encoding": "deflate"}, Status.OK),
        (compressed(gzip.compress(bytes(3 * MIB))), {"encoding": "gzip"}, Status.RESOURCE_EXHAUSTED),
        (compressed(gzip.compress(plain)[:-1]), {"encoding": "gzip"}, Status.INTERNAL),
        (compressed(plain), {"encoding": "snappy"}, Status.UNIMPLEMENTED),
        (compressed(plain), {}, Status.INTERNAL),
        (message()[:-1], {}, Status.INTERNAL),
        (wire.encode(b"\xff"), {}, Status.INTERNAL),
        (message() * 2, {}, Status.OK if path == "/chat" else Status.INTERNAL),
        (b"", {}, Status.OK if path == "/chat" else Status.INTERNAL),
        (message(), {"timeout": "-1S"}, Status.INTERNAL),
        (message(), {"timeout": "0n"}, Status.DEADLINE_EXCEEDED),
        (message(), {"timeout": "99999999H"}, Status.OK),
    ]:
        stream = client.start(path, body, **metadata)
        await client.settle()
        assert (client.status(stream), server.pool.used) == (status, 0), (body[:20], metadata)


@pytest.mark.parametrize("authority", ["http://127.0.0.1:2379", "#initially=[" + "host:2379;" * 30 + "]"], ids=len)
async def test_an_invalid_authority_is_tolerated(server, authority):
    client, rng = Client(server), random.Random(1)
    # The changing field evicts the authority from the header table, so it is sent again.
    streams = [client.start("/echo", authority=authority, other=f"{n:0200}") for n in range(100)]
    data = client.h2.data_to_send()
    while data:
        size = rng.randrange(1, 400)
        await client.push(data[:size])
        data = data[size:]
    await client.settle()
    assert all(client.bodies[one] == message() for one in streams)


async def test_error_texts(server):
    client = Client(server)
    failed, unknown = client.start("/fail"), client.start("/other")
    oversize = client.start("/echo", b"\0\xff\xff\xff\xff", end=False)
    await client.settle()
    assert client.headers[failed][b"grpc-message"] == b"%C3%A9%0D%0A100%25"
    assert client.status(unknown) == Status.UNIMPLEMENTED
    assert client.headers[oversize][b"grpc-message"].endswith(b"larger than max (4294967295 vs. 2097152)")
    assert client.ended[oversize] == 0


async def test_deadlines_and_resets_cancel_handlers(server):
    client = Client(server)
    long, later, first = (client.start("/wait", timeout=one) for one in ("1H", "60m", "1m"))
    await client.until(lambda: {first, later} <= client.ended.keys())
    assert client.status(first) == client.status(later) == Status.DEADLINE_EXCEEDED
    assert [one.cancelled() for one in server.waiting] == [False, True, True]
    client.h2.reset_stream(long)
    await client.settle()
    assert server.waiting[0].cancelled()


async def test_a_handler_that_does_not_receive_blocks_only_its_stream(server):
    client = Client(server)
    client.start("/deaf", message(KIB) * 1_000)
    other = client.start("/chat", message(KIB) * 1_000)
    await client.until(lambda: other in client.ended)
    assert client.bodies[other] == message(KIB) * 1_000
    assert server.pool.used < 100 * KIB


async def test_a_slow_reader_holds_back_the_handler(server):
    client = Client(server)
    stream = client.start("/flood")
    await client.push()
    assert 0 < server.pool.used < 2 * http2.SEND_QUEUE_BYTES
    await client.settle()
    assert len(client.bodies[stream]) == 200 * len(message(10_000))


async def test_large_requests_wait_for_each_other(server, monkeypatch):
    monkeypatch.setattr(http2, "UPLOADS_MAX", 2)
    monkeypatch.setattr(http2, "CONNECTION_BYTES_MAX", 4 * MIB)
    client = Client(server)
    streams = [client.start("/echo", message(500 * KIB)) for _ in range(12)]
    await client.settle()
    assert {client.status(one) for one in streams} == {Status.OK}


async def test_unread_responses_are_bounded_per_connection_and_node(server, monkeypatch):
    monkeypatch.setattr(http2, "CONNECTION_BYTES_MAX", 4 * MIB)
    server.pool.total = 10 * MIB
    modest = Client(server)
    for _ in range(6):
        client = Client(server)
        for _ in range(10):
            client.start("/large")
        await client.push()
        assert 3 * MIB < max(one.charged.amount for one in server.http2.connections) <= 5 * MIB
        assert server.pool.used <= 10 * MIB
    assert server.metrics.etcd_connections_dropped
    stream = modest.start("/large")
    await modest.settle()
    assert modest.status(stream) == Status.OK


async def test_streams_that_get_no_response_are_charged_to_the_node(server):
    client = Client(server)
    await client.settle()
    for _ in range(50):
        client.start("/wait")
    await client.push()
    assert not client.output
    assert server.pool.used == 50 * http2.STREAM_BYTES


async def test_a_failure_while_flushing_ends_only_its_connection(server, monkeypatch, caplog):
    broken, other = Client(server), Client(server)
    monkeypatch.setattr(broken.protocol, "end_flush", lambda: 1 / 0)
    stream = other.start("/echo")
    await other.settle()
    assert (broken.closed, other.status(stream), other.protocol.exchanges) == (True, Status.OK, {})
    assert "ZeroDivisionError" in caplog.text
    caplog.get_records("call").clear()


async def test_a_stream_flood_is_spread_over_iterations_and_refused(server):
    client = Client(server)
    streams = [client.start("/wait") for _ in range(http2.STREAMS_MAX + 10)]
    client.protocol.data_received(client.h2.data_to_send())
    assert client.paused and len(client.protocol.exchanges) < http2.STREAMS_MAX
    await client.settle()
    assert len(server.waiting) == http2.STREAMS_MAX
    assert client.ended[streams[-1]] == ngh2.ErrorCode.REFUSED_STREAM


async def test_one_large_response_each_costs_only_slow_readers_their_connections(server, monkeypatch):
    monkeypatch.setattr(http2, "SLOW_READ_SECONDS", 60)
    server.pool.total = 8 * MIB
    clients = [Client(server) for _ in range(16)]
    for client in clients:
        client.start("/large")
        client.protocol.data_received(client.h2.data_to_send())
    for _ in range(20):
        await asyncio.sleep(0)
    assert 4 * MIB < server.pool.used <= server.pool.total
    assert server.metrics.etcd_connections_dropped == 0
    monkeypatch.setattr(http2, "SLOW_READ_SECONDS", 0)
    stream = (prompt := Client(server)).start("/echo", message(500 * KIB))
    await prompt.settle()
    assert prompt.status(stream) == Status.OK


async def test_waiting_streams_leave_room_for_other_connections_and_their_responses(server):
    greedy, other = Client(server), Client(server)
    streams = greedy.protocol._server.streams
    streams.total = 4 * http2.MANY_STREAMS * http2.STREAM_BYTES
    for _ in range(3 * http2.MANY_STREAMS):
        greedy.start("/wait")
    await greedy.settle()
    assert len(server.waiting) == 2 * http2.MANY_STREAMS
    other.start("/wait")
    await other.settle()
    assert len(server.waiting) == 2 * http2.MANY_STREAMS + 1
    for client in (greedy, other):
        await client.push(b"\xff\xff\xff\0\0\0\0\0\1")  # a frame that ends the connection
    assert streams.used == 0


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\xff\xff\xff\0\0\0\0\0\1", id="oversize"),
        pytest.param(frame(0, 0, b"x"), id="data-without-stream"),
        pytest.param(frame(1, 3, b"") + frame(9, 3, b"") * 100, id="continuations"),
        pytest.param(frame(3, 1, bytes(4)) * 200_000, id="resets"),
        pytest.param(frame(4, 0, b"") * 5_000, id="settings"),
    ],
)
async def test_bad_frames_close_the_connection(server, data):
    client = Client(server)
    client.start("/wait")
    await client.settle()
    await client.push(data)
    assert client.closed and server.waiting[0].cancelled()


async def test_stalled_and_idle_clients_are_dropped(server, monkeypatch):
    for name in ("CHECK_SECONDS", "STALL_SECONDS", "IDLE_SECONDS", "HEADER_SECONDS_MAX"):
        monkeypatch.setattr(http2, name, 0.001)
    idle, partial, unread, full, watching = clients = [Client(server) for _ in range(5)]
    partial.start("/echo", message()[:-1], end=False)
    partial.start("/chat", message()[:-1], end=False)
    unread.start("/large")
    for client in (full, watching):
        client.start("/chat", end=False)
    for client in clients:
        client.protocol.data_received(client.h2.data_to_send())
    full.protocol.pause_writing()
    await watching.until(lambda: all(one.closed for one in (idle, partial, unread, full)))
    assert not watching.closed and not watching.ended


async def test_shutdown_ends_streams_and_finishes_unary_calls(server):
    client = Client(server)
    unary, streaming = client.start("/wait"), client.start("/chat", end=False)
    await client.settle()
    client.protocol.shut_down()
    await client.settle()
    assert ngh2.GoAwayReceived in client.events and client.status(streaming) == Status.UNAVAILABLE
    server.waiting[0].set_result(pb.PutRequest())
    await client.settle()
    assert client.status(unary) == Status.OK and client.closed


async def test_fuzzed_connections_leave_nothing_behind(server):
    rng = random.Random(1)
    for _ in range(400):
        client = Client(server)
        for path in rng.choices(["/echo", "/chat", "/wait", "/deaf", "/fail"], k=4):
            body = rng.choice([message(20), message() * 3, compressed(gzip.compress(b"")), rng.randbytes(7)])
            client.start(
                path,
                body,
                end=rng.random() < 0.7,
                encoding="gzip",
                timeout="5S",
                authority=rng.choice(["h", "http://h"]),
            )
        data = bytearray(client.h2.data_to_send())
        for _ in range(rng.randrange(3)):
            data += frame(rng.randrange(10), rng.randrange(8), rng.randbytes(rng.choice([0, 4, 4, 5, 6, 8])))
        for _ in range(rng.randrange(3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        cut = rng.randrange(len(data))
        await client.push(bytes(data[:cut]))
        await client.push(bytes(data[cut:]))
        client.close()
        await client.push(b"")
        assert (client.protocol.held, server.pool.used, server.grpc.running) == (0, 0, set())
    assert {"OK", "INTERNAL", "CANCELLED"} <= {code for _, code in server.metrics.etcd_requests}

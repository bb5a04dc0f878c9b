"""Large headers, deep nesting, idle connections and half-closes, over real sockets."""

import asyncio
import contextlib
import json
import socket

import ngh2
import pytest

from kvstore.base.limits import KIB, MIB
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import field_tag, varint
from kvstore.server.api.etcd.request_limits import DEFAULT_LIMITS
from kvstore.server.api.etcd.rpc import Status
from kvstore.server.api.etcd.transport import http2
from kvstore.server.api.etcd.transport.authority import PREFACE
from kvstore.server.api.etcd.transport.grpc_wire import decode, encode
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import PATHS, GatewayClient, Refused, _refusals
from tests.server.api.etcd.raw_grpc import Client, frame, message, server  # noqa: F401

GOAWAY = 7


def connect(address):
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), 60)


def exchange(address, data, *, half_close=False):
    """Everything that the server sends before it closes. A reset raises ConnectionError."""
    with connect(address) as link, link.makefile("rb") as replies:
        link.sendall(data)
        if half_close:
            link.shutdown(socket.SHUT_WR)
        return replies.read()


def post(route, body):
    return b"POST /v3/%b HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (route, len(body), body)


def frames(data):
    while data:
        end = 9 + int.from_bytes(data[:3])
        assert end <= len(data)
        yield data[3], data[9:end]
        data = data[end:]


@pytest.fixture
def address(etcd_cluster):
    return etcd_cluster.etcd_address("n1")


@pytest.mark.parametrize("fields", [[(b"x", b"y" * 17 * KIB)], [(b"x%d" % n, b"y") for n in range(2_000)]], ids=len)
@pytest.mark.parametrize("kind", [b"application/grpc", b"application/json"])
async def test_oversize_headers_fail_only_their_stream(server, fields, kind):  # noqa: F811
    client = Client(server)
    head = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"h"), (b":path", b"/echo")]
    earlier = client.start("/chat", end=False)
    large = client.h2.send_request([*head, (b"content-type", kind), *fields])
    later = client.start("/echo")
    await client.settle()
    if kind == b"application/grpc":
        assert client.status(large) == Status.RESOURCE_EXHAUSTED
    else:
        assert client.headers[large][b":status"] == b"431"
    assert client.status(later) == Status.OK and earlier not in client.ended


async def test_goaway_follows_whole_frames_of_a_long_response(server):  # noqa: F811
    client = Client(server)
    client.h2.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: 4 * MIB})
    client.h2.set_local_window_size(4 * MIB)
    client.start("/large")
    client.protocol.data_received(client.h2.data_to_send())
    while sum(map(len, client.output)) < 100 * KIB:  # noqa: ASYNC110
        await asyncio.sleep(0)
    client.protocol.disconnect("a reason")
    kind, payload = list(frames(b"".join(client.output)))[-1]
    assert (kind, payload[:4], payload[8:]) == (GOAWAY, b"\0\0\0\1", b"a reason")


@pytest.mark.parametrize("ending", ["headers", "garbage"])
def test_a_client_that_keeps_sending_reads_goaway(address, ending):
    field = b"\0\1x\x7e" + b"y" * 126
    endless = frame(1, 1, b"\x83\x86\x84\x01\x01h") + frame(9, 1, field * 120) * 500
    data = endless if ending == "headers" else frame(0, 0, b"x") + bytes(8 * MIB)
    kinds = [kind for kind, _ in frames(exchange(address, PREFACE + frame(4, 0, b"") + data))]
    assert (kinds[0], kinds[-1]) == (4, GOAWAY)


def test_a_client_that_keeps_sending_http1_headers_reads_the_refusal(address):
    response = exchange(address, b"GET /version HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 8 * MIB + b"\r\n\r\n")
    assert response.split()[1] == b"400"


async def test_only_a_connection_without_a_preface_is_closed_early(server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(http2, "CHECK_SECONDS", 0.001)
    monkeypatch.setattr(http2, "HEADER_SECONDS_MAX", 0)
    unused = Client(server)
    await unused.settle()
    silent = Client(server)
    silent.protocol.data_received(PREFACE)
    await unused.until(lambda: silent.closed)
    stream = unused.start("/echo")
    await unused.settle()
    assert unused.bodies[stream] == message()


def test_complete_requests_are_answered_after_a_half_close(address):
    put = post(b"kv/put", b'{"key": "aGFsZg=="}')
    requests = put + post(b"lease/keepalive", b'{"ID": 987654}') + put + put[:-3]
    assert exchange(address, requests, half_close=True).count(b"HTTP/1.1 200") == 3


def test_the_main_port_answers_after_a_half_close(etcd_cluster):
    port = etcd_cluster.endpoints[0].removeprefix("http://")
    for headers in (b"", b"Connection: close\r\n"):  # with and without the fast path
        request = b"PUT /v1/kv/default/half HTTP/1.1\r\nHost: localhost\r\n%bContent-Length: 1\r\n\r\n1" % headers
        assert exchange(port, request, half_close=True).startswith(b"HTTP/1.1 200")


def test_a_waiter_that_closes_leaves_the_queue_of_a_lock(address, etcd):
    def queued():
        return etcd.call("Range", key=b"half-lock/", range_end=b"half-lock0").count

    held = etcd.call("Lock", name=b"half-lock")
    with connect(address) as link:
        link.sendall(post(b"lock/lock", b'{"name": "aGFsZi1sb2Nr"}'))
        eventually(lambda: queued() == 2)
    eventually(lambda: queued() == 1)
    etcd.call("Unlock", key=held.key)


def wrap(kind, field, data):
    return field_tag(kind, field) + varint(len(data)) + data


def nested(depth, **innermost):
    data = pb.TxnRequest(**innermost).SerializeToString()
    for _ in range(depth):
        data = wrap(pb.TxnRequest, "success", wrap(pb.RequestOp, "request_txn", data))
    return data


def test_a_deep_request_is_parsed_like_a_shallow_one():
    compare = pb.TxnRequest(compare=[{"key": b"k", "version": 3}]).SerializeToString()
    unknown = b"\x7b\x12\x01\xff\x7c\x7d1234"  # a group with a field like `success`, and a fixed number
    known = compare + nested(60, failure=[{"request_put": {"key": b"k", "value": b"v"}}])
    steps = decode(pb.TxnRequest, encode(unknown + known), b"identity", DEFAULT_LIMITS.message_bytes)
    with pytest.raises(StopIteration) as finished:
        while True:
            next(steps)
    assert finished.value.value[0].SerializeToString() == known + unknown


@pytest.mark.parametrize("depth", [50, 127, 128, 129, 1_000])
def test_nesting_over_grpc(etcd, prefix, depth):
    send = etcd.channel.unary_unary(PATHS["Txn"])
    with pytest.raises(Refused) if depth > 128 else contextlib.nullcontext() as caught, _refusals():
        send(nested(depth))
    assert caught is None or caught.value.args == errors.TOO_MANY_OPERATIONS
    if depth < 128:
        send(nested(depth, success=[{"request_put": {"key": prefix, "value": b"deep value"}}]))
        assert b"deep value" in send(nested(depth, success=[{"request_range": {"key": prefix, "range_end": b"\0"}}]))


def test_nesting_over_the_gateway(address):
    def send(depth, innermost=b"{}"):
        body = b'{"success":[{"request_txn":' * depth + innermost + b"}]}" * depth
        with GatewayClient(address) as client:
            client._connection.request("POST", "/v3/kv/txn", body)
            return client._connection.getresponse().read()

    assert send(128).count(b'"succeeded":true') == 129
    assert json.loads(send(129))["message"] == errors.TOO_MANY_OPERATIONS.message
    send(127, b'{"success":[{"request_put":{"key":"ZGVlcA==","value":"dmFsdWU="}}]}')
    assert b"dmFsdWU=" in send(127, b'{"success":[{"request_range":{"key":"ZGVlcA==","range_end":"AA=="}}]}')

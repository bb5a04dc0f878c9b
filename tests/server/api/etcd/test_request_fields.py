"""Requests that are small on the wire but large once parsed are refused before they are parsed."""

import asyncio
import gzip
import random
import zlib

import pytest
from google.protobuf.message import DecodeError

from kvstore.base.limits import ETCD_TXN_OPERATIONS_MAX, KIB, MIB
from kvstore.server.api.etcd import errors, kv_requests
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.request_fields import (
    FIELDS_MAX,
    FIELDS_PER_STEP,
    MESSAGES_MAX,
    TXN_STEPS_MAX,
    count_fields,
)
from kvstore.server.api.etcd.request_limits import DEFAULT_LIMITS, RequestLimits
from kvstore.server.api.etcd.rpc import RpcError, Status
from kvstore.server.api.etcd.transport import gateway_json, http2
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.resources.long_work import finish
from tests.server.api.etcd.random_messages import KINDS, decode, random_message
from tests.server.api.etcd.raw_grpc import Client, compressed, message, server  # noqa: F401

BYTES_MAX = DEFAULT_LIMITS.message_bytes


def nested(tag, data):
    return bytes([tag, len(data) & 0x7F | 0x80, len(data) >> 7 & 0x7F | 0x80, len(data) >> 14]) + data


def fields_of(message):
    total = 0
    for field, value in message.ListFields():
        for one in value if field.default_value == [] else [value]:
            total += 1 + (fields_of(one) if field.message_type else 0)
    return total


def test_the_count_accepts_what_protobuf_accepts_and_misses_no_field():
    rng, accepted = random.Random(1), 0
    unknown = [b"", b"\xfb\x07\x0a\x01\xff\xfc\x07", b"\xf9\x07" + bytes(8), b"\xfd\x07" + bytes(4)]
    for kind in KINDS * 40:
        data = bytearray(rng.choice(unknown) + random_message(rng, kind).SerializeToString())
        for _ in range(rng.randrange(3) if data else 0):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            counted = finish(count_fields(kind, bytes(data)))
        except DecodeError:
            counted = -1
        try:
            parsed = kind.FromString(bytes(data))
        except DecodeError:
            continue
        assert counted >= fields_of(parsed), (kind, data)
        accepted += 1
    assert accepted > 1_000


@pytest.mark.parametrize(
    ("kind", "data", "error"),
    [
        (pb.TxnRequest, b"\x0a\0" * 1_000_000, errors.TOO_MANY_OPERATIONS),
        (pb.TxnRequest, nested(0x12, nested(0x22, b"\x1a\0" * 1_000_000)), errors.TOO_MANY_OPERATIONS),
        (pb.TxnRequest, nested(0x12, b"\x0a\0\x12\0" * 500_000), errors.TOO_MANY_OPERATIONS),
        (pb.WatchRequest, b"\x0a\0\x12\0" * 500_000, errors.TOO_MANY_OPERATIONS),
        (pb.WatchRequest, nested(0x0A, nested(0x2A, bytes(2_000_000))), errors.TOO_LARGE),
        (pb.PutRequest, b"\x0a\0\x78\0" * 500_000, errors.TOO_LARGE),
    ],
    ids=["comparisons", "nested", "oneof", "watch", "filters", "unknown"],
)
def test_a_request_with_too_many_fields_is_refused_in_small_steps(kind, data, error):
    for frame in (wire.encode(data), compressed(gzip.compress(data))):
        steps = 0
        with pytest.raises(RpcError, match=error.message):
            for _ in wire.decode(kind, frame, b"gzip", BYTES_MAX):
                steps += 1
        assert steps <= len(data) // wire.STEP_BYTES + 2 + FIELDS_MAX // FIELDS_PER_STEP
    assert wire.decode_cheap(kind, frame, b"gzip", BYTES_MAX) is None


def test_the_largest_transaction_passes_both_decoders():
    read = {field.name: b"k" if field.type == field.TYPE_BYTES else 1 for field in pb.RangeRequest.DESCRIPTOR.fields}
    request = pb.TxnRequest(success=[{"request_txn": {"success": [{"request_range": read}] * 63}}] * 48)
    assert len(finish(kv_requests.to_txn(request, RequestLimits(ETCD_TXN_OPERATIONS_MAX))).then) * 64 == TXN_STEPS_MAX
    assert finish(wire.decode(pb.TxnRequest, wire.encode(request), b"", BYTES_MAX))[0] == request
    assert decode(pb.TxnRequest, b"".join(gateway_json.encode(request))) == request
    with pytest.raises(RpcError, match="too many operations"):
        decode(pb.TxnRequest, b'{"compare":[%b{}]}' % (b"{}," * MESSAGES_MAX))


def test_decompression_in_steps_agrees_with_zlib():
    rng = random.Random(2)
    for size in (0, 1, wire.STEP_BYTES - 4, wire.STEP_BYTES - 3, 5 * wire.STEP_BYTES):
        for request in (pb.PutRequest(value=bytes(size)), pb.PutRequest(value=rng.randbytes(size))):
            data = zlib.compress(request.SerializeToString())
            assert finish(wire.decode(pb.PutRequest, compressed(data), b"deflate", BYTES_MAX))[0] == request
            for damaged in (data[:-1], data + b"\0", data + bytes(wire.STEP_BYTES), data[: len(data) // 2]):
                with pytest.raises(RpcError, match="cannot decompress"):
                    finish(wire.decode(pb.PutRequest, compressed(damaged), b"deflate", BYTES_MAX))


@pytest.mark.parametrize("path", ["/echo", "/chat"])
async def test_a_connection_expands_one_request_at_a_time_and_small_ones_pass(server, path):  # noqa: F811
    client, body = Client(server), compressed(gzip.compress(b"\x0a\0" * 1_000_000))
    streams = [client.start(path, body, encoding="gzip") for _ in range(4)]
    client.start("/wait")
    client.protocol.data_received(client.h2.data_to_send())
    assert len(server.waiting) == 1
    assert not server.metrics.etcd_requests
    while sum(server.metrics.etcd_requests.values()) < len(streams):
        assert client.protocol.held < 3 * MIB
        await asyncio.sleep(0)
    await client.settle()
    assert {client.status(one) for one in streams} == {Status.INVALID_ARGUMENT}


async def test_decoded_requests_are_charged_to_their_connection(server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(http2, "CONNECTION_BYTES_MAX", 2 * MIB)
    client = Client(server)
    for _ in range(10):
        client.start("/wait", compressed(gzip.compress(message(600 * KIB)[5:])), encoding="gzip")
    await client.until(lambda: len(server.waiting) + len(client.ended) == 10)
    assert (len(server.waiting), len(server.shed)) == (3, 7)

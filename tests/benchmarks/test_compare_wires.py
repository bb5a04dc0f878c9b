"""Goal: our own generator says to each store what its protocol asks for, and counts only what the store has done.

Method: bytes, fed whole and one at a time; a stand-in for a server on a real loopback connection for the closed loop.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Iterator

import pytest

from benchmarks.compare.etcd_wire import (
    ACK,
    DATA,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    SETTINGS,
    EtcdWire,
    frame,
    put_request,
    range_request,
    txn_request,
    varint,
)
from benchmarks.compare.loads import bulk_operations
from benchmarks.compare.redis_wire import RedisWire, command
from benchmarks.compare.wire import BULK, Fleet, Wire, WireError, connections_for
from benchmarks.compare.workloads import WORKLOADS, Spec, key_of, scattered
from benchmarks.compare.zookeeper_wire import ZooKeeperWire, buffer
from kvstore.cli.benchmark.workloads import Kind, Operation

VALUE = b"v" * 100


def feed(wire: Wire, data: bytes, *, step: int) -> tuple[list[int], bytes]:
    done: list[int] = []
    back = b"".join(wire.feed(data[at : at + step], done) for at in range(0, len(data), step))
    return done, back


# -- etcd


def answer(stream: int, message: bytes) -> bytes:
    """As etcd's gRPC server: headers, the message, trailers."""
    data = frame(DATA, 0, stream, b"\0" + len(message).to_bytes(4, "big") + message)
    return frame(HEADERS, 4, stream, b"\x88") + data + frame(HEADERS, 4 | END_STREAM, stream, b"\xbf")


def ready_etcd() -> EtcdWire:
    wire = EtcdWire(bulk_total=1_000)
    assert wire.opening().startswith(PREFACE)
    for stream in (1, 3, 5):
        assert not wire.ready
        wire.feed(answer(stream, b"header"), [])
    assert wire.ready
    return wire


@pytest.mark.parametrize("step", [1, 7, 10_000])
def test_etcd_answers_end_their_calls(step: int) -> None:
    wire = ready_etcd()
    for ticket in (4, 5, 6):
        wire.request(ticket, Kind.READ, key_of(ticket), 0)
    data = answer(9, VALUE + b"header") + frame(PING, 0, 0, b"12345678") + answer(7, VALUE) + frame(SETTINGS, 0, 0, b"")
    done, back = feed(wire, data, step=step)
    assert done == [5, 4]
    assert not wire.refused
    assert back == frame(PING, ACK, 0, b"12345678") + frame(SETTINGS, ACK, 0, b"")


def test_etcd_errors_and_missing_values_are_refusals() -> None:
    wire = ready_etcd()
    wire.request(1, Kind.UPDATE, key_of(1), 0)
    wire.request(2, Kind.READ, key_of(2), 0)
    wire.request(3, Kind.SCAN, key_of(3), 100)
    trailers_only = frame(HEADERS, 4 | END_STREAM, 7, b"\x88")
    done: list[int] = []
    wire.feed(trailers_only + answer(9, b"header only") + answer(11, VALUE * 99), done)
    assert done == [1, 2, 3]
    assert wire.refused == {1, 2, 3}


def test_etcd_that_goes_away_ends_the_load() -> None:
    with pytest.raises(WireError):
        ready_etcd().feed(frame(GOAWAY, 0, 0, bytes(8)), [])


def test_protobuf() -> None:
    """The bytes that protoc's Python writes for the same messages."""
    assert put_request(b"k", b"vv") == b"\n\x01k\x12\x02vv"
    assert range_request(b"k") == b"\n\x01k"
    assert range_request(b"a", b"b", 300) == b"\n\x01a\x12\x01b\x18\xac\x02"
    assert txn_request([put_request(b"k", b"v")]) == b"\x12\x08\x12\x06\n\x01k\x12\x01v"
    assert [varint(number) for number in (0, 127, 128, 16_384)] == [b"\0", b"\x7f", b"\x80\x01", b"\x80\x80\x01"]


# -- ZooKeeper


def ready_zookeeper() -> ZooKeeperWire:
    wire = ZooKeeperWire(bulk_total=1_000, existing=500)
    assert len(wire.opening()) == 4 + 45
    created = wire.feed(buffer(struct.pack(">iiq", 0, 30_000, 77) + buffer(bytes(16)) + b"\0"), [])
    assert b"/bench" in created
    wire.feed(reply(-110), [])  # the folder is there already
    assert wire.ready
    return wire


def reply(error: int, body: bytes = b"") -> bytes:
    return buffer(struct.pack(">iqi", 1, 99, error) + body)


@pytest.mark.parametrize("step", [1, 13, 10_000])
def test_zookeeper_answers_come_in_order_and_a_sync_is_nobodys(step: int) -> None:
    wire = ready_zookeeper()
    wire.request(3, Kind.UPDATE, key_of(3), 0)
    wire.request(4, Kind.READ, key_of(4), 0)
    wire.request(5, Kind.READ, key_of(5), 0)
    data = reply(0, bytes(80)) + reply(0) + reply(0, buffer(VALUE) + bytes(80)) + reply(0) + reply(-101)
    done, back = feed(wire, data, step=step)
    assert done == [3, 4, 5]
    assert wire.refused == {5}
    assert not back


def test_zookeeper_without_a_session_ends_the_load() -> None:
    wire = ZooKeeperWire()
    wire.opening()
    with pytest.raises(WireError):
        wire.feed(buffer(struct.pack(">iiq", 0, 0, 0) + buffer(bytes(16)) + b"\0"), [])


# -- Redis


@pytest.mark.parametrize("step", [1, 9, 10_000])
def test_redis_answers(step: int) -> None:
    wire = RedisWire()
    assert wire.opening() == command(b"PING")
    wire.feed(b"+PONG\r\n", [])
    assert wire.ready
    for ticket, kind in enumerate((Kind.UPDATE, Kind.READ, Kind.READ, Kind.UPDATE, Kind.READ)):
        wire.request(ticket, kind, key_of(ticket), 0)
    data = b"+OK\r\n$100\r\n" + b"\r\n" * 50 + b"\r\n$-1\r\n-MISCONF no disk\r\n$3\r\nabc\r\n"
    done, _ = feed(wire, data, step=step)
    assert done == [0, 1, 2, 3, 4]
    assert wire.refused == {2, 3}


# -- the closed loop


class EchoRedis(asyncio.Protocol):
    """Answers each command once; every third value is missing."""

    def __init__(self) -> None:
        self._reads = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        out = []
        for word in data.split(b"\r\n"):
            if word == b"GET":
                self._reads += 1
                out.append(b"$-1\r\n" if self._reads % 3 == 0 else b"$100\r\n%s\r\n" % VALUE)
            elif word in (b"SET", b"PING"):
                out.append(b"+OK\r\n")
        self._transport.write(b"".join(out))


async def test_callers_ask_again_until_the_operations_end() -> None:
    """30 reads by 8 callers, a third refused; then 10 read-modify-writes, of which those that read nothing are."""
    server = await asyncio.get_running_loop().create_server(EchoRedis, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    operations: Iterator[Operation] = itertools.chain(
        ((Kind.READ, key_of(number), 0) for number in range(30)),
        ((Kind.READ_MODIFY_WRITE, key_of(number), 0) for number in range(9)),
    )
    fleet = Fleet(operations)
    try:
        await fleet.open([("127.0.0.1", port)], RedisWire, callers=8)
        fleet.begin()
        async with asyncio.timeout(5):
            await fleet.drained.wait()
        tally = fleet.begin_interval()
    finally:
        fleet.close()
        server.close()
    assert tally.latencies[Kind.READ].count == 20
    assert tally.latencies[Kind.READ_MODIFY_WRITE].count == 6
    assert tally.errors == {"REFUSED": 13}


def test_connections_share_the_callers_evenly() -> None:
    assert [connections_for(callers) for callers in (1, 16, 64, 256, 1_000)] == [1, 1, 2, 8, 20]


# -- workloads


@pytest.mark.parametrize("workload", WORKLOADS)
def test_operations_name_keys_that_exist(workload: str) -> None:
    """Reads lag behind inserts by the callers, scans end where the keys do, and a seed repeats itself."""
    spec = Spec(workload=workload, callers=4, keys=1_000, seconds=1, warmup=0, turn=3)
    operations = list(itertools.islice(spec.operations(), 5_000))
    assert operations == list(itertools.islice(spec.operations(), 5_000))
    there = {key_of(number) for number in range(1_000)}
    for kind, key, number in operations:
        assert len(key) == 16
        if kind is Kind.INSERT:
            assert key not in there
            there.add(key)
        else:
            assert key in there
        if kind is Kind.SCAN:
            assert int(key[4:]) + number <= 1_000
            assert number == 100 or workload != "scan"


def test_turns_insert_different_keys() -> None:
    specs = [Spec(workload="ycsb-d", callers=1, keys=1_000, seconds=1, warmup=0, turn=turn) for turn in (1, 2)]
    inserted = [
        {key for kind, key, _ in itertools.islice(spec.operations(), 3_000) if kind is Kind.INSERT} for spec in specs
    ]
    assert inserted[0].isdisjoint(inserted[1])


def test_a_bulk_load_writes_each_key_once() -> None:
    chunks = list(bulk_operations(1_000, 128))
    assert {kind for kind, _, _ in chunks} == {BULK}
    keys = [key for _, first, count in chunks for key in scattered(1_000, int(first), count)]
    assert sorted(keys) == [key_of(number) for number in range(1_000)]
    assert keys != sorted(keys)

"""An open-loop generator of writes: requests arrive on schedule, whether or not earlier ones were answered.

It speaks the stream protocol and HTTP itself, because the client would back off.
"""

import asyncio
import base64
import os
import random
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

import msgspec

from benchmarks.load import VALUE, key_of
from benchmarks.processes import memory_mib
from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.base.shards import Route
from kvstore.cli.benchmark.histogram import Histogram
from kvstore.testing.process_cluster import ProcessCluster
from kvstore.wire.stream import GetRoutes, Hello, Mutate, Refused, Results, Routes, Welcome, decode_replies, encode

KEYS = 100_000
UNTOUCHED = {"split_load": 1_000_000_000, "split_bytes": 4096 << 20}  # settings that prevent splits
TICK_SECONDS = 0.002
IN_FLIGHT_MAX = 32  # unanswered frames on a stream, as in the client
UNSENT_BYTES = 256 * 1024  # in a connection's write buffer, beyond which arrivals are dropped
LAST_SECONDS = 1.0  # for the requests in flight at the end of an interval
TIMEOUT_MS = 5_000


class Frame(NamedTuple):
    """Encoded operations for the first shard."""

    operations: msgspec.Raw

    @classmethod
    def of(cls, operations: Sequence[ops.Mutation]) -> Frame:
        return cls(msgspec.Raw(ops.encode(operations)))


@dataclass(slots=True)
class Tally:
    """The outcomes of one interval."""

    accepted: Histogram = field(default_factory=Histogram)
    refused: Histogram = field(default_factory=Histogram)
    hints: int = 0  # rejections with a retry delay
    other: Counter[str] = field(default_factory=Counter)
    unsent: int = 0

    def count(self, code: str, times: int, nanoseconds: int, *, hint: bool = False) -> None:
        if code == "OK":
            for _ in range(times):
                self.accepted.record(nanoseconds)
        elif code == Code.OVERLOADED.name:
            for _ in range(times):
                self.refused.record(nanoseconds)
            self.hints += times if hint else 0
        else:
            self.other[code] += times


class Lane(asyncio.Protocol):
    """A connection. `tally` returns the current interval's counts."""

    def __init__(self, tally: Callable[[], Tally]) -> None:
        self.tally = tally
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.transport: asyncio.WriteTransport | None = None
        self.on_answer: Callable[[], None] = lambda: None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.WriteTransport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        self.transport = None
        if not self.opened.done():
            self.opened.set_exception(error or ConnectionError("closed"))

    @property
    def busy(self) -> bool:
        """Whether it must receive a response before it can send again."""
        return False

    def offer(self, count: int, now: int) -> bool:
        """Send `count` operations that arrived at `now` (ns). Returns False if the connection is full."""
        raise NotImplementedError

    def close(self) -> None:
        if self.transport is not None:
            self.transport.abort()


class StreamLane(Lane):
    """A client stream over a minimal WebSocket (RFC 6455). Its mask is zero, so payloads are sent unchanged."""

    def __init__(self, tally: Callable[[], Tally], route: Route | None, frames: Iterator[Frame]) -> None:
        super().__init__(tally)
        self._route = route
        self._frames = frames
        self._buffer = b""
        self._id = 0
        self._in_flight: dict[int, tuple[int, int]] = {}  # count and arrival, by id
        self.routes: Routes | None = None
        self._upgraded = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        key = base64.b64encode(os.urandom(16)).decode()
        self._write(
            f"GET /v1/stream HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )

    def _write(self, data: bytes) -> None:
        if self.transport is not None:
            self.transport.write(data)

    def _send(self, frames: list[Hello | GetRoutes | Mutate]) -> None:
        payload = encode(frames)
        size = len(payload)
        if size < 126:
            head = bytes((0x82, 0x80 | size))
        elif size < 1 << 16:
            head = b"\x82\xfe" + size.to_bytes(2, "big")
        else:
            head = b"\x82\xff" + size.to_bytes(8, "big")
        self._write(head + b"\0\0\0\0" + payload)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data
        if not self._upgraded:
            head, separator, buffer = buffer.partition(b"\r\n\r\n")
            if not separator:
                self._buffer = head
                return
            assert head.startswith(b"HTTP/1.1 101"), head
            self._upgraded = True
            self._send([Hello(STREAM_PROTOCOL, "overload"), GetRoutes(0)])
        at = 0
        while len(buffer) - at >= 2:
            size, start = buffer[at + 1], at + 2
            if size == 126:
                size, start = int.from_bytes(buffer[start : start + 2], "big"), start + 2
            elif size == 127:
                size, start = int.from_bytes(buffer[start : start + 8], "big"), start + 8
            if len(buffer) < start + size:
                break
            kind, payload = buffer[at] & 0x0F, buffer[start : start + size]
            at = start + size
            if kind == 2:
                self._on_message(payload)
            elif kind == 9:
                self._write(bytes((0x8A, 0x80 | size)) + b"\0\0\0\0" + payload)
        self._buffer = buffer[at:]

    def _on_message(self, payload: bytes) -> None:
        now, tally = time.perf_counter_ns(), self.tally()
        for reply in decode_replies(payload):
            if isinstance(reply, Results | Refused):
                count, arrival = self._in_flight.pop(reply.id)
                if isinstance(reply, Refused):
                    tally.count(Code(reply.code).name, count, now - arrival, hint=reply.retry_after_ms > 0)
                elif failures := [one for one in reply.results if isinstance(one, ops.Failure)]:
                    tally.count(Code(failures[0].code).name, count, now - arrival)
                else:
                    tally.count("OK", count, now - arrival)
            elif isinstance(reply, Routes):
                self.routes = reply
                self.opened.set_result(None)
            else:
                assert isinstance(reply, Welcome), reply
        self.on_answer()

    def offer(self, count: int, now: int) -> bool:
        transport, route = self.transport, self._route
        assert route is not None
        if transport is None or len(self._in_flight) >= IN_FLIGHT_MAX:
            return False
        if transport.get_write_buffer_size() > UNSENT_BYTES:
            return False
        self._id += 1
        frame = next(self._frames)
        self._in_flight[self._id] = (count, now)
        self._send([Mutate(self._id, route.id, route.version, TIMEOUT_MS, b"", 0, 0, frame.operations)])
        return True


class RestLane(Lane):
    """One request at a time on a persistent connection."""

    def __init__(self, tally: Callable[[], Tally], requests: Iterator[bytes]) -> None:
        super().__init__(tally)
        self._requests = requests
        self._arrival = 0  # of the request in flight, or 0
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.opened.set_result(None)

    @property
    def busy(self) -> bool:
        return bool(self._arrival)

    def offer(self, count: int, now: int) -> bool:
        assert count == 1
        if self.transport is None or self._arrival:
            return False
        self._arrival = now
        self.transport.write(next(self._requests))
        return True

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data
        head, separator, body = buffer.partition(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        if not separator or length is None or len(body) < int(length[1]):
            self._buffer = buffer
            return
        self._buffer = b""
        arrival, self._arrival = self._arrival, 0
        code = "OK" if head.startswith(b"HTTP/1.1 200") else msgspec.json.decode(body)["code"]
        self.tally().count(code, 1, time.perf_counter_ns() - arrival, hint=b"Retry-After" in head)
        self.on_answer()


def puts(seed: int) -> Iterator[ops.Put]:
    rng = random.Random(seed)
    while True:
        yield ops.Put(0, key_of(rng.randrange(KEYS)), VALUE)


def frames_of_puts(count: int) -> Iterator[Frame]:
    source = puts(0)
    while True:
        yield Frame.of([next(source) for _ in range(count)])


def rest_puts(seed: int) -> Iterator[bytes]:
    rng = random.Random(seed)
    while True:
        head = f"PUT /v1/kv/default/{key_of(rng.randrange(KEYS)).decode()} HTTP/1.1\r\nHost: x\r\n"
        yield f"{head}Content-Length: {len(VALUE)}\r\n\r\n".encode() + VALUE


@dataclass(frozen=True, slots=True)
class Line:
    """The result of one interval. Rates are operations per second."""

    factor: float
    offered: float
    unsent: float  # dropped because every connection was full
    goodput: float
    refused: float
    hints: float
    other: dict[str, int]
    p99: float  # ms from arrival to acknowledgement
    rss: float  # peak anonymous memory of the largest node, in MiB


class Overload:
    """Connections of one kind to the leader of the first shard. Each of `frames` counts as `frame` arrivals."""

    def __init__(
        self, cluster: ProcessCluster, kind: str, *, lanes: int, frame: int, frames: Iterator[Frame] | None = None
    ) -> None:
        self._frames = frames or frames_of_puts(frame)
        self._cluster = cluster
        self._kind = kind
        self._frame = frame if kind == "stream" else 1
        self._count = lanes
        self._tally = Tally()
        self.lanes: list[Lane] = []

    async def open(self) -> None:
        loop = asyncio.get_running_loop()
        leader = self._cluster[await self._cluster.leader()]
        host, port = leader.address.rsplit(":", 1)
        route: Route | None = None
        if self._kind == "stream":
            probe = StreamLane(lambda: self._tally, None, self._frames)
            await loop.create_connection(lambda: probe, host, int(port))
            await probe.opened
            assert probe.routes is not None
            route = min(probe.routes.routes, key=lambda one: one.start)
            probe.close()
        for number in range(self._count):
            lane: Lane
            if self._kind == "stream":
                lane = StreamLane(lambda: self._tally, route, self._frames)
            else:
                lane = RestLane(lambda: self._tally, rest_puts(number))
            await loop.create_connection(lambda lane=lane: lane, host, int(port))  # type: ignore[misc]
            self.lanes.append(lane)
        await asyncio.gather(*(lane.opened for lane in self.lanes))

    def close(self) -> None:
        for lane in self.lanes:
            lane.close()

    async def capacity(self, seconds: float, callers: int) -> float:
        """The rate of `callers` callers in a closed loop."""
        for lane in self.lanes[: max(1, callers // self._frame)]:
            lane.on_answer = lambda lane=lane: (lane.offer(self._frame, time.perf_counter_ns()), None)[1]  # type: ignore[misc]
            lane.on_answer()
        await asyncio.sleep(1.0)
        self._tally = tally = Tally()
        await asyncio.sleep(seconds)
        self._tally = Tally()
        for lane in self.lanes:
            lane.on_answer = lambda: None
        await asyncio.sleep(LAST_SECONDS)
        return tally.accepted.count / seconds

    async def level(self, factor: float, rate: float, seconds: float) -> Line:
        """Offer `rate` operations per second. The first second is not counted."""
        pids = [node.pid for node in self._cluster.nodes.values()]
        free = deque(lane for lane in self.lanes if not lane.busy)
        for lane in self.lanes:
            lane.on_answer = (lambda lane=lane: free.append(lane)) if self._kind == "rest" else lambda: None  # type: ignore[misc]
        began, issued, rss = time.perf_counter(), 0, 0.0
        counted: tuple[float, int] | None = None
        next_reading = 0.0
        while (elapsed := time.perf_counter() - began) < seconds + 1.0:
            if counted is None and elapsed >= 1.0:
                self._tally = Tally()
                counted = (time.perf_counter(), issued)
            issued += self._arrivals(int(rate * elapsed) - issued, free)
            if elapsed > next_reading:
                next_reading = elapsed + 0.1
                rss = max(rss, *(memory_mib([pid]) for pid in pids))
            await asyncio.sleep(TICK_SECONDS)
        assert counted is not None
        tally, self._tally = self._tally, Tally()
        lasted = time.perf_counter() - counted[0]
        await asyncio.sleep(LAST_SECONDS)
        return Line(
            factor,
            (issued - counted[1]) / lasted,
            tally.unsent / lasted,
            tally.accepted.count / lasted,
            tally.refused.count / lasted,
            tally.hints / lasted,
            dict(tally.other),
            tally.accepted.percentile(99) / 1e6,
            rss,
        )

    def _arrivals(self, due: int, free: deque[Lane]) -> int:
        """Offer the due operations to free connections, in whole frames. Returns their number."""
        now, frame = time.perf_counter_ns(), self._frame
        frames = due // frame
        for number in range(frames):
            if not free:
                self._tally.unsent += (frames - number) * frame
                break
            lane = free.popleft()
            if not lane.offer(frame, now):
                self._tally.unsent += frame
                free.append(lane)
            elif self._kind == "stream":
                free.append(lane)  # a REST connection returns only with its response
        return frames * frame

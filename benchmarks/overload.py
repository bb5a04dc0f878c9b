"""Measure goodput, rejections, latency and memory when the load exceeds the cluster's capacity.

    python -m benchmarks.overload [--by stream,rest] [--factors 0.5,1,2,10] [--seconds 5] [--lanes 64] [--frame 16]

Finds the closed-loop capacity of three node processes, then offers puts at multiples of it in an open loop: requests
arrive on schedule, whether or not earlier ones were answered. Columns:

    offered   arrivals per second
    unsent    arrivals dropped because every stream or REST connection was at its in-flight limit
    goodput   acknowledged before the deadline; share: relative to the best row
    refused   rejected with OVERLOADED and Retry-After
    other     rejected with any other error
    p50, p99  ms from arrival to acknowledgement; refused p99: to the rejection
    RSS       peak anonymous memory of the largest node, in MiB
    CPU       cores used by all nodes, and by the generator

The generator is pinned to the last core and the nodes to the others, as if clients ran on another machine.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import os
import random
import re
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, cast

import msgspec
import uvloop

from benchmarks.compare.daemon import memory_of, usage_of
from benchmarks.compare.workloads import key_of
from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.limits import MIB, STREAM_PROTOCOL
from kvstore.base.shards import Route
from kvstore.cli.benchmark.histogram import Histogram
from kvstore.testing.process_cluster import ProcessCluster
from kvstore.wire.stream import GetRoutes, Hello, Mutate, Refused, Results, Routes, Welcome, decode_replies, encode

KEYS = 100_000
VALUE = b"v" * 100
UNTOUCHED = {"split_load": 1_000_000_000, "split_bytes": 4096 << 20}  # one shard, all the time
TICK_SECONDS = 0.002
UNDER_WAY_MAX = 32  # frames without an answer on a stream: more a client does not send
UNSENT_BYTES = 256 * 1024  # that wait in this process for a connection: nor does it then
LAST_SECONDS = 1.0  # for what is still under way at an end
TIMEOUT_MS = 5_000


class Frame(NamedTuple):
    """Encoded operations for the first shard, and how many keys they write."""

    kind: str
    operations: msgspec.Raw
    keys: int

    @classmethod
    def of(cls, kind: str, operations: Sequence[ops.Mutation], keys: int) -> Frame:
        return cls(kind, msgspec.Raw(ops.encode(operations)), keys)


@dataclass(slots=True)
class Tally:
    """What became of the arrivals of one interval."""

    accepted: Histogram = field(default_factory=Histogram)
    refused: Histogram = field(default_factory=Histogram)
    hints: int = 0  # refusals that say when to come again
    other: Counter[str] = field(default_factory=Counter)
    unsent: int = 0
    kinds: Counter[str] = field(default_factory=Counter)  # acknowledged frames
    keys: int = 0  # that they wrote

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
    """A connection. `tally` is the interval's."""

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
        """Whether it takes nothing more before it has answered."""
        return False

    def offer(self, count: int, now: int) -> bool:
        """So many operations that have arrived at `now`, ns; False: they can't be sent."""
        raise NotImplementedError

    def close(self) -> None:
        if self.transport is not None:
            self.transport.abort()


class StreamLane(Lane):
    """A client stream: the least of a WebSocket that it takes (RFC 6455; masked with zeros, which changes nothing)."""

    def __init__(self, tally: Callable[[], Tally], route: Route | None, frames: Iterator[Frame]) -> None:
        super().__init__(tally)
        self._route = route
        self._frames = frames
        self._buffer = b""
        self._id = 0
        self._in_flight: dict[int, tuple[Frame, int, int]] = {}  # by id, with its count and arrival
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
                frame, count, arrival = self._in_flight.pop(reply.id)
                if isinstance(reply, Refused):
                    tally.count(Code(reply.code).name, count, now - arrival, hint=reply.retry_after_ms > 0)
                elif failures := [one for one in reply.results if isinstance(one, ops.Failure)]:
                    tally.count(Code(failures[0].code).name, count, now - arrival)
                else:
                    tally.count("OK", count, now - arrival)
                    tally.kinds[frame.kind] += 1
                    tally.keys += frame.keys
            elif isinstance(reply, Routes):
                self.routes = reply
                self.opened.set_result(None)
            else:
                assert isinstance(reply, Welcome), reply
        self.on_answer()

    def offer(self, count: int, now: int) -> bool:
        transport, route = self.transport, self._route
        assert route is not None
        if transport is None or len(self._in_flight) >= UNDER_WAY_MAX:
            return False
        if transport.get_write_buffer_size() > UNSENT_BYTES:
            return False
        self._id += 1
        frame = next(self._frames)
        self._in_flight[self._id] = (frame, count, now)
        self._send([Mutate(self._id, route.id, route.version, TIMEOUT_MS, b"", 0, 0, frame.operations)])
        return True


class RestLane(Lane):
    """One request at a time on a connection that is kept."""

    def __init__(self, tally: Callable[[], Tally], requests: Iterator[bytes]) -> None:
        super().__init__(tally)
        self._requests = requests
        self._arrival = 0  # of the one under way, 0 = none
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
        yield Frame.of("puts", [next(source) for _ in range(count)], count)


def rest_puts(seed: int) -> Iterator[bytes]:
    rng = random.Random(seed)
    while True:
        head = f"PUT /v1/kv/default/{key_of(rng.randrange(KEYS)).decode()} HTTP/1.1\r\nHost: x\r\n"
        yield f"{head}Content-Length: {len(VALUE)}\r\n\r\n".encode() + VALUE


@dataclass(frozen=True, slots=True)
class Line:
    """What one interval showed. Rates are operations a second; `cpu` and `own_cpu` cores."""

    factor: float
    offered: float
    unsent: float
    goodput: float
    refused: float
    hints: float
    other: dict[str, int]
    p50: float
    p99: float
    refused_p99: float
    rss_by_quarter: list[float]
    cpu: float
    own_cpu: float
    kinds: dict[str, float]  # acknowledged frames
    keys: float

    @property
    def rss(self) -> float:
        return max(self.rss_by_quarter)

    def row(self, best: float) -> str:
        other = " ".join(f"{name}={count}" for name, count in sorted(self.other.items())) or "-"
        return (
            f"{self.factor:6.1f} {self.offered:9.0f} {self.unsent:9.0f} {self.goodput:9.0f} {self.goodput / best:6.2f} "
            f"{self.refused:9.0f} {self.p50:8.1f} {self.p99:8.1f} {self.refused_p99:8.1f} {self.rss:6.0f} "
            f"{self.cpu:6.2f} {self.own_cpu:6.2f}  {other}"
        )


HEAD = (
    f"{'factor':>6} {'offered':>9} {'unsent':>9} {'goodput':>9} {'share':>6} {'refused':>9} {'p50 ms':>8} "
    f"{'p99 ms':>8} {'ref. p99':>8} {'RSS':>6} {'CPU':>6} {'gen.':>6}  other"
)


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
            scout = StreamLane(lambda: self._tally, None, self._frames)
            await loop.create_connection(lambda: scout, host, int(port))
            await scout.opened
            assert scout.routes is not None
            route = min(scout.routes.routes, key=lambda one: one.start)
            scout.close()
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
        """What so many in a closed loop reach."""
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
        """Offer so much; the first second is not counted."""
        pids = [node.pid for node in self._cluster.nodes.values()]
        free = deque(lane for lane in self.lanes if not lane.busy)
        for lane in self.lanes:
            lane.on_answer = (lambda lane=lane: free.append(lane)) if self._kind == "rest" else lambda: None  # type: ignore[misc]
        began, issued, rss = time.perf_counter(), 0, [0.0] * 4
        counted: tuple[float, float, float, int] | None = None
        look = 0.0
        while (elapsed := time.perf_counter() - began) < seconds + 1.0:
            if counted is None and elapsed >= 1.0:
                self._tally = Tally()
                counted = (time.perf_counter(), usage_of(pids).cpu, time.process_time(), issued)
            issued += self._arrivals(int(rate * elapsed) - issued, free)
            if elapsed > look:
                look = elapsed + 0.1
                quarter = int(4 * elapsed / (seconds + 1.0))
                rss[quarter] = max(rss[quarter], *(memory_of(pid).anonymous / MIB for pid in pids))
            await asyncio.sleep(TICK_SECONDS)
        assert counted is not None
        tally, self._tally = self._tally, Tally()
        lasted = time.perf_counter() - counted[0]
        cpu, own = usage_of(pids).cpu - counted[1], time.process_time() - counted[2]
        await asyncio.sleep(LAST_SECONDS)
        return Line(
            factor,
            (issued - counted[3]) / lasted,
            tally.unsent / lasted,
            tally.accepted.count / lasted,
            tally.refused.count / lasted,
            tally.hints / lasted,
            dict(tally.other),
            milliseconds(tally.accepted, 50),
            milliseconds(tally.accepted, 99),
            milliseconds(tally.refused, 99),
            rss,
            cpu / lasted,
            own / lasted,
            {kind: count / lasted for kind, count in tally.kinds.items()},
            tally.keys / lasted,
        )

    def _arrivals(self, due: int, free: deque[Lane]) -> int:
        """Give what is due to connections that are free; how many operations that were."""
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
                free.append(lane)  # it takes more before it has answered; a connection of REST comes back with that
        return frames * frame


def milliseconds(latencies: Histogram, percent: float) -> float:
    return latencies.percentile(percent) / 1e6 if latencies.count else 0.0


async def run(arguments: argparse.Namespace) -> None:
    *others, last = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, others or [last])  # the nodes inherit it
    with tempfile.TemporaryDirectory(prefix="kvstore-overload-", dir=arguments.folder) as folder:
        async with ProcessCluster(Path(folder)) as cluster:
            os.sched_setaffinity(0, [last])
            await cluster.keep_leaders()
            await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
            for kind in arguments.by.split(","):
                lanes = arguments.lanes if kind == "stream" else arguments.connections
                overload = Overload(cluster, kind, lanes=lanes, frame=arguments.frame)
                await overload.open()
                capacity = arguments.capacity or await overload.capacity(arguments.seconds, arguments.callers)
                print(f"{kind}: {lanes} connections, {arguments.callers} callers in a closed loop: {capacity:.0f}/s")
                print(HEAD, flush=True)
                lines: list[Line] = []
                for factor in map(float, arguments.factors.split(",")):
                    lines.append(await overload.level(factor, factor * capacity, arguments.seconds))
                    print(lines[-1].row(max(line.goodput for line in lines) or 1.0), flush=True)
                overload.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--by", default="stream,rest")
    parser.add_argument("--factors", default="0.5,1,2,10", help="multiples of the capacity that are offered")
    parser.add_argument("--capacity", type=float, help="capacity in operations/s [default: measure it]")
    parser.add_argument("--callers", type=int, default=512, help="callers used to measure the capacity")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--lanes", type=int, default=64, help="streams")
    parser.add_argument("--connections", type=int, default=1_000, help="of REST")
    parser.add_argument("--frame", type=int, default=16, help="operations in a frame of a stream")
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    arguments = parser.parse_args()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run(arguments))


if __name__ == "__main__":
    main()

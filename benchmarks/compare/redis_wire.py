"""RESP to Redis: pipelined commands, answered in their order. There are no scans of plain keys in order.

Source: the Redis serialization protocol, version 2.
"""

from __future__ import annotations

from collections import deque

from benchmarks.compare.wire import BULK, WireError
from benchmarks.compare.workloads import VALUES, scattered, values
from kvstore.cli.benchmark.workloads import Kind

BULK_PUTS = 500  # of one MSET
OPENING = -1


def command(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class RedisWire:
    """See Wire. `bulk_total` is the number of keys of a bulk load."""

    def __init__(self, bulk_total: int = 0) -> None:
        self.ready = False
        self.refused: set[int] = set()
        self._bulk_total = bulk_total
        self._values = values()
        self._waiting: deque[int] = deque()
        self._rest = b""

    def opening(self) -> bytes:
        self._waiting.append(OPENING)
        return command(b"PING")

    def request(self, ticket: int, kind: int, key: bytes, number: int) -> bytes:
        self._waiting.append(ticket)
        if kind == Kind.READ:
            return b"*2\r\n$3\r\nGET\r\n$16\r\n" + key + b"\r\n"
        if kind == BULK:
            words = [b"MSET"]
            for one in scattered(self._bulk_total, int(key), number):
                words += (one, self._values[one[-1] % VALUES])
            return command(*words)
        assert kind in (Kind.UPDATE, Kind.INSERT), "Redis has no scans of plain keys"
        return b"*3\r\n$3\r\nSET\r\n$16\r\n" + key + b"\r\n$100\r\n" + self._values[key[-1] % VALUES] + b"\r\n"

    def feed(self, data: bytes, done: list[int]) -> bytes:
        buffer = self._rest + data if self._rest else data
        at, end = 0, len(buffer)
        while at < end:
            line = buffer.find(b"\r\n", at)
            if line < 0:
                break
            kind, behind = buffer[at], line + 2
            refused = kind == 0x2D  # "-": an error
            if kind == 0x24:  # "$": a value of so many bytes, or -1 for none
                size = int(buffer[at + 1 : line])
                refused = size < 0
                behind += size + 2 if size >= 0 else 0
                if behind > end:
                    break
            elif kind not in b"+-:":
                raise WireError(f"Redis answered {buffer[at:line]!r}")
            at = behind
            self._answered(self._waiting.popleft(), refused, done)
        self._rest = buffer[at:]
        return b""

    def _answered(self, ticket: int, refused: bool, done: list[int]) -> None:
        if ticket == OPENING:
            if refused:
                raise WireError("Redis refused a PING")
            self.ready = True
            return
        if refused:
            self.refused.add(ticket)
        done.append(ticket)

"""ZooKeeper's client protocol (jute): pipelined requests of one session, answered in their order.

A key is a node below /bench. A linearizable get is a sync and a getData sent together, which is what ZooKeeper's
documentation recommends: a getData alone may be answered from the past. There are no scans.

Source: zookeeper.jute and ZooDefs.java of ZooKeeper 3.8.
"""

from __future__ import annotations

import struct
from collections import deque

from benchmarks.compare.wire import BULK, WireError
from benchmarks.compare.workloads import VALUE_BYTES, VALUES, scattered, values
from kvstore.cli.benchmark.workloads import Kind

ROOT = b"/bench"
SESSION_MS = 30_000
CREATE, GET_DATA, SET_DATA, SYNC, MULTI = 1, 4, 5, 9, 14
NODE_EXISTS = -110
ANY_VERSION = -1
MULTI_PUTS = 500  # 85 KB: far below the largest packet, jute.maxbuffer, 1 MiB
ANYBODY = struct.pack(">ii", 1, 31) + struct.pack(">i", 5) + b"world" + struct.pack(">i", 6) + b"anyone"
MULTI_END = struct.pack(">i?i", -1, True, -1)
ACCOMPANIES, OPENING = -1, -2  # tickets of requests that nobody waits for


def buffer(content: bytes) -> bytes:
    return len(content).to_bytes(4, "big") + content


def path_of(key: bytes) -> bytes:
    return buffer(ROOT + b"/" + key)


def create(path: bytes, value: bytes) -> bytes:
    return path + buffer(value) + ANYBODY + b"\0\0\0\0"


def set_data(path: bytes, value: bytes) -> bytes:
    return path + buffer(value) + ANY_VERSION.to_bytes(4, "big", signed=True)


class ZooKeeperWire:
    """See Wire. Of a bulk load of `bulk_total` keys, those with numbers below `existing` are there already."""

    def __init__(self, bulk_total: int = 0, existing: int = 0) -> None:
        self.ready = False
        self.refused: set[int] = set()
        self._bulk_total = bulk_total
        self._existing = existing
        self._values = values()
        self._waiting: deque[int] = deque()  # tickets, in the order of the answers
        self._least: deque[int] = deque()  # bytes of each of these answers
        self._xid = 0
        self._rest = b""
        self._connected = False

    def opening(self) -> bytes:
        return buffer(struct.pack(">iqiq", 0, 0, SESSION_MS, 0) + buffer(bytes(16)) + b"\0")

    def request(self, ticket: int, kind: int, key: bytes, number: int) -> bytes:
        if kind == Kind.READ:
            path = path_of(key)
            return self._call(SYNC, path, ACCOMPANIES) + self._call(GET_DATA, path + b"\0", ticket, VALUE_BYTES)
        if kind == BULK:
            return self._call(MULTI, self._multi(int(key), number), ticket)
        value = self._values[key[-1] % VALUES]
        if kind == Kind.INSERT:
            return self._call(CREATE, create(path_of(key), value), ticket)
        assert kind == Kind.UPDATE, "ZooKeeper has no scans"
        return self._call(SET_DATA, set_data(path_of(key), value), ticket)

    def _multi(self, first: int, count: int) -> bytes:
        parts = []
        for key in scattered(self._bulk_total, first, count):
            value = self._values[key[-1] % VALUES]
            there = int(key[4:]) < self._existing
            head = struct.pack(">i?i", SET_DATA if there else CREATE, False, -1)
            parts.append(head + (set_data if there else create)(path_of(key), value))
        return b"".join(parts) + MULTI_END

    def _call(self, kind: int, body: bytes, ticket: int, least: int = 0) -> bytes:
        self._xid = self._xid % 0x7FFFFFFF + 1
        self._waiting.append(ticket)
        self._least.append(least)
        return (len(body) + 8).to_bytes(4, "big") + self._xid.to_bytes(4, "big") + kind.to_bytes(4, "big") + body

    def feed(self, data: bytes, done: list[int]) -> bytes:
        received = self._rest + data if self._rest else data
        at, end, back = 0, len(received), b""
        while end - at >= 4:
            size = int.from_bytes(received[at : at + 4], "big")
            if end - at < 4 + size:
                break
            if self._connected:
                self._answered(received[at + 4 : at + 4 + min(size, 16)], size, done)
            else:
                back += self._greeted(received[at + 4 : at + 4 + size])
            at += 4 + size
        self._rest = received[at:]
        return back

    def _greeted(self, answer: bytes) -> bytes:
        """The session stands: make the folder, which may be there already."""
        if int.from_bytes(answer[4:8], "big") == 0:
            raise WireError("ZooKeeper gave no session")
        self._connected = True
        return self._call(CREATE, create(buffer(ROOT), b""), OPENING)

    def _answered(self, head: bytes, size: int, done: list[int]) -> None:
        """`head`: xid, zxid and error; an answer without a ticket of this wire is a ping's, which it never sends."""
        error = int.from_bytes(head[12:16], "big", signed=True)
        ticket, least = self._waiting.popleft(), self._least.popleft()
        if ticket == OPENING:
            if error not in (0, NODE_EXISTS):
                raise WireError(f"ZooKeeper refused to create {ROOT!r}: {error}")
            self.ready = True
        elif ticket != ACCOMPANIES:
            if error or size - 16 < least:
                self.refused.add(ticket)
            done.append(ticket)

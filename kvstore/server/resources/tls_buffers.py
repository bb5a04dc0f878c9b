"""Ends the TLS connections that keep large buffers, when a node's memory gets short.

A TLS connection's buffers grow to fit its largest read and write, and only closing it frees them. An HTTP/1.1
connection can close after any response (api/http/connection.py). Streams, watches and HTTP/2 connections are meant to
last, so they end only when memory is short. Their clients reconnect and resume, as after a restart of the node.

Invariant: while memory is short, such connections keep only what their pool has, apart from the one that was busy last.
"""

import asyncio
from collections.abc import Callable

from kvstore.base.limits import KIB
from kvstore.server.resources.pool import Hold, Pool

SMALL_MESSAGE_BYTES = 16 * KIB  # the connection limit allows for the buffers of these


def kept_bytes(read_max: int, written_max: int) -> int:
    """Measured with uvloop."""
    return 3 * read_max + 3 * written_max // 2


class TlsBuffers:
    def __init__(self, pool: Pool, is_memory_short: Callable[[int], bool]) -> None:
        """`is_memory_short` gets what they keep beyond the pool. No other pool goes without for that."""
        self.used = 0
        self.pool = pool
        self._counted = Hold(pool, "")
        self._is_memory_short = is_memory_short
        self._sizes: dict[KeptBuffers, int] = {}  # the one whose last large message is oldest comes first

    def note(self, kept: KeptBuffers, size: int) -> None:
        before = self._sizes.pop(kept, 0)
        self._sizes[kept] = size
        self.used += size - before
        if size > before:
            self.shed()

    def forget(self, kept: KeptBuffers) -> None:
        self.used -= self._sizes.pop(kept, 0)
        self._counted.resize(min(self._counted.amount, self.used))

    def shed(self) -> None:
        counted = self._counted
        counted.resize(self.used if self.pool.fits(self.used - counted.amount) else self.pool.available)
        if self.used > (bytes_max := counted.amount) and self._is_memory_short(self.used - bytes_max):
            while self.used > bytes_max and len(self._sizes) > 1:
                next(iter(self._sizes)).end()


class KeptBuffers:
    """Those of one connection. `close` begins to close it, if it is still open. Call `release` once it has closed."""

    __slots__ = ("_all", "_close", "_read_max", "_written_max")

    def __init__(self, buffers: TlsBuffers, close: Callable[[], None]) -> None:
        self._all = buffers
        self._close: Callable[[], None] | None = close
        self._read_max = self._written_max = 0

    def on_read(self, size: int) -> None:
        if size > SMALL_MESSAGE_BYTES and self._close is not None:
            self._read_max = max(self._read_max, size)
            self._all.note(self, kept_bytes(self._read_max, self._written_max))

    def on_write(self, size: int) -> None:
        """`size` includes the earlier output that still waits."""
        if size > SMALL_MESSAGE_BYTES and self._close is not None:
            self._written_max = max(self._written_max, size)
            self._all.note(self, kept_bytes(self._read_max, self._written_max))

    def end(self) -> None:
        close = self._close
        self.release()
        if close is not None:
            asyncio.get_running_loop().call_soon(close)  # not in the middle of another connection's work

    def release(self) -> None:
        self._close = None  # which refers to the connection, and would form a cycle
        self._all.forget(self)

"""When does a store accept writes again? A put is begun every few milliseconds through each node that is left.

It is an open loop: a put that a dead leader has swallowed must not keep the next one from being tried.

Invariant: only an acknowledged put that was begun after the fault counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import cast

from benchmarks.compare.wire import Wire, WireError
from benchmarks.compare.workloads import key_of
from kvstore.cli.benchmark.workloads import Kind

PUT_EVERY_SECONDS = 0.01
CONNECT_SECONDS_MAX = 1.0
WAIT_SECONDS_MAX = 40.0


class _Connection(asyncio.Protocol):
    """One after the other; puts go into the last one that stands."""

    def __init__(self, wire: Wire, accepted: asyncio.Event) -> None:
        self._wire = wire
        self._accepted = accepted
        self._transport: asyncio.WriteTransport | None = None
        self._ticket = 0
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)  # uvloop's is none by name
        self._transport.write(self._wire.opening())

    def connection_lost(self, _: Exception | None) -> None:
        self.lost = True

    def data_received(self, data: bytes) -> None:
        done: list[int] = []
        try:
            back = self._wire.feed(data, done)
        except WireError:
            self.close()
            return
        if back and self._transport is not None:
            self._transport.write(back)
        if any(ticket not in self._wire.refused for ticket in done):
            self._accepted.set()
        self._wire.refused.clear()

    def put(self) -> None:
        if self._wire.ready and self._transport is not None and not self.lost:
            self._ticket += 1
            self._transport.write(self._wire.request(self._ticket, Kind.UPDATE, key_of(0), 0))

    def close(self) -> None:
        self.lost = True
        if self._transport is not None:
            self._transport.abort()


async def _probe(address: tuple[str, int], wire: Callable[[], Wire], accepted: asyncio.Event) -> None:
    """Until it is cancelled; connects again whenever the node closes the connection."""
    loop = asyncio.get_running_loop()
    connection: _Connection | None = None
    try:
        while True:
            if connection is None or connection.lost:
                connection = _Connection(wire(), accepted)
                made = connection
                try:
                    async with asyncio.timeout(CONNECT_SECONDS_MAX):
                        await loop.create_connection(lambda made=made: made, *address)  # type: ignore[misc]
                except OSError:  # TimeoutError is one
                    connection.lost = True
            connection.put()
            await asyncio.sleep(PUT_EVERY_SECONDS)
    finally:
        if connection is not None:
            connection.close()


async def accepted_after_kill(
    kill: Callable[[], Awaitable[None]], survivors: list[tuple[str, int]], wire: Callable[[], Wire]
) -> float:
    """Seconds from the signal to the acknowledgement. The connections are new. Raises TimeoutError."""
    accepted = asyncio.Event()
    began = time.monotonic()
    await kill()
    probes = [asyncio.ensure_future(_probe(address, wire, accepted)) for address in survivors]
    try:
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            await accepted.wait()
        return time.monotonic() - began
    finally:
        for probe in probes:
            probe.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*probes, return_exceptions=True)

"""Resolves host names without the event loop's default executor.

Advertised names often do not resolve where the client runs, and a lookup can hang. In the default executor it would
block the program's own work and its exit. That executor also refuses work in `atexit` handlers.

Invariant: one thread per address at most, because aiohttp shares a pending lookup between connection attempts.
"""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401  (getaddrinfo imports it lazily; under gevent, concurrent imports can deadlock)
import socket
from contextlib import suppress
from typing import Any

from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.client.threads import unpatched


class DaemonResolver(AbstractResolver):
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        loop = asyncio.get_running_loop()
        outcomes: asyncio.Queue[list[Any] | Exception] = asyncio.Queue()

        def look_up() -> None:
            try:
                outcome = unpatched("socket", "getaddrinfo")(host, port, family, socket.SOCK_STREAM)
            except Exception as error:
                outcome = error
            with suppress(RuntimeError):  # the loop was closed in the meantime
                loop.call_soon_threadsafe(outcomes.put_nowait, outcome)

        try:
            unpatched("_thread", "start_new_thread")(look_up, ())
        except RuntimeError:  # no new threads: the interpreter is exiting, or a limit was reached
            look_up()
        found = await outcomes.get()
        if isinstance(found, Exception):
            raise found
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        return [
            ResolveResult(hostname=host, host=_host(address), port=address[1], family=kind, proto=proto, flags=flags)
            for kind, _, proto, _, address in found
        ]

    async def close(self) -> None:
        """A lookup cannot be interrupted; its thread ends by itself."""


def _host(address: tuple[Any, ...]) -> str:
    """A link-local IPv6 address needs its scope."""
    return f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])

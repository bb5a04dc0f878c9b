"""Resolves host names, for nodes and clients, without the event loop's shared threads.

A lookup can hang, as it often does for the name of a machine that is gone, and it cannot be interrupted. In a shared
pool, a few retries would hold up the lookups of all other names, the program's own work and its exit. asyncio's pool
also refuses work in `atexit` handlers.

Invariant: an event loop has at most one thread per address, however often its callers give up and try again.
Invariant: a result that came too late for its callers serves the next one, so a slow name server only delays them.
"""

import asyncio
import encodings.idna  # noqa: F401  (getaddrinfo imports it lazily; under gevent, concurrent imports can deadlock)
import socket
import time
from contextlib import suppress
from math import inf
from typing import Any

from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.base.unpatched import unpatched

UNCLAIMED_SECONDS = 10.0


class _Lookup:
    def __init__(self, host: str, port: int, family: int) -> None:
        self.done = asyncio.Event()
        self.outcome: list[Any] | Exception = []
        self.expires = inf
        arguments = asyncio.get_running_loop(), host, port, family
        try:
            unpatched("_thread", "start_new_thread")(self._run, arguments)
        except RuntimeError:  # no new threads: the interpreter is exiting, or a limit was reached
            self._run(*arguments)

    def _run(self, loop: asyncio.AbstractEventLoop, host: str, port: int, family: int) -> None:
        try:
            self.outcome = unpatched("socket", "getaddrinfo")(host, port, family, socket.SOCK_STREAM)
        except Exception as error:
            self.outcome = error
        self.expires = time.monotonic() + UNCLAIMED_SECONDS
        with suppress(RuntimeError):  # the loop was closed in the meantime
            loop.call_soon_threadsafe(self.done.set)


_lookups: dict[tuple[asyncio.AbstractEventLoop, str, int, int], _Lookup] = {}


async def look_up(host: str, port: int, family: int = socket.AF_UNSPEC) -> list[Any]:
    """Like `socket.getaddrinfo` for TCP. Raises OSError or UnicodeError."""
    now = time.monotonic()
    for old, lookup in _lookups.copy().items():  # loops in other threads may change it
        if lookup.expires < now:
            _lookups.pop(old, None)
    key = asyncio.get_running_loop(), host, port, family
    lookup = _lookups[key] = _lookups.get(key) or _Lookup(host, port, family)
    await lookup.done.wait()
    if _lookups.get(key) is lookup:
        _lookups.pop(key, None)
    if isinstance(lookup.outcome, Exception):
        raise lookup.outcome
    return lookup.outcome


class DaemonResolver(AbstractResolver):
    """`look_up` for aiohttp's connectors."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        return [
            ResolveResult(hostname=host, host=_host(address), port=address[1], family=kind, proto=proto, flags=flags)
            for kind, _, proto, _, address in await look_up(host, port, family)
        ]

    async def close(self) -> None:
        """A lookup's thread ends by itself."""


def _host(address: tuple[Any, ...]) -> str:
    """A link-local IPv6 address needs its scope."""
    return f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])

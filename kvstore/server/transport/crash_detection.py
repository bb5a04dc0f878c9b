"""Detects a crashed peer with a TCP connect: a refusal means that no process is listening.

A killed process closes its connections before its listener, so the first connect often succeeds and is then reset.
`linger` waits for that reset.

Invariant: only a refusal indicates a crash. Timeouts, DNS failures and unreachable networks prove nothing.
"""

import asyncio
import ipaddress
import socket
from enum import Enum
from typing import Any

from kvstore.server.config.node import split_address
from kvstore.wire.host_names import look_up


class Reach(Enum):
    OPEN = "open"  # the connection was accepted
    REFUSED = "refused"
    UNKNOWN = "unknown"


async def probe(address: str, *, seconds_max: float, linger: float = 0.0) -> Reach:
    """Connect to HOST:PORT and disconnect. A name counts as refused only if all its addresses refuse.

    If the peer closes an accepted connection within `linger` seconds, connect once more.
    """
    try:
        async with asyncio.timeout(seconds_max):
            return await _probe_all(address, linger)
    except TimeoutError, OSError:
        return Reach.UNKNOWN


async def _probe_all(address: str, linger: float) -> Reach:
    host, port = split_address(address)
    answers = [await _probe_one(family, target, linger) for family, target in await _resolve(host, port)]
    if Reach.OPEN in answers:
        return Reach.OPEN
    if answers and all(answer is Reach.REFUSED for answer in answers):
        return Reach.REFUSED
    return Reach.UNKNOWN


async def _resolve(host: str, port: int) -> list[tuple[socket.AddressFamily, Any]]:
    """Resolve the host. IP literals skip the resolver thread, which would delay detection."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return [(family, target) for family, _, _, _, target in await look_up(host, port)]
    return [(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port))]


async def _probe_one(family: socket.AddressFamily, target: Any, linger: float) -> Reach:
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_STREAM) as one:
        one.setblocking(False)
        try:
            await loop.sock_connect(one, target)
        except ConnectionRefusedError, ConnectionResetError:
            return Reach.REFUSED
        except OSError:
            return Reach.UNKNOWN
        if met_itself(one):
            return Reach.REFUSED
        if linger <= 0 or not await _closed_within(one, linger):
            return Reach.OPEN
    return await _probe_one(family, target, 0.0)


async def _closed_within(one: socket.socket, seconds: float) -> bool:
    """Whether the peer closes in time. No request was sent, so a readable socket means that it closed."""
    try:
        async with asyncio.timeout(seconds):
            await asyncio.get_running_loop().sock_recv(one, 1)
    except TimeoutError:
        return False
    except OSError:
        pass
    return True


def met_itself(one: socket.socket) -> bool:
    """Detect a TCP self-connection, which occurs when a free local port is also picked as the source port."""
    return bool(one.getsockname() == one.getpeername())

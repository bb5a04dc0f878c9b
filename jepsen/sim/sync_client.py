"""Runs the production `SyncClient` in a simulation, including its direct path.

the client's loop thread    the simulation's loop
callers and the dialer      threads that take turns with the loop (threads.py)
the blocking socket         a simulated stream, without the HTTP upgrade
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, suppress
from functools import partial
from socket import socket
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from jepsen.sim import wire
from jepsen.sim.network import Network
from jepsen.sim.threads import Threads, virtual_waits
from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.client import SyncClient, sync
from kvstore.client.blocking import blocking_stream, channels, direct
from kvstore.client.blocking.blocking_stream import BlockingStream
from kvstore.client.connection import ConnectionLost
from kvstore.client.network.dialling import DIAL_SECONDS
from kvstore.wire.framing import HEAD_BYTES, MESSAGE, framed
from kvstore.wire.stream import Hello, Welcome


@contextmanager
def blocking_clients(network: Network) -> Iterator[Threads]:
    """While this is active, `connect` and the client's methods may be called in jobs of the threads that it yields."""
    loop = network.loop
    threads = Threads(loop)
    replaced = (
        (sync, "LoopThread", partial(_LoopThread, loop, threading.get_ident())),
        (channels, "threading", SimpleNamespace(Lock=threading.Lock, Thread=partial(_Dialer, threads))),
        (channels, "dial", partial(_dial, network)),
        (blocking_stream, "_timed_out", lambda error: isinstance(error, TimeoutError)),
        *((module, "monotonic", loop.time) for module in (blocking_stream, channels, direct)),
    )
    with ExitStack() as stack:
        stack.enter_context(virtual_waits())
        for module, name, value in replaced:
            stack.enter_context(mock.patch.object(module, name, value))
        stack.callback(threads.close)
        yield threads


def connect(network: Network, addresses: list[str], timeout: float) -> SyncClient:
    client = SyncClient(addresses, connector=wire.SimConnector(network), timeout=timeout)
    client._custom_connector = False  # which would rule out the direct path
    return client


def _wait[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    return asyncio.run_coroutine_threadsafe(work, loop).result()


class _LoopThread:
    accepts_calls = True

    def __init__(
        self, loop: asyncio.AbstractEventLoop, ident: int, resource: AbstractAsyncContextManager[Any], name: str
    ) -> None:
        self.ident = ident
        self.call = partial(_wait, loop)
        self._resource = resource
        self.call(resource.__aenter__())

    def stop(self) -> None:
        self.accepts_calls = False

    def close(self) -> None:
        self.call(self._resource.__aexit__(None, None, None))


class _Dialer:
    """The part of `threading.Thread` that `Channels` uses."""

    def __init__(
        self, threads: Threads, group: None, target: Callable[..., None], name: str, args: tuple[Any, ...], daemon: bool
    ) -> None:
        self._submit = partial(threads.submit, partial(target, *args))

    def start(self) -> None:
        self._result = self._submit()

    def is_alive(self) -> bool:
        return not self._result.done()


class _Socket:
    """The part of a socket that `BlockingStream` uses. Each `sendall` is one frame."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: wire.SimConnection) -> None:
        self._loop = loop
        self._connection = connection
        self._seconds = 0.0
        self._next: Future[bytes] | None = None  # outlives a timeout, so that no message is lost

    def settimeout(self, seconds: float) -> None:
        self._seconds = seconds

    def gettimeout(self) -> float:
        return self._seconds

    def sendall(self, frame: bytes) -> None:
        self._connection.send_at_once(frame[HEAD_BYTES:])  # as with TCP, the next read reports a lost connection

    def recv(self, size: int) -> bytes:
        self._next = self._next or asyncio.run_coroutine_threadsafe(self._receive(), self._loop)
        data = self._next.result(self._seconds)
        self._next = None
        return data

    async def _receive(self) -> bytes:
        with suppress(ConnectionLost):
            return framed(MESSAGE, await self._connection.receive())
        return b""

    def close(self) -> None:
        if not self._loop.is_closed():
            self._connection.abort()


class _Stream(BlockingStream):
    def interrupt(self) -> None:
        self._socket.close()


def _dial(network: Network, address: str, credentials: object, keyspace: str) -> tuple[BlockingStream, Welcome]:
    loop = network.loop
    try:
        connection = _wait(loop, asyncio.wait_for(wire.dial(network, address), DIAL_SECONDS))
    except TimeoutError:
        raise ConnectionLost("cannot connect") from None
    stream = _Stream(cast(socket, _Socket(loop, connection)))
    welcome = stream.exchange(Hello(STREAM_PROTOCOL, "kvstore-python"), loop.time() + DIAL_SECONDS)
    if type(welcome) is not Welcome:
        stream.close()
        raise ConnectionLost("the node rejected the handshake")
    return stream, welcome

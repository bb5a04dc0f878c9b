"""Charges a stream's incomplete message to the node's pool, and stops reading it while the pool is full.

It sits between the transport and the channel's protocol, so it works with either framing.

Invariant: while the pool is full, one stream per keyspace may still complete its message, and the others take turns.
           Otherwise incomplete messages could fill the pool and wait for each other.
"""

import asyncio
from collections.abc import Callable

from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.pool import Hold, Pool
from kvstore.server.resources.tls_buffers import KeptBuffers

OVERDRAFTS_MAX = 4  # per node
PING_BYTES_MAX = 256  # pings add up on an idle stream, which would never give its turn back
RECHECK_SECONDS = 0.5  # the stream that has the turn may be slow


class InputGate(asyncio.Protocol):
    def __init__(
        self,
        transport: asyncio.Transport,
        pool: Pool,
        overdrafts: Pool,
        keyspace: Callable[[], int | str],
        kept: KeptBuffers | None = None,
    ) -> None:
        protocol = transport.get_protocol()
        assert isinstance(protocol, asyncio.Protocol)
        self._transport = transport
        self._protocol = protocol
        self._overdrafts = overdrafts
        self._keyspace = keyspace
        self._kept = kept
        self._received = 0  # since the last message was delivered
        self._charged = Hold(pool, 0)
        self._overdraft: Hold | None = None
        self._held: list[bytes] = []
        self.waiting: asyncio.Task[None] | None = None
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        if self._kept is not None:
            self._kept.on_read(len(data))
        if (self._received > UNMETERED_BYTES and len(data) > PING_BYTES_MAX) or self.waiting is not None:
            charged = self._charged
            charged.move(self._keyspace())
            if self.waiting is not None or (self._overdraft is None and not charged.pool.allows(charged.keyspace)):
                self._held.append(data)
                self._transport.pause_reading()
                self.waiting = self.waiting or asyncio.get_running_loop().create_task(self._wait())
                return
            charged.resize(self._received + len(data))
        self._received += len(data)
        self._protocol.data_received(data)

    def on_message(self) -> None:
        """The channel has passed a message on."""
        self._received = 0
        if self._charged.amount or self._overdraft is not None:
            self._charged.release()
            if self._overdraft is not None:
                self._overdraft.release()
                self._overdraft = None

    async def _wait(self) -> None:
        pool, keyspace = self._charged.pool, self._charged.keyspace
        while self._overdraft is None and self._received and not pool.allows(keyspace):
            self._overdraft = await self._overdrafts.wait(keyspace, RECHECK_SECONDS)
        if not self._received:  # the channel had the whole message already
            self.on_message()
        held, self._held, self.waiting = self._held, [], None
        if not self._transport.is_closing():
            self._transport.resume_reading()  # first, so that a pause caused by the data stays in force
            self.data_received(b"".join(held))

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._keyspace = int  # a transport may keep its protocol, which would form a cycle
        if self.waiting is not None:
            self.waiting.cancel()
        self.on_message()
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

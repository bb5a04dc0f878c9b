"""Sends a watch a revision that history stores divided, such as a large DeleteRange. Its events are in key order.

With `fragment`, the events are sent while they are read. Without it, etcd's clients need them in one response, because
they resume after the revision of the last event that they received.

Invariant: a watch gets the whole revision or ends as compacted. Fragments without a last one count for nothing.
Invariant: the large responses that are being built or wait for their readers are charged to the node's pool.
Invariant: between two fragments, a watch keeps only a key.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, aclosing, asynccontextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary

from kvstore.operations import ChangePage, ReadChanges
from kvstore.server.api.etcd import watch_events
from kvstore.server.api.etcd.rpc import Call
from kvstore.server.api.etcd.watch_events import Options, encode_events
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import Hold, Pool

FRAGMENTS_MAX = 8  # under construction on a node; a keyspace gets half
WAIT_SECONDS_MAX = 30.0  # for any reader to take its response
EVENTS_PER_STEP = 128

Read = Callable[[ReadChanges], Awaitable[ChangePage]]


class Selection(NamedTuple):
    """What a watch wants of one revision."""

    revision: int
    start: bytes
    end: bytes
    options: Options


async def _pieces(call: Call, read: Read, wanted: Selection) -> AsyncGenerator[tuple[bytes, bytes]]:
    """The serialized events, a few at a time, each with its first key. Raises RpcError."""
    revision, start, end, options = wanted
    slices = call.slices()
    while True:
        await slices.next()
        part = (await read(ReadChanges(0, start, [(start, revision - 1)], end, options.previous))).deltas[0]
        await slices.next()
        for first in range(0, len(part.changes), EVENTS_PER_STEP):
            changes = [one for one in part.changes[first : first + EVENTS_PER_STEP] if one.revision == revision]
            if piece := encode_events(changes, options):
                yield changes[0].key, piece
            await slices.pause()
        if part.end == end:
            return
        start = part.end


class LargeResponses:
    """Builds the responses of all streams of a node."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._builders = Pool(FRAGMENTS_MAX)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._released_at = 0.0
        self._waiting = 0
        self._last: tuple[object, list[bytes] | None] | None = None  # kept while watches wait, which often want it too

    async def fragment(self, call: Call, read: Read, wanted: Selection) -> tuple[list[bytes], Selection | None]:
        """The first events, and what remains if there are more. Raises RpcError."""
        events: list[bytes] = []
        size = 0
        slot = await self._builders.wait(call.keyspace, None)
        assert slot is not None
        with slot:
            async with aclosing(_pieces(call, read, wanted)) as pieces:
                async for key, piece in pieces:
                    if (size := size + len(piece)) > watch_events.RESPONSE_BYTES and events:
                        return events, wanted._replace(start=key)
                    events.append(piece)
        return events, None

    @asynccontextmanager
    async def whole(self, call: Call, read: Read, wanted: Selection) -> AsyncIterator[list[bytes] | None]:
        """The events, or None if they exceed the limits. Leave once the reader has them. Raises RpcError."""
        loop = asyncio.get_running_loop()
        events: list[bytes] | None = None
        with ExitStack() as holds:
            self._waiting += 1
            try:
                began = loop.time()
                async with self._locks.setdefault(call.keyspace, asyncio.Lock()):
                    if (hold := await self._room(call, began)) is not None:
                        holds.enter_context(hold)
                        events = await self._build(call, read, wanted)
                        hold.resize(sum(map(len, events or ())))
            finally:
                self._waiting -= 1
                if not self._waiting:
                    self._last = None
            yield events
            if events:
                self._released_at = loop.time()

    async def _room(self, call: Call, began: float) -> Hold | None:
        """Memory for the largest response. The wait goes on for as long as readers take theirs."""
        pool, now = self._memory.responses, asyncio.get_running_loop().time
        while (left := max(began, self._released_at) + WAIT_SECONDS_MAX - now()) > 0:
            if (hold := await pool.wait(call.keyspace, left, self._memory.event_bytes_max)) is not None:
                return hold
        return pool.take(call.keyspace, self._memory.event_bytes_max)

    async def _build(self, call: Call, read: Read, wanted: Selection) -> list[bytes] | None:
        name = call.keyspace, call.header(0).cluster_id, wanted  # a recreated keyspace has a new id
        if self._last is not None and self._last[0] == name:
            return self._last[1]
        self._last = None
        events: list[bytes] = []
        room = self._memory.event_bytes_max
        async with aclosing(_pieces(call, read, wanted)) as pieces:
            async for _, piece in pieces:
                if (room := room - len(piece)) < 0:
                    break
                events.append(piece)
        self._last = name, events if room >= 0 else None
        return self._last[1]

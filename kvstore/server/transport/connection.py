"""One authenticated peer connection, with a bounded send queue.

`send` queues, and `_flush` coalesces the queue, so all groups share one frame per loop iteration. A caller that has
finished queueing can send immediately instead.

Invariant: the handler receives frames in the order that the peer queued them, and none after `stop`.
Invariant: messages beyond settings.queue_bytes_max are dropped and counted; Raft retransmits them.
Invariant: a frame with vitals fills a packet, so a link that has begun to drop full-sized ones falls silent. Otherwise
           a leader that no large request can reach would keep its followers, whose links carry only small messages.

Called by: peer_link, which owns the task that calls `run`.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvstore.base.health import Vitals
from kvstore.base.limits import KIB, PEER_MESSAGE_BYTES_MAX
from kvstore.server.transport.frames import (
    FRAME_MESSAGES_MAX,
    Assembler,
    FrameError,
    Removed,
    cut,
    decode,
    encode,
    message_bytes_max,
)
from kvstore.server.transport.hello import Fault, HelloError, fault_of_closed, refuse
from kvstore.server.transport.protocol import GroupMessage, PeerHandler, PeerHello
from kvstore.server.transport.settings import TransportSettings
from kvstore.wire.channel import Channel, ChannelClosed

log = logging.getLogger(__name__)

_AT_ONCE_BYTES_MAX = 32 * KIB
"""Size limit for sending a frame immediately; larger ones wait to be coalesced."""


@dataclass(slots=True)
class LinkStats:
    """Per-peer counters since process start, across connections. Byte counts are frame sizes."""

    connects: int = 0
    messages_sent: int = 0
    messages_received: int = 0
    messages_dropped: int = 0  # no connection, full queue, too large
    frames_sent: int = 0
    frames_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    frames_refused: int = 0  # malformed ones; each ended its connection
    heard: int = 0  # signs of life: frames, frame parts, keepalives, and beats during which a part was arriving


class PeerConnection:
    """`cut` aborts the TCP connection, discarding queued data. `padding` is added to frames with vitals."""

    def __init__(
        self,
        channel: Channel,
        hello: PeerHello,
        cut: Callable[[], None],
        settings: TransportSettings,
        stats: LinkStats,
        *,
        padding: int = 0,
    ) -> None:
        self.hello = hello
        self.queued_bytes = 0
        self.ending: HelloError | None = None  # the close reason, once known
        self._channel = channel
        self._cut = cut
        self._settings = settings
        self._stats = stats
        self._padding = padding
        loop = asyncio.get_running_loop()
        self._loop = loop
        self._queue: deque[tuple[int, list[GroupMessage]]] = deque()
        self._removed: list[Removed] = []
        self._vitals: Vitals | None = None
        self._parts: deque[bytes] = deque()  # the unsent rest of the current frame
        self._assembler = Assembler()
        self._flush_scheduled = False
        self._stopped: asyncio.Future[None] = loop.create_future()
        self._ended: asyncio.Future[None] = loop.create_future()
        self._open = True
        self._heard = True
        self._progress_at = channel.progress_at  # as of the last beat
        self._silent_beats = 0
        self._beat_due = False

    @property
    def open(self) -> bool:
        """False as soon as the connection starts closing."""
        return self._open

    @property
    def delays(self) -> int:
        """See PeerTransport.delays. Peers send no pings, so every pong reports an incomplete message."""
        return self._channel.receipts

    # -- towards the peer

    def send(self, messages: list[GroupMessage], *, at_once: bool = False) -> bool:
        """Queue all messages, or drop all and return False. `at_once` allows an immediate flush."""
        stats = self._stats
        if not self._open:
            stats.messages_dropped += len(messages)
            return False
        sizes = [message_bytes_max(one.message) for one in messages]
        size = sum(sizes)
        if max(sizes, default=0) > PEER_MESSAGE_BYTES_MAX:
            # An entry exceeds base.limits; Raft would retransmit it forever.
            log.error("can't send a message larger than %d bytes to %s", PEER_MESSAGE_BYTES_MAX, self.hello.name)
            stats.messages_dropped += len(messages)
            return False
        if self.queued_bytes + size > self._settings.queue_bytes_max:
            stats.messages_dropped += len(messages)
            return False
        if size <= self._settings.coalesce_bytes_max and len(messages) <= FRAME_MESSAGES_MAX:
            self._queue.append((size, messages))
        else:
            self._queue.extend((size, [one]) for size, one in zip(sizes, messages, strict=True))
        self.queued_bytes += size
        if at_once and self.queued_bytes <= _AT_ONCE_BYTES_MAX:
            self._flush()
        else:
            self._flush_soon()
        return True

    def send_removed(self, group: int, replica_id: int) -> None:
        """Send a tombstone notice. Dropped if the queue is full, since the removed replica retries."""
        if self._open and len(self._removed) < self._settings.removed_max:
            self._removed.append(Removed(group, replica_id))
            self._flush_soon()

    def send_vitals(self, vitals: Vitals) -> None:
        if self._open:
            self._vitals, self._beat_due = vitals, True
            self._flush_soon()

    def beat(self) -> None:
        """Run the keepalive, every settings.beat_seconds.

        It counts calls rather than time, so a pause of *this* process is not mistaken for a silent peer.
        """
        self._beat_due = True  # even after recent traffic, so that no gap is longer than one interval
        self._flush_soon()
        if not self._heard and self._channel.progress_at != self._progress_at:
            self._heard = True
            self._stats.heard += 1
        self._progress_at = self._channel.progress_at
        self._silent_beats = 0 if self._heard else self._silent_beats + 1
        self._heard = False
        if self._silent_beats >= self._settings.silent_beats_max:
            self._open = False
            self._cut()
            self.stop(Fault.TOO_SLOW, "timed out waiting for a heartbeat")

    def stop(self, fault: Fault, text: str) -> None:
        """Make `run` close the connection and return."""
        self._open = False
        if not self._stopped.done():
            self.ending = HelloError(fault, text)
            self._stopped.set_result(None)

    async def wait_ended(self) -> None:
        await asyncio.shield(self._ended)

    # -- the life of the connection

    async def run(self, handler: PeerHandler) -> None:
        """Exchange messages until either side closes. Raises only the handler's exceptions."""
        reader = asyncio.create_task(self._read(handler), name=f"peer-reader {self.hello.name}")
        self._channel.on_writable = self._flush
        try:
            await asyncio.wait((reader, self._stopped), return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._open = False
            self._channel.on_writable = None
            reader.cancel()
            (outcome,) = await asyncio.gather(reader, return_exceptions=True)
            try:
                if self.ending is not None and not self.ending.remote:
                    await refuse(
                        self._channel,
                        self.ending.fault,
                        self.ending.text,
                        seconds_max=self._settings.farewell_seconds_max,
                    )
            finally:
                self._cut()
                self._queue.clear()
                self._parts.clear()
                self._removed.clear()
                self._ended.set_result(None)
        if isinstance(outcome, Exception):
            raise outcome

    async def _read(self, handler: PeerHandler) -> None:
        try:
            await self._channel.run(partial(self._on_message, handler))
        except FrameError as error:
            self._stats.frames_refused += 1
            self.stop(Fault.MALFORMED, str(error))
        except ChannelClosed as closed:
            if self._open:
                self.ending = fault_of_closed(closed)

    def _on_message(self, handler: PeerHandler, message: bytes) -> None:
        stats = self._stats
        self._heard = True
        stats.heard += 1
        if not self._open or (data := self._assembler.feed(message)) is None:
            return
        frame = decode(data)
        stats.frames_received += 1
        stats.bytes_received += len(data)
        stats.messages_received += len(frame.messages)
        if frame.messages:
            handler.on_messages(self.hello.node, frame.messages)
        for removed in frame.removed:
            handler.on_removed(self.hello.node, removed.group, removed.replica_id)
        if frame.vitals is not None:
            handler.on_vitals(self.hello.node, frame.vitals)

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send until nothing is queued or the socket is full. The channel calls this again when it has room."""
        self._flush_scheduled = False
        channel, parts = self._channel, self._parts
        while (parts or self._queue or self._removed or self._beat_due) and channel.writable:
            if not parts:
                parts.extend(cut(self._next_frame()))
            if not channel.send(parts.popleft()):
                return  # the reader detects the close

    def _next_frame(self) -> bytes:
        """Build one frame from the queue. An empty frame is a keepalive."""
        budget = self._settings.coalesce_bytes_max
        queue = self._queue
        messages: list[GroupMessage] = []
        size = 0
        while queue and (not messages or size + queue[0][0] <= budget):
            if len(messages) + len(queue[0][1]) > FRAME_MESSAGES_MAX:
                break
            added, some = queue.popleft()
            size += added
            messages += some
        removed, self._removed = self._removed, []
        self._beat_due = False
        self.queued_bytes -= size
        frame = encode(messages, removed, self._vitals, padding=self._padding)
        self._vitals = None
        stats = self._stats
        stats.frames_sent += 1
        stats.bytes_sent += len(frame)
        stats.messages_sent += len(messages)
        return frame

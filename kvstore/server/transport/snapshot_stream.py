"""Rate-limited, resumable snapshot transfers, each on its own connection.

The receiver sends the resume position on every connection, so no chunk is consumed twice. A chunk is acknowledged when
the handler requests the next one. A window of unacknowledged chunks provides backpressure and bounds memory.

Invariant: a disconnect never cancels the handler, which would leave it unclear whether a chunk was written. Its chunk
           iterator raises ConnectionError, and the transfer resumes only after the handler returns.
Invariant: each direction has at most settings.snapshot_streams_max active and snapshot_waiting_max waiting streams.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from kvstore.base.limits import SNAPSHOT_BYTES_PER_SECOND_MIN, SNAPSHOT_CHUNK_BYTES
from kvstore.base.rate_limit import TokenBucket
from kvstore.base.tasks import Tasks
from kvstore.server.transport.dial import Dialed
from kvstore.server.transport.hello import HelloError, WebSocket
from kvstore.server.transport.protocol import PeerHandler, SnapshotRefused
from kvstore.server.transport.settings import TransportSettings
from kvstore.server.transport.snapshot_wire import (
    HEADER_BYTES_MAX,
    Begin,
    Chunk,
    End,
    Installed,
    Refused,
    Resume,
    SnapshotSocket,
    StreamBroken,
    Taken,
    chunk,
    refused,
)

log = logging.getLogger(__name__)

ReadChunk = Callable[[int], Awaitable[bytes | None]]
_BURST_SECONDS = 0.05


class _Outgoing:
    """One outgoing snapshot, across reconnects."""

    def __init__(self, header: bytes, read_chunk: ReadChunk, bucket: TokenBucket, settings: TransportSettings) -> None:
        self.taken = 0  # all earlier chunks are acknowledged
        self._header = header
        self._read_chunk = read_chunk
        self._bucket = bucket
        self._settings = settings
        self._progress = asyncio.Event()

    async def run(self, socket: SnapshotSocket) -> None:
        """Make one transfer attempt. Returns when installed; raises SnapshotRefused, StreamBroken."""
        await socket.send(Begin(self._header))
        try:
            async with asyncio.timeout(self._settings.snapshot_answer_seconds_max):
                answer = await socket.read_from_receiver()
        except TimeoutError:
            raise StreamBroken("timed out waiting for the receiver") from None
        if type(answer) is Refused:
            raise SnapshotRefused(answer.reason)
        if type(answer) is not Resume:
            raise StreamBroken("the receiver did not send a resume position")
        self.taken = answer.at
        reading = asyncio.create_task(self._read_answers(socket), name="snapshot-answers")
        pumping = asyncio.create_task(self._pump(socket, answer.at, answer.window), name="snapshot-chunks")
        try:
            await asyncio.wait((reading, pumping), return_when=asyncio.FIRST_COMPLETED)
            if not reading.done() and not _failed_otherwise(pumping):
                # The receiver may have sent a reason before the send failed on the closed connection.
                await asyncio.wait((reading,))
            await (reading if reading.done() else pumping)
        finally:
            reading.cancel()
            pumping.cancel()
            await asyncio.gather(reading, pumping, return_exceptions=True)

    async def _pump(self, socket: SnapshotSocket, number: int, window: int) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while number - self.taken >= window:
                self._progress.clear()
                await self._progress.wait()
            data = await self._read_chunk(number)
            if data is None:
                await socket.send(End(number))
                return
            delay = self._bucket.reserve(len(data), now=loop.time())
            if delay > 0:
                await asyncio.sleep(delay)
            await socket.send(chunk(number, data))
            number += 1

    async def _read_answers(self, socket: SnapshotSocket) -> None:
        while True:
            match await socket.read_from_receiver():
                case Taken(next=taken):
                    if taken < self.taken:
                        raise StreamBroken("the receiver's acknowledgement moved backwards")
                    self.taken = taken
                    self._progress.set()
                case Installed():
                    return
                case Refused(reason=reason):
                    raise SnapshotRefused(reason)
                case Resume():
                    raise StreamBroken("the receiver sent a second resume position")


def _failed_otherwise(pumping: asyncio.Task[None]) -> bool:
    """Whether reading a chunk failed, in which case no response will come."""
    error = pumping.exception()
    return error is not None and not isinstance(error, StreamBroken)


def _burst_of(rate: float) -> float:
    return max(rate * _BURST_SECONDS, min(rate, 2 * SNAPSHOT_CHUNK_BYTES))


class SnapshotSender:
    """All outgoing snapshots of a node. `dial_to` opens a connection to a node; raises HelloError, ConnectionError."""

    def __init__(
        self, settings: TransportSettings, dial_to: Callable[[str], AbstractAsyncContextManager[Dialed]]
    ) -> None:
        self._settings = settings
        self._dial_to = dial_to
        rate = settings.snapshot_bytes_per_second
        self._bucket = TokenBucket(rate=rate, burst=_burst_of(rate))
        self._slots = asyncio.Semaphore(settings.snapshot_streams_max)
        self._tasks = Tasks()
        self._closed = False

    def set_rate(self, bytes_per_second: float) -> None:
        """Set the combined rate of all transfers, including active ones."""
        self._bucket.set_rate(bytes_per_second, burst=_burst_of(bytes_per_second))

    async def send(self, node: str, header: bytes, read_chunk: ReadChunk) -> None:
        """See PeerTransport.send_snapshot. Exceptions from `read_chunk` propagate."""
        settings = self._settings
        if len(header) > HEADER_BYTES_MAX - 64:
            raise SnapshotRefused(f"the snapshot header is too large: {len(header)} bytes")
        if len(self._tasks) >= settings.snapshot_streams_max + settings.snapshot_waiting_max:
            raise SnapshotRefused("this node is already sending too many snapshots")
        if self._closed:
            raise ConnectionError("the transport is closed")
        task = self._tasks.spawn(self._send(node, header, read_chunk), f"snapshot to {node[:8]}", awaited=True)
        try:
            await asyncio.wait((task,))
        finally:
            task.cancel()  # no-op if already done
            await asyncio.gather(task, return_exceptions=True)
        if task.cancelled():
            raise ConnectionError("the transport was closed")
        task.result()

    async def close(self) -> None:
        self._closed = True
        await self._tasks.close()

    async def _send(self, node: str, header: bytes, read_chunk: ReadChunk) -> None:
        """Each new chunk extends the time limit. Under a fixed one, a large shard could start over forever."""
        began = asyncio.get_running_loop().time()
        seconds, highest = self._settings.snapshot_seconds_max, -1
        limit = asyncio.timeout_at(began + seconds)

        async def read_and_extend(number: int) -> bytes | None:
            nonlocal seconds, highest
            data = await read_chunk(number)
            if data is not None and number > highest and not limit.expired():
                seconds, highest = seconds + len(data) / SNAPSHOT_BYTES_PER_SECOND_MIN, number
                limit.reschedule(began + seconds)
            return data

        try:
            async with limit, self._slots:
                await self._send_resuming(node, _Outgoing(header, read_and_extend, self._bucket, self._settings))
        except TimeoutError:
            raise ConnectionError(f"the snapshot took longer than {seconds:.0f} s") from None

    async def _send_resuming(self, node: str, outgoing: _Outgoing) -> None:
        settings, attempt, best = self._settings, 0, 0
        while True:
            try:
                async with self._dial_to(node) as dialed:
                    await outgoing.run(SnapshotSocket(dialed.websocket))
                    return
            except (ConnectionError, HelloError) as error:
                attempt = 1 if outgoing.taken > best else attempt + 1
                best = max(best, outgoing.taken)
                if attempt >= settings.snapshot_attempts_max:
                    raise ConnectionError(f"the snapshot transfer was abandoned at chunk {best}: {error}") from error
                log.info("resuming the snapshot transfer to node %s: %s", node[:8], error)
            await asyncio.sleep(settings.snapshot_backoff_seconds * min(2 ** (attempt - 1), 10))


class _Incoming(AsyncIterator[tuple[int, bytes]]):
    """Buffers one connection's chunks for the handler to iterate over."""

    def __init__(self, socket: SnapshotSocket, *, at: int, window: int) -> None:
        self._socket = socket
        self._window = window
        self._next = at  # to be received
        self._taken = at  # by the handler
        self._in_hand = False  # the handler is processing a chunk
        self._waiting: deque[tuple[int, bytes]] = deque()
        self._ended = False
        self._error: ConnectionError | None = None
        self._changed = asyncio.Event()

    async def read(self) -> None:
        """Read until a disconnect or protocol error, and pass that to the iterator. Never returns normally."""
        try:
            while True:
                self._take(await self._socket.read_from_sender())
                self._changed.set()
        except ConnectionError as error:
            self.fail(StreamBroken(str(error)))  # a copy: the original's traceback would form a cycle
            raise

    def fail(self, error: ConnectionError) -> None:
        self._error = self._error or error
        self._changed.set()

    def _take(self, message: Begin | Chunk | End) -> None:
        match message:
            case Chunk(number=number, data=data):
                if number != self._next or self._ended:
                    raise StreamBroken(f"received chunk {number}, expected {self._next}")
                if self._next - self._taken >= self._window:
                    raise StreamBroken("the sender exceeded the flow control window")
                self._waiting.append((number, data))
                self._next += 1
            case End(count=count):
                if count != self._next or self._ended:
                    raise StreamBroken(
                        f"unexpected end of snapshot: received {self._next} chunks, the sender reports {count}"
                    )
                self._ended = True
            case Begin():
                raise StreamBroken("a new snapshot started before the previous one was complete")

    def __aiter__(self) -> AsyncIterator[tuple[int, bytes]]:
        return self

    async def __anext__(self) -> tuple[int, bytes]:
        """Return the next chunk. Raises ConnectionError if the connection broke early.

        Not a generator: an abandoned one is closed later by a separate task, which we could not await.
        """
        if self._in_hand:
            self._in_hand = False
            self._taken += 1
            try:
                await self._socket.send(Taken(self._taken))
            except ConnectionError as error:
                self.fail(error)
        while not self._waiting:
            if self._ended:
                raise StopAsyncIteration
            if self._error is not None:
                raise self._error
            self._changed.clear()
            await self._changed.wait()
        self._in_hand = True
        return self._waiting.popleft()  # even after a disconnect, to avoid resending it


class SnapshotReceiver:
    """All incoming snapshots of a node."""

    def __init__(self, settings: TransportSettings) -> None:
        self._settings = settings
        self._slots = asyncio.Semaphore(settings.snapshot_streams_max)
        self._active: dict[tuple[str, bytes], tuple[_Incoming, asyncio.Task[None]]] = {}
        self._tasks = Tasks()

    async def serve(self, websocket: WebSocket, node: str, handler: PeerHandler) -> None:
        """Serve one authenticated connection until it closes."""
        task = self._tasks.spawn(
            self._serve(SnapshotSocket(websocket), node, handler), "snapshot-receiver", awaited=True
        )
        try:
            await asyncio.wait((task,))
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled():
            task.result()

    async def close(self) -> None:
        """Also cancels the handlers, which must recover their own partial writes."""
        await self._tasks.close()

    async def _serve(self, socket: SnapshotSocket, node: str, handler: PeerHandler) -> None:
        settings = self._settings
        try:
            async with asyncio.timeout(settings.hello_seconds_max):
                begin = await socket.read_from_sender()
            if type(begin) is not Begin:
                raise StreamBroken("a snapshot must begin with its header")
            if len(self._tasks) > settings.snapshot_streams_max + settings.snapshot_waiting_max:
                await socket.send(refused("the node is already receiving too many snapshots"))
                return
            if not await self._free(node, begin.header):
                await socket.send(refused("busy with other snapshots, try later"))
                return
        except (TimeoutError, ConnectionError) as error:
            log.debug("a snapshot transfer from node %s failed to start: %s", node[:8], error)
            return
        try:
            await self._receive(socket, node, begin.header, handler)
        finally:
            self._slots.release()

    async def _free(self, node: str, header: bytes) -> bool:
        """Close any older connection for this snapshot and acquire a slot. Returns False on timeout."""
        try:
            async with asyncio.timeout(self._settings.snapshot_wait_seconds_max):
                while (older := self._active.get((node, header))) is not None:
                    incoming, installing = older
                    incoming.fail(StreamBroken("the sender has reconnected"))
                    await asyncio.wait((installing,))
                await self._slots.acquire()
                return True
        except TimeoutError:
            return False

    async def _receive(self, socket: SnapshotSocket, node: str, header: bytes, handler: PeerHandler) -> None:
        at = handler.snapshot_resume_at(node, header)
        incoming = _Incoming(socket, at=at, window=self._settings.snapshot_window)
        installing = asyncio.create_task(_install(handler, node, header, incoming), name="snapshot-install")
        reading = asyncio.create_task(incoming.read(), name="snapshot-reader")
        self._active[node, header] = incoming, installing
        try:
            await socket.send(Resume(at, self._settings.snapshot_window))
            await asyncio.wait((installing, reading), return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait((installing,))  # ends by itself when the connection broke
            await self._answer(socket, installing)
            async with asyncio.timeout(self._settings.farewell_seconds_max):
                await asyncio.wait((reading,))  # the sender closes
        except (TimeoutError, ConnectionError) as error:
            incoming.fail(StreamBroken(str(error)))
            await asyncio.wait((installing,))
        finally:
            installing.cancel()
            reading.cancel()
            await asyncio.gather(installing, reading, return_exceptions=True)
            del self._active[node, header]

    async def _answer(self, socket: SnapshotSocket, installing: asyncio.Task[None]) -> None:
        """Send the outcome to the sender. Raises StreamBroken, and propagates the handler's AssertionError."""
        error = installing.exception()
        if error is None:
            await socket.send(Installed())
        elif isinstance(error, SnapshotRefused):
            await socket.send(refused(str(error)))
        elif not isinstance(error, ConnectionError):
            if not isinstance(error, AssertionError):
                log.error("failed to install a snapshot", exc_info=error)
            await socket.send(refused(f"the installation failed: {type(error).__name__}"))
        if isinstance(error, AssertionError):
            raise error


async def _install(handler: PeerHandler, node: str, header: bytes, incoming: _Incoming) -> None:
    await handler.on_snapshot(node, header, incoming)

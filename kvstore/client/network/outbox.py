"""Writes encoded frames to a node's connection, many in one message.

Invariant: frames leave in the order in which they were added, except that an urgent one overtakes those that wait.
Invariant: a message with several frames is within the node's limits.
"""

import asyncio
import itertools

from kvstore.base.limits import CLIENT_FRAMES_MAX
from kvstore.client.connection import Connection
from kvstore.client.network.frame_limits import FrameLimits
from kvstore.wire.stream import Ping, encode

_ARRAY_OF_ONE = b"\x91"


class FrameOutbox:
    def __init__(self, limits: FrameLimits) -> None:
        self.ids = itertools.count(1)  # for frames of every kind; not reused by the next connection
        self.connection: Connection | None = None  # while it is open
        self._limits = limits
        self._frames: list[bytes] = []
        self._wake_writer = asyncio.Event()
        self._writing = False  # the writer is at work

    def attach(self, connection: Connection) -> None:
        """The caller also runs `write`."""
        self.connection = connection

    def detach(self) -> None:
        """Forget the connection and the frames that wait for it."""
        self.connection = None
        self._frames.clear()

    def add(self, frame: bytes, *, urgent: bool) -> None:
        """Keep the frame for the next `push`."""
        assert self.connection is not None
        if urgent:
            self._frames.insert(0, frame)
        else:
            self._frames.append(frame)

    def post(self, frame: bytes) -> None:
        """Leave the frame to the writer."""
        self._frames.append(frame)
        self._wake_writer.set()

    def ping(self) -> None:
        self.post(encode(Ping(next(self.ids))))

    def send_alone(self, frame: bytes) -> None:
        """Send the frame now, unless that would block or overtake another."""
        assert self.connection is not None
        if self._frames or self._writing or not self.connection.send_at_once(_ARRAY_OF_ONE + frame):
            self.post(frame)

    def push(self) -> None:
        """Send the added frames in one message, or wake the writer if that would block or exceed the limit."""
        connection, frames = self.connection, self._frames
        if not frames:
            return
        if (
            connection is not None
            and not self._wake_writer.is_set()
            and not self._writing
            and len(frames) <= CLIENT_FRAMES_MAX
            and sum(map(len, frames)) <= self._limits.request_bytes_max - 8
            and connection.send_at_once(_message(frames))
        ):
            self._frames = []
        else:
            self._wake_writer.set()

    async def write(self, connection: Connection) -> None:
        """The writer: sends what could not be sent at once, until it is cancelled. Raises ConnectionLost."""
        while True:
            self._writing = False
            await self._wake_writer.wait()
            self._wake_writer.clear()
            self._writing = True
            while self._frames and self.connection is connection:
                await connection.send(self._take_message())

    def _take_message(self) -> bytes:
        """The other frames stay in the outbox, where an urgent one can still overtake them."""
        taken: list[bytes] = []
        size = 0
        for frame in self._frames:
            size += len(frame)
            if taken and (size + 8 > self._limits.request_bytes_max or len(taken) == CLIENT_FRAMES_MAX):
                break
            taken.append(frame)
        del self._frames[: len(taken)]
        return _message(taken)


def _message(frames: list[bytes]) -> bytes:
    """A MessagePack array of frames that are encoded already."""
    if (count := len(frames)) == 1:
        return _ARRAY_OF_ONE + frames[0]
    if count < 16:
        head = bytes((0x90 | count,))
    elif count < 1 << 16:
        head = b"\xdc" + count.to_bytes(2, "big")
    else:
        head = b"\xdd" + count.to_bytes(4, "big")
    return head + b"".join(frames)

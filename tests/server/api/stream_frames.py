"""Frames of the client stream, and a session that is driven without a socket."""

from collections.abc import Sequence

import msgspec

from kvstore import operations as ops
from kvstore.base.limits import FRAME_OPERATIONS_MAX, STREAM_REPLY_BYTES_MAX, Limits
from kvstore.server.api.stream.session import StreamSession
from kvstore.server.metrics import Metrics
from kvstore.wire.stream import LINEARIZABLE, Hello, Mutate, Read, Reply, Request, Welcome, decode_replies, encode
from tests.server.api.fake_router import STAMP_MS, FakeRouter


def put(frame: int, key: bytes = b"k", value: bytes = b"v", *, seq: int = 0, session: bytes = b"") -> Mutate:
    return Mutate(frame, 2, 1, 1_000, session, 0, STAMP_MS, msgspec.Raw(ops.encode([ops.Put(seq, key, value)])))


def get(frame: int, *keys: bytes) -> Read:
    operations = [ops.Get(0, key) for key in keys or (b"k",)]
    return Read(frame, 2, 1, 1_000, LINEARIZABLE, msgspec.Raw(ops.encode(operations)))


class Wire:
    """A session and both ends of its connection."""

    def __init__(self, *, greet: bool = True, **options) -> None:
        self.router = FakeRouter()
        self.metrics = Metrics(node="n1", process=False)
        self.wakes = 0
        self.session = StreamSession(
            self.router.service,
            limits=Limits(),
            metrics=self.metrics,
            node="n1",
            cluster="c",
            wake=self._wake,
            **options,
        )
        if greet:
            self.send(Hello(1, "test"))
            self.one(Welcome)

    def _wake(self) -> None:
        self.wakes += 1

    def send(self, *frames: Request) -> None:
        self.session.receive(encode(list(frames)))

    def messages(self) -> list[list[Reply]]:
        messages: list[list[Reply]] = []
        while (message := self.session.take()) is not None:
            assert len(message) <= STREAM_REPLY_BYTES_MAX
            messages.append(decode_replies(message))
        return messages

    def replies(self) -> Sequence[Reply]:
        return [reply for message in self.messages() for reply in message]

    def one[T: Reply](self, kind: type[T]) -> T:
        (reply,) = self.replies()
        assert isinstance(reply, kind), reply
        return reply


def many(frame: int) -> Mutate:
    """Return a frame with the maximum number of operations, too large to be dispatched immediately."""
    operations = [ops.Delete(seq, b"k" * 100) for seq in range(FRAME_OPERATIONS_MAX)]
    return Mutate(frame, 2, 1, 1_000, b"", 0, 0, msgspec.Raw(ops.encode(operations)))


def always() -> bool:
    return True

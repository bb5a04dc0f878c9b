"""The messages of RangeStream: a range in chunks that merge to the response of Range.

Invariant: only the last chunk has the header, `count` and `more`, so a stream that fails never looks complete.
Invariant: a stream in key order holds at most two parts, and reads no further while its client is behind.
"""

from kvstore.operations.etcd import KeyValue, Range
from kvstore.server.api.etcd import kv_requests, ordering
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.ranges import Listed
from kvstore.server.api.etcd.rpc import Call, Message, RpcError, Status, Stream


async def receive(stream: Stream) -> tuple[Message, Range]:
    """The request and its operation. Raises RpcError, with etcd's refusals in etcd's order."""
    if (request := await stream.receive()) is None:
        raise RpcError(Status.INTERNAL, "grpc: this method takes exactly one message")
    operation = kv_requests.to_range(request)
    if request.sort_order and (request.sort_target or operation.descending):
        raise RpcError(Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if operation.filters:
        raise RpcError(Status.UNIMPLEMENTED, "RangeStream does not support revision filters")
    return request, operation


class Chunks:
    """Implements `ranges.Keeper`. It holds back the newest part, so that a short range is a single message."""

    def __init__(self, stream: Stream) -> None:
        self.size = 0  # nothing accumulates
        self._stream = stream
        self._held: list[bytes] = []

    async def add(self, items: list[KeyValue]) -> None:
        if items:
            earlier, self._held = self._held, [ordering.serialize(items)]
            if earlier:
                self._send(pb.RangeResponse(), earlier)
                await self._stream.drain()

    async def finish(self) -> list[bytes]:
        return self._held

    async def end(self, call: Call, listed: Listed) -> None:
        """Send the keys that are left, one part per chunk."""
        slices = call.slices()
        for part in listed.kvs[:-1]:
            self._send(pb.RangeResponse(), [part])
            await self._stream.drain()
            await slices.pause()
        head = pb.RangeResponse(header=call.header(listed.revision), count=listed.total, more=listed.more)
        self._send(head, listed.kvs[-1:])

    def _send(self, head: Message, parts: list[bytes]) -> None:
        self._stream.send(Composed(pb.RangeStreamResponse(), "range_response", [Composed(head, "kvs", parts)]))

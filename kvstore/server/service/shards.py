"""How this node's own modules reach any shard, and run in the background.

These requests bypass the gate, so grants, quotas and suspension never refuse them. Callers check access first.
"""

from collections.abc import Iterator, Sequence

import msgspec

from kvstore.base.errors import StaleRoute, TooLarge
from kvstore.base.shards import Route
from kvstore.base.tasks import Tasks
from kvstore.operations import Failure, Mutation, ReadOperation, Result, encode
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.router.attempts import error_of_failure
from kvstore.server.router.router import ShardRouter
from kvstore.wire.stream import FRAME_ENVELOPE_BYTES, LINEARIZABLE, Mutate, Read, Results

ATTEMPT_MS = 1_500  # a paused leader keeps its connections open, so callers try again rather than wait longer
OFFSETS_MAX = 16_384


class Shards:
    def __init__(self, multiraft: MultiRaft, environment: Environment, router: ShardRouter, tasks: Tasks) -> None:
        self.multiraft = multiraft
        self.environment = environment
        self.router = router
        self.timeout_scale = environment.config.timeout_scale
        self.attempt_ms = int(ATTEMPT_MS * self.timeout_scale)
        self.spawn = tasks.spawn  # the task is cancelled when the node stops, and an exception in it stops the node
        self._offsets: dict[int, int] = {}  # by shard: the timestamp of its last response, less the boot clock

    def stamp_ms(self, shard: int) -> int:
        """The shard's time, as far as this node knows. Under clock skew, shards differ."""
        if (replica := self.router.replica(shard)) is not None:
            return replica.stamp_now()
        offset = self._offsets.get(shard)
        return self.router.stamp_ms() if offset is None else self.environment.clock.boot_ms() + offset

    def route(self, keyspace: int, key: bytes) -> Route:
        """Raises StaleRoute if the key's shard is not known yet."""
        route = self.router.find(keyspace, key)
        if route is None:
            raise StaleRoute("this node has no route for the key yet")
        return route

    def routes(self, keyspace: int, start: bytes, end: bytes) -> Iterator[Route]:
        """The shards of [start, end) in key order. An empty `end` is unbounded. Raises StaleRoute."""
        while True:
            route = self.route(keyspace, start)
            yield route
            if not route.end or b"" < end <= route.end:
                return
            start = route.end

    def led(self) -> list[Replica]:
        """The replicas on this node that lead their shard and have applied all earlier terms."""
        return [replica for replica in self.multiraft.core.replicas.values() if replica.leads is not None]

    async def write(
        self,
        keyspace: int,
        operation: Mutation,
        *,
        timeout_ms: int | None = None,
        route: Route | None = None,
        on_behalf: Mutate | None = None,
    ) -> Result:
        """Apply the operation in the shard of its first key. Raises KVError, also for a Failure.

        With `route`, raises StaleRoute if that shard's range has changed. With `on_behalf`, the operation runs under
        that frame's session, principal and fingerprint. Without a session, an unknown outcome is not retried.
        """
        frame = msgspec.structs.replace(
            on_behalf or _NO_SESSION,
            version=0,
            timeout_ms=timeout_ms or self.attempt_ms,
            operations=msgspec.Raw(encode([operation])),
            forward=False,
        )
        size = len(frame.operations) + len(frame.principal.encode()) + FRAME_ENVELOPE_BYTES
        if size > (most := self.environment.config.limits.request_bytes_max):  # a peer would close the connection
            raise TooLarge(f"one shard's part of the request, or its result, has {size} bytes; at most {most} fit")
        answer = await self.router.send(keyspace, operation, frame, planned=route)
        if route is not None and answer.stamp:
            if len(self._offsets) >= OFFSETS_MAX:
                self._offsets.clear()
            self._offsets[route.id] = answer.stamp - self.environment.clock.boot_ms()
        return _only(answer)

    async def write_many(self, keyspace: int, operations: Sequence[Mutation]) -> list[Result]:
        """Send small operations of one shard in one frame. Raises KVError, but returns Failures."""
        frame = Mutate(0, 0, 0, self.attempt_ms, b"", 0, 0, msgspec.Raw(encode(operations)))
        return (await self.router.send(keyspace, operations[0], frame)).results

    async def read(
        self,
        keyspace: int,
        operation: ReadOperation,
        *,
        timeout_ms: int | None = None,
        route: Route | None = None,
        principal: str = "",
    ) -> Result:
        """A linearizable read, otherwise like `write`."""
        encoded = msgspec.Raw(encode([operation]))
        frame = Read(0, 0, 0, timeout_ms or self.attempt_ms, LINEARIZABLE, encoded, principal=principal)
        return _only(await self.router.send(keyspace, operation, frame, planned=route))


_NO_SESSION = Mutate(0, 0, 0, 0, b"", 0, 0, msgspec.Raw())


def _only(answer: Results) -> Result:
    result = answer.results[0]
    if isinstance(result, Failure):
        raise error_of_failure(result)
    return result

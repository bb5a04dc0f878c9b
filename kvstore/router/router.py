"""The router of a node: the stream's strict way to local replicas, and REST's way that finds and forwards.

Invariant: a write without a session is sent to a leader at most once after an attempt whose outcome is unknown.
Invariant: definite refusals that only say "elsewhere" or "not yet" are retried here within the caller's deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec

from kvstore.base import operations as ops
from kvstore.base.errors import (
    CODES,
    Code,
    Invalid,
    KVError,
    NotFound,
    Retry,
    SessionExpired,
    StaleRoute,
    Timeout,
    Unavailable,
)
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.operations import (
    Batch,
    Delete,
    DeleteRange,
    Get,
    Mutation,
    Put,
    ReadOperation,
    Restore,
    Result,
    Scan,
)
from kvstore.base.shards import Route
from kvstore.base.stream import LINEARIZABLE, Mutate, Read, Refused, Results, Routes
from kvstore.host.driver import HostDriver
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica
from kvstore.replica.requests import ReplyTo, answered, refusal
from kvstore.replica.routes import routes_of_keys
from kvstore.router.attempts import error_of, may_retry, misdated, moved
from kvstore.router.forward import Forwarder
from kvstore.router.idempotency import checked_result, fingerprint_of
from kvstore.router.relay import Relay
from kvstore.router.shard_map import ShardMap

RETRY_SECONDS_MIN = 0.01
RETRY_SECONDS_MAX = 0.2
NO_OPERATIONS = msgspec.Raw(b"\x90")
"""Of a frame whose operations are given beside it."""
STAMP_AGE_MS = 50  # nothing to the five seconds by which a client may be ahead


class LeaderHere:
    """A way to one shard, without a task. Fulfils `service.protocol.LeaderHere`."""

    __slots__ = ("_host", "_replica", "_route")

    def __init__(self, host: HostDriver, replica: Replica, route: Route) -> None:
        self._host = host
        self._replica = replica
        self._route = route

    def mutate(
        self,
        operation: Put | Delete,
        *,
        timeout_ms: int,
        session: bytes,
        low: int,
        issued_at: int,
        reply: ReplyTo,
    ) -> None:
        route, replica = self._route, self._replica
        frame = Mutate(
            0, route.id, route.version, timeout_ms, session, low, issued_at, msgspec.Raw(ops.encode((operation,)))
        )
        if session:
            frame.fingerprint = fingerprint_of(operation)
        refused = overloaded(replica, frame)
        if refused is not None:
            reply(refused)
            return
        _stage(self._host, replica, frame, [operation], reply)

    def read(self, operation: Get, *, timeout_ms: int, reply: ReplyTo) -> None:
        route, replica = self._route, self._replica
        frame = Read(0, route.id, route.version, timeout_ms, LINEARIZABLE, NO_OPERATIONS)
        refused = overloaded(replica, frame)
        if refused is not None:
            reply(refused)
            return
        if _await_read(self._host, replica, frame, [operation], reply):
            self._host.begin_reads_soon()

    def stamp_ms(self) -> int:
        return self._replica.stamp_now()


def _stage(host: HostDriver, replica: Replica, frame: Mutate, operations: list[Mutation], reply: ReplyTo) -> None:
    """At a leader that has room; whatever else speaks against it has been answered."""
    request = replica.stage_write(frame, operations, reply)
    if request is not None:
        host.track(request)
        host.mark(replica)


def _await_read(
    host: HostDriver, replica: Replica, frame: Read, operations: list[ReadOperation], reply: ReplyTo
) -> bool:
    """Whether it waits for a round of reads; if not, it has been answered."""
    request = replica.add_read(frame, operations, reply)
    if request is None:
        return False
    host.track(request)
    host.mark_reading(replica)
    return True


class ShardRouter:
    """Fulfils `service.protocol.Router`."""

    def __init__(self, host: HostDriver, environment: Environment, shard_map: ShardMap, forwarder: Forwarder) -> None:
        self._host = host
        self._environment = environment
        self._limits = environment.config.limits
        self._map = shard_map
        self._forwarder = forwarder
        self._relay = Relay(shard_map, forwarder, self._limits)
        environment.find_routes = self._find_routes
        self._stamps_ms, self._stamped_at_ms = (0, 0), -STAMP_AGE_MS  # as last looked at, and when: boot clock
        self.keyspaces = shard_map.keyspaces
        self.find_keyspace: Callable[[str], Awaitable[int]] = _unknown
        """The number of one that is not known here; raises NotFound."""

    # -- the stream's way ------------------------------------------------------------------------------------------

    def mutate(self, frame: Mutate, reply: ReplyTo) -> None:
        """Stage at the local replica, forward on request, or refuse."""
        if frame.forward and self._relayed(frame, reply):
            return
        replica = self._host.core.replicas.get(frame.shard)
        if replica is None or replica.state is None:
            reply(self._elsewhere(frame))
            return
        if replica.state.descriptor.keyspace == SYSTEM_KEYSPACE:
            reply(refusal(frame.id, Code.FORBIDDEN, "the system keyspace is the store's own"))
            return
        self.mutate_at(replica, frame, reply)

    def mutate_at(self, replica: Replica, frame: Mutate, reply: ReplyTo) -> None:
        """Stage at this replica, whatever its keyspace (the node's own records are in the system keyspace)."""
        refused = overloaded(replica, frame)
        if refused is not None:
            reply(refused)
            return
        try:
            operations = ops.decode_mutations(frame.operations, self._limits)
        except KVError as error:
            reply(refusal(frame.id, error.code, error.message))
            return
        _stage(self._host, replica, frame, operations, reply)

    def read(self, frame: Read, reply: ReplyTo) -> None:
        """Read at the local replica, forward on request, or refuse."""
        if frame.forward and self._relayed(frame, reply):
            return
        replica = self._host.core.replicas.get(frame.shard)
        if replica is None or replica.state is None:
            reply(self._elsewhere(frame))
            return
        refused = overloaded(replica, frame)
        if refused is not None:
            reply(refused)
            return
        try:
            operations = ops.decode_reads(frame.operations, self._limits)
        except KVError as error:
            reply(refusal(frame.id, error.code, error.message))
            return
        _await_read(self._host, replica, frame, operations, reply)

    def _relayed(self, frame: Mutate | Read, reply: ReplyTo) -> bool:
        """Pass the frame on. False if this node leads the shard or knows no better node, and must answer itself."""
        route = self._map.get(frame.shard)
        if route is None or route.keyspace == SYSTEM_KEYSPACE or self._host.leads(route.id):
            return False
        try:
            address = self._elsewhere_of(route, usable=self._has_replica(route.id))
        except Unavailable:
            return False
        self._environment.metrics.stream_forwarded += 1
        self._relay.send(address, frame, reply)
        return True

    def _has_replica(self, shard: int) -> bool:
        replica = self._host.core.replicas.get(shard)
        return replica is not None and replica.state is not None and not replica.failed

    def begin_reads(self) -> None:
        self._host.begin_reads()

    def after_iteration(self, callback: Callable[[], None]) -> None:
        self._host.after_iteration(callback)

    def _find_routes(self, keyspace: int, keys: Sequence[bytes]) -> tuple[Route, ...]:
        """For who refuses what is not, or not any more, held here."""
        return routes_of_keys(keys, partial(self._map.find, keyspace))

    def _elsewhere(self, frame: Mutate | Read) -> Refused:
        """The refusal where no replica of the shard is: with the routes of the shards that hold the frame's keys now.
        The shard itself may be gone, and its number says nothing then."""
        asked = self._map.get(frame.shard)
        keyspace = frame.keyspace if asked is None else asked.keyspace
        routes: tuple[Route, ...] = ()
        if keyspace != SYSTEM_KEYSPACE:
            decode = ops.decode_mutations if isinstance(frame, Mutate) else ops.decode_reads
            try:
                routes = self._find_routes(keyspace, list(map(ops.first_key, decode(frame.operations, self._limits))))
            except KVError as error:
                return refusal(frame.id, error.code, error.message)
            if asked is not None and asked not in routes:
                routes = (*routes, asked)
        return refusal(frame.id, Code.STALE_ROUTE, "no replica of that shard is here", routes=routes)

    # -- REST's way ------------------------------------------------------------------------------------------------

    async def execute(
        self,
        keyspace: str,
        operations: Sequence[Mutation],
        *,
        timeout_ms: int,
        session: bytes = b"",
        low: int = 0,
        issued_at: int = 0,
        request: Mutation | None = None,
    ) -> list[Result]:
        """Mutations of one shard, at its leader. `issued_at`: 0 = now. Raises KVError.

        A session stands for one request: the first operation, or `request` if the operation is only a part of it.
        """
        frame = Mutate(
            id=0,
            shard=0,
            version=0,
            timeout_ms=timeout_ms,
            session=session,
            low=low,
            issued_at=issued_at,
            operations=msgspec.Raw(ops.encode(list(operations))),
        )
        if session:
            frame.fingerprint = fingerprint_of(request or operations[0])
        answer = await self._ask(keyspace, operations[0], frame)
        return list(map(checked_result, operations, answer.results)) if session else answer.results

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
    ) -> tuple[list[Result], int, int]:
        """Reads of one shard, at its leader, or here when they may be stale. Raises KVError."""
        frame = Read(
            id=0,
            shard=0,
            version=0,
            timeout_ms=timeout_ms,
            max_staleness_ms=max_staleness_ms,
            operations=msgspec.Raw(ops.encode(list(operations))),
        )
        answer = await self._ask(keyspace, operations[0], frame)
        return answer.results, answer.applied, answer.age_ms

    def leader_here(self, keyspace: str, key: bytes) -> LeaderHere | None:
        """The replica here that leads the key's shard, until the caller's next await."""
        number = self.keyspaces.numbers().get(keyspace)
        route = None if number is None else self._map.find(number, key)
        replica = None if route is None else self._host.core.replicas.get(route.id)
        if route is None or replica is None or replica.state is None or not replica.is_leader:
            return None
        return LeaderHere(self._host, replica, route)

    async def go_on(
        self,
        keyspace: str,
        operation: Put | Delete | Get,
        answer: Results | Refused,
        *,
        timeout_ms: int,
        session: bytes = b"",
        low: int = 0,
        issued_at: int = 0,
    ) -> Results:
        """What was begun at `leader_here`, to its end, after an answer that does not settle it."""
        frame: Mutate | Read
        operations = msgspec.Raw(ops.encode((operation,)))
        if isinstance(operation, Get):
            frame = Read(0, 0, 0, timeout_ms, LINEARIZABLE, operations)
        else:
            frame = Mutate(0, 0, 0, timeout_ms, session, low, issued_at, operations)
            frame.fingerprint = fingerprint_of(operation) if session else b""
        return await self._ask(keyspace, operation, frame, answered=answer)

    async def _ask(
        self,
        keyspace: str,
        first: Mutation | ReadOperation,
        frame: Mutate | Read,
        *,
        answered: Results | Refused | None = None,
    ) -> Results:
        """Find, send, follow: until there is an answer that another try would not change, or the time is over.
        `answered`: the answer to the first attempt, if that has been made.

        A range is sent only in the epoch in which the caller cut it, and is the caller's to cut anew afterwards:
        StaleRoute, at once. What nobody has dated is dated here, and once more by the shard's own clock if that is
        another one.
        """
        key = ops.first_key(first)
        number = self.keyspaces.numbers().get(keyspace)
        if number is None:
            number = await self.find_keyspace(keyspace)
        is_range = isinstance(first, Scan | DeleteRange | Restore)
        if is_range and (route := self._map.find(number, key)) is not None:
            frame.version = route.version
        undated = False
        if isinstance(frame, Mutate) and frame.session and not frame.issued_at:
            undated, frame.issued_at = True, self._stamps()[1]  # an earlier one would expire the idempotency key early
        loop = asyncio.get_running_loop()
        deadline = loop.time() + frame.timeout_ms / 1_000
        pause = RETRY_SECONDS_MIN
        unknown = False
        last: KVError = Unavailable("no leader is known")
        while (left := deadline - loop.time()) > 0:
            try:
                answer, answered = answered, None
                if answer is None:
                    answer = await self._attempt(number, key, frame, timeout_ms=max(1, int(left * 1_000)))
                if isinstance(answer, Refused):
                    self._map.learn(answer.routes)
                    raise error_of(answer)
                if isinstance(frame, Mutate) and misdated(answer):
                    if unknown:
                        raise SessionExpired
                    if undated:
                        frame.issued_at, undated = answer.stamp, False
                        continue
                if not moved(answer):
                    return answer
                raise StaleRoute
            except KVError as error:
                if error.code == Code.STALE_ROUTE and is_range:
                    if unknown and isinstance(frame, Mutate):
                        raise Timeout("an earlier attempt may have taken effect") from error
                    raise
                if error.code == Code.STALE_ROUTE and isinstance(first, Batch):
                    error = self._parted(number, first) or error
                last = error
                unknown = unknown or not error.definite
                repeatable = isinstance(frame, Read) or bool(frame.session)
                if not may_retry(error.code, definite=error.definite, repeatable=repeatable):
                    break
            await asyncio.sleep(min(pause * self._environment.rng.uniform(0.5, 1.0), max(0.0, deadline - loop.time())))
            pause = min(2 * pause, RETRY_SECONDS_MAX)
        if unknown and last.definite:
            raise Timeout("an earlier attempt may have taken effect") from last
        if CODES[last.code].retry == Retry.REROUTE:  # of no use to a caller for whom this node has looked everywhere
            raise Unavailable(f"no leader was found in time: {last.message}") from last
        raise last

    def _parted(self, keyspace: int, batch: Batch) -> Invalid | None:
        """Why the batch can't be done at all, if its keys lie in different shards. (Its shard has been asked all the
        same: it may know an answer from before a split.)"""
        first = batch.operations[0].key
        for operation in batch.operations[1:]:
            if self._map.find(keyspace, operation.key) != self._map.find(keyspace, first):
                return Invalid(
                    f"a batch is atomic in one shard, but {first!r} and {operation.key!r} lie in different ones"
                )
        return None

    async def _attempt(self, keyspace: int, key: bytes, frame: Mutate | Read, *, timeout_ms: int) -> Results | Refused:
        route = self._map.find(keyspace, key)
        if route is None:
            raise Unavailable("this node does not know the shard of the key yet")
        if frame.version not in (0, route.version):
            raise StaleRoute
        frame = msgspec.structs.replace(
            frame, shard=route.id, version=route.version, timeout_ms=timeout_ms, keyspace=keyspace
        )
        stale = isinstance(frame, Read) and frame.max_staleness_ms >= 0
        usable = self._has_replica(route.id)
        if usable and (stale or self._host.leads(route.id)):
            return await self.ask_here(frame)
        address = self._elsewhere_of(route, usable=usable)
        try:
            return await self._forwarder.ask(address, frame)
        except Unavailable:
            self._map.forget_leader(route.id, address)
            raise

    def _elsewhere_of(self, route: Route, *, usable: bool) -> str:
        """Whom to forward to: the leader, or where this node can't hear of one, any replica, which will name it."""
        own = self._environment.config.advertise_address
        if route.address is not None and route.address != own:
            return route.address
        others = [] if usable else [address for _, address, _ in route.replicas if address != own]
        if not others:
            raise Unavailable("no leader is known")
        return self._environment.rng.choice(others)

    async def ask_here(self, frame: Mutate | Read) -> Results | Refused:
        """Of the replica on this node, and nobody else."""
        if isinstance(frame, Mutate):
            return await answered(partial(self.mutate, frame))

        def read(reply: ReplyTo) -> None:
            self.read(frame, reply)
            self._host.begin_reads_soon()

        return await answered(read)

    # -- what there is ---------------------------------------------------------------------------------------------

    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        routing = self._map.routing()
        return routing.version, dict(self.keyspaces.numbers()), list(routing.routes)

    def route_of(self, shard: int) -> Route | None:
        """Of any shard, the meta group too."""
        return self._map.get(shard)

    async def known(self, look: Callable[[], Route | None], seconds: float) -> Route | None:
        """What `look` finds, now or within this time: what others have just done takes a moment to be heard of. At the
        node's end nobody waits: a look would follow the other, and nothing else would be done."""
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        while (found := look()) is None and (left := until - loop.time()) > 0 and not self._map.closed:
            await self._map.wait_changed(self._map.version, left)
        return found

    def routing(self, since: int = 0) -> Routes:
        routing = self._map.routing(since)
        nodes = tuple([(node.name, node.address) for node in routing.nodes])
        names = dict(self.keyspaces.numbers())
        return Routes(0, routing.version, names, list(routing.routes), nodes, routing.whole, self.keyspaces.certain)

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        return self._map.watch(version, wake, seconds=seconds)

    async def wait_routes(self, version: int, seconds: float) -> None:
        await self._map.wait_changed(version, seconds)

    def end_watches(self) -> None:
        self._map.close()

    def stamp_ms(self) -> int:
        """What a client counts `issued_at` from until a shard has answered it."""
        return self._stamps()[0]

    def _stamps(self) -> tuple[int, int]:
        """(the stamp for clients, that of the local shard furthest ahead). Cached: a thousand shards take 1 ms."""
        environment = self._environment
        now_ms = environment.clock.boot_ms()
        if not 0 <= now_ms - self._stamped_at_ms < STAMP_AGE_MS:
            replicas = self._host.core.replicas.values()
            stamps = [one.stamp_now() for one in replicas if one.state is not None]
            applied = max([one.state.stamp for one in replicas if one.state is not None], default=0)
            furthest = max(stamps, default=0) or environment.clock.wall_ms()
            self._stamps_ms = (environment.cluster_time.for_clients(stamps, applied), furthest)
            self._stamped_at_ms = now_ms
        return self._stamps_ms


def overloaded(replica: Replica, frame: Mutate | Read) -> Refused | None:
    """The refusal where too many wait already, before anything is made of the frame: to refuse must be cheaper than to
    serve. So a retry is refused, too, whose answer may be known: it may come again as it came now."""
    writes = isinstance(frame, Mutate)
    queue = replica.proposals if writes else replica.reads
    if queue.admission.admits(queue.operations):
        return None
    if not replica.is_leader or (isinstance(frame, Read) and frame.max_staleness_ms != LINEARIZABLE):
        return None  # it is of more use to say so; or it may need no place in the queue
    if writes:
        replica.environment.metrics.proposals_dropped += ops.array_length(frame.operations)
    return refusal(frame.id, Code.OVERLOADED, f"too many {'writes' if writes else 'reads'} wait already")


async def _unknown(keyspace: str) -> int:
    raise NotFound(f"there is no keyspace {keyspace!r}")

"""Delivers a frame to the leader of its shard: on this node, over one forwarded hop, or by redirecting the caller.

If this node cannot reach the leader, it asks another replica's node to relay the frame.

Invariant: a write without a session is never sent again after an attempt whose outcome is unknown.
Invariant: `send` retries redirects and temporary refusals until the caller's deadline.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec

from kvstore import operations as ops
from kvstore.base.errors import (
    CODES,
    Code,
    Invalid,
    KVError,
    Locked,
    NotFound,
    OnlyCopyDamaged,
    Retry,
    SessionExpired,
    StaleRoute,
    Timeout,
    Unavailable,
)
from kvstore.base.ids import META_SHARD, SYSTEM_KEYSPACE
from kvstore.base.limits import ETCD_REQUEST_BYTES_MAX
from kvstore.base.shards import Route, ShardDescriptor, uncovered
from kvstore.base.time_corrections import Corrections
from kvstore.operations import (
    Batch,
    Mutation,
    ReadOperation,
    Result,
    Txn,
)
from kvstore.operations.clipping import fits
from kvstore.operations.traits import TRAITS, missing_feature
from kvstore.operations.two_phase import Prepare
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import ReplyTo, answered, refusal
from kvstore.server.resources.waiting_reads import UNREAD_REPLIES
from kvstore.server.router.attempts import error_of, in_doubt, locked, may_retry, misdated, moved
from kvstore.server.router.follower_reads import FollowerReads
from kvstore.server.router.forward import Forwarder
from kvstore.server.router.local import overloaded, queue_read, stage_write
from kvstore.server.router.node_frames import NodeFrames
from kvstore.server.router.read_since import ReadSince, ReadsSince
from kvstore.server.router.relay import Relay
from kvstore.server.router.shard_map import ShardMap
from kvstore.wire.stream import Mutate, Poll, Read, Refused, Results, Routes

RETRY_SECONDS_MIN = 0.01
RETRY_SECONDS_MAX = 0.2
STAMP_AGE_MS = 50  # negligible beside the 5 s by which a client's clock may be ahead


class KeyspaceDirectory(Protocol):
    async def find(self, name: str, /) -> int:
        """Ask the meta group for the number of a keyspace that this node does not know. Raises NotFound."""


class ShardRouter:
    """Trusts its callers: requests from clients pass through `service.Service` first."""

    def __init__(
        self, multiraft: MultiRaft, environment: Environment, shard_map: ShardMap, forwarder: Forwarder
    ) -> None:
        self._multiraft = multiraft
        self.environment = environment
        self._limits = environment.config.limits.raised_to(ETCD_REQUEST_BYTES_MAX)  # front ends check a keyspace's own
        self._map = shard_map
        self.forwarder = forwarder
        forwarder.leader_of = self._leader_address
        self._relay = Relay(shard_map, forwarder, self._limits, environment.memory.requests)
        self._followers = FollowerReads(environment, forwarder, self.ask_here)
        self.reads_since = ReadsSince(multiraft, forwarder, self.ask_here, self._has_replica)
        self._stamps_ms, self._stamped_at_ms = (0, 0, 0), -STAMP_AGE_MS  # cached, and when (boot clock)
        self.node_frames = NodeFrames(multiraft, self.clients_time_ms)
        self.keyspaces = shard_map.keyspaces
        self._directory: KeyspaceDirectory | None = None

    def attach_directory(self, directory: KeyspaceDirectory) -> None:
        self._directory = directory

    # -- frames that name their shard ------------------------------------------------------------------------------

    def replica(self, shard: int) -> Replica | None:
        """The shard's replica on this node, if it has state."""
        replica = self._multiraft.core.replicas.get(shard)
        return None if replica is None or replica.state is None else replica

    def mutate(self, frame: Mutate, operations: list[Mutation], reply: ReplyTo, from_peer: bool = True) -> None:
        """Stage at the local replica, forward on request, or redirect."""
        if frame.forward and self.relayed(frame, reply, from_peer):
            return
        replica = self.replica(frame.shard)
        if replica is None:
            reply(self._redirect(frame, operations))
        else:
            stage_write(self._multiraft, replica, frame, operations, reply)

    def read(self, frame: Read, operations: list[ReadOperation], reply: ReplyTo, from_peer: bool = True) -> None:
        """Read at the local replica, forward on request, or redirect. A queued read waits for `begin_reads`."""
        if frame.forward and self.relayed(frame, reply, from_peer):
            return
        replica = self.replica(frame.shard)
        if replica is None:
            reply(self._redirect(frame, operations))
        else:
            queue_read(self._multiraft, replica, frame, operations, reply)

    def relayed(self, frame: Mutate | Read, reply: ReplyTo, from_peer: bool) -> bool:
        """Pass the frame on. False if this node leads the shard or knows no better node, and must answer itself.

        A peer's frame is already on a detour, and gets no second one.
        """
        route = self._map.get(frame.shard)
        if route is None or route.keyspace == SYSTEM_KEYSPACE or self._multiraft.leads(route.id):
            return False
        try:
            address = self._next_hop(route, usable=self._has_replica(route.id))
        except Unavailable:
            return False
        self.environment.metrics.stream_forwarded += 1
        self._relay.send(address, frame, reply, None if from_peer else self._detour(route, frame))
        return True

    def _has_replica(self, shard: int) -> bool:
        replica = self._multiraft.core.replicas.get(shard)
        if replica is None or replica.state is None or replica.failed:
            return False
        return replica.is_leader or not replica.has_damage

    def begin_reads(self) -> None:
        self._multiraft.begin_reads()

    def begin_reads_soon(self) -> None:
        self._multiraft.begin_reads_soon()

    def begin_writes(self) -> None:
        self._multiraft.begin_writes()

    def after_iteration(self, callback: Callable[[], None]) -> None:
        self._multiraft.after_iteration(callback)

    def _redirect(self, frame: Mutate | Read, operations: Sequence[Mutation | ReadOperation]) -> Refused:
        """Refuse with the current routes of the frame's keys. The shard that it names may have been merged away."""
        named = self._map.get(frame.shard)
        keyspace = frame.keyspace if named is None else named.keyspace
        if keyspace in self.keyspaces.deleted:
            return refusal(frame.id, Code.NOT_FOUND, "the keyspace was deleted")
        routes: tuple[Route, ...] = ()
        if keyspace != SYSTEM_KEYSPACE:
            routes = self._map.find_routes(keyspace, list(map(ops.first_key, operations)))
            if named is not None and named not in routes:
                routes = (*routes, named)
        return refusal(frame.id, Code.STALE_ROUTE, "this node has no replica of that shard", routes=routes)

    # -- frames routed by key --------------------------------------------------------------------------------------

    async def keyspace_number(self, name: str) -> int:
        """Raises NotFound."""
        number = self.keyspaces.numbers().get(name)
        if number is not None:
            return number
        if self._directory is None:
            raise NotFound(f"keyspace {name!r} does not exist")
        return await self._directory.find(name)

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
    ) -> tuple[list[Result], int, int]:
        """Read from one shard: at its leader, or here if stale data is allowed. Raises KVError."""
        frame = Read(
            id=0,
            shard=0,
            version=0,
            timeout_ms=timeout_ms,
            max_staleness_ms=max_staleness_ms,
            operations=msgspec.Raw(ops.encode(list(operations))),
        )
        answer = await self.send(await self.keyspace_number(keyspace), operations[0], frame)
        return answer.results, answer.applied, answer.age_ms

    def local_leader(self, keyspace: str, key: bytes) -> tuple[Replica, Route] | None:
        """The replica on this node that leads the key's shard. Valid until the caller's next await."""
        number = self.keyspaces.numbers().get(keyspace)
        route = None if number is None else self._map.find(number, key)
        replica = None if route is None else self.replica(route.id)
        if route is None or replica is None or not replica.is_leader:
            return None
        return replica, route

    async def send(
        self,
        number: int,
        first: Mutation | ReadOperation,
        frame: Mutate | Read,
        *,
        answered: Results | Refused | None = None,
        planned: Route | None = None,
    ) -> Results:
        """Send the frame to the shard of `first` in keyspace `number`, retrying until the response is final.

        `answered` is the response to a first attempt that the caller made. A range operation is valid only for the
        shard version that the caller planned it for, so it raises StaleRoute at once, as does any with `planned`.
        A write without a timestamp gets this node's, and then the shard's if the shard rejects that.
        """
        key = ops.first_key(first)
        is_range = TRAITS[type(first)].one_shard or isinstance(frame, Poll) or planned is not None
        if is_range and (route := planned or self._map.find(number, key)) is not None:
            frame.version = route.version
        undated = False
        if isinstance(frame, Mutate) and frame.session and not frame.issued_at:
            undated, frame.issued_at = True, self._stamps()[1]  # an earlier one would expire the idempotency key early
        loop = asyncio.get_running_loop()
        deadline = loop.time() + frame.timeout_ms / 1_000
        pause = RETRY_SECONDS_MIN
        unknown = False
        last: KVError = Unavailable("no leader is known")
        while (left := deadline - loop.time()) > 0 or answered is not None:  # its outcome may be unknown
            lacks_memory = False  # the node that was asked has dropped the result of a read
            try:
                answer, answered = answered, None
                if answer is None:
                    answer = await self._attempt(number, key, frame, last, timeout_ms=max(1, int(left * 1_000)))
                if isinstance(answer, Refused):
                    self._map.learn(answer.routes)
                    lacks_memory = answer.reason == UNREAD_REPLIES
                    raise error_of(answer)
                if isinstance(frame, Mutate) and misdated(answer):
                    if unknown:
                        raise SessionExpired
                    if undated:
                        frame.issued_at, undated = answer.stamp, False
                        continue
                if locked(answer):
                    raise Locked
                if not moved(answer):
                    return in_doubt(answer) if unknown and isinstance(frame, Mutate) else answer
                raise StaleRoute
            except KVError as error:
                if error.code == Code.STALE_ROUTE and is_range:
                    if unknown and isinstance(frame, Mutate):
                        raise Timeout("an earlier attempt may have taken effect") from error
                    raise
                if error.code == Code.STALE_ROUTE and isinstance(first, Batch | Txn) and self.spans(number, first):
                    error = Invalid("a batch or transaction whose keys are in different shards must be sent alone")
                last = error.with_traceback(None)
                unknown = unknown or not error.definite
                repeatable = isinstance(frame, Read) or bool(frame.session)
                waits = isinstance(error, Locked) and not isinstance(first, Prepare)  # that could deadlock
                retries = waits or may_retry(error.code, definite=error.definite, repeatable=repeatable)
                if not (retries or lacks_memory) or isinstance(error, OnlyCopyDamaged):
                    break
            await asyncio.sleep(min(pause * self.environment.rng.uniform(0.5, 1.0), max(0.0, deadline - loop.time())))
            pause = min(2 * pause, RETRY_SECONDS_MAX)
        try:
            raise _final(last, unknown=unknown)
        finally:
            del last  # a cycle with its traceback would keep the request until the next full collection

    def spans(self, keyspace: int, operation: Txn | Batch) -> bool:
        """Whether the operation reaches beyond the shard of its first key, as far as this node knows."""
        route = self._map.find(keyspace, ops.first_key(operation))
        if route is None or not (route.start or route.end):
            return False
        start, end = route.start, route.end
        if isinstance(operation, Batch):
            return any([one.key < start or b"" < end <= one.key for one in operation.operations])
        return not fits(operation, start, end)

    async def _attempt(
        self, keyspace: int, key: bytes, frame: Mutate | Read, last: KVError, *, timeout_ms: int
    ) -> Results | Refused:
        """A stale read whose `last` attempt met a lock goes to the leader, since only that can hold new locks back."""
        route = self._map.find(keyspace, key)
        if route is None:
            if keyspace in self.keyspaces.deleted:
                raise NotFound("the keyspace was deleted")
            raise Unavailable("this node has no route for the key yet")
        if frame.version not in (0, route.version):
            raise StaleRoute
        frame = msgspec.structs.replace(
            frame, shard=route.id, version=route.version, timeout_ms=timeout_ms, keyspace=keyspace
        )
        if type(frame) is ReadSince:
            return await self.reads_since.ask(route, frame)
        stale = type(frame) is Read and frame.max_staleness_ms >= 0  # a Poll always goes to the leader
        usable = self._has_replica(route.id)
        if usable and ((stale and type(last) is not Locked) or self._multiraft.leads(route.id)):
            return await self.ask_here(frame)
        if stale:
            return await self._ask_any_replica(route, frame)
        if type(frame) is Read and (answer := await self._followers.ask(route, frame, here=usable)) is not None:
            return answer
        if (detour := self._detour(route, frame)) is None:
            address = self._next_hop(route, usable=usable)
            try:
                return await self.forwarder.ask(address, frame)
            except Unavailable:  # it was not executed
                if (detour := self._detour(route, frame)) is None:
                    self._map.forget_leader(route.id, address)
                    raise
        return await self.forwarder.ask(detour, msgspec.structs.replace(frame, forward=True))

    async def _ask_any_replica(self, route: Route, frame: Mutate | Read) -> Results | Refused:
        """For a stale read: the leader if it can be reached, or else another replica, which answers by itself. A detour
        would not do, since a replica relays to its last leader even if that is gone."""
        own, reaches = self.environment.config.advertise_address, self.forwarder.reaches
        addresses = [address for _, address, _ in route.replicas if address not in (own, route.address)]
        self.environment.rng.shuffle(addresses)
        if route.address is not None and route.address != own:
            addresses.insert(0, route.address)
        for address in sorted(addresses, key=reaches, reverse=True):
            with suppress(Unavailable):  # it was not executed
                return await self.forwarder.ask(address, frame)
        raise Unavailable("no replica can be reached")

    def _detour(self, route: Route, frame: Mutate | Read) -> str | None:
        """The address of a replica that can relay the frame, if the leader cannot be reached from here."""
        own, reaches = self.environment.config.advertise_address, self.forwarder.reaches
        if route.address is None or route.address == own or reaches(route.address):
            return None
        others = [address for _, address, _ in route.replicas if address != own and reaches(address)]
        return self.environment.rng.choice(others) if others else None

    def _leader_address(self, shard: int) -> str | None:
        route = self._map.get(shard)
        return None if route is None else route.address

    def _next_hop(self, route: Route, *, usable: bool) -> str:
        """The leader's address or, if no local replica can learn it, that of any replica, which will name it."""
        own = self.environment.config.advertise_address
        if route.address is not None and route.address != own:
            return route.address
        others = [] if usable else [address for _, address, _ in route.replicas if address != own]
        if not others:
            raise Unavailable("no leader is known")
        return self.environment.rng.choice(others)

    async def ask_here(self, frame: Mutate | Read) -> Results | Refused:
        """Send the frame to the replica on this node only. Raises Invalid or TooLarge."""
        replica = self.replica(frame.shard)
        if replica is not None and (refused := overloaded(replica, frame)) is not None:
            return refused
        if isinstance(frame, Mutate):
            return await answered(partial(self.mutate, frame, ops.decode_mutations(frame.operations, self._limits)))

        def read(reply: ReplyTo) -> None:
            self.read(frame, ops.decode_reads(frame.operations, self._limits), reply)
            self._multiraft.begin_reads_soon()

        return await answered(read)

    # -- the routing table -----------------------------------------------------------------------------------------

    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        routing = self._map.routing()
        return routing.version, dict(self.keyspaces.numbers()), list(routing.routes)

    def unrouted_keyspaces(self, counts: Callable[[Route], bool] = lambda route: True) -> list[str]:
        """The keyspaces with keys that no route covers. Only the routes that `counts` accepts cover any.

        Invariant: whatever reports on every shard asks this too. Routes are not stored, so after a restart a shard
                   whose replicas are all down is in no node's table.
        """
        routes = filter(counts, self._map.routing().routes)
        names = {number: name for name, number in self.keyspaces.numbers().items()}
        return uncovered(names.values(), [(names.get(one.keyspace, ""), one.start, one.end) for one in routes])

    def descriptors(self) -> list[ShardDescriptor]:
        return self._map.descriptors()

    def route_of(self, shard: int) -> Route | None:
        """The route of any shard, including the meta group."""
        return self._map.get(shard)

    def find(self, keyspace: int, key: bytes) -> Route | None:
        return self._map.find(keyspace, key)

    def require_support(self, operations: Sequence[Mutation | ReadOperation]) -> None:
        """Raises Unavailable unless every member can decode the operations."""
        version = self.environment.cluster_version
        if (feature := missing_feature(operations, version)) is not None:
            raise Unavailable(version.refusal(feature))

    async def known(self, look: Callable[[], Route | None], seconds: float) -> Route | None:
        """Wait up to `seconds` for `look` to find a route in gossip. A stopping node does not wait."""
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        while (found := look()) is None and (left := until - loop.time()) > 0 and not self._map.closed:
            await self._map.wait_changed(self._map.version, left)
        return found

    def routing(self, since: int = 0) -> Routes:
        routing = self._map.routing(since)
        nodes = tuple([(node.name, node.address) for node in routing.nodes])
        names = dict(self.keyspaces.numbers())
        routes = Routes(0, routing.version, names, list(routing.routes), nodes, routing.whole, self.keyspaces.certain)
        routes.corrections = self.time_corrections.made
        return routes

    def resend_routes(self) -> None:
        self._map.resend()

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        return self._map.watch(version, wake, seconds=seconds)

    async def wait_routes(self, version: int, seconds: float) -> None:
        await self._map.wait_changed(version, seconds)

    def end_watches(self) -> None:
        self._map.close()

    @property
    def time_corrections(self) -> Corrections:
        return self.environment.cluster_time.corrections

    def stamp_ms(self) -> int:
        """The `issued_at` for a write to a shard whose own time is unknown."""
        return self._stamps()[0]

    def clients_time_ms(self) -> int:
        """What clients use for that, and for timers. It lacks the lead of a correction, so that it does not skip.

        The cache's age is added, since clients date the runs that they start by this time, which decides their order.
        """
        cached = self._stamps()[2]
        return cached + self.environment.clock.boot_ms() - self._stamped_at_ms

    def _stamps(self) -> tuple[int, int, int]:
        """The second is that of the local shard furthest ahead. Cached: a thousand shards take a few ms."""
        time, now_ms = self.environment.cluster_time, self.environment.clock.boot_ms()
        if not 0 <= now_ms - self._stamped_at_ms < STAMP_AGE_MS:
            replicas = [
                one for one in self._multiraft.core.replicas.values() if one.group != META_SHARD
            ]  # has no clients
            adopted = [(one, one.state.corrected.corrections.last) for one in replicas if one.state is not None]
            last = max([time.corrections.last, *(its for _, its in adopted)])  # a log may bring it before the policy
            current = [one for one, its in adopted if its == last]  # the others are about to skip
            stamps = [one.stamp_now() for one in current]
            stamp = time.for_clients(last, stamps, max([one.stamps.earliest(now_ms) for one in current], default=0))
            furthest = max(stamps, default=0) or last.stamp_at(self.environment.clock.wall_ms())
            self._stamps_ms = (stamp, furthest, time.for_timers(last, stamp))
            self._stamped_at_ms = now_ms
        return self._stamps_ms


def _final(last: KVError, *, unknown: bool) -> KVError:
    """The error for the caller. `unknown` means that an attempt may have taken effect."""
    if unknown and last.definite:
        return Timeout("an earlier attempt may have taken effect")
    if CODES[last.code].retry == Retry.REROUTE:  # a redirect is of no use to this caller
        return Unavailable(f"no leader was found in time: {last.message}")
    return last

"""The one entry for reads and writes, whichever front end they come from.

Invariant: every batch of operations passes `Service._admit` on this node before the router sees it.
Invariant: a frame's `principal` is set here. Only a verified peer's claim is kept.
Invariant: what `routing`, a refusal or a result shows of shard bounds has passed through the caller's KeyView.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any

import msgspec

from kvstore import operations as ops
from kvstore.base.errors import (
    Code,
    DiskFull,
    Invalid,
    KVError,
    NotLeader,
    StaleRoute,
    Timeout,
    Unavailable,
)
from kvstore.base.limits import DEADLINE_MS_DEFAULT, ETCD_REQUEST_BYTES_MAX, FRAME_COST_MAX, Limits
from kvstore.base.shards import VIEW_SHIFT, Route
from kvstore.base.time_corrections import Corrections
from kvstore.base.versions import Feature
from kvstore.operations import Get, Mutation, ReadOperation, Result
from kvstore.operations.etcd import Range
from kvstore.operations.leases import ListLeases
from kvstore.operations.traits import RENEWALS, TRAITS
from kvstore.operations.two_phase import Recall
from kvstore.server.meta.policy import Access
from kvstore.server.quotas.latency import Sample
from kvstore.server.replica.requests import ReplyTo, answered, refusal
from kvstore.server.resources.long_work import LongWork, Slices
from kvstore.server.router.attempts import error_of, error_of_failure, settles
from kvstore.server.router.local import overloaded
from kvstore.server.router.node_frames import WrittenTo
from kvstore.server.router.read_since import ReadSince
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.authenticator import ANONYMOUS, Caller
from kvstore.server.service.commit.finisher import after, left_ms
from kvstore.server.service.delete_audit import is_audited
from kvstore.server.service.gate import Gate
from kvstore.server.service.handlers import ATOMIC, HandlerCall, Handlers
from kvstore.server.service.hidden_shards import HiddenShards, check_changes, shown_result
from kvstore.server.service.idempotency import checked_result, fingerprint_of
from kvstore.server.service.key_view import KeyView
from kvstore.server.service.lease_owners import Owned, owned_operations
from kvstore.server.service.protocol import Continue
from kvstore.server.service.tenants import Bucket
from kvstore.server.service.timer import Timer
from kvstore.server.service.watch.hub import WatchHub
from kvstore.server.service.watch.subscription import CREDIT_BYTES, Subscription
from kvstore.server.service.watch.watcher import Sink, Watcher
from kvstore.wire.stream import (
    HANDED_BACK,
    KEY_WRITES,
    LINEARIZABLE,
    Gets,
    Mutate,
    Poll,
    Read,
    Refused,
    Results,
    Routes,
    Watch,
    Writes,
    Written,
)

NO_OPERATIONS = msgspec.Raw(b"\x90")  # for a read whose operations are passed beside its frame
_READS = (Get, Range)  # those that `submit` takes
_NAMING_A_PRINCIPAL = (Mutate, Read)
_Audit = Callable[[Sequence[Result]], None]


class Service:
    """Implements `protocol.DataService`, which documents the methods."""

    waited_ms = 0

    def __init__(
        self,
        router: ShardRouter,
        limits: Limits,
        gate: Gate | None = None,
        caller: Caller = ANONYMOUS,
        hub: WatchHub | None = None,
        handlers: Handlers | None = None,
    ) -> None:
        self._router = router
        self._limits = limits
        self._gate = gate or Gate()
        self._caller = caller
        self._hub = hub
        self.node_frames = not caller.peer  # they have no field for the principal of a forwarded request
        self._handlers = None if caller.peer else handlers

    # -- access control --------------------------------------------------------------------------------------------

    def acting_for(self, caller: Caller) -> Service:
        if caller is self._caller:
            return self
        return Service(self._router, self._limits, self._gate, caller, self._hub, self._handlers)

    def check_range(self, keyspace: str, access: Access, start: bytes, end: bytes) -> None:
        if self._gate.authorizer is not None:
            self._gate.authorizer.check_range(self._caller, keyspace, access, start, end)

    def allows(self, feature: Feature) -> bool:
        return self._router.environment.cluster_version.allows(feature)

    def may_back_up(self, shard: int) -> bool:
        if self._gate.authorizer is None:
            return True
        replica = self._router.replica(shard)
        found = self._router.route_of(shard) if replica is None or replica.state is None else replica.state.descriptor
        return self._gate.authorizer.may_back_up(self._caller, None if found is None else found.keyspace)

    def require_restored(self, keyspace: str) -> None:
        self._gate.tenants.require_restored(self._router.keyspaces.numbers().get(keyspace, 0))

    def max_request_bytes(self, keyspace: str) -> int:
        return self._gate.tenants.max_request_bytes(self._router.keyspaces.numbers().get(keyspace, 0))

    @property
    def long_work(self) -> LongWork:
        return self._router.environment.long_work

    def slices(self, keyspace: str) -> Slices:
        return self.long_work.slices(self._router.keyspaces.numbers().get(keyspace, 0))

    def count_shed(self, keyspace: str, cost: int) -> None:
        if (number := self._router.keyspaces.numbers().get(keyspace)) is not None:
            self._router.environment.metrics.keyspace_shed[number] += cost

    def _limits_of(self, keyspace: int) -> Limits:
        """A peer has checked an etcd keyspace's own limit. Its policy may be newer, or it may forward a restore."""
        if not (size := self._gate.tenants.max_request_bytes(keyspace)):
            return self._limits
        return self._limits.raised_to(ETCD_REQUEST_BYTES_MAX if self._caller.peer else size)

    # -- admission -------------------------------------------------------------------------------------------------

    def _admit(
        self, keyspace: int, operations: Sequence[Mutation | ReadOperation], frame: Mutate | Read | Gets | Writes
    ) -> Sample | None:
        """Raises a definite KVError unless the caller may send these operations now. Binds the frame to the caller.

        Returns a Sample if the request is to be timed.
        """
        gate, caller, kind = self._gate, self._caller, type(frame)
        if kind is Gets or kind is Writes:  # single keys, which name no principal and no lease
            return gate.admit(keyspace, operations, write=kind is Writes, caller=caller)
        assert isinstance(frame, _NAMING_A_PRINCIPAL)
        if caller.peer:
            caller = Caller(caller.address, "" if gate.authorizer is None else frame.principal, peer=True)
        frame.principal = caller.name
        sample = gate.admit(keyspace, operations, write=kind is Mutate, caller=caller)
        if not caller.peer and (owned := owned_operations(operations)):  # a peer has bound them already
            self._bind_leases(keyspace, operations, owned, frame)
        if not frame.shard:  # routed by key, perhaps to an older leader, which would only report a malformed request
            self._router.require_support(operations)
        return sample

    def _timer(self, sample: Sample) -> Timer:
        return Timer(sample, self._router.environment.clock, self.waited_ms)

    def _bind_leases(
        self, keyspace: int, operations: Sequence[Mutation | ReadOperation], owned: list[Owned], frame: Mutate | Read
    ) -> None:
        if (authorizer := self._gate.authorizer) is not None:
            authorizer.bind_leases(self._caller, keyspace, owned, write=type(frame) is Mutate)
            frame.operations = msgspec.Raw(ops.encode(operations))

    def _audit_of(self, keyspace: int, operations: Sequence[Mutation]) -> _Audit | None:
        """What to call with their results, if they are audited. A peer audits what it forwards."""
        if self._gate.delete_audit is None or self._caller.peer or not is_audited(operations):
            return None
        return partial(self._gate.delete_audit.record, self._caller, keyspace, operations)

    # -- frames that name their shard ------------------------------------------------------------------------------

    def mutate(self, frame: Mutate, reply: ReplyTo) -> None:
        try:
            keyspace = self._keyspace_of(frame)
            if isinstance(keyspace, Refused):
                return reply(keyspace)
            operations = ops.decode_mutations(frame.operations, self._limits_of(keyspace), cost_max=FRAME_COST_MAX)
            if sample := self._admit(keyspace, operations, frame):
                reply = self._timer(sample).before(reply)
            view = None if self._gate.authorizer is None else self._gate.authorizer.view(self._caller, keyspace)
        except KVError as error:
            return reply(_refusal(frame, error))
        if (audit := self._audit_of(keyspace, operations)) is not None:
            reply = partial(_audited, audit, reply)
        if self._handlers is not None and self._handlers.takes(keyspace, operations):
            return self._handlers.start(HandlerCall(keyspace, frame, self._caller), operations[0], reply)
        if self._handlers is not None and not ATOMIC.isdisjoint(map(type, operations)):
            reply = partial(self._handlers.pass_on, HandlerCall(keyspace, frame, self._caller), operations, reply)
        if view is not None:
            return self._serve_in_view(view, HandlerCall(keyspace, frame, self._caller), operations, reply)
        if (peer := self._caller.peer) and self._gate.tenants.is_etcd(keyspace) and type(operations[0]) not in RENEWALS:
            reply = partial(self._router.reads_since.commit_first, frame.shard, reply)
        return self._router.mutate(frame, operations, reply, peer)

    def read(self, frame: Read, reply: ReplyTo) -> None:
        try:
            keyspace = self._keyspace_of(frame)
            if isinstance(keyspace, Refused):
                return reply(keyspace)
            operations = ops.decode_reads(frame.operations, self._limits_of(keyspace))
            if sample := self._admit(keyspace, operations, frame):
                reply = self._timer(sample).before(reply)
            view = None if self._gate.authorizer is None else self._gate.authorizer.view(self._caller, keyspace)
            if view is not None:
                check_changes(view, operations)
        except KVError as error:
            return reply(_refusal(frame, error))
        if self._handlers is not None and self._handlers.takes(keyspace, operations):
            return self._handlers.start(HandlerCall(keyspace, frame, self._caller), operations[0], reply)
        if view is not None:
            return self._serve_in_view(view, HandlerCall(keyspace, frame, self._caller), operations, reply)
        if (peer := self._caller.peer) and self._gate.tenants.is_etcd(keyspace):
            reply = partial(self._router.reads_since.commit_first, frame.shard, reply)
        return self._router.read(frame, operations, reply, peer)

    def _serve_in_view(self, view: KeyView, call: HandlerCall, operations: Sequence[Any], reply: ReplyTo) -> None:
        """Serve an admitted frame of a caller whose routes are rounded."""
        reply = self._in_view(view, call.frame, reply)
        if (hidden := self._hidden_shards(view, call, operations)) is None:
            return self._to_named_shard(call.frame, operations, reply)
        return hidden.start(self._to_named_shard_soon, reply)

    def _hidden_shards(self, view: KeyView, call: HandlerCall, operations: Sequence[Any]) -> HiddenShards | None:
        """None if the caller has routed every operation, as it can in a keyspace of one shard."""
        named = self._router.route_of(call.frame.shard)
        if self._handlers is None or (named is not None and not (named.start or named.end)):
            return None
        hidden = HiddenShards(self._handlers, call, view, operations)
        return hidden if hidden.is_needed else None

    def _to_named_shard(self, frame: Mutate | Read, operations: Any, reply: ReplyTo) -> None:
        if isinstance(frame, Mutate):
            return self._router.mutate(frame, operations, reply, from_peer=False)
        return self._router.read(frame, operations, reply, from_peer=False)

    def _to_named_shard_soon(self, frame: Mutate | Read, operations: Any, reply: ReplyTo) -> None:
        """For a task, which runs after the stream has begun its reads."""
        self._to_named_shard(frame, operations, reply)
        self._router.begin_reads_soon()

    def _in_view(self, view: KeyView, frame: Mutate | Read, reply: ReplyTo) -> ReplyTo:
        """Removes the mark from the frame's version, and returns the reply that hides bounds."""
        if frame.version >> VIEW_SHIFT == view.mark >> VIEW_SHIFT:  # with another, it gets routes that have this one
            frame.version ^= view.mark
        return partial(self._reply_in_view, view, reply)

    def _reply_in_view(self, view: KeyView, reply: ReplyTo, answer: Results | Refused) -> None:
        if isinstance(answer, Refused):
            answer = msgspec.structs.replace(answer, routes=tuple(self._for_stream(view, answer.routes)))
        elif ops.ChangePage in map(type, answer.results):
            answer = msgspec.structs.replace(answer, results=[shown_result(view, one) for one in answer.results])
        reply(answer)

    def _for_stream(self, view: KeyView | None, routes: Iterable[Route]) -> Iterable[Route]:
        if view is None or not self._router.environment.cluster_version.allows(Feature.ROUNDED_ROUTES):
            return routes
        return filter(None, [view.route(route, marked=True) for route in routes])

    def _keyspace_of(self, frame: Mutate | Read) -> int | Refused:
        """The keyspace of the frame's shard, or a refusal that needs no decoding.

        The frame's own claim counts only for an unknown shard, where a redirect or routing by key follows.
        """
        replica = self._router.replica(frame.shard)
        if replica is not None and replica.state is not None:
            return overloaded(replica, frame) or replica.state.descriptor.keyspace
        route = self._router.route_of(frame.shard)
        if route is not None:
            return route.keyspace
        return frame.keyspace or refusal(frame.id, Code.STALE_ROUTE, "this node has no replica of that shard")

    def begin_reads(self) -> None:
        self._router.begin_reads()

    def begin_reads_soon(self) -> None:
        self._router.begin_reads_soon()

    def begin_writes(self) -> None:
        self._router.begin_writes()

    def after_iteration(self, callback: Callable[[], None]) -> None:
        self._router.after_iteration(callback)

    # -- frames for any shards that this node leads ----------------------------------------------------------------

    def get_keys(self, frame: Gets, reply: ReplyTo) -> None:
        try:
            if sample := self._admit(frame.keyspace, ops.gets_of(frame.keys), frame):
                reply = self._timer(sample).before(reply)
        except KVError as error:
            return reply(_refusal(frame, error))
        if (bucket := self._gate.tenants.buckets.get(frame.keyspace)) is not None:
            reply = partial(_refund, bucket, reply)
        return self._router.node_frames.get(frame, reply)

    def write_keys(self, frame: Writes, reply: WrittenTo) -> None:
        try:
            operations = ops.decode_mutations(frame.operations, self._limits_of(frame.keyspace))
            if not KEY_WRITES.issuperset(map(type, operations)):
                raise Invalid("a Writes frame may contain only single-key mutations")
            if sample := self._admit(frame.keyspace, operations, frame):
                reply = self._timer(sample).before(reply)
        except KVError as error:
            return reply(_refusal(frame, error), True)
        if (bucket := self._gate.tenants.buckets.get(frame.keyspace)) is not None:
            reply = partial(_refund, bucket, reply)
        return self._router.node_frames.write(frame, operations, self._caller.name, reply)

    # -- requests routed by key ------------------------------------------------------------------------------------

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
        keyed: bool = True,
    ) -> list[Result]:
        number = await self._router.keyspace_number(keyspace)
        frame = _write_frame(operations, timeout_ms, session, low, issued_at, keyed, request)
        try:
            sample = self._admit(number, operations, frame)
        except DiskFull as full:
            if not frame.fingerprint:
                raise
            return (await self._first_outcome(number, operations, frame, full, timeout_ms)).results
        audit = self._audit_of(number, operations)
        try:
            sent = self._sent(number, operations, frame)
            answer = await (self._timer(sample).around(sent) if sample else sent)
        except (KVError, asyncio.CancelledError) as error:
            if audit is not None and not (isinstance(error, KVError) and error.definite):
                audit(())
            raise
        results = list(map(checked_result, operations, answer.results)) if session else answer.results
        if audit is not None:
            audit(results)
        return results

    async def recall(
        self, keyspace: str, seq: int, key: bytes, *, timeout_ms: int, session: bytes, request: Mutation
    ) -> Result:
        self.check_range(keyspace, "write", key, key + b"\0")
        number, recall = await self._router.keyspace_number(keyspace), Recall(seq, key)
        frame = _write_frame([recall], timeout_ms, session, 1, 0, True, request)
        frame.principal = self._caller.name
        (result,) = (await self._send_recalls(number, [recall], frame)).results
        if not isinstance(result, ops.Failure):
            return result
        if result.code == Code.NOT_FOUND:
            return None
        raise error_of_failure(result)

    async def _first_outcome(
        self, keyspace: int, operations: Sequence[Mutation], frame: Mutate, full: DiskFull, timeout_ms: int
    ) -> Results:
        """The stored results of a keyed write that a quota or an alarm refuses. Raises `full` if it is no retry.

        The gate has authorized the write, since it checks that first. On a full disk, the leader itself looks them up.
        """
        deadline, frame.timeout_ms = after(timeout_ms / 1_000), timeout_ms
        answer = await self._send_recalls(keyspace, [Recall(one.seq, ops.first_key(one)) for one in operations], frame)
        if any(isinstance(one, ops.Failure) and one.code == Code.NOT_FOUND for one in answer.results):
            raise full
        if self._handlers is not None:
            frame.timeout_ms = left_ms(deadline, timeout_ms)
            call = HandlerCall(keyspace, frame, self._caller)
            answer = _results(await answered(partial(self._handlers.pass_on, call, operations, answer=answer)))
        return msgspec.structs.replace(answer, results=list(map(checked_result, operations, answer.results)))

    async def _send_recalls(self, keyspace: int, recalls: Sequence[Recall], frame: Mutate) -> Results:
        """They store nothing, so only a suspension or the rate limit refuses them."""
        self._gate.tenants.admit(keyspace, recalls, write=True)
        return await self._sent(
            keyspace, recalls, msgspec.structs.replace(frame, operations=msgspec.Raw(ops.encode(recalls)))
        )

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
        since: int | None = None,
    ) -> tuple[list[Result], int, int]:
        number = await self._router.keyspace_number(keyspace)
        frame = Read(0, 0, 0, timeout_ms, max_staleness_ms, msgspec.Raw(ops.encode(operations)))
        if since is not None:
            frame = ReadSince(0, 0, 0, timeout_ms, max_staleness_ms, frame.operations, revision=since)
        if sample := self._admit(number, operations, frame):
            answer = await self._timer(sample).around(self._sent(number, operations, frame))
        else:
            answer = await self._sent(number, operations, frame)
        return answer.results, answer.applied, answer.age_ms

    async def _send_in_view(self, view: KeyView, call: HandlerCall, operations: Sequence[Any]) -> Results:
        if type(operations[0]) is ListLeases and (hidden := self._hidden_shards(view, call, operations)) is not None:
            return _results(await answered(partial(hidden.start, self._to_named_shard_soon)))
        try:
            return await self._send(call.keyspace, operations, call.frame)
        except (NotLeader, StaleRoute) as error:
            error.detail = tuple(filter(None, map(view.route, error.detail or ())))
            raise

    def _sent(self, keyspace: int, operations: Sequence[Any], frame: Mutate | Read) -> Awaitable[Results]:
        if view := self._gate.authorizer and self._gate.authorizer.view(self._caller, keyspace):
            return self._send_in_view(view, HandlerCall(keyspace, frame, self._caller), operations)
        return self._send(keyspace, operations, frame)

    async def _send(self, keyspace: int, operations: Sequence[Any], frame: Mutate | Read) -> Results:
        handlers, first = self._handlers, operations[0]
        if handlers is not None and handlers.takes(keyspace, operations):
            return await self._handle(keyspace, first, frame)
        if handlers is None or isinstance(frame, Read) or ATOMIC.isdisjoint(map(type, operations)):
            return await self._router.send(keyspace, first, frame)
        deadline = after(frame.timeout_ms / 1_000)
        try:
            answer = await self._router.send(keyspace, first, frame)
        except (Invalid, Timeout) as error:
            if not ((error.definite or frame.session) and handlers.takes(keyspace, operations)):
                raise
            frame.timeout_ms = left_ms(deadline, frame.timeout_ms)
            return await self._handle_after_split(keyspace, first, frame, error)
        frame.timeout_ms = left_ms(deadline, frame.timeout_ms)
        call = HandlerCall(keyspace, frame, self._caller)
        return _results(await answered(partial(handlers.pass_on, call, operations, answer=answer)))

    async def _handle_after_split(self, keyspace: int, operation: Mutation, frame: Mutate, earlier: KVError) -> Results:
        """If the try in one shard may have taken effect, a refusal of this one does not mean that it failed."""
        if earlier.definite:
            return await self._handle(keyspace, operation, frame)
        with contextlib.suppress(KVError):
            answer = await self._handle(keyspace, operation, frame)
            if not isinstance(answer.results[0], ops.Failure):
                return answer
        raise earlier

    async def _handle(self, keyspace: int, operation: Mutation | ReadOperation, frame: Mutate | Read) -> Results:
        assert self._handlers is not None
        decode = ops.decode_mutations if isinstance(frame, Mutate) else ops.decode_reads
        (checked,) = decode(ops.encode([operation]), self._limits_of(keyspace))  # no shard validates it as a whole
        return _results(
            await answered(partial(self._handlers.start, HandlerCall(keyspace, frame, self._caller), checked))
        )

    def throttled(self, keyspace: str) -> Refused | None:
        try:
            self._gate.tenants.shed(self._router.keyspaces.numbers().get(keyspace, 0))
        except KVError as error:
            return Refused(0, 0, error.code, error.message, True, error.retry_after_ms, reason=error.reason)
        return None

    def submit(
        self,
        keyspace: str,
        operations: list[Any],
        reply: Continue,
        *,
        timeout_ms: int,
        session: bytes = b"",
        low: int = 0,
        issued_at: int = 0,
        keyed: bool = True,
    ) -> bool:
        if (found := self._router.local_leader(keyspace, ops.first_key(operations[0]))) is None:
            return False
        replica, route = found
        frame: Mutate | Read
        if isinstance(operations[0], _READS):
            frame = Read(0, 0, 0, timeout_ms, LINEARIZABLE, NO_OPERATIONS)
        else:
            stamp = issued_at or (replica.stamp_now() if session else 0)
            frame = _write_frame(operations, timeout_ms, session, low, stamp, keyed)
        try:
            if (refused := overloaded(replica, frame)) is None:
                if sample := self._admit(route.keyspace, operations, frame):
                    reply = self._timer(sample).before(reply)
                checked = self._checked(route.keyspace, operations, frame)  # only now has the frame its leases' owners
        except KVError as error:
            if isinstance(error, DiskFull) and isinstance(frame, Mutate) and frame.fingerprint:
                reply(partial(self._first_outcome, route.keyspace, operations, frame, error))
                return True
            refused = _refusal(frame, error)
        if refused is not None:
            reply(refused)  # as final, since a continuation would not pass the gate
            return True
        frame.shard, frame.version, frame.keyspace = route.id, route.version, route.keyspace
        on_answer = partial(self._on_local_answer, operations, frame, issued_at, reply)
        if isinstance(frame, Read):
            self._router.read(frame, checked, on_answer)
        else:
            self._router.mutate(frame, checked, on_answer)
        return True

    def _checked(self, keyspace: int, operations: list[Any], frame: Mutate | Read) -> list[Any]:
        """Raises KVError. The shard keeps a write's operations, so it gets a copy."""
        limits = self._limits_of(keyspace)
        if isinstance(frame, Mutate):
            return ops.decode_mutations(frame.operations, limits)
        for operation in operations:
            TRAITS[type(operation)].check(operation, limits)
        return operations

    def _on_local_answer(
        self, operations: list[Any], frame: Mutate | Read, issued_at: int, reply: Continue, answer: Results | Refused
    ) -> None:
        if settles(answer, repeatable=isinstance(frame, Read) or bool(frame.session)):
            return reply(answer)
        if isinstance(frame, Read):
            frame.operations = msgspec.Raw(ops.encode(operations))
        elif not isinstance(answer, Refused) or answer.definite:
            frame.issued_at = issued_at  # no attempt is in doubt, so the next leader may date it if the caller did not
        frame.shard = frame.version = 0

        async def resume(timeout_ms: int) -> Results:
            frame.timeout_ms = timeout_ms
            return await self._router.send(frame.keyspace, operations[0], frame, answered=answer)

        return reply(resume)

    # -- watches ---------------------------------------------------------------------------------------------------

    async def watch(
        self,
        keyspace: str,
        start: bytes,
        end: bytes,
        *,
        resume: str | None = None,
        initial: bool = False,
        previous: bool = False,
        progress: bool = False,
        timeout_ms: int = DEADLINE_MS_DEFAULT,
    ) -> Subscription:
        request = Watch(0, keyspace, start, end, resume, initial, previous, progress, CREDIT_BYTES, timeout_ms)
        subscription = Subscription(partial(self.open_watch, request), self.slices(keyspace).next)
        await subscription.wait_open()
        return subscription

    def open_watch(self, request: Watch, sink: Sink) -> Watcher:
        return self._require_hub().open(request, self._caller, sink)

    def poll(self, frame: Poll, reply: ReplyTo) -> None:
        try:
            hub, keyspace = self._require_hub(), self._keyspace_of(frame)
            if isinstance(keyspace, Refused):
                return reply(keyspace)
            operation, *others = ops.decode_reads(frame.operations, self._limits)
            if others or (frame.forward and not self._caller.peer) or not isinstance(operation, ops.ReadChanges):
                raise Invalid("a Poll takes exactly one ReadChanges, and only a node may have it forwarded")
            self._admit(keyspace, [operation], frame)
            if view := self._gate.authorizer and self._gate.authorizer.view(self._caller, keyspace):
                check_changes(view, [operation])
                reply = self._in_view(view, frame, reply)
        except KVError as error:
            return reply(_refusal(frame, error))
        if frame.forward and self._router.relayed(frame, reply, from_peer=True):
            return None
        return hub.poll(frame, operation, reply)

    def _require_hub(self) -> WatchHub:
        if self._hub is None:
            raise Unavailable("this node does not serve watches")
        return self._hub

    # -- the routing table -----------------------------------------------------------------------------------------

    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        return self._router.routes()

    def routing(self, since: int = 0) -> Routes:
        routing = self._router.routing(since)
        settled, unmatched = self._router.keyspaces.matching
        if unmatched is not None:
            numbers = set(routing.keyspaces.values())
            routing.unmatched, routing.unsettled = tuple(sorted(numbers & unmatched)), tuple(sorted(numbers - settled))
        if self._gate.authorizer is not None and self._caller is not ANONYMOUS:  # acting for a request
            routing = self._gate.authorizer.visible(self._caller, routing)
            routing.routes = [
                shown
                for keyspace, routes in groupby(routing.routes, attrgetter("keyspace"))
                for shown in self._for_stream(self._gate.authorizer.view(self._caller, keyspace), routes)
            ]
        if routing.whole:
            routing.etcd = tuple(filter(self._gate.tenants.is_etcd, routing.keyspaces.values()))
        return routing

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        return self._router.watch_routes(version, wake, seconds=seconds)

    async def wait_routes(self, version: int, seconds: float) -> None:
        await self._router.wait_routes(version, seconds)

    def end_watches(self) -> None:
        self._router.end_watches()
        if self._hub is not None:
            self._hub.stop()

    def stamp_ms(self) -> int:
        return self._router.clients_time_ms()

    @property
    def time_corrections(self) -> Corrections:
        return self._router.time_corrections


def _write_frame(
    operations: Sequence[Mutation],
    timeout_ms: int,
    session: bytes,
    low: int,
    issued_at: int,
    keyed: bool,
    request: Mutation | None = None,
) -> Mutate:
    frame = Mutate(0, 0, 0, timeout_ms, session, low, issued_at, msgspec.Raw(ops.encode(operations)))
    if session and keyed:
        frame.fingerprint = fingerprint_of(request or operations[0])
    return frame


def _refund(bucket: Bucket, reply: Callable[..., None], answer: Results | Written | Refused, *last: bool) -> None:
    """An operation that is handed back is charged when the client sends it again."""
    if not isinstance(answer, Refused):
        bucket.refund(answer.results.count(HANDED_BACK))
    reply(answer, *last)


def _audited(audit: _Audit, reply: ReplyTo, answer: Results | Refused) -> None:
    if not isinstance(answer, Refused):
        audit(answer.results)
    elif not answer.definite:
        audit(())
    reply(answer)


def _results(answer: Results | Refused) -> Results:
    if isinstance(answer, Refused):
        raise error_of(answer)
    return answer


def _refusal(frame: Mutate | Read | Gets | Writes, error: KVError) -> Refused:
    refused = refusal(frame.id, error.code, error.message)
    refused.retry_after_ms, refused.reason = error.retry_after_ms, error.reason
    return refused

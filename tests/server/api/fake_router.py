"""The real `Service`, over a router that has no cluster. It serves real shards, cut wherever a test says.

Tests inject faults with `refuse`, `hold` and `fail`.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from kvstore import __version__
from kvstore.base.errors import ERRORS, Code, NotFound, Overloaded, StaleRoute
from kvstore.base.limits import Limits
from kvstore.base.shards import Route
from kvstore.base.time_corrections import UNCORRECTED
from kvstore.base.versions import ClusterVersion
from kvstore.operations import Mutation, ReadOperation, Result, decode_mutations, decode_reads, first_key
from kvstore.operations.snapshots import SnapshotTaken, TakeMoment, TakeSnapshot
from kvstore.server.meta.keyspace_names import Matching
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import LongWork
from kvstore.server.service.service import Service
from kvstore.server.state.apply import STALE_ROUTE
from kvstore.server.state.command import Write
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused, Results, Routes
from tests.server.api.fake_watch import FakeSource
from tests.server.state.memory_shard import MemoryShard, Records, memory_store, moment_of

STAMP_MS = 1_700_000_000_000
NO_OPERATIONS = msgspec.Raw(b"\x90")


class Shards:
    """The default keyspace. Each operation goes to the shard that now holds its first key."""

    def __init__(self, cuts: Sequence[bytes] = ()) -> None:
        store = memory_store()
        self.data = Records(store)
        bounds = itertools.pairwise([b"", *cuts, b""])
        self._shards = [MemoryShard.create(store, 2 + i, start, end) for i, (start, end) in enumerate(bounds)]

    def cut(self, cuts: Sequence[bytes]) -> None:
        """Merge all shards, then split at these keys."""
        first, *others = self._shards
        for other in others:
            first.merge(other)
        first.raise_version()  # also when nothing merged
        self._shards = [first]
        for key in cuts:
            self._shards.append(self._shards[-1].split(key, self._shards[-1].id + 1))

    def routes(self) -> list[Route]:
        return [
            Route(
                one.id, 1, one.start, one.end, one.version, 1, 5, "n1", "127.0.0.1:7001", (("n1", "127.0.0.1:7001", 1),)
            )
            for one in self._shards
        ]

    def mutate(self, operation: Mutation, session: bytes = b"", low: int = 0, issued_at: int = 0) -> Result:
        shard = self._shard_of(operation)
        write = Write(shard.version, session, low, issued_at, NO_OPERATIONS)
        return shard.apply(write, [operation], stamp=STAMP_MS)[0]

    def read(self, operation: ReadOperation) -> Result:
        if isinstance(operation, TakeSnapshot):  # the service takes snapshots, not a shard
            return SnapshotTaken("token")
        if isinstance(operation, TakeMoment):
            return moment_of(self._shards, operation)
        return self._shard_of(operation).read([operation])[0]

    def _shard_of(self, operation: Mutation | ReadOperation) -> MemoryShard:
        return next(shard for shard in self._shards if shard.covers(first_key(operation)))


_OPEN_QUEUE = SimpleNamespace(admits=lambda _: True)
_IDLE_LEADER = SimpleNamespace(
    proposals=SimpleNamespace(backlog=_OPEN_QUEUE),
    reads=SimpleNamespace(admission=_OPEN_QUEUE, operations=0),
    stamp_now=lambda: STAMP_MS,
)


class FakeRouter:
    """What `Service` uses of `ShardRouter`. Front ends get `service`."""

    def __init__(self, *, limits: Limits | None = None, cuts: Sequence[bytes] = ()) -> None:
        self.limits = limits or Limits()
        self.service = Service(self, self.limits)
        self.service.watch = self._watch  # a real watch polls replicas; tests/server/service covers it
        self.service.node_frames = False
        self.environment = SimpleNamespace(
            long_work=LongWork(), metrics=Metrics(node="n1", process=False), cluster_version=ClusterVersion(__version__)
        )
        self.keyspaces = SimpleNamespace(numbers=lambda: self.routes()[1], matching=Matching())
        self.state = Shards(cuts)
        self.known = self.state.routes()  # the router's view, which may be stale
        self.on_call: Callable[[], None] = lambda: None  # called when an operation arrives
        self.refuse: Callable[[Mutate | Read], Refused | None] = lambda frame: None
        self.fail: BaseException | None = None  # raised by `send`
        self.leads = True  # whether `Service.submit` finds a local leader
        self.resumed: list[Refused] = []  # the refusals after which a submitted request was continued
        self.hold = False  # the local leader's answers wait for `release`
        self.held: list[Callable[[], None]] = []
        self.frames: list[Mutate | Read] = []  # from streams
        self.calls: list[dict[str, Any]] = []  # from REST
        self.sources: list[FakeSource] = []
        self.may_watch = asyncio.Event()
        self.may_watch.set()
        self.age_ms = 7
        self.routes_version = 3
        self.watches: list[Callable[[], None]] = []
        self.waited: list[tuple[int, float]] = []  # (version, seconds) of each long poll
        self.watches_refused = False
        self.watched = asyncio.Event()  # set when a long poll starts waiting
        self.wait_seconds_max = 0.05

    # -- at the local leader

    def local_leader(self, keyspace, key):
        is_here = self.leads and self.fail is None and keyspace == "default"
        return (_IDLE_LEADER, self.known[0]) if is_here else None

    def mutate(self, frame, operations, reply, from_peer=None):
        """Only a stream's frame comes with `from_peer`."""
        if from_peer is None:
            self._call(frame, operations, here=True)
        else:
            self.frames.append(frame)
        if (refused := self.refuse(frame)) is not None:
            reply(refused)
        elif self.hold:
            self.held.append(lambda: reply(self._results(frame, operations)))
        else:
            asyncio.get_running_loop().call_soon(lambda: reply(self._results(frame, operations)))

    read = mutate

    def release(self) -> None:
        """Deliver the held responses and stop holding new ones."""
        self.hold = False
        held, self.held = self.held, []
        for answer in held:
            answer()

    def begin_reads(self) -> None: ...

    def begin_reads_soon(self) -> None: ...

    def begin_writes(self) -> None: ...

    def after_iteration(self, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(callback)

    # -- routed by key

    async def keyspace_number(self, name):
        if name != "default":
            raise NotFound(f"there is no keyspace {name!r}")
        return 1

    def require_support(self, operations): ...

    async def send(self, number, first, frame, *, answered=None):
        if answered is not None:
            self.resumed.append(answered)
        if isinstance(frame, Mutate) and frame.session and not frame.issued_at:
            frame.issued_at = STAMP_MS
        operations = (decode_mutations if isinstance(frame, Mutate) else decode_reads)(frame.operations, self.limits)
        self._call(frame, operations)
        if self.fail is not None:
            raise self.fail
        answer = self._results(frame, operations)
        if answer.results == [STALE_ROUTE]:  # the range still spans shards after following the route
            raise StaleRoute
        if isinstance(frame, Read) and frame.max_staleness_ms != LINEARIZABLE:
            answer.applied, answer.age_ms = 42, self.age_ms
        return answer

    def _call(self, frame, operations, **more):
        names = ("session", "low", "issued_at") if isinstance(frame, Mutate) else ("max_staleness_ms",)
        fields = {name: getattr(frame, name) for name in ("timeout_ms", *names)}
        self.calls.append({"operations": operations, **fields, **more})
        self.on_call()
        self.known = self.state.routes()  # a stale request refreshes the routes

    def _results(self, frame, operations):
        if isinstance(frame, Read):
            return Results(frame.id, STAMP_MS, [self.state.read(one) for one in operations])
        session = frame.session, frame.low, frame.issued_at
        return Results(frame.id, STAMP_MS, [self.state.mutate(one, *session) for one in operations])

    async def _watch(self, keyspace: str, start: bytes, end: bytes, **options: Any) -> FakeSource:
        await self.may_watch.wait()
        self.sources.append(FakeSource())
        return self.sources[-1]

    # -- the routing table

    def replica(self, shard):
        return None

    def route_of(self, shard):
        return next((route for route in self.routes()[2] if route.id == shard), None)

    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        return self.routes_version, {"default": 1}, self.known

    def routing(self, since: int = 0) -> Routes:
        version, keyspaces, routes = self.routes()
        nodes = (("n1", "127.0.0.1:7001"), ("n2", "127.0.0.1:7002"))
        if since == version:
            return Routes(0, version, keyspaces, [], whole=False)
        return Routes(0, version, keyspaces, routes, nodes)

    def change_routes(self) -> None:
        """Raise the routes version and wake the waiters."""
        self.routes_version += 1
        self.end_watches()

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        if self.watches_refused:
            raise Overloaded
        self.waited.append((version, seconds))
        self.watches.append(wake)
        self.watched.set()
        return lambda: self.watches.remove(wake) if wake in self.watches else None

    async def wait_routes(self, version: int, seconds: float) -> None:
        if version == self.routes_version:
            changed = asyncio.get_running_loop().create_future()
            cancel = self.watch_routes(version, lambda: changed.set_result(None), seconds=seconds)
            await asyncio.wait((changed,), timeout=min(seconds, self.wait_seconds_max))
            cancel()

    def end_watches(self) -> None:
        watches, self.watches = self.watches, []
        for wake in watches:
            wake()

    def clients_time_ms(self) -> int:
        return STAMP_MS

    time_corrections = UNCORRECTED


def refusal(code: Code, **fields: Any) -> Callable[[Mutate | Read], Refused]:
    """For `FakeRouter.refuse`: refuses everything with this code."""

    def refuse(frame: Mutate | Read) -> Refused:
        error = ERRORS[code]()
        return Refused(frame.id, STAMP_MS, code, error.message, error.definite, error.retry_after_ms, **fields)

    return refuse

"""A router and an admin without a cluster. The router serves real shards, cut wherever a test says.

It keeps the promises of service/protocol.py (reply exactly once, on the loop). Tests inject faults with `refuse`,
`hold` and `fail`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from kvstore.admin.event_log import Event
from kvstore.base.errors import ERRORS, Code, Compacted, KVError, NotFound, Overloaded, StaleRoute, Unavailable
from kvstore.base.limits import Limits
from kvstore.base.long_work import LongWork
from kvstore.base.shards import Route, ShardDescriptor, keyspace_prefix
from kvstore.base.time_corrections import UNCORRECTED
from kvstore.meta.desired_state import check_name, checked_setting
from kvstore.meta.policy import Tenant
from kvstore.meta.policy_edits import settings_of
from kvstore.operations import (
    Get,
    Mutation,
    ReadOperation,
    Result,
    decode_mutations,
    decode_reads,
    first_key,
)
from kvstore.operations.snapshots import SnapshotTaken, TakeSnapshot
from kvstore.router.attempts import settles
from kvstore.service.protocol import ReplyTo
from kvstore.state.apply import STALE_ROUTE
from kvstore.state.command import Write
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record, ShardImage
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import encode_chunk
from kvstore.wire.stream import Mutate, Read, Refused, Results, Routes
from tests.api.fake_credentials import credentials_in_memory
from tests.api.fake_watch import FakeSource
from tests.state.memory_shard import MemoryShard, Records, memory_store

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
        return self._shard_of(operation).read([operation])[0]

    def _shard_of(self, operation: Mutation | ReadOperation) -> MemoryShard:
        return next(shard for shard in self._shards if shard.covers(first_key(operation)))


class FakeRouter:
    """Implements `service.protocol.DataService`."""

    def __init__(self, *, limits: Limits | None = None, cuts: Sequence[bytes] = ()) -> None:
        self.limits = limits or Limits()
        self.state = Shards(cuts)
        self.known = self.state.routes()  # the router's view, which may be stale
        self.on_call: Callable[[], None] = lambda: None  # when an operation arrives
        self.refuse: Callable[[Mutate | Read], Refused | None] = lambda frame: None
        self.fail: BaseException | None = None  # raised by execute and query
        self.leads = True  # `submit` takes requests
        self.resumed: list[Refused] = []  # the refusals after which a submitted request was continued
        self.hold = False  # stream requests wait for `release`
        self.held: list[Callable[[], None]] = []
        self.frames: list[Mutate | Read] = []
        self.calls: list[dict[str, Any]] = []
        self.sources: list[FakeSource] = []
        self.may_watch = asyncio.Event()
        self.may_watch.set()
        self.age_ms = 7
        self.routes_version = 3
        self.watches: list[Callable[[], None]] = []
        self.waited: list[tuple[int, float]] = []  # (version, seconds) of each
        self.watches_refused = False
        self.watched = asyncio.Event()  # set with the first that waits
        self.wait_seconds_max = 0.05

    # -- the stream's way

    def mutate(self, frame: Mutate, reply: ReplyTo) -> None:
        self.frames.append(frame)
        refused = self.refuse(frame)
        if refused is not None:
            reply(refused)
            return
        try:
            operations = decode_mutations(frame.operations, self.limits)
        except KVError as error:
            reply(Refused(frame.id, STAMP_MS, error.code, error.message, error.definite, error.retry_after_ms))
            return
        session = frame.session, frame.low, frame.issued_at
        self._later(
            lambda: reply(Results(frame.id, STAMP_MS, [self.state.mutate(one, *session) for one in operations]))
        )

    def read(self, frame: Read, reply: ReplyTo) -> None:
        self.frames.append(frame)
        refused = self.refuse(frame)
        if refused is not None:
            reply(refused)
            return
        try:
            operations = decode_reads(frame.operations, self.limits)
        except KVError as error:
            reply(Refused(frame.id, STAMP_MS, error.code, error.message, error.definite, error.retry_after_ms))
            return
        self._later(lambda: reply(Results(frame.id, STAMP_MS, [self.state.read(one) for one in operations])))

    node_frames = False

    def begin_reads(self) -> None: ...

    def begin_reads_soon(self) -> None: ...

    def begin_writes(self) -> None: ...

    def is_etcd(self, keyspace: str) -> bool:
        return False

    def acting_for(self, caller: object) -> FakeRouter:
        return self

    def check_range(self, keyspace: str, access: str, start: bytes, end: bytes) -> None: ...

    def after_iteration(self, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(callback)

    def _later(self, answer: Callable[[], None]) -> None:
        if self.hold:
            self.held.append(answer)
        else:
            asyncio.get_running_loop().call_soon(answer)

    def release(self) -> None:
        """Answer what was held, and hold no longer."""
        self.hold = False
        held, self.held = self.held, []
        for answer in held:
            answer()

    # -- REST's way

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
        if session and not issued_at:
            issued_at = STAMP_MS
        self._call(keyspace, operations, timeout_ms=timeout_ms, session=session, low=low, issued_at=issued_at)
        return self._moved([self.state.mutate(one, session, low, issued_at) for one in operations])

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
    ) -> tuple[list[Result], int, int]:
        self._call(keyspace, operations, timeout_ms=timeout_ms, max_staleness_ms=max_staleness_ms)
        results = self._moved([self.state.read(one) for one in operations])
        return (results, 0, 0) if max_staleness_ms < 0 else (results, 42, self.age_ms)

    async def watch(self, keyspace: str, start: bytes, end: bytes, **options: Any) -> FakeSource:
        await self.may_watch.wait()
        self.sources.append(FakeSource())
        return self.sources[-1]

    def slices(self, keyspace):
        return LongWork().slices(0)

    def count_shed(self, keyspace, cost):
        return None

    def throttled(self, keyspace: str) -> None:
        return None

    def submit(self, keyspace, operations, reply, *, timeout_ms, session, low, issued_at):
        if not self.leads or self.fail is not None or keyspace != "default":
            return False
        (operation,) = operations
        is_read, dated = isinstance(operation, Get), (session, low, issued_at or (STAMP_MS if session else 0))
        if is_read:
            self._call(keyspace, operations, timeout_ms=timeout_ms, max_staleness_ms=-1, here=True)
            refused = self.refuse(Read(0, 2, 1, timeout_ms, -1, NO_OPERATIONS))
        else:
            fields = dict(zip(("session", "low", "issued_at"), dated, strict=True))
            self._call(keyspace, operations, timeout_ms=timeout_ms, **fields, here=True)
            refused = self.refuse(Mutate(0, 2, 1, timeout_ms, *dated, NO_OPERATIONS))

        def answer():
            result = self.state.read(operation) if is_read else self.state.mutate(operation, *dated)
            reply(Results(0, STAMP_MS, [result]))

        async def resume(timeout_ms):
            self.resumed.append(refused)
            if is_read:
                return Results(0, STAMP_MS, (await self.query(keyspace, operations, timeout_ms=timeout_ms))[0])
            return Results(0, STAMP_MS, await self.execute(keyspace, operations, timeout_ms=timeout_ms, **fields))

        if refused is None:
            self._later(answer)
        else:
            reply(refused if settles(refused, repeatable=is_read or bool(session)) else resume)
        return True

    def _call(self, keyspace: str, operations: Sequence[Any], **rest: Any) -> None:
        self.calls.append({"keyspace": keyspace, "operations": operations, **rest})
        self.on_call()
        self.known = self.state.routes()  # a stale request refreshes the routes
        if self.fail is not None:
            raise self.fail
        if keyspace != "default":
            raise NotFound(f"there is no keyspace {keyspace!r}")

    def _moved(self, results: list[Result]) -> list[Result]:
        """Like the real router, raise if the range still spans shards after following the route."""
        if results == [STALE_ROUTE]:
            raise StaleRoute
        return results

    # -- what there is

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

    def stamp_ms(self) -> int:
        return STAMP_MS

    time_corrections = UNCORRECTED


SHARD = {
    "id": 2,
    "keyspace": "default",
    **dict.fromkeys(("start", "start_base64", "end", "end_base64"), ""),
    "epoch": {"version": 1, "conf": 1},
    "leader": "n1",
    "term": 2,
    "joint": False,
    "replicas": [{"node": "n1", "replica_id": 1, "role": "voter", "match": 7}],
    "revision": 3,
    "applied": 7,
    "approximate_bytes": 30,
    "large_group": None,
    "taken_in_by": None,
    "indivisible": False,
    "reads_per_second": 0,
    "writes_per_second": 0,
    "log_bytes": 100,
}
OPERATOR = {
    "id": 1,
    "kind": "repair",
    "shard": 2,
    "reason": "2 of 3 replicas",
    "state": "running",
    "error": "",
    "age_seconds": 1.5,
    "seconds": 1.5,
    "steps": [{"kind": "add learner", "node": "n3", "done": False}],
    "history": [{"seconds": 0.0, "event": "begun"}],
}


class FakePlacement:
    """Implements `service.protocol.Placement`, for the members and the calls of a FakeAdmin."""

    def __init__(self, admin: FakeAdmin) -> None:
        self._admin = admin

    async def drain(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.calls.append(("drain host" if host else "drain", name))
        return await self.drain_progress(name)

    async def undrain(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.require_member(name)
        self._admin.calls.append(("undrain host" if host else "undrain", name))
        return {"draining": None}

    async def drain_progress(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.require_member(name)
        counts = {"leaders": 1, "replicas": 2, "bytes": 3, "moving": 0}
        blocked = [{"shard": 2, "reason": "no other node"}]
        flags = {"draining": True, "ready": True, "done": False}
        return {"node": name, "seconds_left": None, "blocked": blocked, "unheard": [], **counts, **flags}

    async def settings(self) -> dict[str, Any]:
        return {"settings": [{"name": "rebalance", "value": True, "default": True, "changed": False}]}

    async def set_settings(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        for name, value in changes.items():
            check_name(name)
            if value is not None:
                checked_setting(name, value)
        self._admin.calls.append(("set_settings", dict(changes)))
        return await self.settings()

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> dict[str, Any]:
        if keyspace not in (None, "default"):
            raise NotFound(f"there is no keyspace {keyspace!r}")
        if set(shards) - self._admin.known_shards:
            raise NotFound("there is no such shard")
        self._admin.calls.append(("scatter", list(shards), keyspace))
        return {"shards": list(shards) or [2], "operators": [OPERATOR]}

    async def cancel_operator(self, operator: int) -> dict[str, Any]:
        if operator != 1:
            raise NotFound(f"no operator {operator} is running")
        self._admin.calls.append(("cancel_operator", operator))
        return OPERATOR


class FakeObservation:
    """Implements `service.protocol.Observation`; a test sets what it answers, or `fail`."""

    def __init__(self) -> None:
        self.fail: KVError | None = None
        self.asked = 0
        self.told: list[Event] = []
        self.take_pulses: Callable[[], dict[str, dict[str, Any] | None]] = dict
        self.taken: dict[str, Any] = {}

    async def census(self) -> dict[str, Any]:
        self.asked += 1
        if self.fail is not None:
            raise self.fail
        return self.taken

    async def pulses(self) -> dict[str, dict[str, Any] | None]:
        return self.take_pulses()

    def events(self, after: int) -> list[Event]:
        return [event for event in self.told if event.number > after]


class FakeBackup:
    """Implements `service.protocol.BackupSource`: one key per chunk; `fail` replaces the last chunk."""

    def __init__(self, backups: FakeBackups, keys: Sequence[bytes], start: bytes, end: bytes) -> None:
        self._backups = backups
        self._keys = keys
        self.start = keyspace_prefix(1) + start
        self.end = keyspace_prefix(1) + end if end else keyspace_prefix(2)
        self.descriptor = ShardDescriptor(2, 1, self.start, self.end, version=3, conf=1, replicas=())
        self.revision = 50
        self.stamp = self.taken_ms = STAMP_MS
        self.image = ShardImage(9, 4, ((1,), (), (), (), False), b"")

    def chunk(self, number: int) -> bytes | None:
        if number >= max(1, len(self._keys)):
            return None
        last = number + 1 >= len(self._keys)
        if last and self._backups.fail is not None:
            raise self._backups.fail
        stored = [DATA + keyspace_prefix(1) + key for key in self._keys[number : number + 1]]
        return encode_chunk(2, number, [(key, encode_data(key, Record(b"v", 7, 7, 1))) for key in stored], last=last)

    def attributes(self, keys):
        return None

    def leases(self):
        return iter(())

    def close(self) -> None:
        self._backups.opened -= 1


class FakeBackups:
    """Implements `service.protocol.Backups`."""

    def __init__(self) -> None:
        self.opened = 0
        self.keys: list[bytes] = [b"a", b"b", b"c"]
        self.fail: BaseException | None = None

    async def open(self, shard: int, start: bytes, end: bytes) -> FakeBackup:
        if shard != 2:
            raise NotFound(f"no replica of shard {shard} is here")
        self.opened += 1
        return FakeBackup(self, [key for key in self.keys if start <= key and (not end or key < end)], start, end)

    async def open_increment(self, shard, start, end, *, since, revision, pin):
        raise Compacted("this fake keeps no cuts")


class FakeKeyspaces:
    """Implements `service.protocol.KeyspaceActions`; remembers what it was asked for in a FakeAdmin."""

    def __init__(self, admin: FakeAdmin) -> None:
        self._admin = admin

    async def all(self) -> list[dict[str, Any]]:
        return [{"name": "default", "number": 1, "replication_factor": 3}]

    async def create(self, name: str, factor: int | None, settings: object = None) -> dict[str, Any]:
        self._admin.calls.append(("create_keyspace", name, factor))
        return {"name": name, "number": 2, "replication_factor": factor or 3, "created": name != "default"}

    async def delete(self, name: str) -> dict[str, Any]:
        self._admin.calls.append(("delete_keyspace", name))
        return {"name": name, "number": 2}


class FakeTenants:
    """Implements `service.protocol.TenantActions`."""

    def __init__(self) -> None:
        self._limits = settings_of(Tenant())

    def describe(self, number: int) -> dict[str, Any]:
        return {**self._limits, "used_bytes": 2_048, "operations_per_second": 12.0, "refused_per_second": 0.0}

    async def update(self, name: str, changes: dict[str, int]) -> dict[str, Any]:
        self._limits.update({key: value for key, value in changes.items() if key != "disarm"})  # not a setting
        return {"name": name, "number": 1, **self._limits}


class FakeArchives:
    """Implements `service.protocol.Archives`."""

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []

    async def all(self) -> list[dict[str, Any]]:
        return self.rows

    async def report(self, report: Any) -> None:
        pass

    async def forget(self, location: str) -> None:
        pass

    async def ancestors(self) -> list[str]:
        return ["decade"]

    async def note_restore(self, restored: Any) -> None:
        pass

    async def set_restoring(self, keyspace: str, *, restoring: bool) -> None:
        pass

    def cluster_version(self) -> str:
        return "0.5.0"

    def time_ms(self) -> int:
        return 1_700_000_000_000


class FakeStoreTime:
    async def show(self) -> dict[str, Any]:
        now = "2026-03-01T14:05:00.000Z"
        corrections = [{"time": now, "offset_ms": -5}]
        return {"time": now, "right": True, "ahead_ms": 0, "behind_ms": 0, "obstacles": [], "corrections": corrections}

    async def correct(self, offset_ms_min: int | None = None) -> dict[str, Any]:
        return await self.show() | {"corrected": False}


class FakeAdmin:
    """Implements `service.protocol.Admin`; remembers what it was asked for."""

    def __init__(self) -> None:
        self.placement = FakePlacement(self)
        self.keyspaces = FakeKeyspaces(self)
        self.tenants = FakeTenants()
        self.archives = FakeArchives()
        self.store_time = FakeStoreTime()
        self.observation = FakeObservation()
        self.backups = FakeBackups()
        self.credentials = credentials_in_memory(self.keyspaces)
        self.is_ready = True
        self.calls: list[tuple[Any, ...]] = []
        self.known_members = {"n1", "n2"}
        self.known_shards = {2}

    async def defragment(self, name: str) -> dict[str, Any]:
        self.require_member(name)
        return {"node": name, "released_bytes": 4096, "file_bytes": 8192, "seconds": 0.1}

    async def member_report(self, name: str, path: str) -> Any:
        self.require_member(name)
        return {"/v1/status": self.status(), "/v1/shards": self.shards(), "/metrics": ""}[path]

    def status(self) -> dict[str, Any]:
        return {"name": "n1", "cluster_id": "c0ffee", "shards": []}

    async def members(self) -> list[dict[str, Any]]:
        return [
            {
                "name": name,
                "node_id": f"{number:032x}",
                "address": f"127.0.0.1:{7_000 + number}",
                "state": "alive" if number == 1 else "dead",
                "incarnation": 1_000_000 if number == 1 else None,
                "labels": {"zone": "a"},
                "version": "0.1.0",
                "round_trip_ms": 0.25 if number == 1 else None,
                "state_age_ms": 1_234 if number == 1 else None,
                "heard_age_ms": 17 if number == 1 else None,
                "ailments": [] if number == 1 else None,
            }
            for number, name in enumerate(sorted(self.known_members), 1)
        ]

    def shards(self) -> list[dict[str, Any]]:
        return [SHARD]

    async def operators(self) -> list[dict[str, Any]]:
        return [OPERATOR]

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]:
        return self._done("join", name, node_id, address, labels)

    async def remove_node(self, name: str, node_id: str | None = None) -> dict[str, Any]:
        self.require_member(name)
        return self._done("remove_node", name, *([node_id] if node_id else []))

    async def remove_host(self, name: str, node_id: str | None = None) -> dict[str, Any]:
        self.require_member(name)
        return self._done("remove_host", name, *([node_id] if node_id else []))

    async def add_replica(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("add_replica", shard, node)

    async def remove_replica(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("remove_replica", shard, node)

    async def transfer(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("transfer", shard, node)

    async def split(self, shard: int, key: bytes | None) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.calls.append(("split", shard, key))
        return {"shard": shard, "child": 9, "at": "m", "at_base64": "bQ=="}

    async def check_consistency(self, shard: int) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        return {"shard": shard, "index": 0, "status": "incomplete", "majority_hash": None, "replicas": []}

    async def merge(self, shard: int, absorb: int | None) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.calls.append(("merge", shard, absorb))
        return {"shard": shard, "absorbed": absorb or 3}

    async def ready(self, *, partial: bool = False) -> dict[str, Any]:
        if not self.is_ready:
            raise Unavailable("no quorum")
        return {"ready": True}

    def _on_shard(self, what: str, shard: int, node: str) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.require_member(node)
        return self._done(what, shard, node)

    def require_member(self, name: str) -> None:
        if name not in self.known_members:
            raise NotFound(f"there is no member {name[:64]!r}")

    def _done(self, *call: Any) -> dict[str, Any]:
        self.calls.append(call)
        return {"done": call[0]}


def refusal(code: Code, **fields: Any) -> Callable[[Mutate | Read], Refused]:
    """For `FakeRouter.refuse`: everything is refused so."""

    def refuse(frame: Mutate | Read) -> Refused:
        error = ERRORS[code]()
        return Refused(frame.id, STAMP_MS, code, error.message, error.definite, error.retry_after_ms, **fields)

    return refuse

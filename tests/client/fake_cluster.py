"""An in-process fake cluster that speaks the stream protocol and supports fault injection.

Its shards run the real state machine. There is no replication: all nodes see the same state at once.

Invariant: `Shard.log` has one row per execution of a mutation, so it reveals duplicate executions.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

import msgspec

from jepsen.memory.stores import MemoryStateStore
from kvstore.base.errors import CODES, Code, Invalid, KVError
from kvstore.base.limits import Limits
from kvstore.base.shards import Route
from kvstore.operations import (
    Failure,
    Get,
    Mutation,
    ReadOperation,
    Result,
    Txn,
    decode_mutations,
    decode_reads,
    first_key,
)
from kvstore.operations.snapshots import TakeMoment
from kvstore.operations.turns import TakeTurn
from kvstore.server.replica.routes import routes_of_keys
from kvstore.server.state.apply import STALE_ROUTE
from kvstore.server.state.command import Write
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import (
    HANDED_BACK,
    LINEARIZABLE,
    GetRoutes,
    Gets,
    Hello,
    Mutate,
    Ping,
    Pong,
    Read,
    Refused,
    Reply,
    Request,
    Results,
    Routes,
    Welcome,
    Writes,
    Written,
)
from tests.server.state.memory_shard import MemoryShard, memory_store, moment_of

LOOK_SECONDS = 0.02  # how often a waiting GetRoutes checks for a change


class Act(Enum):
    """A fault that replaces a node's normal handling of a frame."""

    DROP_BEFORE = auto()  # closes the connection without executing
    DROP_AFTER = auto()  # executes, then closes
    HANG = auto()  # neither executes nor answers
    HANG_AFTER = auto()  # executes, never answers
    GARBAGE = auto()  # answers with undecodable bytes
    SHORT = auto()  # executes, and answers with one result too few


@dataclass(frozen=True)
class Refuse:
    """Answers the frame with a refusal."""

    code: Code
    definite: bool | None = None
    retry_after_ms: int | None = None
    routes: tuple[Route, ...] = ()
    execute: bool = False  # execute before refusing, like a proposal whose outcome is unknown
    reason: str = ""


@dataclass(frozen=True)
class FailEach:
    """Answers each operation with a Failure, executing none."""

    failure: Failure


@dataclass(frozen=True)
class Delay:
    """Executes, and answers later."""

    seconds: float


Fault = Act | Refuse | FailEach | Delay
Script = Callable[["Node", Mutate | Read], Fault | None]


class Shard(MemoryShard):
    """Adds a leader, a clock and a record of what was executed."""

    def __init__(self, store: MemoryStateStore, state: ShardState) -> None:
        super().__init__(store, state)
        self.term = 1
        self.leader: str | None = None
        self.skew_ms = 0  # of the leader's clock; the shard's timestamp never decreases
        self.log: list[tuple[bytes, int, Mutation]] = []  # (session, seq, operation)
        self.results: dict[tuple[bytes, int], Result] = {}  # of the log's rows; unlike stored results, never dropped

    def mutate(self, frame: Mutate, operations: list[Mutation], stamp: int) -> list[Result]:
        write = Write(frame.version, frame.session, frame.low, frame.issued_at, frame.operations)
        session = self.state.sessions.table.get(frame.session)
        repeated = {one.seq for one in operations if session is not None and one.seq in session.answers}
        results = self.apply(write, operations, stamp=stamp)
        for position, (operation, result) in enumerate(zip(operations, results, strict=True)):
            if result is STALE_ROUTE and isinstance(operation, Txn):
                results[position] = self.coordinate(operation)
            elif not isinstance(result, Failure) and operation.seq not in repeated:
                self.executed(frame.session, operation, result)
        return results

    def executed(self, session: bytes, operation: Mutation, result: Result) -> None:
        self.log.append((session, operation.seq, operation))
        self.results[session, operation.seq] = result

    def coordinate(self, txn: Txn) -> Result:
        """The result of a transaction that spans shards. There is no coordinator here, so tests replace this."""
        return STALE_ROUTE

    def read(self, operations: list[ReadOperation]) -> list[Result]:
        if isinstance(operations[0], TakeTurn):  # the service keeps these queues, not a shard
            return [0]  # the queue is full
        return super().read(operations)


class Node:
    """A fake node's request handling. A transport (in-memory or WebSocket) owns its connections."""

    def __init__(self, cluster: Cluster, name: str, address: str) -> None:
        self.cluster = cluster
        self.name = name
        self.address = address
        self.up = True
        self.connections: set[Peer] = set()
        self.dialled = 0
        self.frames: list[Mutate | Read] = []  # all frames received, in order
        self.hint: Callable[[Route], Route] = lambda route: route  # maps a route to this node's view of it
        self.lets_wait = True  # if False, long polls return at once, as on a stopping node
        self.asked: list[GetRoutes] = []
        self._shown: object = None  # the routing state as of `_version`
        self._version = 1_000 * len(cluster.nodes_made)
        cluster.nodes_made.append(self)
        self.mute = False  # accepts messages but sends nothing, not even Pong, like a paused process

    def kill(self) -> None:
        self.up = False
        for peer in list(self.connections):
            peer.close()

    def routes_version(self) -> int:
        """Return a version that changes whenever this node's routing information does."""
        shown = (self.cluster.routes(self), self.cluster.members())
        if shown != self._shown:
            self._shown = shown
            self._version += 1
        return self._version

    def on_frame(self, peer: Peer, frame: Mutate | Read) -> None:
        self.frames.append(frame)
        fault = self.cluster.fault_for(self, frame)
        if fault is None:
            peer.push(self.answer(frame))
        elif isinstance(fault, Refuse):
            if fault.execute:
                self.answer(frame)
            info = CODES[fault.code]
            definite = info.definite if fault.definite is None else fault.definite
            after = info.retry_after_ms if fault.retry_after_ms is None else fault.retry_after_ms
            stamp = self.cluster.stamp()
            peer.push(
                Refused(frame.id, stamp, fault.code, "injected", definite, after, fault.routes, reason=fault.reason)
            )
        elif isinstance(fault, FailEach):
            count = len(msgspec.msgpack.decode(frame.operations))
            peer.push(Results(frame.id, self.cluster.stamp(), [fault.failure] * count))
        elif isinstance(fault, Delay):
            answer = self.answer(frame)
            asyncio.get_running_loop().call_later(fault.seconds, peer.push, answer)
        else:
            self._act(peer, frame, fault)

    def _act(self, peer: Peer, frame: Mutate | Read, act: Act) -> None:
        if act in (Act.DROP_AFTER, Act.HANG_AFTER, Act.SHORT):
            answer = self.answer(frame)
            if act is Act.SHORT and isinstance(answer, Results):
                answer.results.pop()
                peer.push(answer)
        if act in (Act.DROP_BEFORE, Act.DROP_AFTER):
            peer.close()
        if act is Act.GARBAGE:
            peer.push_raw(b"\xc1\x00garbage")

    def answer(self, frame: Mutate | Read) -> Results | Refused:
        shard = self.cluster.shards.get(frame.shard)
        if shard is None or self.name in self.cluster.bare:
            return self._refuse(frame, Code.STALE_ROUTE, self._routes_for(frame, shard))
        stale_read = isinstance(frame, Read) and frame.max_staleness_ms >= 0
        if shard.leader != self.name and not stale_read:
            behind = frame.version < shard.version
            routes = self._routes_for(frame, shard) if behind else (self.hint(self.cluster.route(shard)),)
            return self._refuse(frame, Code.NOT_LEADER, routes)
        if frame.version != shard.version:
            return self._refuse(frame, Code.STALE_ROUTE, self._routes_for(frame, shard))
        stamp = max(self.cluster.stamp() + shard.skew_ms, shard.state.stamp)
        try:
            if isinstance(frame, Mutate):
                operations = decode_mutations(frame.operations, self.cluster.limits)
                return Results(frame.id, stamp, shard.mutate(frame, operations, stamp))
            reads = decode_reads(frame.operations, self.cluster.limits)
        except KVError as error:
            return self._refuse(frame, error.code, ())
        if isinstance(reads[0], TakeMoment):
            return Results(frame.id, stamp, [moment_of(self.cluster.shards.values(), reads[0])])
        if stale_read:
            return Results(frame.id, stamp, shard.read(reads), applied=shard.state.revision, age_ms=7)
        return Results(frame.id, stamp, shard.read(reads))

    def _routes_for(self, frame: Mutate | Read, shard: Shard | None) -> tuple[Route, ...]:
        """Return only the routes of the addressed shard and of the shards that hold the frame's keys."""
        decode = decode_mutations if isinstance(frame, Mutate) else decode_reads
        known = self.cluster.routes(self)

        def find(key: bytes) -> Route | None:
            return next((one for one in known if one.start <= key and (not one.end or key < one.end)), None)

        keys = [first_key(operation) for operation in decode(frame.operations, self.cluster.limits)]
        asked = () if shard is None else (self.hint(self.cluster.route(shard)),)
        routes = routes_of_keys(keys, find) if shard is not None or frame.keyspace == 1 else ()
        return tuple(dict.fromkeys((*routes, *asked)))

    def _refuse(self, frame: Mutate | Read, code: Code, routes: tuple[Route, ...]) -> Refused:
        info = CODES[code]
        return Refused(frame.id, self.cluster.stamp(), code, info.meaning, info.definite, info.retry_after_ms, routes)


class Peer:
    """The node's side of one connection. `push` sends a reply, and `close` ends the connection."""

    def __init__(self, node: Node, send: Callable[[bytes], None], close: Callable[[], None]) -> None:
        self._node = node
        self._send = send
        self._close = close
        self._greeted = False
        node.connections.add(self)
        node.dialled += 1

    def close(self) -> None:
        if self in self._node.connections:
            self._node.connections.discard(self)
            self._close()

    def push(self, reply: Reply) -> None:
        self.push_raw(msgspec.msgpack.encode([reply]))

    def push_raw(self, data: bytes) -> None:
        if self in self._node.connections and not self._node.mute:
            self._send(data)

    def receive(self, message: bytes) -> None:
        for frame in self._node.cluster.decode(message):
            if self not in self._node.connections:
                return
            self._on_frame(frame)

    def _on_frame(self, frame: Request) -> None:
        node, cluster = self._node, self._node.cluster
        if isinstance(frame, Hello):
            assert not self._greeted
            self._greeted = True
            self.push(
                Welcome(
                    cluster.protocol,
                    node.name,
                    cluster.id,
                    cluster.stamp(),
                    cluster.limits_dict(),
                    forwards=True,
                    history=True,
                    node_frames=cluster.node_frames,
                )
            )
            return
        assert self._greeted
        if isinstance(frame, Ping):
            self.push(Pong(frame.id, cluster.stamp()))
        elif isinstance(frame, GetRoutes):
            node.asked.append(frame)
            until = asyncio.get_running_loop().time() + frame.wait_ms / 1_000
            self._send_routes(frame, until if node.lets_wait else 0.0)
        elif isinstance(frame, Mutate | Read):
            node.on_frame(self, frame)
        elif isinstance(frame, Gets | Writes):
            assert cluster.node_frames
            NodeFrame(node, self, frame).run()
        else:
            cluster.on_watch(node, self, frame)

    def _send_routes(self, frame: GetRoutes, until: float) -> None:
        """Answer a GetRoutes as soon as its version is out of date, or at `until`."""
        loop = asyncio.get_running_loop()
        node, cluster = self._node, self._node.cluster
        version = node.routes_version()
        if version == frame.version and loop.time() < until and self in node.connections:
            loop.call_later(LOOK_SECONDS, self._send_routes, frame, until)
            return
        if version == frame.version:
            self.push(Routes(frame.id, version, dict(cluster.keyspaces), [], whole=False))
        else:
            members = cluster.members()
            self.push(Routes(frame.id, version, dict(cluster.keyspaces), list(cluster.routes(node)), members))


class NodeFrame:
    """Serves Gets or Writes as one frame per shard, so that faults apply to it. It acts as the peer of those frames."""

    def __init__(self, node: Node, peer: Peer, frame: Gets | Writes) -> None:
        self._node, self._peer, self._frame = node, peer, frame
        self.close, self.push_raw = peer.close, peer.push_raw
        if isinstance(frame, Gets):
            self._operations = [Get(0, key) for key in frame.keys]
        else:
            self._operations = decode_mutations(frame.operations, node.cluster.limits)
        self._positions: dict[int, list[int]] = {}  # by shard
        self._results: dict[int, Result] = {}  # by position; not sent yet

    def run(self) -> None:
        frame, shards = self._frame, self._node.cluster.shards
        for position, operation in enumerate(self._operations):
            shard = next(one.id for one in shards.values() if one.covers(operation.key))
            self._positions.setdefault(shard, []).append(position)
        for shard, positions in self._positions.items():
            operations = msgspec.Raw(msgspec.msgpack.encode([self._operations[at] for at in positions]))
            head = shard, shard, shards[shard].version, 5_000
            if isinstance(frame, Gets):
                self._node.on_frame(self, Read(*head, LINEARIZABLE, operations))
            else:
                self._node.on_frame(self, Mutate(*head, frame.session, frame.low, frame.issued_at, operations))

    def push(self, reply: Results | Refused) -> None:
        positions = self._positions[reply.id]
        if isinstance(reply, Results):
            results = reply.results
        elif not reply.definite:
            results = [Failure(Code.TIMEOUT, reply.message, definite=False)] * len(positions)
        elif len(self._positions) > 1 or reply.routes:
            results = [HANDED_BACK] * len(positions)
        else:
            self._peer.push(msgspec.structs.replace(reply, id=self._frame.id))
            return
        self._results.update(zip(positions, results, strict=False))
        asyncio.get_running_loop().call_soon(self._reply)

    def _reply(self) -> None:
        frame, positions = self._frame, sorted(self._results)
        whole = len(positions) == len(self._operations)
        if isinstance(frame, Writes) and positions:
            results = [self._results.pop(at) for at in positions]
            self._peer.push(Written(frame.id, self._node.cluster.stamp(), results, None if whole else positions))
        elif whole:
            self._peer.push(Results(frame.id, 0, [self._results.pop(at) for at in positions]))


class Cluster:
    def __init__(self, nodes: int = 3, *, splits: tuple[bytes, ...] = (), node_frames: bool = False) -> None:
        self.node_frames = node_frames
        self.id = "c" * 32
        self.protocol = 1
        self.limits = Limits()
        self.keyspaces = {"default": 1}
        self.skew_ms = 0  # offset of the nodes' clocks
        self.conf = 1  # configuration version of all shards; incremented when their replicas change
        self.bare: set[str] = set()  # nodes without replicas
        self.nodes_made: list[Node] = []
        self.nodes = {f"n{i}": Node(self, f"n{i}", f"10.0.0.{i}:7001") for i in range(1, nodes + 1)}
        names = list(self.nodes)
        store = memory_store()
        self.shards: dict[int, Shard] = {}
        for i, (start, end) in enumerate(itertools.pairwise((b"", *splits, b""))):
            self.shards[2 + i] = Shard.create(store, 2 + i, start, end)
            self.shards[2 + i].leader = names[i % nodes]
        self.on_watch: Callable[..., None] | None = None  # handles watch frames; see fake_watches.py
        self.script: Script | None = None
        self._faults: deque[Fault | None] = deque()
        self.messages: list[list[Request]] = []  # all messages received, in order

    # -- faults and topology changes
    def then(self, *faults: Fault | None) -> None:
        """Queue one fault for each of the next Mutate or Read frames. Later frames are unaffected."""
        self._faults.extend(faults)

    def fault_for(self, node: Node, frame: Mutate | Read) -> Fault | None:
        if self._faults:
            return self._faults.popleft()
        return self.script(node, frame) if self.script is not None else None

    def lead(self, shard: int, name: str | None) -> None:
        self.shards[shard].leader = name
        self.shards[shard].term += 1

    def split(self, shard: int, at: bytes, *, child: int, leader: str) -> None:
        self.shards[child] = self.shards[shard].split(at, child)
        self.shards[child].leader = leader

    def merge(self, shard: int, other: int) -> None:
        left, right = self.shards[shard], self.shards.pop(other)
        left.merge(right)
        left.log += right.log
        left.results |= right.results

    def add_node(self, name: str, address: str, *, bare: bool = False) -> None:
        """Add a node with a replica of every shard, or with none if `bare`."""
        self.nodes[name] = Node(self, name, address)
        if bare:
            self.bare.add(name)
        else:
            self.conf += 1

    # -- current state
    def stamp(self) -> int:
        return 1_700_000_000_000 + int(asyncio.get_running_loop().time() * 1000) + self.skew_ms

    def route(self, shard: Shard) -> Route:
        leader = self.nodes.get(shard.leader) if shard.leader is not None else None
        return Route(
            shard.id,
            1,
            shard.start,
            shard.end,
            shard.version,
            self.conf,
            shard.term,
            leader.name if leader is not None else None,
            leader.address if leader is not None else None,
            tuple((node.name, node.address, 1) for node in self.nodes.values() if node.name not in self.bare),
        )

    def members(self) -> tuple[tuple[str, str], ...]:
        """Return (name, address) of each live node."""
        return tuple((node.name, node.address) for node in self.nodes.values() if node.up)

    def routes(self, node: Node) -> tuple[Route, ...]:
        return tuple(node.hint(self.route(shard)) for shard in sorted(self.shards.values(), key=lambda one: one.start))

    def limits_dict(self) -> dict[str, int]:
        return {name: getattr(self.limits, name) for name in self.limits.__dataclass_fields__}

    def decode(self, message: bytes) -> list[Request]:
        frames = msgspec.msgpack.decode(message, type=list[Request])
        if len(message) > self.limits.request_bytes_max:
            raise Invalid("too long")
        self.messages.append(frames)
        return frames

    def log(self) -> list[tuple[bytes, int, Mutation]]:
        """Return the executed mutations of all shards."""
        return [row for shard in self.shards.values() for row in shard.log]

    def frames(self) -> list[Mutate | Read]:
        return [frame for node in self.nodes.values() for frame in node.frames]

"""What the API and the node's own parts ask of the router; `kvstore/router/router.py` fulfils it.

A request is one frame of `base.stream` for one shard (shard 0: the router finds the shard from the first key). It is
answered by one call of `reply`, on the loop, never from inside `submit`.. unless it is refused at once.

Invariant: `reply` is called exactly once, within the frame's timeout (bounded by DEADLINE_MS_MAX), whatever happens.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from kvstore.base.operations import Delete, Get, Mutation, Put, ReadOperation, Result
from kvstore.base.shards import Route, ShardDescriptor
from kvstore.base.stream import Mutate, Read, Refused, Results, Routes
from kvstore.storage.protocol import ShardImage

ReplyTo = Callable[[Results | Refused], None]


class LeaderHere(Protocol):
    """The leader of one shard, which is on this node. `reply` may be called from inside when it refuses."""

    def mutate(
        self,
        operation: Put | Delete,
        *,
        timeout_ms: int,
        session: bytes,
        low: int,
        issued_at: int,
        reply: ReplyTo,
    ) -> None: ...

    def read(self, operation: Get, *, timeout_ms: int, reply: ReplyTo) -> None:
        """Linearizable."""

    def stamp_ms(self) -> int:
        """Now, by the shard's clock: the `issued_at` of a mutation whose caller tells none."""


class Router(Protocol):
    # -- the stream's way: strict, never forwards
    def mutate(self, frame: Mutate, reply: ReplyTo) -> None:
        """Stage at the local leader, or refuse (NOT_LEADER, STALE_ROUTE, OVERLOADED, ...)."""

    def read(self, frame: Read, reply: ReplyTo) -> None:
        """Answer or refuse at once, or begin with `begin_reads`."""

    def begin_reads(self) -> None:
        """All frames that came together have been handed over."""

    def after_iteration(self, callback: Callable[[], None]) -> None:
        """Run it once everything has been answered that is being answered now; soon, if nothing is."""

    # -- REST's way: finds the shard, forwards one hop, follows one stale route; raises KVError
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
        """All operations go to the shard of the first one's key."""

    async def query(
        self,
        keyspace: str,
        operations: Sequence[ReadOperation],
        *,
        timeout_ms: int,
        max_staleness_ms: int = -1,
    ) -> tuple[list[Result], int, int]:
        """(results, applied index, age in ms) ; the last two are 0 for linearizable reads."""

    # -- and without a task: what can be done here and now
    def leader_here(self, keyspace: str, key: bytes) -> LeaderHere | None:
        """Good until the caller's next await. None: the shard of the key is led elsewhere, or nobody knows."""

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
        """As `execute` and `query`, after an answer of `leader_here` that `attempts.settles` does not take for the last
        word. Raises KVError."""

    # -- what there is
    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        """(version, keyspace names to numbers, routes of all shards in key order)."""

    def routing(self, since: int = 0) -> Routes:
        """The same with the nodes, as a frame without an id; or what has changed since a version of this node."""

    def watch_routes(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        """`wake` is called once: shortly after the version has become another one than this, after so long, or at the
        node's end. The result cancels it. Raises Overloaded."""

    async def wait_routes(self, version: int, seconds: float) -> None:
        """The same for a task."""

    def end_watches(self) -> None:
        """The node stops: nobody waits any more."""

    def stamp_ms(self) -> int:
        """What a client should count `issued_at` from."""


class Placement(Protocol):
    """What is asked of the placement driver, through any node; `admin.placement` fulfils it."""

    async def drain(self, name: str) -> dict[str, Any]:
        """Progress: replicas, leaders, bytes, blocked: [{shard, reason}], seconds_left, done, ...."""

    async def undrain(self, name: str) -> dict[str, Any]: ...
    async def drain_progress(self, name: str) -> dict[str, Any]: ...
    async def settings(self) -> dict[str, Any]:
        """settings: [{name, value, default, changed}]."""

    async def set_settings(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        """As `settings`, afterwards. A value of None goes back to the default."""

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> dict[str, Any]:
        """Spread these shards, or those of a keyspace, over all nodes: shards, operators (those under way for it)."""

    async def cancel_operator(self, operator: int) -> dict[str, Any]: ...


class Observation(Protocol):
    """What a page for people is made of; `admin.observation` fulfils it."""

    async def census(self) -> dict[str, Any]:
        """The placement driver's: driver (a name), ready, nodes: {node id: {draining, disk_full, capacity_bytes,
        used_bytes}}, shards: {id, data_bytes, reads, writes: lists}, operators. Raises KVError."""

    async def pulses(self) -> dict[str, dict[str, Any] | None]:
        """What each node counts, by node id; None: it does not answer; {}: it does, and knows no pulse."""

    def events(self, after: int) -> Sequence[Any]:
        """`chronicle.Event`s after that number, oldest first."""


class BackupSource(Protocol):
    """One moment of a range of a shard, see `host.backup`."""

    descriptor: ShardDescriptor
    revision: int
    stamp: int
    start: bytes  # full keys
    end: bytes
    image: ShardImage

    def chunk(self, number: int) -> bytes | None:
        """Raises SnapshotLost, DamagedRecord."""

    def close(self) -> None: ...


class Backups(Protocol):
    async def open(self, shard: int, start: bytes, end: bytes) -> BackupSource:
        """Of this node's replica, with all that was acknowledged before. User keys; end b"" = to the shard's end."""


class KeyspaceActions(Protocol):
    """`admin.keyspaces` fulfils it."""

    async def all(self) -> list[dict[str, Any]]:
        """name, number, replication_factor."""

    async def create(self, name: str, factor: int | None) -> dict[str, Any]:
        """name, number, replication_factor, created. `factor` None: what the settings say. Conflict: it is there, with
        another factor."""


class Admin(Protocol):
    """What the administrative endpoints ask of the node. Each raises KVError; results are JSON-ready."""

    @property
    def placement(self) -> Placement: ...
    @property
    def keyspaces(self) -> KeyspaceActions: ...
    @property
    def observation(self) -> Observation: ...
    @property
    def backups(self) -> Backups: ...

    def status(self) -> dict[str, Any]:
        """This node: name, node id, cluster id, version, uptime, role per shard, disk, boot id, ..."""

    async def members(self) -> list[dict[str, Any]]:
        """name, node_id, address, state (alive, suspect, dead, left), incarnation, labels, version, round_trip_ms,
        state_age_ms, heard_age_ms: see meta/member_status."""

    def shards(self) -> list[dict[str, Any]]:
        """id, keyspace, start, end, epoch, leader, replicas: [{node, role}], approximate_bytes, ...."""

    async def operators(self) -> list[dict[str, Any]]:
        """The placement driver's plans under way and lately done, the newest first: id, kind, shard, reason, state,
        error, age_seconds, seconds, steps: [{kind, node, done}], history."""

    async def defragment(self, name: str) -> dict[str, Any]:
        """Shrink the member's files: node, released_bytes, file_bytes, seconds."""

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]: ...
    async def remove_node(self, name: str, node_id: str | None = None) -> dict[str, Any]:
        """`node_id`: only this node, should the name be another one's by now (Conflict)."""

    async def add_replica(self, shard: int, node: str) -> dict[str, Any]: ...
    async def remove_replica(self, shard: int, node: str) -> dict[str, Any]: ...
    async def transfer(self, shard: int, node: str) -> dict[str, Any]: ...
    async def split(self, shard: int, key: bytes | None) -> dict[str, Any]:
        """At the user's key, or in the middle: shard, child (None: it was cut there already), at, at_base64."""

    async def check_consistency(self, shard: int) -> dict[str, Any]:
        """Compare the shard's replicas now; returns a `consistency_report.Report`."""

    async def merge(self, shard: int, absorb: int | None) -> dict[str, Any]:
        """The shard takes its right neighbour in (only if that is `absorb`): shard, absorbed."""

    async def ready(self) -> dict[str, Any]:
        """Raises Unavailable unless this node can commit and read."""

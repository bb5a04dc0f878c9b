"""The routing table: which shard holds a key and which node leads it, from local replicas and gossip.

Entries are merged like leader hints, by (version, term, conf); a higher version removes the entries that it overlaps. A
local replica that knows no leader counts as term 0, so it does not hide a leader that another node reports.

Changes only mark entries stale. They are recomputed at the next lookup, or soon if a caller is waiting for a change.

Invariant: routes do not overlap and are in key order.
Invariant: a route names this node as leader only while its replica leads, and never names a leader of a term older
           than the local replica's.
Invariant: `version` rises exactly when the visible table changes. It starts at a random value, so the versions of two
           nodes or two starts collide with probability 2^-32.
Invariant: at most WATCHERS_MAX callers wait for a change.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from kvstore.base.errors import Overloaded
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import CONNECTIONS_MAX
from kvstore.base.shards import (
    Replica,
    ReplicaRole,
    Route,
    ShardDescriptor,
    keyspace_prefix,
    keyspace_range,
    user_bounds,
)
from kvstore.server.gossip.hint import Hint
from kvstore.server.gossip.hint_table import HintTable
from kvstore.server.gossip.leader_hints import LeaderHints
from kvstore.server.meta.keyspace_names import Keyspaces
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.replica.environment import NodeAddress
from kvstore.server.replica.routes import routes_of_keys

WATCHERS_MAX = CONNECTIONS_MAX
WAKE_SECONDS = 0.02  # coalesces the changes of simultaneous elections
WAKES_MAX = 500  # per event loop iteration; each writes a response
DELTAS_MAX = 64
DENIED_MS = 1_000  # how long an unreachable leader is hidden
_COUNT_BITS = 20  # with 32 random bits above them, a version is still exact as a JSON number


@dataclass(frozen=True, slots=True)
class Known:
    """One observation of a shard."""

    id: int
    start: bytes
    end: bytes
    descriptor: ShardDescriptor
    term: int  # 0 = without a leader
    leader: str | None  # node id

    @property
    def rank(self) -> tuple[int, int, int]:
        return self.descriptor.version, self.term, self.descriptor.conf

    def is_on(self, nodes: Collection[str]) -> bool:
        return self.leader in nodes or any([one.node in nodes for one in self.descriptor.replicas])


@dataclass(frozen=True, slots=True)
class Routing:
    """The table at one version."""

    version: int
    routes: Sequence[Route]  # in key order; of the users' keyspaces
    nodes: Sequence[NodeAddress]  # live nodes by name; empty in a delta if unchanged
    whole: bool  # False: only the changes since the requested version


class ShardMap:
    """All shards that this node knows of. Implements `environment.RouteTable`."""

    def __init__(self, core: MultiRaftCore) -> None:
        environment = core.environment
        self._core = core
        self.keyspaces = Keyspaces(core.replicas)
        self._environment = environment
        self._alive: Callable[[], Iterable[NodeAddress]] = environment.addresses.values
        self._table: HintTable[Known] = HintTable(_overrides)
        self._routes: dict[int, Route] = {}  # by shard
        self._sorted: list[Route] | None = None  # those of the users' keyspaces
        self._nodes: list[NodeAddress] = []
        self._stale: dict[int, None] = {}  # shards whose route may have changed
        self._renamed: dict[str, None] = {}  # nodes whose name or address changed
        self._nodes_stale = True
        self._names = self.keyspaces.numbers(), self.keyspaces.matching  # as of the version
        self._hints: LeaderHints | None = None
        base = environment.rng.getrandbits(32) << _COUNT_BITS
        self._first = self._version = base + 1
        self._changed_at: dict[int, int] = {}  # version at which the shard's route became what it is
        self._nodes_changed_at = self._first
        self._deltas: dict[int, Routing] = {}  # cached by base version
        self._denied: dict[int, tuple[str, int]] = {}  # shard -> (address of a leader, boot clock until when)
        self._watchers: dict[int, tuple[int, Callable[[], None]]] = {}  # with the version that was seen
        self._watch_count = 0
        self._waking: asyncio.TimerHandle | None = None
        self._closed = False
        self.keyspaces.on_change = self.on_members  # keyspace names travel with the routes
        self.keyspaces.on_delete = self._on_delete
        core.changed_routes |= dict.fromkeys(core.replicas)

    # -- updates

    def attach(self, hints: LeaderHints, alive: Callable[[], Iterable[NodeAddress]]) -> None:
        """Follow gossip's leader hints. `alive` lists the nodes to offer clients; call `on_members` when it changes."""
        self._alive = alive
        self._nodes_stale = True
        self._hints = hints
        hints.exclude(self.keyspaces.deleted)
        hints.on_change = self._on_hints
        self._on_hints(hints.table())

    def _on_hints(self, hints: Sequence[Hint]) -> None:
        for hint in hints:
            self._merge(_known_by_hint(hint))
        self.touch()

    def learn(self, routes: Iterable[Route]) -> None:
        """Merge routes from another node's response, ignoring leaders with unknown names."""
        by_name = {place.name: node for node, place in self._environment.addresses.items()}
        for route in routes:
            known = _known_by_route(route, by_name)
            if known.leader is not None:
                self._denied.pop(known.id, None)
            self._merge(known)
        self.touch()

    def forget_leader(self, shard: int, address: str) -> None:
        """Hide an unreachable leader for DENIED_MS."""
        self._denied[shard] = (address, self._environment.clock.boot_ms() + DENIED_MS)

    def on_address(self, node: str) -> None:
        self._renamed[node] = None
        self._nodes_stale = True
        self.touch()

    def on_members(self) -> None:
        """The set of live nodes changed."""
        self._nodes_stale = True
        self.touch()

    def _on_delete(self) -> None:
        deleted = self.keyspaces.deleted
        if self._hints is not None:
            self._hints.exclude(deleted)
        for known in list(self._table):
            if known.descriptor.keyspace in deleted:
                self._table.drop(known.id)
                self._denied.pop(known.id, None)
                self._stale[known.id] = None
        self.resend()

    def resend(self) -> None:
        """Answer every poll with the whole table: a delta cannot express a removal, nor a change of a caller's view."""
        self._first = self._version = self._version + 1
        self._deltas.clear()
        self.on_members()

    def _merge(self, known: Known) -> None:
        if known.descriptor.keyspace in self.keyspaces.deleted:
            return
        out = self._table.merge(known)
        if out is not None:
            self._stale[known.id] = None
            self._stale |= {one.id: None for one in out}

    # -- lookups

    @property
    def version(self) -> int:
        self._refresh()
        return self._version

    @property
    def closed(self) -> bool:
        """Whether the node is stopping."""
        return self._closed

    def routing(self, since: int = 0) -> Routing:
        """The changes since an earlier version of this table, or else the whole table."""
        self._refresh()
        if not self._first <= since <= self._version:
            return Routing(self._version, self._shown(), self._nodes, whole=True)
        routing = self._deltas.get(since)
        if routing is None:
            routes: Sequence[Route] = ()
            if since < self._version:
                routes = [route for route in self._shown() if self._changed_at[route.id] > since]
            nodes = self._nodes if self._nodes_changed_at > since else ()
            routing = Routing(self._version, routes, nodes, whole=False)
            if len(self._deltas) >= DELTAS_MAX:
                self._deltas.clear()
            self._deltas[since] = routing
        return routing

    def find(self, keyspace: int, key: bytes) -> Route | None:
        """The route of the shard that holds the user's key."""
        self._refresh()
        known = self._table.find(keyspace_prefix(keyspace) + key)
        return None if known is None or keyspace == SYSTEM_KEYSPACE else self._without_denied(self._routes[known.id])

    def find_routes(self, keyspace: int, keys: Sequence[bytes]) -> tuple[Route, ...]:
        return routes_of_keys(keys, partial(self.find, keyspace))

    def get(self, shard: int) -> Route | None:
        """The route of a shard, one of the system keyspace, too."""
        self._refresh()
        return self._routes.get(shard)

    def descriptors(self) -> list[ShardDescriptor]:
        """Of all known shards, including the meta group."""
        self._refresh()
        return [known.descriptor for known in self._table]

    def _shown(self) -> list[Route]:
        if self._sorted is None:
            self._sorted = [
                self._routes[known.id] for known in self._table if known.descriptor.keyspace != SYSTEM_KEYSPACE
            ]
        return self._sorted

    def _without_denied(self, route: Route) -> Route:
        if not self._denied:
            return route
        address, until_ms = self._denied.get(route.id, ("", 0))
        if self._environment.clock.boot_ms() >= until_ms:
            self._denied.pop(route.id, None)
        elif route.address == address:
            return msgspec.structs.replace(route, term=0, leader=None, address=None)
        return route

    # -- recomputing stale entries

    def _refresh(self) -> None:
        self.keyspaces.numbers()  # calls on_change for new keyspaces
        changed = self._core.changed_routes
        if changed:
            self._core.changed_routes = {}
            for group in changed:
                self._stale[group] = None
                known = self._known_here(group)
                if known is not None:
                    self._merge(known)
        if self._renamed:
            renamed, self._renamed = self._renamed, {}
            self._stale |= {known.id: None for known in self._table if known.is_on(renamed)}
        if not self._stale and not self._nodes_stale:
            return
        stale, self._stale = self._stale, {}
        version = self._version + 1
        if sum([self._renew(shard, version) for shard in stale]) + self._renew_nodes(version):
            self._version = version
            self._deltas.clear()
            self.touch()

    def _known_here(self, group: int) -> Known | None:
        replica = self._core.replicas.get(group)
        if replica is None or replica.state is None:
            return None
        descriptor = replica.state.descriptor
        leader = replica.leader_node
        term = 0 if leader is None else replica.raw.term
        return Known(descriptor.id, descriptor.start, descriptor.end, descriptor, term, leader)

    def _renew(self, shard: int, version: int) -> bool:
        """Recompute one route. Returns whether the visible table changed."""
        known = self._table.get(shard)
        old = self._routes.get(shard)
        new = None if known is None else self._route(known)
        if new == old:
            return False
        if new is None:
            assert old is not None
            del self._routes[shard]
            self._changed_at.pop(shard, None)
        else:
            self._routes[shard] = new
            self._changed_at[shard] = version
        self._sorted = None
        return (new or old).keyspace != SYSTEM_KEYSPACE  # type: ignore[union-attr]  # they differ, so one is there

    def _renew_nodes(self, version: int) -> bool:
        if not self._nodes_stale:
            return False
        self._nodes_stale = False
        names = self.keyspaces.numbers(), self.keyspaces.matching
        nodes = sorted(self._alive(), key=lambda place: (place.name, place.address))
        if nodes == self._nodes and names == self._names:
            return False
        self._nodes, self._names = nodes, names
        self._nodes_changed_at = version
        return True

    def _route(self, known: Known) -> Route:
        descriptor = known.descriptor
        address_of = self._environment.address_of
        leader = known.leader
        replica = self._core.replicas.get(known.id)
        if leader == self._environment.node:
            if replica is None or not replica.is_leader:
                leader = None  # a stale hint about this node
        elif replica is not None and replica.leader_node is None and replica.raw.term > known.term:
            leader = None  # there has been an election since
        place = address_of(leader)
        start, end = user_bounds(descriptor)
        return Route(
            id=known.id,
            keyspace=descriptor.keyspace,
            start=start,
            end=end,
            version=descriptor.version,
            conf=descriptor.conf,
            term=known.term if place else 0,
            leader=place.name if place else None,
            address=place.address if place else None,
            replicas=tuple(
                (one.name, one.address, int(replica.role))
                for replica in descriptor.replicas
                if (one := address_of(replica.node)) is not None
            ),
        )

    # -- waiting for a change

    def watch(self, version: int, wake: Callable[[], None], *, seconds: float) -> Callable[[], None]:
        """Call `wake` once: when the version changes, after `seconds`, or when the node stops.

        Returns a function that cancels the wait. Raises Overloaded.
        """
        if len(self._watchers) >= WATCHERS_MAX:
            raise Overloaded(f"{WATCHERS_MAX} requests are already waiting for a route change", retry_after_ms=5_000)
        self._watch_count += 1
        number = self._watch_count

        def cancel() -> None:
            timer.cancel()
            self._watchers.pop(number, None)

        def end() -> None:
            cancel()
            wake()

        timer = asyncio.get_running_loop().call_later(seconds, end)
        self._watchers[number] = (version, end)
        if self._closed or version != self._version:
            self.touch()
        return cancel

    async def wait_changed(self, version: int, seconds: float) -> None:
        """Wait up to `seconds` for the version to change. Raises Overloaded."""
        if self.version != version or self._closed:
            return
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        cancel = self.watch(version, lambda: None if changed.done() else changed.set_result(None), seconds=seconds)
        try:
            await changed
        finally:
            cancel()

    def touch(self) -> None:
        """Schedule a refresh if a caller is waiting for a change."""
        if self._watchers and self._waking is None:
            self._waking = asyncio.get_running_loop().call_later(WAKE_SECONDS, self._wake)

    def _wake(self) -> None:
        version = self.version
        self._waking = None
        due = [number for number, (seen, _) in self._watchers.items() if seen != version or self._closed]
        for number in due[:WAKES_MAX]:
            watcher = self._watchers.get(number)
            if watcher is not None:  # one that was woken may cancel others
                watcher[1]()
        if len(due) > WAKES_MAX:
            self._waking = asyncio.get_running_loop().call_later(0, self._wake)

    def close(self) -> None:
        """End all waits, because the node is stopping."""
        self._closed = True
        if self._waking is not None:
            self._waking.cancel()
        self._wake()


def _overrides(new: Known, old: Known) -> bool:
    if new.rank != old.rank:
        return new.rank > old.rank
    # A hint may omit the replicas. Any other difference at equal rank is broken deterministically.
    return new != old and _content(new) > _content(old)


def _content(known: Known) -> tuple[object, ...]:
    replicas = [(one.replica_id, one.node, int(one.role)) for one in known.descriptor.replicas]
    return replicas, known.leader or "", known.id, known.start, known.end


def _known_by_hint(hint: Hint) -> Known:
    return Known(hint.id, hint.start, hint.end, hint.descriptor, hint.term, hint.leader.hex())


def _known_by_route(route: Route, by_name: dict[str, str]) -> Known:
    """`by_name`: node ids."""
    leader = None if route.leader is None else by_name.get(route.leader)
    prefix = keyspace_prefix(route.keyspace)
    descriptor = ShardDescriptor(
        id=route.id,
        keyspace=route.keyspace,
        start=prefix + route.start,
        end=prefix + route.end if route.end else keyspace_range(route.keyspace)[1],
        version=route.version,
        conf=route.conf,
        replicas=tuple(
            Replica(by_name[name], 0, ReplicaRole.VOTER if role == ReplicaRole.VOTER else ReplicaRole.LEARNER)
            for name, _, role in route.replicas
            if name in by_name
        ),
    )
    term = 0 if leader is None else route.term
    return Known(route.id, descriptor.start, descriptor.end, descriptor, term, leader)

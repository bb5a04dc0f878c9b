"""What all keyspaces of one client have in common: the links to one cluster, and the polling for routes.

Each keyspace has a dispatcher, which is a `User` of these connections. Links and routes report here, and each report is
passed on to the users that are attached.

Invariant: a user is attached while it has a share of a link, or waits for routes. Only attached users are kept alive,
           so a name without a keyspace costs nothing once its calls have failed.
Invariant: an answer that is of no use to one user delays no other.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Protocol

from kvstore.base.errors import KVError, Unavailable
from kvstore.base.shards import Route
from kvstore.base.time_corrections import UNCORRECTED, Corrections
from kvstore.client.connection import ConnectionLost, Connector
from kvstore.client.network.link import Link
from kvstore.client.network.nodes import Nodes
from kvstore.client.network.route_keeper import RouteKeeper
from kvstore.client.network.routes import RouteTable
from kvstore.wire.stream import Routes


class User(Protocol):
    """Called synchronously, on the loop."""

    routes: RouteTable

    @property
    def is_busy(self) -> bool:
        """Whether a caller waits for it, so that it needs a usable answer."""

    def on_routes(self, answer: Routes, routes: dict[int, list[Route]]) -> bool:
        """Return whether the answer was usable. `routes` are its routes by keyspace number."""

    def on_open(self, link: Link) -> None: ...
    def on_lost(self, link: Link, error: KVError, denial: KVError | None) -> None:
        """`denial` is set if every node refuses the client."""

    def on_closed(self) -> None: ...


class Connections:
    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        connector: Connector,
        rng: random.Random,
        loop: asyncio.AbstractEventLoop,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        def make(address: str) -> Link:
            return Link(address, connector=connector, owner=self, loop=loop, rng=rng, spawn=spawn)

        self.endpoints = endpoints
        self.connector = connector
        self.nodes = Nodes(endpoints, make=make, rng=rng)
        self.keeper = RouteKeeper(self.nodes, loop=loop, rng=rng, spawn=spawn, learn=self._on_routes)
        self.users: dict[User, None] = {}  # those that are attached; ordered, for deterministic simulation
        self.cluster: str | None = None  # cluster id from the first Welcome; a client never switches clusters
        self.foreign: KVError | None = None  # set if the latest welcome came from another cluster
        self.limits: dict[str, int] = {}  # as the nodes have reported them
        self.keyspaces: dict[str, int] = {}  # numbers by name, as last reported
        self.time_corrections = UNCORRECTED
        self.corrected = asyncio.Event()  # set, and then replaced, when those change
        self.closed = False
        self._members: list[str] = []  # HOST:PORT of the live nodes, as last reported
        self._follows_names = False

    def close(self) -> None:
        """The owner stops the users and cancels the tasks."""
        self.closed = True
        self.keeper.close()
        for link in self.nodes:
            link.close()
        for user in self.users:
            user.on_closed()

    def follow_names(self) -> None:
        """Poll even while the client is idle, so that it learns at once when a keyspace is deleted."""
        self._follows_names = True
        if not self.closed:
            self.keeper.follow()

    def redial(self, link: Link) -> bool:
        """Drop the connection if it may go through a load balancer, which can pick a better node next time. Never with
        frames in flight: their outcome would become unknown."""
        if link.in_flight or link.address in self._members or not self.nodes.is_only_entry(link):
            return False
        link.drop("the node did not reach the leader")
        return True

    def unreachable(self) -> KVError:
        reasons = "; ".join(error.message for error in self.nodes.errors()[:3])
        return Unavailable(reasons or "no leader was found")

    # -- the links' LinkOwner
    def on_open(self, link: Link) -> None:
        assert link.welcome is not None
        if self.cluster is None:
            self.cluster = link.welcome.cluster
        elif self.cluster != link.welcome.cluster:
            reason = (
                f"it belongs to another cluster ({link.welcome.cluster}, not {self.cluster}): "
                "if the cluster was restored or replaced, create a new client or restart the program"
            )
            self.foreign = Unavailable(f"{link.address}: {reason}")
            raise ConnectionLost(reason)
        self.foreign = None
        self.limits = self.limits | link.welcome.limits
        self.nodes.on_open(link)
        for user in self.users:
            user.on_open(link)

    def on_quiet(self, link: Link) -> None:
        self.keeper.look_past(link, [user.routes for user in self.users])

    def on_lost(self, link: Link, error: KVError) -> None:
        self.nodes.on_lost(link)
        if self.closed:
            return
        # One node's denial is not final: its policy may lag, or only its own certificate may be bad.
        denial = self.nodes.denial() if all(other.dials.last_failed for other in self.nodes) else None
        if denial is not None:  # stop connecting until the next call, which tries every node again
            self.keeper.give_up()
            for other in self.nodes:
                other.dials.forget_attempt()
        for user in list(self.users):
            user.on_lost(link, error, denial)

    # -- routes
    def _on_routes(self, answer: Routes) -> bool:
        """Pass a routes response to the users, and return False if another node should be asked."""
        self._learn_corrections(answer)
        self.keyspaces = answer.keyspaces
        routes: defaultdict[int, list[Route]] = defaultdict(list)
        for route in answer.routes:
            routes[route.keyspace].append(route)
        users = list(self.users)
        unserved = [user for user in users if not user.on_routes(answer, routes)]
        if len(unserved) == len(users):
            return False
        if answer.nodes:
            self._members = [address for _, address in answer.nodes]
            self.nodes.add(self._members)
        if answer.routes or answer.nodes:
            self.nodes.prune(self._addresses())
        if self._follows_names:
            self.keeper.follow()
        return not any(user.is_busy for user in unserved)

    def _learn_corrections(self, answer: Routes) -> None:
        if answer.corrections and answer.corrections[-1] > self.time_corrections.last:
            self.time_corrections = Corrections(answer.corrections)
            self.corrected.set()
            self.corrected = asyncio.Event()
            for link in self.nodes:  # an estimate that wrong clocks have left too high would end timers early
                link.reread_clock()

    def _addresses(self) -> Iterator[str]:
        yield from self._members
        for user in self.users:
            yield from user.routes.addresses()

"""Fetches routes from any node that has them, and long-polls one node for changes.

Polling starts one second after the first operation, so short-lived clients skip it. It fails over to another node.

A paused node keeps its connections open. While one is quiet, the keeper follows another node's routes, and drops the
connection as soon as one of its shards has a new leader.

Invariant: at most one refresh and one long poll are in flight, and one more poll while a node is quiet.
Invariant: refreshes are at least REFRESH_PAUSE_SECONDS apart, and polls LISTEN_PAUSE_SECONDS.
Invariant: an idle client without watches sends no requests, unless it follows the names of keyspaces.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from kvstore.base.errors import KVError
from kvstore.client.network.link import Link
from kvstore.client.network.nodes import Nodes
from kvstore.client.network.routes import RouteTable
from kvstore.client.retry import backoff_seconds
from kvstore.wire.stream import Routes

REFRESH_PAUSE_SECONDS = 0.05
ASK_SECONDS = 1.0  # GetRoutes timeout, in addition to the poll duration
STAGGER_SECONDS = 0.25  # how long one node may take to connect before the next one is asked too
LISTEN_AFTER_SECONDS = 1.0  # delay from first use, or from the end of an idle period
LISTEN_SECONDS = 10.0  # poll duration, and thus the time to notice a silent node
LISTEN_PAUSE_SECONDS = 0.1
LISTEN_FAILED_SECONDS = 1.0  # delay after a rejected poll
QUIET_POLL_MS = 250  # the quiet node may have answered meanwhile


class RouteKeeper:
    def __init__(
        self,
        nodes: Nodes,
        *,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        learn: Callable[[Routes], bool],
    ) -> None:
        """`learn` applies a response, and returns False if the next node should be tried."""
        self._nodes = nodes
        self._loop = loop
        self._rng = rng
        self._spawn = spawn
        self._learn = learn
        self._task: asyncio.Task[None] | None = None
        self._learned_at = float("-inf")  # loop time
        self.used = False  # since the last poll started
        self._follows = False
        self._listener: asyncio.Task[None] | None = None
        self._listen_timer: asyncio.TimerHandle | None = None
        self._source: Link | None = None  # the node that issued `_version`
        self._version = 0
        self._shunned: Link | None = None  # the last node that rejected a poll
        self._looking: asyncio.Task[None] | None = None

    def refresh(self) -> None:
        """Start a refresh unless one is running."""
        if self._task is None:
            self._task = self._spawn(self._run())

    def give_up(self) -> None:
        """Stop refreshing and following, because every node denies the client."""
        self._follows = False
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def on_use(self) -> None:
        """A watch was opened, or the first operation was sent since `used` was reset."""
        self.used = True
        if self._listener is None and self._listen_timer is None:
            self._listen_timer = self._loop.call_later(LISTEN_AFTER_SECONDS, self._begin_to_listen)

    def follow(self) -> None:
        """Poll from now on, even while the client is idle."""
        self._follows = True
        if self._listener is None:
            self.close()
            self._begin_to_listen()

    def close(self) -> None:
        """The owner cancels the tasks."""
        if self._listen_timer is not None:
            self._listen_timer.cancel()

    # -- refreshing

    async def _run(self) -> None:
        task = self._task
        rounds = 0
        try:
            await asyncio.sleep(self._learned_at + REFRESH_PAUSE_SECONDS - self._loop.time())
            while True:
                for link in self._nodes.to_ask():
                    if await self._ask(link):
                        return
                rounds += 1
                await asyncio.sleep(backoff_seconds(min(rounds, 4), 0, self._rng))
        finally:
            if self._task is task:
                self._task = None

    async def _ask(self, link: Link) -> bool:
        if not await link.wait_open(STAGGER_SECONDS):
            return False
        try:
            answer = await link.get_routes(ASK_SECONDS)
        except KVError, TimeoutError:
            return False
        return self._take(link, answer)

    def _take(self, link: Link, answer: Routes) -> bool:
        if not self._learn(answer):
            return False
        self._learned_at = self._loop.time()
        self._source = link
        self._version = answer.version
        return True

    # -- a quiet node

    def look_past(self, quiet: Link, tables: list[RouteTable]) -> None:
        if self._looking is None or self._looking.done():
            self._looking = self._spawn(self._look_past(quiet, tables))

    async def _look_past(self, quiet: Link, tables: list[RouteTable]) -> None:
        led = [(routes, route.id) for routes in tables for route in routes if route.leader == quiet.node]

        def has_moved() -> bool:
            current = (routes.get(shard) for routes, shard in led)
            return any(route is not None and route.leader not in (None, quiet.node) for route in current)

        for link in self._nodes.to_ask():
            if led and quiet.silence.is_quiet and link is not quiet and await link.wait_open(STAGGER_SECONDS):
                with suppress(KVError, TimeoutError):
                    await self._follow(link, until=lambda: has_moved() or not quiet.silence.is_quiet)
            if quiet.silence.is_quiet and has_moved():
                quiet.drop("it does not answer, and another node has taken over")

    async def _follow(self, link: Link, *, until: Callable[[], bool]) -> None:
        """Returns early if the node is of no use, or if it is the quiet one under another address."""
        version = 0
        while not until():
            answer = await link.get_routes(ASK_SECONDS, version=version, wait_ms=QUIET_POLL_MS if version else 0)
            if not self._learn(answer):
                return
            if answer.version == version:
                await asyncio.sleep(REFRESH_PAUSE_SECONDS)  # it may not support long polls
            version = answer.version

    # -- long polling

    def _begin_to_listen(self) -> None:
        self._listen_timer = None
        self._listener = self._spawn(self._listen())

    async def _listen(self) -> None:
        """Poll while the client is in use. A watch counts: it must know the current nodes when its own one fails."""
        try:
            while self._follows or self.used or any(link.watches.any_active for link in self._nodes):
                self.used = False
                await asyncio.sleep(max(LISTEN_PAUSE_SECONDS, await self._listen_once()))
        finally:
            self._listener = None

    async def _listen_once(self) -> float:
        """Poll once, and return the delay before the next poll in seconds."""
        link = self._to_listen_to()
        if link is None:
            self.refresh()
            if self._follows and self._task is not None:  # a deletion must not be missed while a new client connects
                await asyncio.wait((self._task,))
                return 0.0
            return LISTEN_FAILED_SECONDS
        version = self._version if link is self._source else 0
        self._source = None  # until it has answered
        began = self._loop.time()
        try:
            answer = await link.get_routes(
                LISTEN_SECONDS + ASK_SECONDS, version=version, wait_ms=int(LISTEN_SECONDS * 1_000)
            )
        except TimeoutError:
            if not link.watches.any_active:  # otherwise pings show that the node is only slow
                link.drop(f"no answer within {LISTEN_SECONDS + ASK_SECONDS:.0f} s")
            return 0.0
        except KVError as error:
            self._shunned = link
            return max(LISTEN_FAILED_SECONDS, error.retry_after_ms / 1_000) if link.is_open else 0.0
        if not self._take(link, answer):
            self._shunned = link
            return LISTEN_FAILED_SECONDS
        if self._follows and not answer.all_known:  # it may be cut off from the meta leader, and miss new keyspaces
            self._shunned = link
            for other in self._nodes:
                other.wake()
            return LISTEN_FAILED_SECONDS
        if answer.version == version and self._loop.time() < began + LISTEN_SECONDS / 2:
            self._shunned = link  # it is shutting down
            return LISTEN_FAILED_SECONDS
        return 0.0

    def _to_listen_to(self) -> Link | None:
        """Choose a connected node, preferring the previous one."""
        links = [link for link in self._nodes.to_ask() if link.is_open]
        good = [link for link in links if link is not self._shunned] or links
        return self._source if self._source in good else next(iter(good), None)

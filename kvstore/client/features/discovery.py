"""Follows which keyspaces exist among those that names and patterns select. The answers come with the routes.

Invariant: a pattern selects a keyspace only once a node has said that patterns may match it. A node learns a new name
           before it learns that, and until then the keyspace is left as it was.
Invariant: the first selection is complete, and a name's number never goes back.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress

from kvstore.base.errors import KVError, Unavailable, UpgradePending
from kvstore.base.keyspace_patterns import is_pattern, matches
from kvstore.base.shards import Route
from kvstore.client.dispatch.runtime import NOT_OPEN, Runtime
from kvstore.client.network.link import Link
from kvstore.client.network.routes import RouteTable
from kvstore.client.retry import final_error
from kvstore.wire.stream import Routes

logger = logging.getLogger(__name__)

DENIED_SECONDS = 5.0  # between attempts while every node denies the client
_TOO_OLD = (
    "patterns of keyspace names require 0.7.0 or later on every member: upgrade the remaining nodes "
    "(see `kvctl members`), or name each keyspace"
)


class Discovery:
    """A `User` of the connections, while `follow` runs."""

    def __init__(self, runtime: Runtime, wanted: Sequence[str]) -> None:
        self.routes = RouteTable()  # stays empty
        self._runtime = runtime
        self._connections = runtime.connections
        self._names = frozenset(one for one in wanted if not is_pattern(one))
        self._patterns = [one for one in wanted if is_pattern(one)]
        self._selected: dict[str, int] | None = None
        self._changed = asyncio.Event()
        self._obstacle: KVError | None = None  # why the latest answer was of no use
        self._denial: KVError | None = None

    async def follow(self, seconds: float) -> AsyncGenerator[dict[str, int]]:
        """`seconds` limits the wait for the first selection. Ends with RuntimeError when the client is closed."""
        connections = self._runtime.checked().connections
        connections.users[self] = None
        try:
            yielded = await self._first(seconds)
            connections.follow_names()
            while True:
                yield dict(yielded)
                while self._selected == yielded:
                    await self._wait()
                assert self._selected is not None
                yielded = self._selected
        finally:
            del connections.users[self]

    async def _first(self, seconds: float) -> dict[str, int]:
        connections = self._connections
        connections.keeper.refresh()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        if self._selected is None:
            error = self._denial or connections.nodes.denial() or self._obstacle or connections.unreachable()
            raise final_error(error, uncertain=False)
        return self._selected

    async def _wait(self) -> None:
        if self._connections.closed:
            raise RuntimeError(NOT_OPEN)
        self._changed.clear()
        if (denial := self._denial) is None:
            await self._changed.wait()
            return
        logger.warning("cannot follow the keyspaces: %s", denial.message)
        self._denial = None
        await asyncio.sleep(DENIED_SECONDS)
        self._connections.follow_names()

    # -- the connections' User
    @property
    def is_busy(self) -> bool:
        return self._selected is None

    def on_open(self, link: Link) -> None: ...

    def on_lost(self, link: Link, error: KVError, denial: KVError | None) -> None:
        if denial is not None:
            self._denial = denial
            self._changed.set()

    def on_closed(self) -> None:
        self._changed.set()

    def on_routes(self, answer: Routes, routes: dict[int, list[Route]]) -> bool:
        if self._selected is None and not answer.whole:  # a long poll's answer may be older than the call
            return True
        try:
            selected = self._select(answer)
        except KVError as obstacle:
            self._obstacle = obstacle
            return False
        if selected != self._selected:
            self._selected = selected
            self._changed.set()
        return True

    def _select(self, answer: Routes) -> dict[str, int]:
        """Raises KVError if the answer does not tell."""
        before = self._selected or {}
        if not answer.all_known or any(answer.keyspaces.get(name, one) < one for name, one in before.items()):
            raise Unavailable("no node knows all keyspaces, because none has reached the meta leader")
        if self._patterns and answer.unmatched is None:
            raise UpgradePending(_TOO_OLD)
        unmatched, unsettled = frozenset(answer.unmatched or ()), frozenset(answer.unsettled)
        selected: dict[str, int] = {}
        for name, number in sorted(answer.keyspaces.items()):
            if name not in self._names:
                if number in unmatched or not any(matches(pattern, name) for pattern in self._patterns):
                    continue
                if number in unsettled and self._selected is None:
                    raise Unavailable(f"no node has learned the settings of keyspace {name!r} yet")
                if number in unsettled and before.get(name) != number:
                    continue
            selected[name] = number
        return selected

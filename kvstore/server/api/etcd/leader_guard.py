"""Ends the streams that were opened with `hasleader` once their keyspace has no leader, even if they are idle.

Invariant: a keyspace has one timer while it has such streams, however many they are.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.rpc import Call, Method, Stream

CHECK_SECONDS = 1.0
LEADERLESS_CHECKS_MAX = 4  # longer than an election, which clients should not notice


class LeaderGuard:
    def __init__(self) -> None:
        self._streams: dict[str, dict[asyncio.Timeout, Call]] = {}  # by keyspace
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def guard(self, method: Method) -> Method:
        if method.streaming is None or method.public:
            return method
        return replace(method, streaming=partial(self._serve, method.streaming))

    async def _serve(self, handler: Callable[[Call, Stream], Awaitable[None]], call: Call, stream: Stream) -> None:
        if not call.require_leader:
            await handler(call, stream)
            return
        keyspace, deadline = call.keyspace, asyncio.timeout(None)
        if keyspace not in self._streams:
            self._check_later(keyspace, 0)
        streams = self._streams.setdefault(keyspace, {})
        streams[deadline] = call
        try:
            async with deadline:
                await handler(call, stream)
        except TimeoutError:
            if deadline.expired():
                raise errors.NO_LEADER() from None
            raise
        finally:
            del streams[deadline]
            if not streams:
                del self._streams[keyspace]
                self._timers.pop(keyspace).cancel()

    def _check_later(self, keyspace: str, missed: int) -> None:
        self._timers[keyspace] = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check, keyspace, missed)

    def _check(self, keyspace: str, missed: int) -> None:
        streams = self._streams[keyspace]
        newest = next(reversed(streams.values()))  # older calls may belong to a deleted keyspace of the same name
        missed = 0 if newest.has_leader() else missed + 1
        self._check_later(keyspace, missed)
        if missed >= LEADERLESS_CHECKS_MAX:
            for deadline in streams:
                if not deadline.expired():
                    deadline.reschedule(0)

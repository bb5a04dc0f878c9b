"""Ends the requests that wait for a frozen node, so that they can go to another.

A paused process still accepts connections, and a healthy node may need most of a minute for some answers. A timeout
cannot tell the two apart, but a probe can.

Invariant: a request is ended only if its node fails a probe that another node answers. So a slow link ends none.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

CHECK_SECONDS = 1.0  # also how long a request waits before its node is probed
PROBE_SECONDS = 3.0
AVOID_SECONDS = 60.0
WITNESSES_MAX = 3


class FreezeWatch:
    """Has no effect unless `run` is running. A node is named by its endpoint, such as http://HOST:PORT."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Timeout, tuple[str, float]] = {}  # the node, and since when
        self._frozen_at: dict[str, float] = {}

    @asynccontextmanager
    async def waiting_for(self, node: str) -> AsyncIterator[None]:
        """Raises TimeoutError if the node is found frozen meanwhile."""
        async with asyncio.timeout(None) as limit:
            self._waiting[limit] = node, asyncio.get_running_loop().time()
            try:
                yield
            finally:
                self._waiting.pop(limit, None)

    def was_frozen(self, endpoint: str) -> bool:
        found_at = self._frozen_at.get(endpoint)
        return found_at is not None and asyncio.get_running_loop().time() < found_at + AVOID_SECONDS

    async def run(self, endpoints: Callable[[], Sequence[str]], answers: Callable[[str], Awaitable[bool]]) -> None:
        """Until cancelled. `answers` probes a node, for at most PROBE_SECONDS."""
        now = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            if not (late := {node for node, since in self._waiting.values() if since < now() - CHECK_SECONDS}):
                continue
            others = [node for node in endpoints() if node not in late]
            if len(nodes := [*late, *others[:WITNESSES_MAX]]) == 1:
                continue
            answered = dict(zip(nodes, await asyncio.gather(*map(answers, nodes)), strict=True))
            frozen = {node for node in late if not answered[node]} if any(answered.values()) else set()
            self._frozen_at |= dict.fromkeys(frozen, now())
            for limit, (node, _) in list(self._waiting.items()):
                if node in frozen:
                    del self._waiting[limit]
                    limit.reschedule(now())

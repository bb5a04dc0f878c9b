"""Ends the requests that wait for a frozen node, so that they can go to another.

A paused process still accepts connections, and a healthy node may need most of a minute for some answers. A timeout
cannot tell the two apart, but a probe can.

Invariant: a request is ended only if its node fails a probe that another node answers in a fraction of the time. So
           neither a slow link nor a slow cluster ends any.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import NamedTuple

from kvstore.base.tasks import Tasks

PROBE_SECONDS = 3.0
AVOID_SECONDS = 60.0
WITNESSES_MAX = 3
SLOWER_MAX = 5  # a node gets this many times as long as the first to answer


class Patience(NamedTuple):
    check_seconds: float  # between checks; also how long a request waits before its node is probed
    probe_seconds: float  # the least time that a node gets to answer a probe


FOR_WORK = Patience(1.0, PROBE_SECONDS)  # ending a request of a backup or a check loses work
FOR_REPORTS = Patience(0.1, 1.0)  # somebody is waiting

_is_probe = ContextVar("is_probe", default=False)  # a probe that waits must not cause further probes


class FreezeWatch:
    """Has no effect unless `run` is running. A node is named by its endpoint, such as http://HOST:PORT."""

    def __init__(self, patience: Patience = FOR_WORK) -> None:
        self._patience = patience
        self._waiting: dict[asyncio.Timeout, tuple[str, float]] = {}  # the node, and since when
        self._checked: set[asyncio.Timeout] = set()  # those with a check in progress
        self._frozen_at: dict[str, float] = {}

    @asynccontextmanager
    async def waiting_for(self, node: str) -> AsyncIterator[None]:
        """Raises TimeoutError if the node is found frozen meanwhile."""
        async with asyncio.timeout(None) as limit:
            if not _is_probe.get():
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
        now, seconds, tasks = asyncio.get_running_loop().time, self._patience.check_seconds, Tasks()
        try:
            while True:
                await asyncio.sleep(seconds)
                late = {
                    limit: node
                    for limit, (node, since) in self._waiting.items()
                    if since < now() - seconds and limit not in self._checked
                }
                if late:
                    self._checked.update(late)
                    tasks.spawn(self._check(late, endpoints(), answers))
        finally:
            await tasks.close()

    async def _check(
        self, late: dict[asyncio.Timeout, str], endpoints: Sequence[str], answers: Callable[[str], Awaitable[bool]]
    ) -> None:
        nodes = list(dict.fromkeys(late.values()))
        witnesses = [one for one in endpoints if one not in nodes][:WITNESSES_MAX]
        try:
            silent = await self._silent([*nodes, *witnesses], answers)
        finally:
            self._checked.difference_update(late)
        now = asyncio.get_running_loop().time()
        # A node that only others can reach fails every probe, but may have answered through them meanwhile.
        frozen = [node for limit, node in late.items() if node in silent and limit in self._waiting]
        self._frozen_at |= dict.fromkeys(frozen, now)
        for limit, (node, _) in list(self._waiting.items()):
            if node in frozen:
                del self._waiting[limit]
                limit.reschedule(now)

    async def _silent(self, nodes: Sequence[str], answers: Callable[[str], Awaitable[bool]]) -> list[str]:
        """Those that fail a probe which another answers."""
        now, tasks = asyncio.get_running_loop().time, Tasks()
        began = now()
        took: dict[str, float] = {}

        async def probe(node: str) -> None:
            _is_probe.set(True)
            if await answers(node):
                took[node] = now() - began

        try:
            probes = {tasks.spawn(probe(node)) for node in nodes} if len(nodes) > 1 else set()
            while probes and not took:
                _, probes = await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
            seconds = max(self._patience.probe_seconds, SLOWER_MAX * min(took.values(), default=0))
            await asyncio.sleep(began + seconds - now())
        finally:
            await tasks.close()
        return [node for node in nodes if node not in took] if took else []

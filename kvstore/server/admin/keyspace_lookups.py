"""Asks the meta leader for the keyspaces' names when a request has a name that this node does not know.

Invariant: a name counts as absent only by a lookup that began after the request arrived. An earlier one would let a
           node behind a fresh partition deny a keyspace that was created since.
Invariant: concurrent requests share lookups, which are at least PAUSE_SECONDS apart.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from kvstore.base.errors import KVError
from kvstore.server.meta.keyspace_names import Keyspaces

logger = logging.getLogger(__name__)

PAUSE_SECONDS = 0.1
RETRY_SECONDS = 1.0  # while the node knows that it is behind


class KeyspaceLookups:
    def __init__(self, keyspaces: Keyspaces, fetch: Callable[[], Awaitable[object]]) -> None:
        """`fetch` updates `keyspaces`, or raises KVError."""
        self._keyspaces = keyspaces
        self._fetch = fetch
        self._lock = asyncio.Lock()
        self._begun = self._ended = self._succeeded = 0  # numbers of the last such lookups
        self._begun_at = -math.inf

    async def refresh(self) -> bool:
        """Return whether this node now knows every keyspace that existed at the time of the call."""
        loop, earlier = asyncio.get_running_loop(), self._begun
        has_failed = self._ended > self._succeeded and not self._keyspaces.certain
        if has_failed and (self._lock.locked() or loop.time() < self._begun_at + RETRY_SECONDS):
            return False  # requests must not pile up behind lookups that will time out
        ended = self._ended
        async with self._lock:
            failed_meanwhile = self._ended > max(ended, self._succeeded)
            if self._succeeded <= earlier and not failed_meanwhile:
                await self._look_up()
        return self._succeeded > earlier

    async def _look_up(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(0.0, self._begun_at + PAUSE_SECONDS - loop.time()))
        self._begun += 1
        self._begun_at = loop.time()
        try:
            await self._fetch()
            self._succeeded = self._begun
        except KVError as error:
            self._keyspaces.certain = False
            logger.debug("cannot list keyspaces: %s", error.message)
        self._ended = self._begun

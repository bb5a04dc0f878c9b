"""Sends the linearizable reads of the etcd API to a follower, so that the leader pays per round instead of per read.

The follower is the replica on this node, or else one on another node. It obtains the leader's read index and serves the
reads once it has applied that index (replica/read_path.py).

Invariant: only results are taken from a follower. In any other case the caller asks the leader, at most WAIT_MS plus
           two ticks later.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from kvstore.base.errors import KVError
from kvstore.base.shards import Route
from kvstore.operations.codec import first_traits
from kvstore.operations.traits import TRAITS
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.read_path import FOLLOWER_READS
from kvstore.server.router.attempts import locked, moved
from kvstore.server.router.forward import Forwarder
from kvstore.wire.stream import LINEARIZABLE, Read, Refused, Results

WAIT_MS = 100
BUSY_MS = 250  # reads that are further apart go to the leader, which can serve them without waking a hibernating shard
PAUSE_MS_MIN = 500  # before a node that did not answer is asked again; doubles until it answers
PAUSE_MS_MAX = 30_000
REMEMBERED_MAX = 4_096  # shards, and nodes


class FollowerReads:
    def __init__(
        self, environment: Environment, forwarder: Forwarder, ask_here: Callable[[Read], Awaitable[Results | Refused]]
    ) -> None:
        self._environment = environment
        self._forwarder = forwarder
        self._ask_here = ask_here
        self._wait_ms = int(WAIT_MS * environment.config.timeout_scale)
        self._read_at_ms: dict[int, int] = {}  # by shard
        self._paused: dict[str, tuple[int, int]] = {}  # by address: until when, and for how long

    async def ask(self, route: Route, frame: Read, *, here: bool) -> Results | None:
        """None if the leader must be asked; the frame's timeout is then what remains of it."""
        if frame.max_staleness_ms != LINEARIZABLE or frame.timeout_ms < 4 * self._wait_ms:
            return None
        traits, clock = first_traits(frame.operations), self._environment.clock
        if not any([traits is TRAITS[kind] for kind in FOLLOWER_READS]):
            return None
        now_ms, before_ms = clock.boot_ms(), self._read_at_ms.get(route.id)
        _remember(self._read_at_ms, route.id, now_ms)
        if before_ms is None or now_ms - before_ms > BUSY_MS:
            return None
        brief = replace(frame, timeout_ms=self._wait_ms)
        answer = await (self._ask_here(brief) if here else self._ask_another(route, brief, now_ms))
        if type(answer) is Results and not locked(answer) and not moved(answer):
            return answer
        frame.timeout_ms = max(1, frame.timeout_ms - (clock.boot_ms() - now_ms))
        return None

    async def _ask_another(self, route: Route, frame: Read, now_ms: int) -> Results | Refused | None:
        """A node keeps to one follower, so that its reads share rounds. Different nodes choose different ones."""
        own = self._environment.config.advertise_address
        addresses = [
            address
            for _, address, _ in route.replicas
            if address not in (own, route.address) and self._paused.get(address, (0, 0))[0] <= now_ms
        ]
        if not addresses:
            return None
        address = addresses[zlib.crc32(own.encode()) % len(addresses)]
        try:
            async with asyncio.timeout(self._wait_ms / 1_000):
                answer = await self._forwarder.ask(address, frame)
        except KVError, TimeoutError:
            until_ms, pause_ms = self._paused.get(address, (0, 0))
            if until_ms <= now_ms:  # frames that were in flight together count once
                pause_ms = min(max(PAUSE_MS_MIN, 2 * pause_ms), PAUSE_MS_MAX)
                _remember(self._paused, address, (now_ms + pause_ms, pause_ms))
            return None
        self._paused.pop(address, None)
        return answer


def _remember(table: dict[Any, Any], key: object, value: object) -> None:
    if len(table) >= REMEMBERED_MAX and key not in table:
        table.clear()
    table[key] = value

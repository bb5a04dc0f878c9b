"""Walks a lease's key list: deletes the keys of an ended lease in every shard, and drops entries that are out of date.

The home shard's leader asks for a sweep until one succeeds (replica/lease_clock.py). Every step is conditional, so
sweeps may be interrupted, repeated, delayed or concurrent.

Invariant: an entry is dropped only if its key was found detached after the entry was written. That read waits for the
           lock of a transaction that is attaching the key.
Invariant: a key is deleted only if the lease was seen ended after the key's attachment was read. A slow sweep therefore
           spares the keys of a new lease with the same id.
Invariant: a keyspace may run only as many sweeps as remain free, and always one, so its backlog or its unavailable
           shard never holds up another keyspace.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Sequence

import msgspec

from kvstore.base.errors import KVError, TooLarge
from kvstore.base.shards import Route
from kvstore.operations import Failure, GetTtl, Result, encode
from kvstore.operations.leases import DeleteLeased, ForgetKeys, InspectLease, KeyLease, LeaseInfo
from kvstore.server.service.shards import Shards
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read

logger = logging.getLogger(__name__)

WORKERS_MAX = 256  # and one for each keyspace
LONG_PAGE_KEYS = 16  # a page with more is long work
PAGE_KEYS = 200  # a frame stays within ENTRY_BYTES_MAX with the longest keys
PAUSES_SECONDS = (0.005, 0.02, 0.1)  # between attempts to delete the home shard's keys at one revision


class LeaseSweeper:
    """Implements `environment.Sweeper`."""

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._waiting: dict[int, deque[tuple[int, Callable[[], None]]]] = {}  # by keyspace; one per sweep timer
        self._workers: Counter[int] = Counter()  # by keyspace
        self._free = WORKERS_MAX

    async def run(self) -> None:
        """Accept requests until cancelled. MultiRaft stops later, and must not start tasks in between."""
        environment = self._shards.environment
        environment.attach_sweeper(self)
        try:
            await asyncio.Event().wait()
        finally:
            environment.attach_sweeper(None)

    def request(self, keyspace: int, lease: int, done: Callable[[], None]) -> None:
        """Calls `done` after the attempt, whether or not it succeeded."""
        self._waiting.setdefault(keyspace, deque()).append((lease, done))
        if self._workers[keyspace] < max(1, self._free):
            self._workers[keyspace] += 1
            self._free -= 1
            self._shards.spawn(self._work(keyspace))

    async def _work(self, keyspace: int) -> None:
        while waiting := self._waiting.get(keyspace):
            lease, done = waiting.popleft()
            try:
                await Sweep(self._shards, keyspace, lease).run()
            except KVError as error:
                logger.debug("the sweep of lease %d will be repeated: %s", lease, error)
            done()
        self._free += 1
        self._workers[keyspace] -= 1
        if not self._workers[keyspace]:
            del self._workers[keyspace], self._waiting[keyspace]


class Sweep:
    def __init__(self, shards: Shards, keyspace: int, lease: int) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self._lease = lease
        self._unreachable: set[int] = set()  # shards that this sweep skips, so that they do not hold up the others

    async def run(self) -> None:
        """The home shard deletes its own keys together. If locks keep preventing that, they are deleted one by one."""
        for pause in PAUSES_SECONDS:
            if await self._walk(home_keys=False):
                return
            await asyncio.sleep(pause)
        await self._walk(home_keys=True)

    async def _walk(self, *, home_keys: bool) -> bool:
        """Return whether nothing is left to do."""
        cursor = b""
        while (info := await self._inspect(PAGE_KEYS, cursor)) is not None:
            keys = info.unverified + (info.keys if home_keys else [])
            await self._give_way(len(keys))
            by_shard: dict[int, tuple[Route, list[bytes]]] = {}
            for key in keys:
                route = self._shards.route(self._keyspace, key)
                if route.id not in self._unreachable:
                    by_shard.setdefault(route.id, (route, []))[1].append(key)
            parts = await asyncio.gather(*[self._detach(*part, ended=not info.left_ms) for part in by_shard.values()])
            detached = [key for part in parts for key in part]
            last = info.cursor is None and not self._unreachable
            unfinished: Result = 0
            if detached or last or not info.left_ms:
                forget = ForgetKeys(0, self._lease, info.serial, detached, last)
                unfinished = await self._shards.write(self._keyspace, forget)
            if info.cursor is None:
                return not unfinished
            cursor = info.cursor
        return True

    async def _give_way(self, keys: int) -> None:
        if keys > LONG_PAGE_KEYS:
            await self._shards.environment.long_work.next_step(self._keyspace)

    async def _inspect(self, limit: int = 0, cursor: bytes = b"") -> LeaseInfo | None:
        info = await self._shards.read(self._keyspace, InspectLease(0, self._lease, limit, cursor))
        return info if isinstance(info, LeaseInfo) else None

    async def _detach(self, route: Route, keys: list[bytes], *, ended: bool) -> list[bytes]:
        """Delete the attached keys if the lease has ended. Return the keys that are known to be detached."""
        detached, deletes = [], []
        try:
            for key, found in zip(keys, await self._send(route, [GetTtl(0, key) for key in keys]), strict=True):
                if isinstance(found, KeyLease) and found.lease == self._lease:
                    deletes.append(DeleteLeased(0, key, found.lease, found.revision))
                elif not isinstance(found, Failure):
                    detached.append(key)
            if ended and deletes and (info := await self._inspect()) is not None and not info.left_ms:
                results = zip(deletes, await self._send(route, deletes), strict=True)
                detached += [delete.key for delete, result in results if isinstance(result, int) and result]
        except KVError:
            self._unreachable.add(route.id)
        return detached

    async def _send(self, route: Route, operations: Sequence[GetTtl | DeleteLeased]) -> list[Result]:
        await self._give_way(len(operations))
        encoded = msgspec.Raw(encode(operations))
        frame = (
            Read(0, 0, 0, self._shards.attempt_ms, LINEARIZABLE, encoded)
            if isinstance(operations[0], GetTtl)
            else Mutate(0, 0, 0, self._shards.attempt_ms, b"", 0, 0, encoded)
        )
        try:
            return (await self._shards.router.send(self._keyspace, operations[0], frame, planned=route)).results
        except TooLarge:  # GetTtl loads each key's value
            if not (half := len(operations) // 2):
                raise
            return await self._send(route, operations[:half]) + await self._send(route, operations[half:])

"""Finds the moment of a scan that takes several requests. Unlike a snapshot it pins nothing, so any number can run.

Shards share no clock, so a *moment* is one revision for each of them, such that all were current at the same time and
no transaction was half applied. A transaction keeps its locks in a shard until it has applied its writes there, and a
shard tells its revision only while no key of the range is locked for writing. For one shard, that is enough.

Several shards answer at different times, and a whole transaction can fit between two answers. But revisions only rise.
If a second reading, begun after the first has ended, finds them all unchanged, each was current between the two.
Otherwise the node takes shared locks in all the shards together, and notes their revisions (shard_range.py).

For example, a scan covers the shards A and B, while a transfer takes money from a key in A and adds it to one in B.

1. A answers with revision 7. The transfer then commits, as revision 8 of A and 21 of B. B answers with 21.
2. At 7 and 21, the money would be in both keys. The second reading finds 8 and 21, so the first is discarded.
3. A round of locks finds 8 and 21, and the caller reads all its pages from the history at those revisions.

Without the transfer, both readings would find 7 and 20, and nothing would be locked.

Invariant: a moment lies between the call and its return.
Invariant: nothing is locked until every shard of the range has responded.
Invariant: a keyspace's callers share this node's rounds of locks, and a pause as long as each round follows it. Writers
           therefore have half of the time, however many scans begin.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from kvstore.base.errors import Invalid, KVError, TooLarge, Unavailable
from kvstore.base.limits import MIB, POSITION_PIECES_MAX
from kvstore.base.position import Position
from kvstore.base.versions import Feature
from kvstore.operations.snapshots import MomentTaken, ReadRevision, TakeMoment
from kvstore.server.service.handlers import HandlerCall
from kvstore.server.service.shard_range import LOCK_SECONDS, ShardRange
from kvstore.server.service.shards import Shards

ROUND_SECONDS = 3 * LOCK_SECONDS  # so that a shard that fails during a round does not hold up the next for long
LASTING_MS = 60_000  # with less history than this, a reader cannot wait some seconds before it pins
LASTING_BYTES = 16 * MIB


class _Wanted(NamedTuple):
    start: bytes
    end: bytes
    found: asyncio.Future[Position | None]  # None if the round failed


class Moments:
    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._waiting: dict[int, list[_Wanted]] = {}  # by keyspace, during its rounds and their pauses

    async def take(self, call: HandlerCall, request: TakeMoment) -> MomentTaken:
        version = self._shards.environment.cluster_version
        if not version.allows(Feature.ONE_MOMENT):  # as from a node of 0.6; the caller must not wait for the upgrade
            raise Invalid(version.refusal(Feature.ONE_MOMENT))
        position = await self._find(call.keyspace, request, asyncio.get_running_loop().time() + call.timeout_ms / 1_000)
        if len(position) > POSITION_PIECES_MAX:
            raise TooLarge(f"a scan of one moment can cover at most {POSITION_PIECES_MAX} shards")
        return MomentTaken(position.pieces(), self._history_lasts(call.keyspace))

    def _history_lasts(self, keyspace: int) -> bool:
        settings = self._shards.environment.keyspace_settings.of(keyspace)
        if settings is None or self._shards.multiraft.core.upkeep.knows_full_disk:
            return False
        return settings.history_ms >= LASTING_MS and settings.history_bytes >= LASTING_BYTES

    async def _find(self, keyspace: int, request: TakeMoment, deadline: float) -> Position:
        keys, whole = ShardRange(self._shards, keyspace, request.start, request.end), (request.start, request.end)

        def read(start: bytes, end: bytes) -> ReadRevision:
            return ReadRevision(0, start, end, 0, request.preferred if (start, end) == whole else None)

        async def read_all() -> list[tuple[bytes, int]]:
            found = await keys.apply(read, deadline)
            return sorted([(start, one) for start, one in found.items() if isinstance(one, int)])

        while True:
            pieces = await read_all()
            if len(pieces) == 1 or pieces == await read_all():
                return Position(pieces, request.end)
            if (position := await self._join_round(keyspace, *whole, deadline)) is not None:
                return Position([(start, at) for start, _, at in position.within(*whole)], request.end)

    async def _join_round(self, keyspace: int, start: bytes, end: bytes, deadline: float) -> Position | None:
        wanted = _Wanted(start, end, asyncio.get_running_loop().create_future())
        if keyspace not in self._waiting:
            self._waiting[keyspace] = []
            self._shards.spawn(self._run_rounds(keyspace))
        self._waiting[keyspace].append(wanted)
        try:
            async with asyncio.timeout_at(deadline):
                return await wanted.found
        except TimeoutError:
            raise Unavailable("the shards of the range could not be read at one moment", definite=True) from None

    async def _run_rounds(self, keyspace: int) -> None:
        loop = asyncio.get_running_loop()
        while waiting := [one for one in self._waiting[keyspace] if not one.found.done()]:
            self._waiting[keyspace], began = [], loop.time()
            await asyncio.gather(*[self._lock(keyspace, *group) for group in _overlapping(waiting)])
            await asyncio.sleep(loop.time() - began)
        del self._waiting[keyspace]

    async def _lock(self, keyspace: int, start: bytes, end: bytes, group: list[_Wanted]) -> None:
        deadline = asyncio.get_running_loop().time() + ROUND_SECONDS * self._shards.timeout_scale
        position = None
        self._shards.environment.metrics.scan_lock_rounds += 1
        with suppress(KVError):  # each caller begins again, and so meets only the failures of its own range
            position = await ShardRange(self._shards, keyspace, start, end).lock_together(deadline)
        for one in group:
            if not one.found.done():
                one.found.set_result(position)


def _overlapping(waiting: list[_Wanted]) -> list[tuple[bytes, bytes, list[_Wanted]]]:
    """Disjoint ranges, each with the callers whose ranges make it up."""
    groups: list[tuple[bytes, bytes, list[_Wanted]]] = []
    for one in sorted(waiting, key=lambda one: one.start):
        if groups and not b"" < groups[-1][1] <= one.start:
            start, end, group = groups.pop()
            group.append(one)
            groups.append((start, end and one.end and max(end, one.end), group))
        else:
            groups.append((one.start, one.end, [one]))
    return groups

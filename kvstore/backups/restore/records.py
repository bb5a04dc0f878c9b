"""Writes the keys of a backup or an archive's cut, with their revisions, into an empty keyspace.

Every shard's revision ends at one floor (base/revision_floor). Its low bits come from the manifest checksum, which
identifies a finished restore. An interrupted one has raised revisions and holds only unchanged records of the backup.

Invariant: records are sent only after every shard's revision is above theirs.
Invariant: requests are idempotent: a record never replaces a newer one.
Invariant: only reading the keyspace back shows that it holds the source: a second restore is not kept out of it.
"""

import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import msgspec

from kvstore.backup_format.changes import Row, blocks_of
from kvstore.backup_format.frames import LeaseGrant
from kvstore.backups.backup.manifest import Keyspace, Manifest
from kvstore.backups.backup.piece_files import Advance
from kvstore.base.limits import (
    KIB,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
)
from kvstore.base.revision_floor import SECOND, at_time, floor_above
from kvstore.operations import Item
from kvstore.operations.snapshots import Lifetime
from kvstore.remote.window import Window
from kvstore.storage.records import decode_items

GAP_BEFORE_0_6 = 10**12  # the least that earlier releases added to a backup's revision
HEADROOM = 10**9  # for the writes during a restore; earlier releases began this far below their floor
BATCH_BYTES = 512 * KIB
EXPIRED_MS = 1  # the TTL of a key that has expired, since 0 means none
PARALLEL = 8  # requests in flight


class RestoreRefused(Exception):
    """The keyspace cannot take this source."""


class NotEmpty(RestoreRefused):
    """The keyspace holds other data."""


class Written(NamedTuple):
    revision: int  # of the shard
    end: bytes  # of its range; empty for the last shard


Difference = Literal["missing", "foreign"]
"""A key is missing though it cannot have expired, or has a record that is not the source's."""


class Sink(Protocol):
    """One keyspace of a cluster. It retries what may pass, and its errors end the restore."""

    async def write(self, key: bytes, fields: Sequence[object], *, divisible: bool) -> Written | None:
        """Send a restore request to the shard of `key`. None if a `divisible` one spans shards."""

    def stored(self, page_keys: int) -> AsyncGenerator[list[Item]]:
        """The current records in key order, in pages that are not empty."""


class Contents(Protocol):
    """One keyspace's data. Methods may be called repeatedly, and raise BackupDamaged."""

    def rows(self, now_ms: Callable[[], int] | None = None) -> Iterator[Row]:
        """In key order. The TTLs are those left by that clock, or else those of the backup or cut."""

    def leases(self) -> list[LeaseGrant]: ...


@dataclass(frozen=True, slots=True)
class KeyspaceSource:
    keyspace: Keyspace  # under the name that it is restored as
    contents: Contents
    origin: Manifest  # its checksum and time identify the contents
    seen: tuple[int, int] = (0, 0)  # the highest revision that an archive has seen, and its Unix time in ms


def aged(rows: Iterable[Row], read_ms: int, now_ms: Callable[[], int] | None) -> Iterator[Row]:
    """With the TTLs that are left of those read at that Unix time. A lease gets its time back."""
    for row in rows:
        if now_ms is not None and row[2] and not row[3]:
            yield row[0], row[1], max(EXPIRED_MS, row[2] - max(0, now_ms() - read_ms)), 0
        else:
            yield row


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class KeyspaceRestore:
    """Writes to one keyspace. Raises RestoreRefused, and the errors of the sink and of the contents."""

    def __init__(self, sink: Sink, source: KeyspaceSource) -> None:
        self._sink = sink
        self._contents = source.contents
        self.name = source.keyspace.name
        revision, taken_ms, now_ms = source.keyspace.revision, source.origin.begun_ms, _now_ms()
        self._tag = int(source.origin.checksum, 16) % SECOND
        self._seen = source.seen[0]
        self._earliest = min(floor_above(revision, taken_ms, taken_ms), revision + GAP_BEFORE_0_6 - HEADROOM)
        """No restore of this source has begun below it."""
        seen = floor_above(*source.seen, now_ms) if self._seen else 0
        self.floor = max(self._earliest, floor_above(revision, taken_ms, now_ms), seen)  # rises again at the end
        if self.floor + HEADROOM > REVISION_RESTORED_MAX:
            raise RestoreRefused(f"the revisions of keyspace {self.name} can't be raised above {self.floor:,}")
        self.had_finished = False
        self.unidentified = False  # it holds records of this source, but they may have come from another
        self.rate_limit = 0  # of the keyspace, in operations per second; 0 = none
        self.now_ms: Callable[[], int] | None = None  # the clock that expires keys; None keeps them all
        self.expired = 0  # the keys that were left out for that
        self._lease_ttls_ms: dict[int, int] = {}  # by id

    @property
    def batch_records(self) -> int:
        """The requests in flight cost about a second of a rate limit, so each can restore its leases in time."""
        return min(RESTORE_RECORDS_MAX, max(1, self.rate_limit // PARALLEL)) if self.rate_limit else RESTORE_RECORDS_MAX

    async def send(
        self,
        key: bytes,
        revision: int,
        records: list[Item],
        lifetimes: list[Lifetime],
        grants: Sequence[LeaseGrant] = (),
    ) -> Written:
        """Halves a batch that spans two shards."""
        # Until it is attached, a leased key has its lease's TTL. It is thus never permanent, even if that has ended.
        ttls_ms = [self._lease_ttls_ms.get(lease, 1) if lease else ttl_ms for ttl_ms, lease in lifetimes]
        leases = [lease for _, lease in lifetimes]
        fields = (key, revision, records, ttls_ms, leases or None, grants)
        if (written := await self._sink.write(key, fields, divisible=len(records) > 1)) is not None:
            return written
        middle = len(records) // 2
        await self.send(records[0].key, revision, records[:middle], lifetimes[:middle])
        return await self.send(records[middle].key, revision, records[middle:], lifetimes[middle:])

    # -- before the records

    async def survey(self) -> bool:
        """Whether this backup is partly restored here. Raises NotEmpty if the keyspace holds other data."""
        async with aclosing(self._sink.stored(page_keys=1)) as stored:
            if await anext(stored, None) is None:
                return False
        lowest, *others = sorted(await self.raise_revisions(0))
        if not others and lowest >= self._earliest and lowest % SECOND == self._tag:
            self.floor, self.had_finished = max(lowest, self._seen), True
            return True
        if lowest >= self._earliest and await self._holds_only_backup():
            self.unidentified = True
            return True
        raise NotEmpty(f"keyspace {self.name} is not empty")

    async def _holds_only_backup(self) -> bool:
        async with aclosing(self.differences(missing=False)) as differences:
            return await anext(differences, None) is None

    async def differences(self, *, missing: bool = True) -> AsyncGenerator[tuple[Difference, bytes]]:
        """Compare the keyspace with the source. Both are in key order, so one pass over each is enough."""
        source, end = self.records(), (None, (0, 0))
        item, lifetime = next(source, end)
        async with aclosing(self._sink.stored(SCAN_KEYS_MAX)) as pages:
            async for page in pages:
                for found in page:
                    while item is not None and item.key < found.key:
                        if missing and not any(lifetime):
                            yield "missing", item.key
                        item, lifetime = next(source, end)
                    if found != item and not (lifetime[1] and self._is_attached(found, item)):
                        yield "foreign", found.key
                    if item is not None and item.key == found.key:
                        item, lifetime = next(source, end)
        while missing and item is not None:
            if not any(lifetime):
                yield "missing", item.key
            item, lifetime = next(source, end)

    def _is_attached(self, found: Item, item: Item | None) -> bool:
        """Whether it is the source's record after the write that attached its lease."""
        if item is None or found.mod_revision < self._earliest:
            return False
        return found == msgspec.structs.replace(item, mod_revision=found.mod_revision, version=item.version + 1)

    async def begin(self) -> None:
        """After `survey`, if the keyspace existed."""
        await self.raise_revisions(self.floor)

    async def finish(self) -> None:
        """Another cluster may have been restored meanwhile, so the floor passes the clock again."""
        reached = max(*await self.raise_revisions(0), 0 if self.had_finished else at_time(_now_ms()))
        self.floor = reached + (self._tag - reached) % SECOND
        await self.raise_revisions(self.floor)

    async def raise_revisions(self, revision: int) -> set[int]:
        """Raise every shard to at least `revision`, and return their revisions. Later splits inherit them."""
        key, revisions = b"", set()
        while True:
            reached, key = await self.send(key, revision, [], [])
            revisions.add(reached)
            if not key:
                return revisions

    # -- the records

    def records(self) -> Iterator[tuple[Item, Lifetime]]:
        for batch, lifetimes, _ in _batches(self._contents.rows(self.now_ms)):
            yield from zip(batch, lifetimes, strict=True)

    async def grant_leases(self) -> None:
        """Each lease starts again with its full TTL."""
        grants = self._contents.leases()
        self._lease_ttls_ms = {one.id: min(one.ttl_ms, TTL_MS_MAX) for one in grants}
        for first in range(0, len(grants), self.batch_records):
            await self.send(b"", 0, [], [], grants[first : first + self.batch_records])

    def _unexpired(self) -> Iterator[Row]:
        for row in self._contents.rows(self.now_ms):
            if self.now_ms is not None and row[2] == EXPIRED_MS and not row[3]:
                self.expired += 1
            else:
                yield row

    def count_expired(self) -> None:
        """In place of `write`."""
        deque(self._unexpired(), maxlen=0)

    async def write(self, advance: Advance) -> None:
        async with Window(PARALLEL) as window:
            for batch, lifetimes, size in _batches(self._unexpired(), self.batch_records):
                advance(len(batch), size)
                await window.start(self.send(batch[0].key, self.floor, batch, lifetimes))


def _batches(
    rows: Iterable[Row], records_max: int = RESTORE_RECORDS_MAX
) -> Iterator[tuple[list[Item], list[Lifetime], int]]:
    """(records, their lifetimes, bytes) in key order. Raises BackupDamaged."""
    for block in blocks_of(rows, BATCH_BYTES, records_max):
        keys, raws, ttls_ms, leases = zip(*block, strict=True)
        lifetimes = list(zip(ttls_ms, leases, strict=True))
        yield decode_items(keys, raws), lifetimes, sum(map(len, keys)) + sum(map(len, raws))

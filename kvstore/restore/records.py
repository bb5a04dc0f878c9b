"""Writes the keys of a backup or an archive's cut, with their revisions, into an empty keyspace.

Every shard's revision ends at a floor at least REVISION_GAP above the backup's highest, so revisions that were issued
after the backup are never reused. The floor's low bits come from the manifest checksum, which identifies a finished
restore. An interrupted one has raised revisions and holds only unchanged records of the backup.

Invariant: records are sent only after every shard is within HEADROOM of the floor.
Invariant: requests are idempotent: a record never replaces a newer one.
Invariant: nothing locks the keyspace, so only reading it back shows that it holds the source.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import msgspec

from kvstore.backup.changes import Row, blocks_of
from kvstore.backup.frames import LeaseGrant
from kvstore.backup.manifest import Keyspace, Manifest
from kvstore.backup.piece_files import Advance
from kvstore.base.limits import (
    KEYSPACE_PREFIX_BYTES,
    KIB,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
)
from kvstore.operations import Item
from kvstore.operations.snapshots import Lifetime
from kvstore.storage.keys import DATA
from kvstore.storage.records import decode_data

REVISION_GAP = 10**12
"""Allows for 100,000 writes per second to one shard for four months after the backup."""
FLOOR_BITS = 20  # of the floor, that come from the manifest's checksum
HEADROOM = 10**9  # revisions below the floor, for the batches and expiries during the restore
BATCH_BYTES = 512 * KIB
PARALLEL = 8  # requests in flight


class RestoreRefused(Exception):
    """The keyspace cannot take this source."""


class NotEmpty(RestoreRefused):
    """The keyspace holds other data."""


class Written(NamedTuple):
    revision: int  # of the shard
    end: bytes  # of its range; empty for the last shard


Difference = Literal["missing", "foreign", "written"]
"""A key is missing though it cannot have expired, has a record of another source, or was written by a client."""


class Sink(Protocol):
    """One keyspace of a cluster. It retries what may pass, and its errors end the restore."""

    async def write(self, key: bytes, fields: Sequence[object], *, divisible: bool) -> Written | None:
        """Send a restore request to the shard of `key`. None if a `divisible` one spans shards."""

    def stored(self, page_keys: int) -> AsyncGenerator[Item, None]:
        """The current records, in key order."""


class Contents(Protocol):
    """One keyspace's data. Methods may be called repeatedly, and raise BackupDamaged."""

    def rows(self) -> Iterator[Row]:
        """In key order."""

    def leases(self) -> list[LeaseGrant]: ...


@dataclass(frozen=True, slots=True)
class KeyspaceSource:
    keyspace: Keyspace  # under the name that it is restored as
    contents: Contents
    origin: Manifest  # its checksum and time identify the contents, and give the revision floor
    seen: tuple[int, int] = (0, 0)  # the highest revision that an archive has seen, and its Unix time in ms


def floor_of(keyspace: Keyspace, manifest: Manifest, now_ms: int = 0) -> int:
    """What every shard's revision is raised to. Raises RestoreRefused.

    The floor rises by 2^FLOOR_BITS per second of the backup's age, faster than a shard can write. It thus also passes
    the revisions issued since an earlier restore of this backup.
    """
    age_seconds = max(0, now_ms - manifest.begun_ms) // 1_000
    base = keyspace.revision + REVISION_GAP + (age_seconds << FLOOR_BITS)
    floor = (((base >> FLOOR_BITS) + 1) << FLOOR_BITS) | (int(manifest.checksum, 16) % (1 << FLOOR_BITS))
    if floor > REVISION_RESTORED_MAX:
        raise RestoreRefused(f"the revisions of keyspace {keyspace.name} can't be raised above {floor:,}")
    return floor


class KeyspaceRestore:
    """Writes to one keyspace. Methods raise the errors of the sink and of the contents."""

    def __init__(self, sink: Sink, source: KeyspaceSource) -> None:
        self._sink = sink
        self._contents = source.contents
        self.name = source.keyspace.name
        now_ms = time.time_ns() // 1_000_000
        self._lowest_floor = floor_of(source.keyspace, source.origin)  # without `seen`, which may rise between runs
        self._seen_floor = 0
        self.floor = floor_of(source.keyspace, source.origin, now_ms)
        if source.seen != (0, 0):
            keyspace = msgspec.structs.replace(source.keyspace, revision=source.seen[0])
            origin = msgspec.structs.replace(source.origin, begun_ms=source.seen[1])
            self._seen_floor = floor_of(keyspace, origin)
            self.floor = max(self.floor, floor_of(keyspace, origin, now_ms))
        self.unidentified = False  # it holds records of this source, but they may have come from another
        self.rate_limit = 0  # of the keyspace, in operations per second; 0 = none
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
        used = 6 if grants or any(leases) else 4 if any(ttls_ms) else 3  # a 0.2 node accepts only three
        if (written := await self._sink.write(key, fields[:used], divisible=len(records) > 1)) is not None:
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
        excess = lowest - self._lowest_floor
        if not others and excess >= 0 and excess % (1 << FLOOR_BITS) == 0:
            self.floor = max(lowest, self._seen_floor)
            return True
        if excess >= -HEADROOM and await self._holds_only_backup():
            self.unidentified = True
            return True
        raise NotEmpty(f"keyspace {self.name} is not empty")

    async def _holds_only_backup(self) -> bool:
        async with aclosing(self.differences(missing=False)) as differences:
            return await anext(differences, None) is None

    async def differences(self, *, missing: bool = True) -> AsyncGenerator[tuple[Difference, bytes], None]:
        """Compare the keyspace with the source. Both are in key order, so one pass over each is enough."""
        source, end = self.records(), (None, (0, 0))
        item, lifetime = next(source, end)
        async with aclosing(self._sink.stored(SCAN_KEYS_MAX)) as stored:
            async for found in stored:
                while item is not None and item.key < found.key:
                    if missing and not any(lifetime):
                        yield "missing", item.key
                    item, lifetime = next(source, end)
                if found != item and (kind := self._judge(found, item, leased=bool(lifetime[1]))):
                    yield kind, found.key
                if item is not None and item.key == found.key:
                    item, lifetime = next(source, end)
        while missing and item is not None:
            if not any(lifetime):
                yield "missing", item.key
            item, lifetime = next(source, end)

    def _judge(self, found: Item, item: Item | None, *, leased: bool) -> Difference | None:
        """Of a stored record that is not the source's. Writes since a restore began have revisions near its floor."""
        if found.mod_revision <= self._lowest_floor - HEADROOM:
            return "foreign"
        if item is not None and leased:
            attached = msgspec.structs.replace(item, mod_revision=found.mod_revision, version=item.version + 1)
            if found == attached:  # attaching the lease was a write
                return None
        return "written" if found.mod_revision < self.floor + HEADROOM else "foreign"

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
        for batch, lifetimes, _ in _batches(self._contents.rows()):
            yield from zip(batch, lifetimes, strict=True)

    async def grant_leases(self) -> None:
        """Each lease starts again with its full TTL."""
        grants = self._contents.leases()
        self._lease_ttls_ms = {one.id: min(one.ttl_ms, TTL_MS_MAX) for one in grants}
        for first in range(0, len(grants), self.batch_records):
            await self.send(b"", 0, [], [], grants[first : first + self.batch_records])

    async def write(self, advance: Advance) -> None:
        in_flight: set[asyncio.Task[Written]] = set()
        try:
            for batch, lifetimes, size in _batches(self._contents.rows(), self.batch_records):
                in_flight.add(asyncio.ensure_future(self.send(batch[0].key, self.floor - HEADROOM, batch, lifetimes)))
                advance(len(batch), size)
                if len(in_flight) >= PARALLEL:
                    in_flight = await _first_done(in_flight)
            while in_flight:
                in_flight = await _first_done(in_flight)
        finally:
            for task in in_flight:
                task.cancel()
            await asyncio.gather(*in_flight, return_exceptions=True)


async def _first_done(tasks: set[asyncio.Task[Written]]) -> set[asyncio.Task[Written]]:
    """Wait for a task to finish, raise its error if any, and return the pending tasks."""
    done, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    return left


def _batches(
    rows: Iterable[Row], records_max: int = RESTORE_RECORDS_MAX
) -> Iterator[tuple[list[Item], list[Lifetime], int]]:
    """(records, their lifetimes, bytes) in key order. Raises BackupDamaged."""
    for block in blocks_of(rows, BATCH_BYTES, records_max):
        batch = []
        for stored, raw, _, _ in block:
            record = decode_data(stored, raw)
            key = stored[len(DATA) + KEYSPACE_PREFIX_BYTES :]
            batch.append(Item(key, record.value, record.mod_revision, record.create_revision, record.version))
        yield batch, [row[2:] for row in block], sum([len(row[0]) + len(row[1]) for row in block])

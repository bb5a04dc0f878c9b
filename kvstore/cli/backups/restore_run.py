"""Writes the keys of a backup or an archive's cut, with their revisions, into empty keyspaces.

Every shard's revision ends at a floor at least REVISION_GAP above the backup's highest, so revisions that were issued
after the backup are never reused. The floor's low bits come from the manifest checksum, which identifies a finished
restore. An interrupted one has raised revisions and holds only unchanged records of the backup.

Invariant: any other non-empty keyspace is rejected before the cluster is modified.
Invariant: limits are restored last, so a restored quota or suspension cannot block the data.
Invariant: records are sent only after the backup is verified and every shard is within HEADROOM of the floor.
Invariant: requests are idempotent: a record never replaces a newer one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import aiohttp
import msgspec

from kvstore.backup.changes import Row, blocks_of
from kvstore.backup.frames import LeaseGrant
from kvstore.backup.manifest import Keyspace, Manifest
from kvstore.base.limits import (
    KEYSPACE_PREFIX_BYTES,
    KIB,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
)
from kvstore.cli.backups.restore_keyspaces import check_keyspaces, prepare_keyspaces
from kvstore.cli.backups.restore_scope import check_policy, restore_policy, restore_settings
from kvstore.cli.backups.restore_source import KeyspaceSource, Source
from kvstore.cli.backups.restore_ttls import reset_ttls
from kvstore.cli.backups.restore_upload import Uploader
from kvstore.cli.failure import CommandFailed
from kvstore.cli.progress import Progress
from kvstore.cli.render import note
from kvstore.cli.rest import Rest
from kvstore.cli.shard_routes import field_bytes
from kvstore.cli.target import Target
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
RESUME_HINT = "run the same command again to resume"


def floor_of(keyspace: Keyspace, manifest: Manifest, now_ms: int = 0) -> int:
    """What every shard's revision is raised to. Raises CommandFailed.

    The floor rises by 2^FLOOR_BITS per second of the backup's age, faster than a shard can write. It thus also passes
    the revisions issued since an earlier restore of this backup.
    """
    age_seconds = max(0, now_ms - manifest.begun_ms) // 1_000
    base = keyspace.revision + REVISION_GAP + (age_seconds << FLOOR_BITS)
    floor = (((base >> FLOOR_BITS) + 1) << FLOOR_BITS) | (int(manifest.checksum, 16) % (1 << FLOOR_BITS))
    if floor > REVISION_RESTORED_MAX:
        raise CommandFailed("REFUSED", f"the revisions of keyspace {keyspace.name} can't be raised above {floor:,}")
    return floor


class KeyspaceRestore:
    """Writes to one keyspace."""

    def __init__(self, rest: Rest, session: aiohttp.ClientSession, source: KeyspaceSource) -> None:
        self._rest = rest
        self._contents = source.contents
        self.name = source.keyspace.name
        self._uploader = Uploader(rest, session, self.name)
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
        self._lease_ttls_ms: dict[int, int] = {}  # by id

    async def send(
        self,
        key: bytes,
        revision: int,
        records: list[Item],
        lifetimes: list[Lifetime],
        grants: Sequence[LeaseGrant] = (),
    ) -> dict[str, Any]:
        """Send with retries, halving a batch that spans two shards. Raises CommandFailed."""
        # Until it is attached, a leased key has its lease's TTL. It is thus never permanent, even if that has ended.
        ttls_ms = [self._lease_ttls_ms.get(lease, 1) if lease else ttl_ms for ttl_ms, lease in lifetimes]
        leases = [lease for _, lease in lifetimes]
        fields = (key, revision, records, ttls_ms, leases or None, grants)
        used = 6 if grants or any(leases) else 4 if any(ttls_ms) else 3  # a 0.2 node accepts only three
        final = ("NOT_FOUND", "STALE_ROUTE") if len(records) > 1 else ("NOT_FOUND",)
        try:
            return await self._uploader.post(key, fields[:used], final=final)
        except CommandFailed as failed:
            if failed.code != "STALE_ROUTE" or len(records) <= 1:
                raise CommandFailed(failed.code, failed.message, hint=RESUME_HINT) from None
        middle = len(records) // 2
        await self.send(records[0].key, revision, records[:middle], lifetimes[:middle])
        return await self.send(records[middle].key, revision, records[middle:], lifetimes[middle:])

    # -- before the records

    async def survey(self) -> bool:
        """Whether this backup is partly restored here. Raises CommandFailed if the keyspace holds other data."""
        async with aclosing(self._stored(page_keys=1)) as stored:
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
        raise CommandFailed(
            "REFUSED",
            f"keyspace {self.name} is not empty",
            hint="restore into a new cluster or --as another name, or delete the keys with kvctl delete-range",
        )

    async def _stored(self, page_keys: int) -> AsyncGenerator[dict[str, Any], None]:
        """The keyspace's current records, in key order."""
        cursor: str | None = ""
        while cursor is not None:
            query = f"?limit={page_keys}" + (f"&cursor={quote(cursor, safe='')}" if cursor else "")
            page = await self._rest.get(f"/v1/kv/{quote(self.name, safe='')}{query}")
            for item in page["items"]:
                yield item
            cursor = page["cursor"]

    async def _holds_only_backup(self) -> bool:
        """Both sides are in key order, so one pass over each is enough."""
        backup = self.records()
        async with aclosing(self._stored(SCAN_KEYS_MAX)) as stored:
            async for row in stored:
                key = field_bytes(row, "key")
                found = Item(
                    key, field_bytes(row, "value"), row["mod_revision"], row["create_revision"], row["version"]
                )
                item, (_, lease) = next((pair for pair in backup if pair[0].key >= key), (None, (0, 0)))
                # Attaching a lease was a write. A record with an older revision is from another backup.
                attached = lease and found.mod_revision > self._lowest_floor - HEADROOM
                if item is not None and attached and found.version == item.version + 1:
                    item = msgspec.structs.replace(item, mod_revision=found.mod_revision, version=found.version)
                if found != item:
                    return False
        return True

    async def raise_revisions(self, revision: int) -> set[int]:
        """Raise every shard to at least `revision`, and return their revisions. Later splits inherit them."""
        key, revisions = b"", set()
        while True:
            answer = await self.send(key, revision, [], [])
            revisions.add(answer["revision"])
            key = field_bytes(answer, "end")
            if not key:
                return revisions

    # -- the records

    def records(self) -> Iterator[tuple[Item, Lifetime]]:
        for batch, lifetimes, _ in _batches(self._contents.rows()):
            yield from zip(batch, lifetimes, strict=True)

    async def grant_leases(self) -> None:
        """Each lease starts again with its full TTL. Raises CommandFailed."""
        grants = self._contents.leases()
        self._lease_ttls_ms = {one.id: min(one.ttl_ms, TTL_MS_MAX) for one in grants}
        for first in range(0, len(grants), RESTORE_RECORDS_MAX):
            await self.send(b"", 0, [], [], grants[first : first + RESTORE_RECORDS_MAX])

    async def write(self, progress: Progress, position: int) -> int:
        """Restore the keyspace's pieces and return the new progress position. Raises CommandFailed."""
        in_flight: set[asyncio.Task[dict[str, Any]]] = set()
        try:
            for batch, lifetimes, size in _batches(self._contents.rows()):
                in_flight.add(asyncio.ensure_future(self.send(batch[0].key, self.floor - HEADROOM, batch, lifetimes)))
                position += size
                progress.advance(keys=len(batch), position=position)
                if len(in_flight) >= PARALLEL:
                    in_flight = await _first_done(in_flight)
            while in_flight:
                in_flight = await _first_done(in_flight)
        finally:
            for task in in_flight:
                task.cancel()
            await asyncio.gather(*in_flight, return_exceptions=True)
        return position


async def _first_done(tasks: set[asyncio.Task[dict[str, Any]]]) -> set[asyncio.Task[dict[str, Any]]]:
    """Wait for a task to finish, raise its error if any, and return the pending tasks."""
    done, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    return left


def _batches(rows: Iterable[Row]) -> Iterator[tuple[list[Item], list[Lifetime], int]]:
    """(records, their lifetimes, bytes) in key order. Raises BackupDamaged."""
    for block in blocks_of(rows, BATCH_BYTES, RESTORE_RECORDS_MAX):
        batch = []
        for stored, raw, _, _ in block:
            record = decode_data(stored, raw)
            key = stored[len(DATA) + KEYSPACE_PREFIX_BYTES :]
            batch.append(Item(key, record.value, record.mod_revision, record.create_revision, record.version))
        yield batch, [row[2:] for row in block], sum([len(row[0]) + len(row[1]) for row in block])


class RestoreRun:
    """Call `check`, then `write`. Both raise CommandFailed, BackupDamaged and the store's errors."""

    def __init__(self, target: Target, rest: Rest, session: aiohttp.ClientSession, source: Source) -> None:
        self._target = target
        self._rest = rest
        self._source = source
        self._parts = [KeyspaceRestore(rest, session, one) for one in source.keyspaces]
        self._known: dict[str, Any] = {}  # the existing keyspaces, by name

    @property
    def floors(self) -> dict[str, int]:
        return {part.name: part.floor for part in self._parts}

    async def check(self) -> None:
        """Refuse a cluster that cannot take the source. Changes nothing."""
        source = self._source
        self._known = {row["name"]: row for row in await self._rest.get("/v1/keyspaces")}
        check_keyspaces(source.manifest, self._known)
        await check_policy(self._rest, source.manifest.policy)
        try:
            if any([await part.survey() for part in self._parts if part.name in self._known]):
                note(f"resuming an earlier restore of this {'archive' if source.at else 'backup'}")
        except CommandFailed as failed:
            if source.at and failed.code == "REFUSED":
                failed.hint = (
                    f"to resume an interrupted restore, pass the --at that it printed; otherwise {failed.hint}"
                )
            raise

    async def write(self, *, with_settings: bool) -> dict[str, list[str]]:
        """Returns the names of what was skipped, under the fields of the command's JSON."""
        manifest = self._source.manifest
        await prepare_keyspaces(self._rest, manifest, self._known)
        for part in self._parts:
            await part.raise_revisions(part.floor - HEADROOM)
        position = 0
        with Progress("restoring", total_bytes=manifest.size) as progress:
            for part in self._parts:
                if self._source.at and part.unidentified:
                    async with replace(self._target, keyspace=part.name).client() as client:
                        await reset_ttls(client, part.records())
                await part.grant_leases()
                position = await part.write(progress, position)
                await part.raise_revisions(part.floor)
        return {
            "settings_skipped": await restore_settings(self._rest, manifest) if with_settings else [],
            "credentials_skipped": await restore_policy(self._rest, manifest.policy),
        }

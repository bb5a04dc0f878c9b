"""`kvctl restore`: writes the keys of a backup or an archive's cut, with their revisions, into empty keyspaces.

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
import io
import time
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import ExitStack, aclosing, contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import click
import msgspec
import orjson

from kvstore.archive.changes import Row
from kvstore.backup.files import BackupFiles
from kvstore.backup.frames import LeaseGrant
from kvstore.backup.manifest import PER_SHARD, Keyspace, Manifest
from kvstore.backup.store import StoreError
from kvstore.base.limits import (
    KEYSPACE_PREFIX_BYTES,
    KIB,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
)
from kvstore.base.times import to_ms
from kvstore.cli import failure
from kvstore.cli.backups.backup import note_policy, policy_counts
from kvstore.cli.backups.backup_scope import warn_of_ignored_keyspace
from kvstore.cli.backups.restore_archive import archive_source, is_archive
from kvstore.cli.backups.restore_keyspaces import check_keyspaces, prepare_keyspaces
from kvstore.cli.backups.restore_scope import Selection, check_policy, restore_policy
from kvstore.cli.backups.restore_source import Contents, Source, backup_source
from kvstore.cli.backups.restore_ttls import reset_ttls
from kvstore.cli.backups.storage_options import Storage, storage_options
from kvstore.cli.durations import parse_time
from kvstore.cli.failure import CommandFailed
from kvstore.cli.progress import Progress
from kvstore.cli.render import counted, note, print_json
from kvstore.cli.rest import CONNECT_SECONDS, Rest
from kvstore.cli.shard_routes import RouteIndex, field_bytes, parse_routes
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations import Item
from kvstore.operations.snapshots import Lifetime
from kvstore.storage.keys import DATA
from kvstore.storage.records import decode_data
from kvstore.wire.progress import transfer_seconds_max

REVISION_GAP = 10**12
"""Allows for 100,000 writes per second to one shard for four months after the backup."""
FLOOR_BITS = 20  # of the floor, that come from the manifest's checksum
HEADROOM = 10**9  # revisions below the floor, for the batches and expiries during the restore
BATCH_BYTES = 512 * KIB
PARALLEL = 8  # requests in flight
STUCK_SECONDS = 60.0  # how long one request is tried
TIMEOUT_MS = 20_000
ANSWER_SECONDS = TIMEOUT_MS / 1_000 + 5.0
ROUTES_SECONDS = 1.0
UNREACHED_SECONDS = 60.0  # how long to avoid an unreachable node
FINAL = ("INVALID", "TOO_LARGE", "NOT_FOUND", "FORBIDDEN", "UNAUTHENTICATED")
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

    def __init__(
        self, rest: Rest, session: aiohttp.ClientSession, keyspace: Keyspace, contents: Contents, origin: Manifest
    ) -> None:
        self._rest = rest
        self._session = session
        self._contents = contents
        self._keyspace = keyspace.name
        self._lowest_floor = floor_of(keyspace, origin)
        self.floor = floor_of(keyspace, origin, time.time_ns() // 1_000_000)
        self.unidentified = False  # it holds records of this source, but they may have come from another
        self._index = RouteIndex([], keyspace.name)
        self._routes_until = 0.0
        self._unreached: dict[str, float] = {}  # endpoint -> until when it is not tried
        self._lease_ttls_ms: dict[int, int] = {}  # by id
        self._slow = False  # a request has timed out, perhaps while it was still being uploaded
        self._turn = 0  # round-robin index into the user's endpoints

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
        body = msgspec.msgpack.encode(fields[:used])
        deadline = time.monotonic() + STUCK_SECONDS
        pause = 0.05
        while True:
            code, answer = await self._post(key, body)
            if not code:
                return answer
            if code == "STALE_ROUTE" and len(records) > 1:
                middle = len(records) // 2
                await self.send(records[0].key, revision, records[:middle], lifetimes[:middle])
                return await self.send(records[middle].key, revision, records[middle:], lifetimes[middle:])
            message = str(answer.get("detail", ""))
            if code in FINAL or time.monotonic() > deadline:
                raise CommandFailed(code, message, hint=RESUME_HINT, exit_code=failure.FAILED)
            self._routes_until = 0.0
            await asyncio.sleep(pause)
            pause = min(2 * pause, 1.0)

    async def _post(self, key: bytes, body: bytes) -> tuple[str, dict[str, Any]]:
        """("", the answer), or the code of the failure and its problem document."""
        endpoint = await self._endpoint(key)
        url = f"{endpoint}/v1/restore/{quote(self._keyspace, safe='')}?timeout_ms={TIMEOUT_MS}"
        seconds = transfer_seconds_max(len(body), ANSWER_SECONDS) if self._slow else ANSWER_SECONDS
        timeout = aiohttp.ClientTimeout(total=seconds, connect=CONNECT_SECONDS)
        try:
            async with self._session.post(
                url, data=io.BytesIO(body), headers={"Content-Type": "application/msgpack"}, timeout=timeout
            ) as response:
                answer = orjson.loads(await response.read())
        except (aiohttp.ClientError, TimeoutError, OSError, orjson.JSONDecodeError) as error:
            self._slow |= isinstance(error, TimeoutError) and not isinstance(error, aiohttp.ConnectionTimeoutError)
            self._unreached[endpoint] = time.monotonic() + UNREACHED_SECONDS
            return "TIMEOUT", {"detail": f"no answer from {url}: {str(error) or type(error).__name__}"}
        if response.status == 200:
            return "", answer
        return str(answer.get("code", f"HTTP_{response.status}")), answer

    async def _endpoint(self, key: bytes) -> str:
        """The leader if it is known and reachable; otherwise any endpoint, which forwards the request."""
        if time.monotonic() > self._routes_until:
            self._routes_until = time.monotonic() + ROUTES_SECONDS
            try:
                self._index = RouteIndex(parse_routes(await self._rest.get("/v1/routes")), self._keyspace)
            except CommandFailed:
                self._routes_until = 0.0
        route = self._index.find(key)
        leader = self._rest.url(route.leader) if route is not None and route.leader else ""
        if leader and self._unreached.get(leader, 0.0) < time.monotonic():
            return leader
        self._turn += 1
        return self._rest.endpoints[self._turn % len(self._rest.endpoints)]

    @property
    def name(self) -> str:
        return self._keyspace

    # -- before the records

    async def survey(self) -> bool:
        """Whether this backup is partly restored here. Raises CommandFailed if the keyspace holds other data."""
        async with aclosing(self._stored(page_keys=1)) as stored:
            if await anext(stored, None) is None:
                return False
        lowest, *others = sorted(await self.raise_revisions(0))
        excess = lowest - self._lowest_floor
        if not others and excess >= 0 and excess % (1 << FLOOR_BITS) == 0:
            self.floor = lowest
            return True
        if excess >= -HEADROOM and await self._holds_only_backup():
            self.unidentified = True
            return True
        raise CommandFailed(
            "REFUSED",
            f"keyspace {self._keyspace} is not empty",
            hint="restore into a new cluster or --as another name, or delete the keys with kvctl delete-range",
        )

    async def _stored(self, page_keys: int) -> AsyncGenerator[dict[str, Any], None]:
        """The keyspace's current records, in key order."""
        cursor: str | None = ""
        while cursor is not None:
            query = f"?limit={page_keys}" + (f"&cursor={quote(cursor, safe='')}" if cursor else "")
            page = await self._rest.get(f"/v1/kv/{quote(self._keyspace, safe='')}{query}")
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
    try:
        for task in done:
            task.result()
    except BaseException:
        for task in left:
            task.cancel()
        raise
    return left


def _batches(rows: Iterable[Row]) -> Iterator[tuple[list[Item], list[Lifetime], int]]:
    """(records, their lifetimes, bytes) in key order. Raises BackupDamaged."""
    batch: list[Item] = []
    lifetimes: list[Lifetime] = []
    size = 0
    for stored, raw, ttl_ms, lease in rows:
        record = decode_data(stored, raw)
        key = stored[len(DATA) + KEYSPACE_PREFIX_BYTES :]
        batch.append(Item(key, record.value, record.mod_revision, record.create_revision, record.version))
        lifetimes.append((ttl_ms, lease))
        size += len(stored) + len(raw)
        if size >= BATCH_BYTES or len(batch) >= RESTORE_RECORDS_MAX:
            yield batch, lifetimes, size
            batch, lifetimes, size = [], [], 0
    if batch:
        yield batch, lifetimes, size


@click.command(
    epilog="Each key keeps its value, create_revision, mod_revision and version. New writes get higher revisions. "
    "A key with a TTL gets the time that it had left at the backup or cut. "
    "Client sessions are not restored: do not retry writes that were sent before the restore.\n\n"
    "\b\nExamples:\n  kvctl restore /backups/monday\n  kvctl restore /backups/monday --settings\n"
    "  kvctl restore /backups/monday --only shop --as shop-monday\n"
    "  kvctl restore s3://bucket/kv --at '20m ago' --only shop --as shop-before",
    short_help="Restore a backup or an archive into empty or new keyspaces.",
)
@click.argument("path", metavar="PATH")
@click.option(
    "--at",
    type=parse_time,
    metavar="TIME",
    help='Restore an archive\'s last cut at or before TIME: RFC 3339, or "20m ago". [default: the newest cut]',
)
@click.option("--settings", "with_settings", is_flag=True, help="Also restore non-default placement settings.")
@click.option("--only", multiple=True, metavar="KEYSPACE", help="Restore only this keyspace's data. Repeatable.")
@click.option("--as", "new_name", metavar="KEYSPACE", help="Restore a single keyspace's data under this name.")
@click.option("--no-credentials", is_flag=True, help="Do not restore credentials.")
@click.option("--no-limits", is_flag=True, help="Do not restore quotas, rate limits and suspensions.")
@storage_options
@kvctl_command
async def restore(
    target: Target,
    path: str,
    at: datetime | None,
    with_settings: bool,
    only: tuple[str, ...],
    new_name: str | None,
    no_credentials: bool,
    no_limits: bool,
    storage: Storage,
) -> None:
    """Restore a backup or an archive into empty or new keyspaces.

    PATH is a backup directory, a .tar file or an archive's URL, and is verified first. The cluster can have any number
    of nodes. Rerun the command to resume an interrupted restore; for an archive, with the --at that it printed. Do not
    write to these keyspaces until it finishes; others are unaffected.
    """
    if with_settings and (only or new_name):
        raise click.UsageError("--settings affects the whole cluster, so it cannot be combined with --only or --as")
    warn_of_ignored_keyspace(target, only)
    begun = time.monotonic()
    selection = Selection(only, new_name, credentials=not no_credentials, limits=not no_limits)
    with ExitStack() as stack:
        if is_archive(path):
            time_ms = None if at is None else to_ms(at)
            source = stack.enter_context(archive_source(path, storage.open(path), time_ms, selection))
        elif at is not None:
            raise click.UsageError(f"--at needs an archive from kvctl archive follow, and there is none at {path}")
        else:
            path = str(Path(path))
            source = backup_source(BackupFiles(Path(path), storage.keys), selection, quiet=target.json)
        async with target.rest(seconds=30.0) as rest, rest.session() as session:
            parts = [KeyspaceRestore(rest, session, one.keyspace, one.contents, one.origin) for one in source.keyspaces]
            known = await _check_destination(rest, source, parts)
            with _resumable(source.at, quiet=target.json):
                await prepare_keyspaces(rest, source.manifest, known)
                await _write(target, source, parts)
                skipped = {
                    "settings_skipped": await _restore_settings(rest, source.manifest) if with_settings else [],
                    "credentials_skipped": await restore_policy(rest, source.manifest.policy),
                }
    floors = {part.name: part.floor for part in parts}
    _print_summary(target, path, source, floors, skipped, time.monotonic() - begun)


async def _check_destination(rest: Rest, source: Source, parts: Sequence[KeyspaceRestore]) -> dict[str, Any]:
    """Return the existing keyspaces by name. Changes nothing. Raises CommandFailed."""
    known = {row["name"]: row for row in await rest.get("/v1/keyspaces")}
    check_keyspaces(source.manifest, known)
    await check_policy(rest, source.manifest.policy)
    try:
        if any([await part.survey() for part in parts if part.name in known]):
            note(f"resuming an earlier restore of this {'archive' if source.at else 'backup'}")
    except CommandFailed as failed:
        if source.at and failed.code == "REFUSED":
            failed.hint = f"to resume an interrupted restore, pass the --at that it printed; otherwise {failed.hint}"
        raise
    return known


@contextmanager
def _resumable(at: str, *, quiet: bool) -> Iterator[None]:
    """Say how to resume a restore from an archive, because the same command may select another cut."""
    if not at:
        yield
        return
    hint, fields = f"to resume, run the command again with --at {at}", {"at": at}
    if not quiet:
        note(f"restoring as of {at}; if interrupted, resume with --at {at}")
    try:
        yield
    except CommandFailed as failed:
        failed.hint = hint if failed.hint in ("", RESUME_HINT) else failed.hint
        failed.fields |= fields
        raise
    except StoreError as error:
        raise CommandFailed("STORAGE", str(error), hint=hint, fields=fields) from None
    except asyncio.CancelledError:
        raise CommandFailed(
            "INTERRUPTED", "stopped by Ctrl-C", hint=hint, exit_code=failure.INTERRUPTED, fields=fields
        ) from None


async def _write(target: Target, source: Source, parts: Sequence[KeyspaceRestore]) -> None:
    for part in parts:
        await part.raise_revisions(part.floor - HEADROOM)
    position = 0
    with Progress("restoring", total_bytes=source.manifest.size) as progress:
        for part in parts:
            if source.at and part.unidentified:
                async with replace(target, keyspace=part.name).client() as client:
                    await reset_ttls(client, part.records())
            await part.grant_leases()
            position = await part.write(progress, position)
            await part.raise_revisions(part.floor)


def _print_summary(
    target: Target, path: str, source: Source, floors: dict[str, int], skipped: dict[str, list[str]], seconds: float
) -> None:
    manifest = source.manifest
    if target.json:
        print_json(
            {
                "path": path,
                **({"at": source.at, "cuts": source.cuts} if source.at else {}),
                "records": manifest.records,
                "expiring": manifest.expiring,
                "bytes": manifest.size,
                "revisions": floors,
                **skipped,
                **policy_counts(manifest),
                "seconds": round(seconds, 3),
            }
        )
        return
    click.echo(f"restored {counted(manifest.records, 'key')} in {seconds:.1f} s")
    for name, cut in source.cuts.items():
        click.echo(f"keyspace {name}: the cut of {cut['time']}")
    note_policy(manifest)
    for name, floor in floors.items():
        note(f"keyspace {name}: the revisions of new writes begin above {floor:,}")


async def _restore_settings(rest: Rest, manifest: Manifest) -> list[str]:
    """Apply settings singly, because this version may not know them all. Returns the rejected names."""
    skipped = []
    for name, value in manifest.settings.items():
        if name == PER_SHARD:
            continue
        try:
            await rest.change("PATCH", "/v1/settings", {name: value})
        except CommandFailed as failed:
            if failed.exit_code == failure.UNKNOWN:
                raise
            note(f"skipped the setting {name} = {value}: {failed.message}")
            skipped.append(name)
    return skipped

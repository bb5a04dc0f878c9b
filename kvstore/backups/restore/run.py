"""The steps of a restore: time offset, keyspaces, their records, then settings and policy.

Invariant: a keyspace that holds other data is refused before the cluster is modified.
Invariant: limits are restored last, so a restored quota or suspension cannot block the data.
Invariant: a keyspace is closed to clients from before its first record until it has been read back whole.
Invariant: a copy under another name is marked as one before its first record, and so before it opens.
Invariant: a rerun neither closes nor rewrites a keyspace that an earlier run has opened.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

import aiohttp

from kvstore.backups.restore.keyspaces import check_keyspaces, copies_to_mark, prepare_keyspaces
from kvstore.backups.restore.origin import RestoreOrigin
from kvstore.backups.restore.read_back import ReadBack
from kvstore.backups.restore.records import KeyspaceRestore, NotEmpty, RestoreRefused, Written
from kvstore.backups.restore.scope import (
    check_policy,
    placement_settings,
    restore_policy,
    restore_settings,
    restore_time_offset,
)
from kvstore.backups.restore.source import Source
from kvstore.backups.restore.ttls import reset_ttls
from kvstore.backups.restore.upload import Uploader
from kvstore.base import documents
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.limits import SCAN_KEYS_MAX
from kvstore.base.policy_document import PolicyDocument
from kvstore.client import Client
from kvstore.operations import Item
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import ShowProgress, counting, note
from kvstore.remote.rest import Rest
from kvstore.remote.shard_routes import field_bytes

RESUME_HINT = "run the same command again to resume"


class RestSink:
    """A `records.Sink`. Raises CommandFailed."""

    def __init__(self, rest: Rest, session: aiohttp.ClientSession, keyspace: str) -> None:
        self.keyspace = keyspace
        self._rest = rest
        self._path = f"/v1/kv/{quote(keyspace, safe='')}"
        self._uploader = Uploader(rest, session, keyspace)

    async def write(self, key: bytes, fields: Sequence[object], *, divisible: bool) -> Written | None:
        try:
            answer = await self._post(key, fields, final=("STALE_ROUTE",) if divisible else ())
        except CommandFailed as failed:
            if divisible and failed.code == "STALE_ROUTE":
                return None
            raise
        return Written(answer["revision"], field_bytes(answer, "end"))

    async def mark(self, *, restoring: bool, copy: bool = False) -> None:
        await self._post(b"", (), method="PUT" if restoring else "DELETE", query="&copy=true" if copy else "")

    async def _post(
        self,
        key: bytes,
        fields: Sequence[object],
        *,
        final: tuple[str, ...] = (),
        method: str = "POST",
        query: str = "",
    ) -> dict[str, Any]:
        try:
            return await self._uploader.post(key, fields, final=("NOT_FOUND", *final), method=method, query=query)
        except CommandFailed as failed:
            hint = f"raise the nodes' --max-value-bytes, then {RESUME_HINT}" if failed.code == "TOO_LARGE" else ""
            raise CommandFailed(failed.code, failed.message, hint=hint or RESUME_HINT) from None

    async def stored(self, page_keys: int) -> AsyncGenerator[list[Item]]:
        """The node reads the next page while the caller examines this one."""
        reading = asyncio.create_task(self._page(page_keys, ""))
        try:
            cursor: str | None = ""
            while cursor is not None:
                page = await reading
                if (cursor := page["cursor"]) is not None:
                    reading = asyncio.create_task(self._page(page_keys, cursor))
                    await asyncio.sleep(0)  # sends the request
                if page["items"]:
                    yield list(map(_item_of, page["items"]))
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _page(self, keys: int, cursor: str) -> dict[str, Any]:
        query = f"?limit={keys}" + (f"&cursor={quote(cursor, safe='')}" if cursor else "")
        read = partial(self._rest.get, self._path + query, dict[str, Any])
        return await self._uploader.retry(read, final=("NOT_FOUND",))


def _item_of(row: dict[str, Any]) -> Item:
    key, value = field_bytes(row, "key"), field_bytes(row, "value")
    return Item(key, value, row["mod_revision"], row["create_revision"], row["version"])


class RestoreRun:
    """Call `check`, then `write`. Both raise CommandFailed, BackupDamaged and the store's errors."""

    def __init__(
        self,
        rest: Rest,
        session: aiohttp.ClientSession,
        source: Source,
        *,
        client_of: Callable[[str], Client],
        show: ShowProgress,
    ) -> None:
        """`client_of` makes a client for a keyspace. It, `rest` and `session` must identify as a restore."""
        self._client_of = client_of
        self._show = show
        self._rest = rest
        self._source = source
        self._sinks = [RestSink(rest, session, one.keyspace.name) for one in source.keyspaces]
        try:
            self._parts = [KeyspaceRestore(sink, one) for sink, one in zip(self._sinks, source.keyspaces, strict=True)]
        except RestoreRefused as error:
            raise CommandFailed("REFUSED", str(error)) from None
        self._known: dict[str, Any] = {}  # the existing keyspaces, by name
        self._is_empty = False  # the whole cluster
        self._is_resumed = False
        self._origin = RestoreOrigin(rest, source)
        self.time_command: str | None = None  # see restore_time_offset
        self._policy = source.manifest.policy
        self.read_back = ReadBack()
        self.copies: list[str] = []  # the keyspaces that are marked as restored copies when it has finished

    @property
    def floors(self) -> dict[str, int]:
        return {part.name: part.floor for part in self._parts}

    @property
    def expired(self) -> int:
        return sum(part.expired for part in self._parts)

    async def check(self) -> None:
        """Refuse a cluster that cannot take the source. Changes nothing."""
        source = self._source
        self._known = {row["name"]: row for row in await self._rest.get("/v1/keyspaces", list[documents.Keyspace])}
        check_keyspaces(source.manifest, self._known)
        if not source.selection.is_full:  # a keyspace that has limits keeps them
            own = {name for name, row in self._known.items() if row["quota_bytes"] or row["rate_limit"]}
            self._policy = PolicyDocument((), tuple(one for one in self._policy.tenants if one.keyspace not in own))
        await check_policy(self._rest, self._policy)
        try:
            self._is_resumed = any([await part.survey() for part in self._parts if part.name in self._known])
            if self._is_resumed:
                note(f"resuming an earlier restore of this {'archive' if source.at else 'backup'}")
            else:
                self._is_empty = self._known.keys() <= {LOCK_KEYSPACE, *(part.name for part in self._parts)}
        except NotEmpty as error:
            resume = "to resume an interrupted restore, pass the --at that it printed; otherwise " if source.at else ""
            hint = "restore into a new cluster or --as another name, or delete the keys with kvctl delete-range"
            raise CommandFailed("REFUSED", str(error), hint=resume + hint) from None

    async def write(self) -> dict[str, list[str]]:
        """Returns the names of what was skipped, under the fields of the command's JSON."""
        manifest = self._source.manifest
        unfinished = [
            (sink, part) for sink, part in zip(self._sinks, self._parts, strict=True) if not self._is_done(part)
        ]
        live = {
            part.name for part in self._parts if self._is_done(part) and "restored_copy" not in self._known[part.name]
        }
        self.copies = [name for name in await copies_to_mark(self._rest, manifest) if name not in live]
        for sink, part in unfinished:
            if part.name in self._known:
                await sink.mark(restoring=True, copy=part.name in self.copies)
        self.time_command = await restore_time_offset(self._rest, manifest, is_empty=self._is_empty)
        await prepare_keyspaces(self._rest, manifest, self._known)
        for sink, part in unfinished:
            if part.name not in self._known:  # it is closed already, unless somebody else has just created it
                await sink.mark(restoring=True, copy=part.name in self.copies)
        if self._source.selection.is_full:
            await self._origin.begin(is_resumed=self._is_resumed)
        now_ms = None if self._source.selection.keep_expired else await self._cluster_clock()
        for part in self._parts:
            part.now_ms = now_ms
            await part.begin()
        with self._show("restoring", total_bytes=manifest.size) as progress:
            advance = counting(progress)
            for part in self._parts:
                if self._is_done(part):
                    part.count_expired()
                    await part.finish()
                    continue
                progress.relabel("restoring")
                part.rate_limit = self._known.get(part.name, {}).get("rate_limit") or 0
                if self._source.at and part.unidentified:
                    async with self._client_of(part.name) as client:
                        await reset_ttls(client, part.records(), min(part.batch_records, SCAN_KEYS_MAX))
                await part.grant_leases()
                await part.write(advance)
                await part.finish()
                progress.relabel("reading back")
                await self.read_back.check(part)
        skipped = {"settings_skipped": await self._write_settings()}
        for sink, part in unfinished:  # a concurrent restore may have opened it
            await sink.mark(restoring=self.read_back.has_failed(part.name) or part.name in self._source.partial)
        skipped["credentials_skipped"] = await self._write_policy()
        if self._source.selection.is_full:
            await self._origin.finish()
        return skipped

    async def _cluster_clock(self) -> Callable[[], int]:
        """Unix time by the majority of the nodes, so that a wrong clock on this machine expires no key."""
        read_ms, read_at = (await self._rest.get("/v1/routes", documents.Routes))["time_ms"], time.monotonic()
        return lambda: read_ms + int((time.monotonic() - read_at) * 1_000)

    def _is_done(self, part: KeyspaceRestore) -> bool:
        return part.had_finished and not self._known[part.name].get("restoring")

    async def _write_settings(self) -> list[str]:
        """Returns the names of those that the cluster has refused."""
        settings = placement_settings(self._source.manifest.settings) if self._source.selection.settings else {}
        if not settings or not self._origin.is_new("settings"):
            return []
        if not (refused := await restore_settings(self._rest, settings)):
            await self._origin.note_applied(["settings"])
        return refused

    async def _write_policy(self) -> list[str]:
        policy = self._policy
        held: dict[documents.RestoredPart, object] = {"credentials": policy.credentials, "limits": policy.tenants}
        parts = [part for part, entries in held.items() if entries and self._origin.is_new(part)]
        new = PolicyDocument(
            policy.credentials if "credentials" in parts else (), policy.tenants if "limits" in parts else ()
        )
        skipped = await restore_policy(self._rest, new)
        await self._origin.note_applied(parts)
        return skipped

"""A backup's access to a cluster: to all of it with its settings and policy, or only to the data of some keyspaces.

Invariant: a backup of selected keyspaces uses no route that needs a cluster-wide role.
Invariant: a full backup fails rather than omit credentials that the cluster has.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.archive.cuts import KeyspaceInfo
from kvstore.backups.backup import manifest
from kvstore.backups.cluster.rest_cluster import RestCluster
from kvstore.base import documents
from kvstore.base.errors import KVError, Unavailable
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.base.policy_document import PolicyDocument
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest

PATIENCE_SECONDS = 15.0  # for taking a snapshot
PAUSE_SECONDS = 0.3


class BackupScope(RestCluster):
    """A `backup.run.BackupSource`. What retrying cannot resolve is raised as CommandFailed."""

    def __init__(self, rest: Rest, only: tuple[str, ...]) -> None:
        super().__init__(rest)
        self._only = only
        self._cluster = ""
        self._time_offset_ms = 0
        self._keyspaces: list[KeyspaceInfo] = []  # as last listed
        self._restoring: set[int] = set()  # at any listing

    async def check(self) -> str:
        """Call it first: it fails if the backup could not be completed. Returns the cluster id."""
        routes = await self._rest.routes()
        if routes.get("role") == "standby":
            raise CommandFailed("REFUSED", "a standby may be between two cuts", hint="back up the active site")
        self._time_offset_ms = routes.get("time_offset_ms", 0)
        try:
            await (self._rows() if self._only else self._policy())
        except CommandFailed as failed:
            if failed.code in ("FORBIDDEN", "NOT_FOUND"):  # other errors may pass during the backup
                raise
        self._cluster = routes["cluster_id"]
        return self._cluster

    async def _rows(self) -> list[documents.Keyspace]:
        rows = {row["name"]: row for row in await self._rest.get("/v1/keyspaces", list[documents.Keyspace])}
        for name in self._only:
            if name not in rows:
                message = f"there is no keyspace {name!r}, or you have no grant on it"
                raise CommandFailed("NOT_FOUND", message, exit_code=failure.NOT_FOUND)
        return [row for name, row in rows.items() if (name in self._only if self._only else name != LOCK_KEYSPACE)]

    async def keyspaces(self) -> list[KeyspaceInfo]:
        try:
            rows = await self._rows()
        except CommandFailed as failed:
            if failed.code not in failure.TEMPORARY:
                raise
            raise Unavailable(failed.message) from None
        self._keyspaces = [KeyspaceInfo.of(self._cluster, row) for row in rows]
        self._restoring.update(one.number for one in self._keyspaces if one.restoring)
        return self._keyspaces

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        """A failure is final: the backup then reads the keyspace per shard."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return await super().take(keyspace, ttl_ms)
            except KVError as error:
                if not isinstance(failed := error.__cause__, CommandFailed):
                    raise
                if failed.code not in failure.TEMPORARY or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(PAUSE_SECONDS)

    async def manifest_of(self, pieces: Mapping[int, list[PieceInfo]], per_shard: Sequence[str]) -> manifest.Manifest:
        """Omits the pieces of other keyspaces, such as one deleted during the backup. Also raises BackupDamaged."""
        keyspaces = {one.name: one.number for one in self._keyspaces}
        settings: dict[str, Any] = {}
        # Only the cluster's settings say whether a factor is an override, so without them it is recorded as one.
        factors, policy = {one.name: one.replication_factor for one in self._keyspaces}, PolicyDocument()
        if not self._only:
            rows = (await self._rest.get("/v1/settings", documents.Settings))["settings"]
            settings = {row["name"]: row["value"] for row in rows if row["changed"]}
            factors = {name: settings[key] for name in keyspaces if (key := FACTOR_PREFIX + name) in settings}
            policy = await self._policy()
        if self._time_offset_ms:
            settings[manifest.TIME_OFFSET] = self._time_offset_ms
        if per_shard:
            settings[manifest.PER_SHARD] = list(per_shard)
        if restoring := [name for name, number in keyspaces.items() if number in self._restoring]:
            settings[manifest.RESTORING] = restoring
        return manifest.finished(
            cluster=self._cluster,
            keyspaces=keyspaces,
            pieces=[piece for number in keyspaces.values() for piece in pieces[number]],
            settings=settings,
            factors=factors,
            keyspace_settings={one.name: one.settings for one in self._keyspaces},
            policy=PolicyDocument(
                policy.credentials, tuple(one for one in policy.tenants if one.keyspace in keyspaces)
            ),
            ended_ms=time.time_ns() // 1_000_000,
        )

    async def _policy(self) -> PolicyDocument:
        try:
            return msgspec.convert(await self._rest.get("/v1/policy", object), PolicyDocument)
        except msgspec.ValidationError as error:
            raise CommandFailed("BAD_RESPONSE", f"cannot read the policy: {error}", hint="upgrade kvctl") from None
        except CommandFailed as failed:
            if failed.code == "FORBIDDEN":
                failed.hint = "a full backup needs the admin role; with a read grant, use --only KEYSPACE"
            raise

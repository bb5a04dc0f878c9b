"""What a backup includes: the whole cluster with its settings and policy, or only the data of some keyspaces.

Invariant: a backup of selected keyspaces uses no route that needs a cluster-wide role.
Invariant: a full backup fails rather than omit credentials that the cluster has.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from kvstore.backup import manifest
from kvstore.backup.piece import PieceInfo
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.policy_document import PolicyDocument
from kvstore.cli import failure
from kvstore.cli.failure import CommandFailed
from kvstore.cli.render import note
from kvstore.cli.rest import Rest
from kvstore.cli.target import Target
from kvstore.meta.desired_state import FACTOR_PREFIX


def warn_of_ignored_keyspace(target: Target, only: tuple[str, ...]) -> None:
    """--keyspace must not narrow a backup: scripts that set KVCTL_KEYSPACE rely on getting all keyspaces."""
    if target.keyspace != DEFAULT_KEYSPACE_NAME and not only and not target.json:
        note("--keyspace does not limit this command, which covers all keyspaces; use --only to select some")


class BackupScope:
    """Every method raises CommandFailed."""

    def __init__(self, rest: Rest, only: tuple[str, ...]) -> None:
        self._rest = rest
        self._only = only
        self._factors: dict[str, int] = {}
        self._settings: dict[str, manifest.KeyspaceSettings] = {}

    async def check(self) -> str:
        """Fail early if the backup could not be completed. Returns the cluster id."""
        cluster = (await self._rest.get("/v1/routes")).get("cluster_id")  # absent in 0.2
        try:
            await (self.keyspaces() if self._only else self._policy())
        except CommandFailed as failed:
            if failed.code in ("FORBIDDEN", "NOT_FOUND"):  # other errors may pass during the backup
                raise
        return str(cluster or (await self._rest.get("/v1/status"))["cluster_id"])

    async def keyspaces(self) -> dict[str, int]:
        """The numbers of the included keyspaces, by name."""
        rows = {row["name"]: row for row in await self._rest.get("/v1/keyspaces")}
        for name in self._only:
            if name not in rows:
                message = f"there is no keyspace {name!r}, or you have no grant on it"
                raise CommandFailed("NOT_FOUND", message, exit_code=failure.NOT_FOUND)
            # Only the cluster's settings say whether this is an override, so it is recorded as one.
            self._factors[name] = rows[name]["replication_factor"]
        self._settings = {name: manifest.KeyspaceSettings.of(row) for name, row in rows.items()}
        return {name: rows[name]["number"] for name in self._only or rows}

    async def manifest_of(
        self, cluster: str, keyspaces: Mapping[str, int], pieces: Iterable[PieceInfo], per_shard: Sequence[str] = ()
    ) -> manifest.Manifest:
        """Omits the pieces of other keyspaces, such as one deleted during the backup. Also raises BackupDamaged."""
        settings: dict[str, Any] = {}
        factors, policy = self._factors, PolicyDocument()
        if not self._only:
            rows = (await self._rest.get("/v1/settings"))["settings"]
            settings = {row["name"]: row["value"] for row in rows if row["changed"]}
            factors = {name: settings[key] for name in keyspaces if (key := FACTOR_PREFIX + name) in settings}
            policy = await self._policy()
        if per_shard:
            settings[manifest.PER_SHARD] = list(per_shard)
        numbers = set(keyspaces.values())
        return manifest.finished(
            cluster=cluster,
            keyspaces=keyspaces,
            pieces=[piece for piece in pieces if piece.header.keyspace in numbers],
            settings=settings,
            factors=factors,
            keyspace_settings=self._settings,
            policy=PolicyDocument(
                policy.credentials, tuple(one for one in policy.tenants if one.keyspace in keyspaces)
            ),
            ended_ms=time.time_ns() // 1_000_000,
        )

    async def _policy(self) -> PolicyDocument:
        try:
            return msgspec.convert(await self._rest.get("/v1/policy"), PolicyDocument)
        except msgspec.ValidationError as error:
            raise CommandFailed("BAD_RESPONSE", f"cannot read the policy: {error}", hint="upgrade kvctl") from None
        except CommandFailed as failed:
            if failed.code == "NOT_FOUND":  # a cluster with a 0.2 member has no policy
                return PolicyDocument()
            if failed.code == "FORBIDDEN":
                failed.hint = "a full backup needs the admin role; with a read grant, use --only KEYSPACE"
            raise

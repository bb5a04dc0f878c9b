"""Selects what to restore from a backup, and restores its settings, credentials, limits and time offset."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.backups.backup.manifest import PER_SHARD, RESTORING, TIME_OFFSET, Keyspace, Manifest
from kvstore.base import documents
from kvstore.base.keyspace_patterns import matches
from kvstore.base.policy_document import PolicyDocument
from kvstore.base.text import duration_text
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn
from kvstore.remote.rest import Rest

SAME_OFFSET_MS = 2_000  # a cluster does not correct a smaller difference


@dataclass(frozen=True, slots=True)
class Selection:
    only: tuple[str, ...]
    new_name: str | None
    credentials: bool
    limits: bool
    settings: bool
    allow_stale: bool = False  # accept an archive that lacks part of the time asked for
    keep_expired: bool = False

    @property
    def is_full(self) -> bool:
        return not self.only and self.new_name is None

    def renamed(self, keyspaces: list[str]) -> list[str]:
        """The names that these selected keyspaces are restored as."""
        return [self.new_name or name for name in keyspaces]

    def without_grants(self, manifest: Manifest) -> list[str]:
        """The keyspaces that come back under their names without the grants that `manifest` has."""
        granted = {grant.keyspace for one in manifest.policy.credentials for grant in one.grants}
        return (
            [] if self.new_name else sorted({name for name in self.only if any(matches(one, name) for one in granted)})
        )

    def of(self, manifest: Manifest) -> Manifest:
        """The part to restore. It keeps the whole backup's checksum, which identifies an interrupted restore."""
        for name in self.only:
            if name not in (names := [one.name for one in manifest.keyspaces]):
                hint = f"it holds {', '.join(names[:20])}"
                raise CommandFailed(
                    "NOT_FOUND", f"the backup has no keyspace {name!r}", hint=hint, exit_code=failure.NOT_FOUND
                )
        keyspaces = tuple(one for one in manifest.keyspaces if not self.only or one.name in self.only)
        if self.new_name is not None:
            if len(keyspaces) != 1:
                message = "--as needs exactly one keyspace; select it with --only"
                raise CommandFailed("INVALID", message, exit_code=failure.USAGE)
            keyspaces = (_renamed(keyspaces[0], self.new_name),)
        policy = manifest.policy
        if not self.is_full:
            limited = (one for one in policy.tenants if one.quota_bytes or one.rate_limit or one.suspended)
            policy = PolicyDocument(
                (), () if self.new_name else tuple(one for one in limited if one.keyspace in self.only)
            )
        numbers = {one.number for one in keyspaces}
        return replace(
            manifest,
            keyspaces=keyspaces,
            pieces=tuple(piece for piece in manifest.pieces if piece.header.keyspace in numbers),
            stored_policy=PolicyDocument(
                policy.credentials if self.credentials else (), policy.tenants if self.limits else ()
            ),
        )


def _renamed(keyspace: Keyspace, name: str) -> Keyspace:
    """Under another name it is a copy, whose runs would repeat their effects. No pattern matches an etcd keyspace."""
    if name == keyspace.name or keyspace.settings.kind == "etcd":
        return replace(keyspace, name=name)
    return replace(keyspace, name=name, stored_settings=replace(keyspace.settings, restored_copy=True))


async def check_policy(rest: Rest, policy: PolicyDocument) -> None:
    """Raise CommandFailed, before any data is written, if the cluster would refuse the policy."""
    if policy == PolicyDocument():
        return
    try:
        body = msgspec.to_builtins(PolicyDocument(policy.credentials))  # the tenants may not exist yet
        await rest.change("PUT", "/v1/policy?dry_run=true", body)
    except CommandFailed as failed:
        raise CommandFailed(
            failed.code,
            f"cannot restore the backup's credentials and limits: {failed.message}",
            hint="nothing was restored; --no-credentials and --no-limits leave them out",
        ) from None


async def restore_policy(rest: Rest, policy: PolicyDocument) -> list[str]:
    """Returns the names of the credentials that were skipped."""
    if policy == PolicyDocument():
        return []
    skipped = (await rest.change("PUT", "/v1/policy", policy, kind=documents.PolicyImported))["skipped"]
    for name in skipped:
        note(f"skipped the credential {name}: the cluster already has one with that name")
    return skipped


async def restore_time_offset(rest: Rest, manifest: Manifest, *, is_empty: bool) -> str | None:
    """Give an empty cluster the offset that the restored deadlines include; another may have deadlines of its own.

    Returns the command that is left to the operator, if any. Within one cluster, corrections leave deadlines valid.
    """
    routes, wanted_ms = await rest.get("/v1/routes", documents.Routes), manifest.time_offset_ms
    late_ms = wanted_ms - routes.get("time_offset_ms", 0)
    if abs(late_ms) <= SAME_OFFSET_MS or routes["cluster_id"] == manifest.cluster:
        return None
    why = "this cluster holds other keyspaces or keys"
    if is_empty:
        try:
            await rest.change("POST", f"/v1/time/correct?offset_ms={wanted_ms}")
        except CommandFailed as failed:
            why = failed.message
        else:
            note(f"the store's time now has the offset of the source, {wanted_ms // 1_000}s")
            return None
    command = f"kvctl time correct --offset={wanted_ms // 1_000}s"
    restored, own = ("late", "early") if late_ms > 0 else ("early", "late")
    warn(f"the source's time had another offset, which was not restored: {why}")
    note(f"restored workflow timers, queue delays and claims will end {duration_text(abs(late_ms) / 1_000)} {restored}")
    note(f"to make this cluster's own end that much {own} instead, run before you start workers: {command}")
    return command


async def restore_settings(rest: Rest, settings: Mapping[str, Any]) -> list[str]:
    """Apply settings singly, because this version may not know them all. Returns the rejected names."""
    skipped = []
    for name, value in placement_settings(settings).items():
        try:
            await rest.change("PATCH", "/v1/settings", {name: value})
        except CommandFailed as failed:
            if failed.exit_code == failure.UNKNOWN or failed.code in failure.TEMPORARY:
                raise
            note(f"skipped the setting {name} = {value}: {failed.message}")
            skipped.append(name)
    return skipped


def settings_refused(names: list[str]) -> CommandFailed:
    hint = "all else is restored; set them with kvctl settings set, or leave them out with --no-settings"
    message = f"the cluster refused these settings: {', '.join(names[:20])}"
    return CommandFailed("INCOMPLETE", message, hint=hint, fields={"settings_skipped": names})


def placement_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name not in (PER_SHARD, RESTORING, TIME_OFFSET)}

"""Prepares the keyspaces of a restore: checks that they can hold the backup, and creates missing ones."""

from collections.abc import Mapping
from urllib.parse import quote

from kvstore.backups.backup.manifest import KeyspaceSettings, Manifest
from kvstore.base import documents
from kvstore.base.errors import KeyspaceSuspended
from kvstore.base.versions import PREVIOUS, ClusterVersion, Feature
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn
from kvstore.remote.rest import Rest

Rows = Mapping[str, documents.Keyspace]  # by name


def check_keyspaces(manifest: Manifest, existing: Rows) -> None:
    """Raise CommandFailed, before anything is written, if the cluster would refuse some of the records."""
    for keyspace in manifest.keyspaces:
        row = existing.get(keyspace.name)
        if row is not None and row["suspended"]:
            raise CommandFailed(
                "FORBIDDEN",
                f"keyspace {keyspace.name} is suspended",
                hint=f"run kvctl keyspaces set {keyspace.name} --resume, or restore it --as a new name",
                fields={"reason": KeyspaceSuspended.reason},
            )
        if row is not None and keyspace.settings.kind == "etcd" and row["kind"] != "etcd":
            raise CommandFailed(
                "REFUSED",
                f"the backup is of an etcd keyspace, but keyspace {keyspace.name} is a standard one",
                hint="restore it --as a new name, or delete the keyspace first",
            )
        if row is not None and keyspace.settings.long_keys and not row["long_keys"]:
            raise CommandFailed(
                "REFUSED",
                f"the backup needs long keys, but keyspace {keyspace.name} was created without them",
                hint="restore it --as a new name, or delete the keyspace first",
            )


async def copies_to_mark(rest: Rest, manifest: Manifest) -> list[str]:
    """The keyspaces that become restored copies. A cluster of the previous release cannot store that mark."""
    if not (copies := [one.name for one in manifest.keyspaces if one.settings.restored_copy]):
        return []
    version = ClusterVersion((await rest.get("/v1/routes", documents.Routes))["cluster_version"])
    if version.allows(Feature.RESTORED_COPIES) or not version.at_least(PREVIOUS):  # a new node has yet to learn it
        return copies
    for name in copies:
        warn(f"version {version.text} cannot mark a copy: after the upgrade, run kvctl keyspaces declare-copy {name}")
    return []


async def prepare_keyspaces(rest: Rest, manifest: Manifest, existing: Rows) -> None:
    """An existing keyspace keeps its own settings."""
    for keyspace in manifest.keyspaces:
        if keyspace.name not in existing:
            await create_keyspace(rest, keyspace.name, keyspace.settings, keyspace.replication_factor)
        elif not any(tenant.keyspace == keyspace.name for tenant in manifest.policy.tenants):  # restored later
            for name, value in keyspace.settings.for_creation().items():
                if (current := existing[keyspace.name].get(name)) != value:
                    note(f"keyspace {keyspace.name} keeps {name} = {current}; the backup has {value}")


async def create_keyspace(rest: Rest, name: str, settings: KeyspaceSettings, factor: int | None) -> None:
    body = settings.for_creation()
    if factor is not None:
        body["replication_factor"] = factor
    try:
        await rest.change("PUT", f"/v1/keyspaces/{quote(name, safe='')}", body)
    except CommandFailed as failed:
        if failed.code == "FORBIDDEN":
            failed.hint = f"ask an administrator to create keyspace {name} and give you an admin grant on it"
        raise

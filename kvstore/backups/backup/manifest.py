"""The manifest: the checksummed list of a backup's pieces.

Invariant: `finished` returns a manifest only if the pieces cover every keyspace without gaps or overlaps.
Invariant: unknown fields are rejected. Increase FORMAT for anything that older readers must not ignore.
"""

import hashlib
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from kvstore import __version__
from kvstore.backup_format.cover import Overlap, gaps
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup.files import MANIFEST
from kvstore.backups.backup.store import Store
from kvstore.base.policy_document import KIND_DEFAULTS, Kind, PolicyDocument
from kvstore.base.shards import keyspace_range

FORMAT = 4  # each earlier format is a subset: docs/internals/backup-format.md
PER_SHARD = "backup.per_shard"
"""The entry of `settings` that lists the keyspaces that are not one moment."""
RESTORING = "backup.restoring"
"""Likewise, the keyspaces that held an unfinished restore."""
TIME_OFFSET = "backup.time_offset_ms"
"""Likewise, the offset of a cluster whose time was corrected. The deadlines of workflows and queues include it."""
_NO_POLICY = PolicyDocument()


class KeyspaceSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Named as in the REST API. A value that was its kind's default at the time of the backup is omitted."""

    history_seconds: int | None = None
    history_bytes: int | None = None
    long_keys: bool = False
    kind: Kind = "standard"
    max_txn_ops: int | None = None
    max_request_bytes: int | None = None
    restored_copy: bool = False  # a mark, which is not among those that a keyspace is created with

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> KeyspaceSettings:
        """From a row of GET /v1/keyspaces."""
        defaults = {**KIND_DEFAULTS[row["kind"]], "kind": "standard", "restored_copy": False}
        return cls(**{name: row[name] for name, default in defaults.items() if row.get(name, default) != default})

    def for_creation(self) -> dict[str, Any]:
        """As fields of PUT /v1/keyspaces/{name}."""
        fields: dict[str, Any] = msgspec.to_builtins(msgspec.structs.replace(self, restored_copy=False))
        return fields


_NO_SETTINGS = KeyspaceSettings()


class Keyspace(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    number: int
    revision: int  # the highest of its shards'
    records: int
    replication_factor: int | None = None  # None: what the cluster's setting says
    stored_settings: KeyspaceSettings | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="settings")

    @property
    def settings(self) -> KeyspaceSettings:
        return _NO_SETTINGS if self.stored_settings is msgspec.UNSET else self.stored_settings


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    format: int = FORMAT
    program: str  # version
    cluster: str
    begun_ms: int  # Unix time of the first piece
    ended_ms: int
    keyspaces: tuple[Keyspace, ...]
    settings: dict[str, Any]  # non-default placement settings
    pieces: tuple[PieceInfo, ...]  # in key order
    stored_policy: PolicyDocument | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="policy")
    checksum: str = ""  # SHA-256 of this manifest's compact JSON, with this field empty

    @property
    def policy(self) -> PolicyDocument:
        return _NO_POLICY if self.stored_policy is msgspec.UNSET else self.stored_policy

    @property
    def per_shard(self) -> list[str]:
        """The keyspaces whose shards were captured at different moments, as all were before version 0.3."""
        if self.program.startswith(("0.1.", "0.2.")):
            return [one.name for one in self.keyspaces]
        return self.without_snapshot

    @property
    def without_snapshot(self) -> list[str]:
        """The keyspaces that were to be one moment, and are not."""
        return self._listed(PER_SHARD)

    @property
    def restoring(self) -> list[str]:
        return self._listed(RESTORING)

    @property
    def time_offset_ms(self) -> int:
        offset_ms = self.settings.get(TIME_OFFSET)
        return offset_ms if isinstance(offset_ms, int) else 0

    def _listed(self, setting: str) -> list[str]:
        listed = self.settings.get(setting)
        return [one.name for one in self.keyspaces if isinstance(listed, list) and one.name in listed]

    @property
    def leases(self) -> int:
        return sum(piece.leases for piece in self.pieces)

    @property
    def expiring(self) -> int:
        return sum(piece.expiring for piece in self.pieces)

    @property
    def records(self) -> int:
        return sum(piece.records for piece in self.pieces)

    @property
    def size(self) -> int:
        return sum(piece.size for piece in self.pieces)

    @property
    def file_bytes(self) -> int:
        return sum(piece.file_bytes for piece in self.pieces)


def finished(
    *,
    cluster: str,
    keyspaces: Mapping[str, int],
    pieces: Iterable[PieceInfo],
    settings: Mapping[str, Any],
    ended_ms: int,
    factors: Mapping[str, int] = MappingProxyType({}),
    policy: PolicyDocument = _NO_POLICY,
    keyspace_settings: Mapping[str, KeyspaceSettings] = MappingProxyType({}),
) -> Manifest:
    """Build the manifest. `factors` holds per-keyspace replication factors. Raises BackupDamaged if incomplete."""
    ordered = tuple(sorted(pieces, key=lambda piece: piece.range))
    manifest = Manifest(
        program=__version__,
        cluster=cluster,
        begun_ms=min((piece.header.taken_ms for piece in ordered), default=ended_ms),
        ended_ms=ended_ms,
        keyspaces=tuple(
            _keyspace(name, number, ordered, factors.get(name), keyspace_settings.get(name, _NO_SETTINGS))
            for name, number in sorted(keyspaces.items())
        ),
        settings=dict(settings),
        pieces=ordered,
        stored_policy=policy,
    )
    complaints = incomplete(manifest)
    if complaints:
        raise BackupDamaged("; ".join(complaints))
    return msgspec.structs.replace(manifest, checksum=checksum_of(manifest))


def _keyspace(
    name: str, number: int, pieces: Iterable[PieceInfo], factor: int | None, settings: KeyspaceSettings
) -> Keyspace:
    own = [piece for piece in pieces if piece.header.keyspace == number]
    return Keyspace(
        name=name,
        number=number,
        revision=max((piece.header.revision for piece in own), default=0),
        records=sum(piece.records for piece in own),
        replication_factor=factor,
        stored_settings=msgspec.UNSET if settings == _NO_SETTINGS else settings,
    )


def incomplete(manifest: Manifest) -> list[str]:
    """Return one message per gap, overlap or inconsistency."""
    complaints = [
        f"{piece.file} belongs to another cluster, {piece.header.cluster}"
        for piece in manifest.pieces
        if piece.header.cluster != manifest.cluster
    ]
    complaints += [f"{one.file} is an increment" for one in manifest.pieces if one.header.since is not None]
    numbers = {keyspace.number for keyspace in manifest.keyspaces}
    complaints += [
        f"{one.file} belongs to an unlisted keyspace" for one in manifest.pieces if one.header.keyspace not in numbers
    ]
    unlisted = {one.keyspace for one in manifest.policy.tenants} - {one.name for one in manifest.keyspaces}
    complaints += [f"there are limits for an unlisted keyspace, {name}" for name in sorted(unlisted)]
    for keyspace in manifest.keyspaces:
        ranges = [piece.range for piece in manifest.pieces if piece.header.keyspace == keyspace.number]
        try:
            missing = gaps(keyspace_range(keyspace.number), ranges)
        except Overlap as error:
            complaints.append(f"keyspace {keyspace.name}: {error}")
            continue
        complaints += [f"keyspace {keyspace.name} lacks the keys from {low!r} to {high!r}" for low, high in missing]
        if keyspace != _keyspace(
            keyspace.name, keyspace.number, manifest.pieces, keyspace.replication_factor, keyspace.settings
        ):
            complaints.append(f"keyspace {keyspace.name}: its totals do not match its pieces")
    return complaints


def encode(manifest: Manifest) -> bytes:
    """The contents of manifest.json."""
    return msgspec.json.format(msgspec.json.encode(manifest), indent=1) + b"\n"


def read(store: Store) -> Manifest:
    """Read and validate the manifest, without checking the pieces. Raises BackupDamaged, KeyMismatch, StoreError."""
    try:
        manifest = msgspec.json.decode(b"".join(store.read(MANIFEST)), type=Manifest)
    except FileNotFoundError:
        raise BackupDamaged(f"{MANIFEST} is missing: there is no backup here, or it was never finished") from None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BackupDamaged(f"{MANIFEST} can't be decoded: {error}") from None
    if not 1 <= manifest.format <= FORMAT:
        raise BackupDamaged(f"{MANIFEST} has format {manifest.format}; this program reads 1 to {FORMAT}")
    if manifest.checksum != checksum_of(manifest):
        raise BackupDamaged(f"{MANIFEST} does not match its checksum")
    return manifest


def checksum_of(manifest: Manifest) -> str:
    return hashlib.sha256(msgspec.json.encode(msgspec.structs.replace(manifest, checksum=""))).hexdigest()

"""The files of an archive, other than pieces. A series is a run of numbered manifests, each linked to the one before.

    cuts/SERIES/NUMBER.json          a Cut; the series CLUSTER holds a ClusterManifest instead
    bases/SERIES/NUMBER.json         a merged base: the same moment as the cut with that number
    pieces/SERIES/NUMBER-ATTEMPT-N   a piece of that cut or merged base
    pruned/SERIES/NUMBER             empty: whatever has a lower number no longer belongs to the archive
    idle/TIME.json                   an IdleRecord
    wanted/SERIES/NUMBER             empty: asks the follower for a base with at least that number
    standbys/CLUSTER-RANDOM          a standby's greeting; see `greetings`
    histories/ID/                    a separate archive with the same layout

Invariant: decoding returns a document whose bytes match its checksum, or raises BackupDamaged.
Invariant: unknown fields are rejected. Names hold no user data, because they are not encrypted.
"""

import hashlib
import re
from typing import Annotated, Any, Literal

import msgspec

from kvstore.backup_format.cover import Overlap, gaps
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup.manifest import KeyspaceSettings
from kvstore.base import documents
from kvstore.base.limits import MIB
from kvstore.base.policy_document import PolicyDocument
from kvstore.base.resume_token import origin_of
from kvstore.base.shards import keyspace_range

FORMAT = 1
LINEAGE_FORMAT = 2  # adds `unseen_from_ms`, and to a ClusterManifest `earlier`, `keyspaces`, `pause` and `successor`
SHARED_FORMAT = 4  # 3 added max_txn_ops and max_request_bytes, and 4 `replaced` and `released`
"""Of new documents that need no later one. A follower that cannot read a ClusterManifest would not fence its site."""
NEWEST_FORMAT = 5  # adds a keyspace's `period`, and `standbys` to an IdleRecord
GREETINGS = "standbys/"
HISTORIES = "histories/"
CLUSTER = "cluster"  # the series of credentials, limits and settings
DOCUMENT_BYTES_MAX = 64 * MIB
GRACE_MS = 60_000
LAG_MARGIN_MS = 2_000  # between the cuts of one round
NUMBER_MAX = 10**12 - 1
MERGED = "m"  # the first letter of an attempt at a merged base; an attempt at a cut is named by its pin
NUMBERED = re.compile(r"[a-z]+/(?P<series>[0-9a-f]{16}|cluster)/(?P<number>[0-9]{12})(?:\.json)?")
PIECE = re.compile(
    r"pieces/(?P<series>[0-9a-f]{16})/(?P<number>[0-9]{12})-(?P<attempt>m?[0-9a-f]{16,32})-[0-9]{1,9}\.kvb"
)
IDLE = re.compile(r"idle/[0-9]{15}-[0-9a-f]+\.json")
GREETING = re.compile(r"standbys/[0-9a-f]{16}-[0-9a-f]{16}")
_HEAD = re.compile(rb'\{"checksum":"([0-9a-f]{64})",')

Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=253_402_214_400_000)]  # as a Unix time, within the year 9999
Number = Annotated[int, msgspec.Meta(ge=1, le=NUMBER_MAX)]
Pause = tuple[Milliseconds, Milliseconds]  # nothing was written between these times: the clock may have jumped


class NewerFormat(BackupDamaged):
    """The file is intact, but a later release wrote it. A follower must not replace it."""


class _Strict(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class KeyspaceInfo(_Strict, frozen=True, kw_only=True):
    """One incarnation of a keyspace, in one active period of its cluster. Its limits are in the ClusterManifest."""

    cluster: str
    number: Annotated[int, msgspec.Meta(ge=1, lt=(1 << 32) - 1)]
    name: str
    replication_factor: int  # in effect; the cluster's settings say whether it is an override
    settings: KeyspaceSettings = KeyspaceSettings()
    restoring: bool = False  # a restore into it had not finished; only from cluster version 0.5.0
    period: Milliseconds = 0  # see `base.site.Site`

    @classmethod
    def of(cls, cluster: str, row: documents.Keyspace, period: int = 0) -> KeyspaceInfo:
        return cls(
            cluster=cluster,
            number=row["number"],
            name=row["name"],
            replication_factor=row["replication_factor"],
            settings=KeyspaceSettings.of(row),
            restoring=bool(row.get("restoring")),
            period=period,
        )

    @property
    def origin(self) -> bytes:
        """Of its snapshot tokens."""
        return origin_of(self.cluster, self.number)

    @property
    def active_period(self) -> tuple[str, int]:
        return self.cluster, self.period

    @property
    def series(self) -> str:
        """Each period has its own. Otherwise a cut from before a switch would be the newest after the switch back."""
        return (origin_of(f"{self.cluster}@{self.period}", self.number) if self.period else self.origin).hex()


class Document(_Strict, frozen=True, kw_only=True):
    checksum: str = ""  # SHA-256 of the file without this field; see `sealed`
    format: int
    archive: str  # a random id, the same in all files of an archive
    time_ms: Milliseconds  # Unix time, only as a label: it rises within a series even if the clock steps back


class Cut(Document, frozen=True, kw_only=True):
    """A base holds every key, an increment what changed since the previous cut, and an end closes the series."""

    kind: Literal["base", "increment", "end"]
    number: Number
    previous: str  # the checksum of the manifest before it; in a merged base, of the cut that it stands for
    base: Number  # the number of the last base that was read from the cluster; its own in a merged base
    keyspace: KeyspaceInfo
    snapshot: str = ""  # the token; `time_ms` was read after it was taken
    elapsed_ms: Milliseconds = 0  # at least this long after the previous cut
    read_ms: Milliseconds = 0  # its pieces, and so their TTLs, were read at most this long after it
    pieces: tuple[PieceInfo, ...] = ()  # in key order; `file` is the whole name in the store
    reason: str = ""  # why the series ended, or needed another base
    gap_from_ms: Milliseconds | None = None  # nothing is known of the keyspace between then and `time_ms`
    unseen_from_ms: Milliseconds | None = None  # set after an outage: when a follower last checked the keyspace

    @property
    def order(self) -> tuple[int, int]:
        """Among the cuts of one keyspace name in a history. A replaced site may store some after its successor's."""
        return self.keyspace.period, self.time_ms

    @property
    def records(self) -> int:
        return sum(piece.records for piece in self.pieces)

    @property
    def size(self) -> int:
        return sum(piece.size for piece in self.pieces)

    @property
    def file_bytes(self) -> int:
        return sum(piece.file_bytes for piece in self.pieces)


class ClusterManifest(Document, frozen=True, kw_only=True):
    """Written when a follower starts, and when a field changes. The newest names the follower that owns the archive."""

    number: Number
    previous: str
    follower: str  # the id of one run: see `claim.Claim`
    interval_ms: Milliseconds
    retain_ms: Milliseconds
    only: tuple[str, ...] = ()  # if set, just these keyspaces are archived, without settings and policy
    cluster: str
    settings: dict[str, Any] = {}  # non-default placement settings
    policy: PolicyDocument = PolicyDocument()
    earlier: tuple[str, ...] = ()  # the related clusters that were archived here before
    keyspaces: dict[str, str] = {}  # the names of those that are followed, by series; some may have no cut yet
    pause: Pause = (0, 0)  # does not count towards the retention
    successor: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-z-]{0,64}$(?!\n)")] = ""  # the next history, if closed
    unseen_from_ms: Milliseconds | None = None  # as in a Cut, for `settings`, `policy` and `keyspaces`
    replaced: dict[str, Milliseconds] = {}  # the clusters that must refuse clients, with the time of that promotion
    released: dict[str, tuple[Number, str]] = {}  # by series: the last cut and its checksum, if the owner was demoted

    @property
    def clusters(self) -> tuple[str, ...]:
        return *self.earlier, self.cluster

    @property
    def grace_ms(self) -> int:
        """How long after a cut the next one may still be on its way."""
        return 2 * self.interval_ms + GRACE_MS

    @property
    def usual_lag_ms(self) -> int:
        """How long a working follower may go without seeing a keyspace."""
        return 2 * self.interval_ms + LAG_MARGIN_MS


class IdleRecord(Document, frozen=True, kw_only=True):
    """Extends the restorable ranges of idle keyspaces. Each record replaces the one before.

    It also names the newest manifest of every other open series, CLUSTER included, so that its loss is noticed.
    """

    unchanged: dict[str, tuple[Number, Milliseconds]]  # by series: a cut, and a time at which it was still current
    standbys: tuple[str, ...] | None = None  # the greetings that the cluster answers; None if it could not look


class _Version(msgspec.Struct):
    format: int


def is_own(name: str) -> bool:
    """Whether a history can have this file. File servers and sync tools add others, which must disturb nothing."""
    if found := NUMBERED.fullmatch(name):
        series, number = found["series"], int(found["number"])
        kinds = (cut_name, floor_name) if series == CLUSTER else (cut_name, floor_name, base_name, request_name)
        return any(name == kind(series, number) for kind in kinds)
    return bool(PIECE.fullmatch(name) or IDLE.fullmatch(name) or GREETING.fullmatch(name))


def cut_name(series: str, number: int) -> str:
    return f"cuts/{series}/{number:012}.json"


def base_name(series: str, number: int) -> str:
    return f"bases/{series}/{number:012}.json"


def floor_name(series: str, number: int) -> str:
    return f"pruned/{series}/{number:012}"


def request_name(series: str, number: int) -> str:
    return f"wanted/{series}/{number:012}"


def piece_range(series: str, numbers: range) -> tuple[str, str, str]:
    """The arguments of `Store.list` for the pieces of these cuts and their merged bases."""
    folder = f"pieces/{series}/"
    return folder, f"{folder}{numbers.start:012}", f"{folder}{numbers.stop:012}"


def piece_name(series: str, number: int, attempt: str, index: int) -> str:
    """An attempt numbers its uploads from 0, including those that fail."""
    return f"pieces/{series}/{number:012}-{attempt}-{index}.kvb"


def idle_name(record: IdleRecord) -> str:
    return f"idle/{record.time_ms:015}-{record.checksum[:16]}.json"


def sealed[D: Document](document: D) -> D:
    """The document with its checksum."""
    body = msgspec.json.encode(msgspec.structs.replace(document, checksum=""))
    return msgspec.structs.replace(document, checksum=hashlib.sha256(body + b"\n").hexdigest())


def encode(document: Document) -> bytes:
    assert document.checksum, "seal it first"
    return msgspec.json.encode(document) + b"\n"


def decode[D: Document](data: bytes, kind: type[D], name: str) -> D:
    """Raises BackupDamaged."""
    head = _HEAD.match(data)
    if head is None:
        raise BackupDamaged(f"{name} is not a manifest of an archive")
    if hashlib.sha256(b"{" + data[head.end() :]).hexdigest() != head[1].decode():
        raise BackupDamaged(f"{name} does not match its checksum")
    try:
        if not FORMAT <= (found := msgspec.json.decode(data, type=_Version).format) <= NEWEST_FORMAT:
            raise NewerFormat(f"{name} has format {found}; this program reads {FORMAT} to {NEWEST_FORMAT}")
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BackupDamaged(f"{name} can't be decoded: {error}") from None


def problem_of(cut: Cut) -> str:
    """What is inconsistent within the manifest, or ""."""
    if cut.base > cut.number or (cut.base == cut.number) != (cut.kind == "base"):
        return f"it names the wrong base, {cut.base}"
    if cut.gap_from_ms is not None and (cut.kind == "increment" or cut.gap_from_ms > cut.time_ms):
        return "it has an impossible gap"
    for piece in cut.pieces:
        name = PIECE.fullmatch(piece.file)
        if name is None or (name["series"], int(name["number"])) != (cut.keyspace.series, cut.number):
            return f"it names a foreign piece, {piece.file!r}"
        if (piece.header.cluster, piece.header.keyspace) != (cut.keyspace.cluster, cut.keyspace.number):
            return f"{piece.file} belongs to another cluster or keyspace"
    ranges = [piece.range for piece in cut.pieces]
    try:
        missing = gaps(keyspace_range(cut.keyspace.number), ranges)
    except Overlap as error:
        return str(error)
    if ranges != sorted(ranges):
        return "its pieces are out of order"
    if missing and cut.kind == "base":
        return f"it lacks the keys from {missing[0][0]!r} to {missing[0][1]!r}"
    return ""

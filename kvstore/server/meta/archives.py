"""What archive followers have reported: how recent each keyspace's newest restorable cut is. Pure.

Keys in the system keyspace: `archives/LOCATION`, which only serve monitoring, and `ancestors`: the clusters that this
one was restored from, whose archives it may continue. `origins` says when each restore or recovery began.
`restoring` has the keyspaces of unfinished restores that began before CLOSED_RESTORES, or with a kvctl of before it.
They stay open, because they may be in use. Other restores set `Tenant.restoring`.

Invariant: a record holds times, not ages, so an age keeps growing while its follower is silent.
Invariant: a follower reports ages, so its clock is never compared with a node's.
Invariant: a report never removes a keyspace that exists: one that is no longer followed grows old.
Invariant: a location's first archive is expected until it is forgotten. Young cuts in another do not hide its loss.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.base import documents
from kvstore.base.limits import ARCHIVE_LOCATION_CHARS_MAX, ARCHIVE_REPORT_SECONDS_MAX
from kvstore.base.policy_document import UnixMs
from kvstore.base.site import Printable
from kvstore.server.meta.keyspaces import KEYSPACES_MAX
from kvstore.server.meta.members import all_items
from kvstore.server.state.shard import ShardState

PREFIX = b"archives/"
ANCESTORS_KEY = b"ancestors"
ORIGINS_KEY = b"origins"
RESTORING_KEY = b"restoring"
ANCESTORS_MAX = 64  # the newest are kept
ARCHIVES_MAX = 16  # every scrape visits each archive's keyspaces
AGE_LIMIT_SECONDS_MIN = 300  # outlasts a restart of the follower or of a node
AGE_LIMIT_INTERVALS = 3
RESOLUTION_MS = 1_000  # less progress than this is not worth a log entry

Location = Annotated[str, Meta(pattern=r"^[ -~]+$(?!\n)", max_length=ARCHIVE_LOCATION_CHARS_MAX)]
ClusterId = Annotated[str, Meta(min_length=1, max_length=64)]


class CutAge(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Seconds since the keyspace with this number last equalled its newest restorable cut, or null if unknown."""

    number: Annotated[int, Meta(ge=0, le=2**32)]
    age_seconds: Annotated[float, Meta(ge=0, le=ARCHIVE_REPORT_SECONDS_MAX)] | None


class ArchiveReport(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Keyspaces that do not exist are ignored.

    `archive` is the id in the archive's manifests, and `prune_error` says why old cuts are not being deleted.
    `shared_with` names a history at the location that another cluster is writing.
    """

    location: Location
    interval_seconds: Annotated[float, Meta(gt=0, le=ARCHIVE_REPORT_SECONDS_MAX)]
    keyspaces: Annotated[list[CutAge], Meta(max_length=KEYSPACES_MAX + 1)]
    prune_error: Printable = ""
    archive: Printable = ""
    shared_with: Printable = ""


class Origin(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The latest restore of a cluster's data or promotion in its place, or the recovery that gave this cluster its id.

    `began_ms` is its Unix time. `applied` has what it has written besides keys, from the manifest `source`.
    """

    cluster: ClusterId
    began_ms: UnixMs
    source: Annotated[str, Meta(max_length=64)] = ""
    applied: Annotated[list[documents.RestoredPart], Meta(max_length=3)] = []
    promoted: bool = False


class RestoredFrom(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The ids of the clusters whose data was restored. An `archive` is monitored until any follower reports.

    Each of `origins` replaces the one of its cluster. A restore that begins sends only those.
    """

    clusters: Annotated[list[ClusterId], Meta(max_length=ANCESTORS_MAX)]
    archive: Location | None = None
    origins: Annotated[list[Origin], Meta(max_length=ANCESTORS_MAX)] = []


class NewestCut(msgspec.Struct, array_like=True, frozen=True, gc=False):
    has_cut: bool
    at_ms: int  # Unix time at which the cut was last current; without a cut, that of the first report


class ArchiveRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    interval_seconds: float
    keyspaces: dict[int, NewestCut]  # by number
    prune_error: str = ""
    restored: bool = False  # no follower has reported: the cluster was restored from this archive
    archive: str = ""  # the first id that was reported
    replaced_ms: int | None = None  # since when the reports name another
    shared_with: str = ""


_decode = msgspec.msgpack.Decoder(ArchiveRecord).decode


def archive_key(location: str) -> bytes:
    return PREFIX + location.encode()


def read_archives(meta: ShardState) -> dict[str, ArchiveRecord]:
    """Return the records by location."""
    items = all_items(meta, PREFIX, PREFIX[:-1] + b"0")
    return {item.key.removeprefix(PREFIX).decode(): _decode(item.value) for item in items}


def _read_list[T](meta: ShardState, key: bytes, kind: type[list[T]]) -> list[T]:
    found = meta.get(key)
    return [] if found is None else msgspec.msgpack.decode(found.value, type=kind)


def read_ancestors(meta: ShardState) -> list[str]:
    """Oldest first."""
    return _read_list(meta, ANCESTORS_KEY, list[str])


def read_origins(meta: ShardState) -> list[Origin]:
    """Oldest first."""
    return _read_list(meta, ORIGINS_KEY, list[Origin])


def with_origins(old: Iterable[Origin], new: Iterable[Origin]) -> list[Origin]:
    by_cluster = {one.cluster: one for one in (*old, *new)}
    return sorted(by_cluster.values(), key=lambda one: one.began_ms)[-ANCESTORS_MAX:]


def read_open_restores(meta: ShardState) -> set[int]:
    """The keyspaces' numbers. Some may have been deleted."""
    return set(_read_list(meta, RESTORING_KEY, list[int]))


def updated(
    old: ArchiveRecord | None, report: ArchiveReport, existing: Container[int], now_ms: int
) -> ArchiveRecord | None:
    """Return the record to store, or None if the report adds nothing to `old`."""
    known = {} if old is None else old.keyspaces
    # A time in the future, from a leader whose clock was ahead, must not hide a stalled follower.
    keyspaces = {
        number: NewestCut(one.has_cut, min(one.at_ms, now_ms)) for number, one in known.items() if number in existing
    }
    for cut in report.keyspaces:
        if cut.number not in existing:
            continue
        before = keyspaces.get(cut.number)
        if cut.age_seconds is None:
            keyspaces.setdefault(cut.number, NewestCut(False, now_ms))
            continue
        at_ms = now_ms - round(cut.age_seconds * 1_000)
        # The time goes back when the follower finds that its newest cuts are lost.
        if before is None or not before.has_cut or abs(at_ms - before.at_ms) >= RESOLUTION_MS:
            keyspaces[cut.number] = NewestCut(True, at_ms)
    expected, replaced_ms = ("", None) if old is None else (old.archive, old.replaced_ms)
    if report.archive:
        expected = expected or report.archive
        replaced_ms = None if report.archive == expected else replaced_ms or now_ms
    record = ArchiveRecord(
        report.interval_seconds,
        keyspaces,
        report.prune_error,
        archive=expected,
        replaced_ms=replaced_ms,
        shared_with=report.shared_with,
    )
    return None if record == old else record


def awaiting_follower(existing: Iterable[int], now_ms: int) -> ArchiveRecord:
    """The record of an archive that the cluster was just restored from."""
    keyspaces = dict.fromkeys(existing, NewestCut(False, now_ms))
    return ArchiveRecord(AGE_LIMIT_SECONDS_MIN / AGE_LIMIT_INTERVALS, keyspaces, restored=True)


def age_limit_seconds(interval_seconds: float) -> float:
    return max(AGE_LIMIT_SECONDS_MIN, AGE_LIMIT_INTERVALS * interval_seconds)


def describe(location: str, record: ArchiveRecord, names: Mapping[int, str], now_ms: int) -> documents.Archive:
    """A row of GET /v1/archives. `names` are the keyspaces that exist, and the oldest cut comes first."""
    return {
        "location": location,
        "interval_seconds": record.interval_seconds,
        "age_limit_seconds": age_limit_seconds(record.interval_seconds),
        "prune_error": record.prune_error or None,
        "restored": record.restored,
        "replaced_seconds": None if record.replaced_ms is None else max(0, now_ms - record.replaced_ms) / 1_000,
        "shared_with": record.shared_with or None,
        "archive": record.archive or None,
        "keyspaces": [
            {"name": names[number], "has_cut": one.has_cut, "age_seconds": max(0, now_ms - one.at_ms) / 1_000}
            for number, one in sorted(record.keyspaces.items(), key=lambda item: (item[1].at_ms, item[0]))
            if number in names
        ],
    }

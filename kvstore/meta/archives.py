"""What archive followers have reported: how recent each keyspace's newest cut is. Pure.

Keys in the system keyspace: `archives/LOCATION`. The records only serve monitoring; a restore reads the archive.

Invariant: a record holds times, not ages, so an age keeps growing while its follower is silent.
Invariant: a follower reports ages, so its clock is never compared with a node's.
Invariant: a report never removes a keyspace that exists: one that is no longer followed grows old.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvstore.meta.keyspaces import KEYSPACES_MAX
from kvstore.meta.members import all_items
from kvstore.state.shard import ShardState

PREFIX = b"archives/"
ARCHIVES_MAX = 16  # every scrape visits each archive's keyspaces
LOCATION_CHARS_MAX = 256
SECONDS_MAX = 10**9
AGE_LIMIT_SECONDS_MIN = 300  # outlasts a restart of the follower or of a node
AGE_LIMIT_INTERVALS = 3
RESOLUTION_MS = 1_000  # less progress than this is not worth a log entry


class CutAge(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Seconds since the keyspace with this number last equalled its newest cut. Null if that is not known."""

    number: Annotated[int, Meta(ge=0, le=2**32)]
    age_seconds: Annotated[float, Meta(ge=0, le=SECONDS_MAX)] | None


class ArchiveReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Keyspaces that do not exist are ignored."""

    location: Annotated[str, Meta(pattern=r"^[ -~]+$(?!\n)", max_length=LOCATION_CHARS_MAX)]
    interval_seconds: Annotated[float, Meta(gt=0, le=SECONDS_MAX)]
    keyspaces: Annotated[list[CutAge], Meta(max_length=KEYSPACES_MAX + 1)]


class Progress(msgspec.Struct, array_like=True, frozen=True, gc=False):
    has_cut: bool
    at_ms: int  # Unix time at which the cut was last current; without a cut, that of the first report


class ArchiveRecord(msgspec.Struct, frozen=True):
    interval_seconds: float
    keyspaces: dict[int, Progress]  # by number


_decode = msgspec.msgpack.Decoder(ArchiveRecord).decode


def archive_key(location: str) -> bytes:
    return PREFIX + location.encode()


def read_archives(meta: ShardState) -> dict[str, ArchiveRecord]:
    """Return the records by location."""
    items = all_items(meta, PREFIX, PREFIX[:-1] + b"0")
    return {item.key.removeprefix(PREFIX).decode(): _decode(item.value) for item in items}


def updated(
    old: ArchiveRecord | None, report: ArchiveReport, existing: Container[int], now_ms: int
) -> ArchiveRecord | None:
    """Return the record to store, or None if the report adds nothing to `old`."""
    known = {} if old is None else old.keyspaces
    # A time in the future, from a leader whose clock was ahead, must not hide a stalled follower.
    keyspaces = {
        number: Progress(one.has_cut, min(one.at_ms, now_ms)) for number, one in known.items() if number in existing
    }
    for cut in report.keyspaces:
        if cut.number not in existing:
            continue
        before = keyspaces.get(cut.number)
        if cut.age_seconds is None:
            keyspaces.setdefault(cut.number, Progress(False, now_ms))
            continue
        at_ms = now_ms - round(cut.age_seconds * 1_000)
        if before is None or not before.has_cut or at_ms >= before.at_ms + RESOLUTION_MS:
            keyspaces[cut.number] = Progress(True, at_ms)
    if old is not None and (old.interval_seconds, old.keyspaces) == (report.interval_seconds, keyspaces):
        return None
    return ArchiveRecord(report.interval_seconds, keyspaces)


def describe(location: str, record: ArchiveRecord, names: Mapping[int, str], now_ms: int) -> dict[str, Any]:
    """A row of GET /v1/archives. `names` are the keyspaces that exist, and the oldest cut comes first."""
    return {
        "location": location,
        "interval_seconds": record.interval_seconds,
        "age_limit_seconds": max(AGE_LIMIT_SECONDS_MIN, AGE_LIMIT_INTERVALS * record.interval_seconds),
        "keyspaces": [
            {"name": names[number], "has_cut": one.has_cut, "age_seconds": max(0, now_ms - one.at_ms) / 1_000}
            for number, one in sorted(record.keyspaces.items(), key=lambda item: (item[1].at_ms, item[0]))
            if number in names
        ],
    }

"""What a recovery broke, and the report that keeps this in each survivor's data directory."""

import contextlib
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.base import documents
from kvstore.operations.two_phase import KeyRange
from kvstore.system.bounded_reads import read_bounded
from kvstore.system.presence import is_absent
from kvstore.system.private_files import create_private

NAMED_MAX = 8  # in a message; the fields have the rest
_REPORTS = "recovery-*.json"

Kind = Literal["transaction", "lease", "range", "keyspace", "credential"]


class Finding(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    kind: Kind
    repaired: bool  # False: an operator has to check it
    message: str
    keyspace: str = ""
    shards: tuple[int, ...] = ()
    ranges: tuple[KeyRange, ...] = ()  # where writes are or may be missing
    keys: tuple[bytes, ...] = ()
    leases: tuple[int, ...] = ()
    revision: int = 0  # of a range: the last that survives
    time_ms: int = 0


class Report(msgspec.Struct, frozen=True):
    cluster: str  # the new id
    findings: tuple[Finding, ...]


def quoted(key: bytes) -> str:
    """Without control characters."""
    try:
        return repr(key.decode())
    except UnicodeDecodeError:
        return repr(key)


def listing(items: Sequence[object]) -> str:
    more = f" and {len(items) - NAMED_MAX:,} more" if len(items) > NAMED_MAX else ""
    return ", ".join(quoted(one) if isinstance(one, bytes) else str(one) for one in items[:NAMED_MAX]) + more


def range_text(bounds: KeyRange) -> str:
    start, end = bounds
    return f"keys from {quoted(start) if start else 'the start'} to {quoted(end) if end else 'the end'}"


def time_text(stamp: int) -> str:
    return datetime.fromtimestamp(stamp // 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def save_report(directory: Path, report: Report) -> None:
    """Each recovery has its own file. Raises OSError."""
    from kvstore.storage.syscalls import sync_file, sync_path  # needs POSIX

    path = directory / _REPORTS.replace("*", report.cluster)
    with create_private(temporary := path.with_suffix(".new")) as file:
        file.write(msgspec.json.format(msgspec.json.encode(report), indent=1))
        file.flush()
        sync_file(file.fileno())
    temporary.replace(path)
    sync_path(directory)


def report_paths(directory: Path) -> list[Path]:
    """Raises OSError."""
    return [] if is_absent(directory) else sorted(path for path in directory.iterdir() if path.match(_REPORTS))


def read_report(path: Path) -> Report:
    """Raises OSError or msgspec.MsgspecError."""
    return msgspec.json.decode(read_bounded(path), type=Report)


class OpenReports:
    """Summaries of the reports that a directory had at startup, until their files are removed. They name no keys."""

    def __init__(self, directory: Path) -> None:
        self._summaries: dict[Path, documents.RecoverySummary] = {}
        for path in report_paths(directory):
            findings: Iterable[Finding] = ()
            with contextlib.suppress(OSError, msgspec.MsgspecError):  # an unreadable report is still pointed out
                findings = read_report(path).findings
                if all(one.repaired for one in findings):
                    continue
            unrepaired = [one for one in findings if not one.repaired]
            self._summaries[path] = {
                "file": path.name,
                "unrepaired": len(unrepaired),
                "kinds": sorted({one.kind for one in unrepaired}),
                "shards": sorted({shard for one in unrepaired for shard in one.shards}),
            }

    def summaries(self) -> list[documents.RecoverySummary]:
        with contextlib.suppress(OSError):  # a report stays open until it is seen to be gone
            return [summary for path, summary in self._summaries.items() if not is_absent(path)]
        return list(self._summaries.values())

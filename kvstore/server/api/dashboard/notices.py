"""The dashboard's status line: the verdict's reasons, and then the warnings that do not change the verdict."""

from collections.abc import Iterator
from statistics import median_low

from kvstore.base import documents
from kvstore.base.documents.feed import Notice
from kvstore.base.health import Ailment
from kvstore.base.limits import GIB
from kvstore.base.verdict import reasons_of
from kvstore.server.api.dashboard.keyspace_load import is_shedding
from kvstore.server.api.dashboard.standing import BAD, SEVERE, WARNING
from kvstore.server.api.dashboard.warn_levels import WARN, is_short_of_space


def notices(beat: documents.Beat) -> Iterator[Notice]:
    for reason in beat["verdict"]["reasons"] if "verdict" in beat else ():
        level = BAD if reason["kind"] in SEVERE else WARNING
        subject = "shards" if reason["shards"] else "node" if reason["nodes"] else ""
        yield Notice(level=level, text=reason["text"], subject=subject, node=next(iter(reason["nodes"]), ""))
    rows = beat["nodes"]
    # Offsets are relative to this node, whose own clock may be the wrong one.
    median_ms = median_low([row["clock_ms"] for row in rows if row["clock_ms"] is not None] or [0])
    for row in rows:
        for text in _of_node(row, median_ms):
            yield Notice(level=WARNING, text=f"{row['name']}: {text}", subject="node", node=row["name"])
    if any(map(is_shedding, keyspaces := beat["keyspaces"])):
        text = f"overloaded: the heaviest keyspace is {keyspaces[0]['name']}"
        yield Notice(level=WARNING, text=text, subject="keyspaces", node="")
    if len(versions := {row["version"] for row in rows if row["answers"] and row["version"]}) > 1:
        yield Notice(level=WARNING, text=f"mixed versions: {', '.join(sorted(versions))}", subject="", node="")
    if not beat["driver"]:
        yield Notice(level=WARNING, text="no placement driver", subject="", node="")


def _of_node(row: documents.NodeRow, median_ms: int) -> Iterator[str]:
    if is_short_of_space(row) and not row["disk_full"]:
        yield f"{(row['capacity_bytes'] - row['used_bytes']) / GIB:,.1f} GiB of disk space left"
    if disk := row["disk"]:
        if disk["findings"] and all(one["repaired_ms"] for one in disk["findings"]):
            yield "disk damage repaired"
        if 0 < disk["scrub"]["age_limit_seconds"] < disk["scrub"]["age_seconds"]:
            yield "scrub overdue"
    off_ms = 0 if row["clock_ms"] is None else row["clock_ms"] - median_ms
    if abs(off_ms) > WARN.clock_ms and Ailment.CLOCK not in reasons_of(row):
        yield f"clock {'ahead' if off_ms > 0 else 'behind'} by {abs(off_ms) / 1_000:,.1f} s"
    if (stall_ms := row["stall_p99_ms"] or 0) > WARN.stall_ms:
        yield f"event loop lag p99 {stall_ms:,.0f} ms"
    if (fsync_ms := row["fsync_p99_ms"] or 0) > WARN.fsync_ms:
        yield f"fsync p99 {fsync_ms:,.0f} ms"

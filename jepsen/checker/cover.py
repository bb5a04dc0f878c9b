"""Checks that every key belongs to exactly one shard.

Invariant: of the rows from `Cluster.shards`, only those reported by the shard's own leader are checked.
"""

from base64 import b64decode
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

Row = Mapping[str, Any]


def bound(row: Row, which: str) -> bytes:
    """Return the `start` or `end` of a shard's range. An empty end means the end of the keyspace."""
    text = row.get(f"{which}_base64")
    return str(row.get(which, "")).encode() if text is None else b64decode(text)


def complaints(rows: Sequence[Row]) -> Iterator[str]:
    for keyspace in sorted({str(row["keyspace"]) for row in rows}):
        shards = sorted((row for row in rows if row["keyspace"] == keyspace), key=lambda row: bound(row, "start"))
        if bound(shards[0], "start") != b"":
            yield f"keyspace {keyspace}: no shard covers the keys before {bound(shards[0], 'start')!r}"
        for row, following in zip(shards, [*shards[1:], None], strict=True):
            end = bound(row, "end")
            begin = b"" if following is None else bound(following, "start")
            if end != begin:
                where = f"shard {row['id']} ends at {end!r}, the next one begins at {begin!r}"
                yield f"keyspace {keyspace}: {'overlap' if _beyond(end, begin) else 'gap'}: {where}"


def _beyond(end: bytes, begin: bytes) -> bool:
    """Whether a range with this end overlaps the next one. An empty end is the end of the keyspace."""
    return begin != b"" and (end == b"" or end > begin)

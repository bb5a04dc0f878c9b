"""The checker reports gaps and overlaps between shards, and nothing else."""

from typing import Any

import pytest

from jepsen.checker.cover import complaints


def shard(number: int, start: str, end: str, keyspace: str = "default") -> dict[str, Any]:
    return {"id": number, "keyspace": keyspace, "start": start, "end": end}


BINARY = {"id": 6, "keyspace": "default", "start": "", "end_base64": "/w=="}


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([shard(1, "", "")], ""),
        ([shard(2, "", "m"), shard(3, "m", ""), shard(1, "", "", "_system")], ""),
        ([shard(3, "m", ""), shard(2, "", "m"), shard(4, "", "x", "other"), shard(5, "x", "", "other")], ""),
        ([{"id": 7, "keyspace": "default", "start_base64": "/w==", "end": ""}, BINARY], ""),
        ([shard(7, "/w==", ""), BINARY], "overlap: shard 6"),
        ([shard(2, "a", "")], "no shard covers the keys before b'a'"),
        ([shard(2, "", "m"), shard(3, "n", "")], "gap: shard 2 ends at b'm', the next one begins at b'n'"),
        ([shard(2, "", "n"), shard(3, "m", "")], "overlap: shard 2"),
        ([shard(2, "", ""), shard(3, "m", "")], "overlap: shard 2"),
        ([shard(2, "", "m"), shard(3, "m", "z")], "gap: shard 3 ends at b'z'"),
        ([shard(2, "", "m"), shard(3, "c", "m"), shard(4, "m", "")], "overlap: shard 2"),
    ],
)  # fmt: skip
def test_faults_in_the_cover_are_reported(rows: list[dict[str, Any]], expected: str) -> None:
    found = list(complaints(rows))
    assert len(found) == (1 if expected else 0), found
    assert all(expected in one for one in found)

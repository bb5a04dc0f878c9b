"""Inspects a node's files, and corrupts those of a stopped node.

LMDB is copy-on-write, so a value may occur several times in its file, mostly in free pages. Data that has not reached
LMDB yet is in the journal next to it. All copies are corrupted.
"""

from pathlib import Path

import lmdb


def holds(environment: Path, value: bytes) -> bool:
    """Whether a committed record in this LMDB environment contains `value`. A node may have it open.

    Searching the raw file instead could find a record before it is committed.
    """
    with lmdb.open(str(environment), readonly=True) as env, env.begin() as txn:
        return any(value in record for _, record in txn.cursor())


def is_logged(log: Path, value: bytes) -> bool:
    """Whether a node, which may be running, has written `value` to its log."""
    return any(value in path.read_bytes() for path in log.glob("journal-*")) or holds(log, value)


def flip(folder: Path, value: bytes) -> int:
    """Flip one bit in every occurrence of `value` in the directory's files. Return the count (at least one)."""
    count = sum(_flip_in(path, value) for path in sorted(folder.iterdir()) if path.name != "lock.mdb")
    assert count, f"{value!r} is nowhere in {folder}"
    return count


def _flip_in(path: Path, value: bytes) -> int:
    content = path.read_bytes()
    places = []
    at = content.find(value)
    while at >= 0:
        places.append(at)
        at = content.find(value, at + 1)
    with path.open("r+b") as file:
        for place in places:
            file.seek(place + len(value) // 2)
            (byte,) = file.read(1)
            file.seek(-1, 1)
            file.write(bytes((byte ^ 0x10,)))
    return len(places)


def truncate(path: Path, fraction: float) -> None:
    """Truncate the file to `fraction` of its length, at a page boundary."""
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.truncate(max(4_096, int(size * fraction) // 4_096 * 4_096))

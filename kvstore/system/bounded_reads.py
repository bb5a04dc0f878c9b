"""Reads a file that a node wrote whole, and whose length may have been damaged since."""

from pathlib import Path

BYTES_MAX = 256 << 20  # above anything that a node writes this way
GARBAGE = b"\xff"  # replaces content that cannot be read, and fails every checksum


def read_bounded(path: Path) -> bytes:
    """Returns GARBAGE if the file is too long to be intact. Raises OSError."""
    return GARBAGE if path.stat().st_size > BYTES_MAX else path.read_bytes()

"""An external merge sort of a bucket's entries.

Invariant: memory holds one run while entries are added, and one block of each run while they are read.
Invariant: the temporary file has no name, so it ends with the process. It is created only for more than one run, and
           given up as soon as its disk is short of space.
"""

from __future__ import annotations

import errno
import os
import tempfile
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import itemgetter
from pathlib import Path
from typing import IO, Any
from zlib import crc32

import msgspec

from kvstore.base.limits import KIB, MIB
from kvstore.etcd_snapshot.writer import Bucket, Pair
from kvstore.storage.disk_watch import disk_space

RUN_BYTES = 32 * MIB
BLOCK_BYTES = 128 * KIB
PAIR_BYTES = 160  # charged for the objects of an entry

_Row = tuple[bytes, Any]  # a key, and its value or size
_Place = tuple[int, int, int]  # of a block: offset, size and checksum
_key = itemgetter(0)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[_Row]).decode


class Spool:
    """Blocks in a temporary file. The methods raise OSError, with ENOSPC rather than leave less than `keep_free`."""

    def __init__(self, folder: Path, keep_free: int) -> None:
        self._folder = folder
        self._keep_free = keep_free
        self._file: IO[bytes] | None = None
        self._size = 0

    def write(self, rows: Sequence[_Row]) -> _Place:
        data = _encode(rows)
        self._require(len(data))
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115
        self._file.write(data)
        self._file.flush()
        self._size += len(data)
        return self._size - len(data), len(data), crc32(data)

    def read(self, place: _Place) -> list[_Row]:
        assert self._file is not None
        self._require(0)
        offset, size, checksum = place
        data = os.pread(self._file.fileno(), size, offset)
        if crc32(data) != checksum:  # the snapshot's own hash would vouch for the damage
            raise OSError(errno.EIO, "a temporary file does not match its checksum")
        return _decode(data)

    def _require(self, size: int) -> None:
        if disk_space(self._folder)[0] - size < self._keep_free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class Sorter:
    """Keys must be distinct. The methods raise OSError."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._pairs: list[Pair] = []
        self._bytes = 0
        self._runs: list[list[_Place]] = []
        self._size_runs: list[list[_Place]] = []  # the same keys, with sizes in place of values

    def add(self, key: bytes, value: bytes) -> None:
        self._pairs.append((key, value))
        self._bytes += len(value) + PAIR_BYTES
        if self._bytes >= RUN_BYTES:
            self._spill()

    def _spill(self) -> None:
        pairs, self._pairs, self._bytes = self._pairs, [], 0
        pairs.sort(key=_key)
        run, start, used = [], 0, 0
        for end, (_, value) in enumerate(pairs, 1):
            used += len(value) + PAIR_BYTES
            if used >= BLOCK_BYTES or end == len(pairs):
                run.append(self._spool.write(pairs[start:end]))
                start, used = end, 0
        self._runs.append(run)
        sizes, step = _sizes(pairs), BLOCK_BYTES // PAIR_BYTES + 1
        self._size_runs.append([self._spool.write(sizes[at : at + step]) for at in range(0, len(sizes), step)])

    def finish(self) -> Bucket:
        self._pairs.sort(key=_key)
        sizes = self._merged(self._size_runs, _sizes(self._pairs))
        return Bucket(map(itemgetter(1), sizes), self._merged(self._runs, self._pairs))

    def _merged(self, runs: list[list[_Place]], last: Sequence[_Row]) -> Iterator[_Row]:
        stored = [map(self._spool.read, run) for run in runs]
        return chain.from_iterable(_merge([*stored, [list(last)]]))


def _sizes(pairs: list[Pair]) -> list[_Row]:
    return [(key, len(key) + len(value)) for key, value in pairs]


def _merge(runs: Iterable[Iterable[list[_Row]]]) -> Iterator[list[_Row]]:
    """Each step takes all rows up to the lowest end of a block. Sorting those is much faster than a heap of rows."""
    heads: list[tuple[list[_Row], Iterator[list[_Row]]]] = [([], iter(run)) for run in runs]
    while heads := [(block, rest) for rows, rest in heads if (block := rows or next(rest, []))]:
        bound = min(block[-1][0] for block, _ in heads)
        step: list[_Row] = []
        for block, _ in heads:
            if block[0][0] <= bound:
                end = bisect_right(block, bound, key=_key)
                step += block[:end]
                del block[:end]
        step.sort(key=_key)
        yield step

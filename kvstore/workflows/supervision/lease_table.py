"""The memory that a worker shares with its keeper: two times, and a row for each lease.

Neither process may wait for the other, so there is no lock. A row is reused, and its serial tells its leases apart.

Invariant: a serial is written after the fields that it vouches for, and is never used again.
"""

import itertools
import math
import mmap
import struct
from collections.abc import Iterator
from typing import NamedTuple

ROWS_MAX = 2_048  # twice the keyspaces of a cluster, since a recreated one may join before the old one has left
_TIMES = struct.Struct("dd")
_SERIAL = struct.Struct("Q")
_TIME = struct.Struct("d")
_LEASE = struct.Struct("Q64p")
_RENEWED_SERIAL, _RENEWED_AT, _LEASE_AT = 8, 16, 24  # offsets in a row. Only the keeper writes the first two
_ROW_BYTES = _LEASE_AT + _LEASE.size
TABLE_BYTES = _TIMES.size + ROWS_MAX * _ROW_BYTES


class Row(NamedTuple):
    number: int
    serial: int
    keyspace: str
    lease: int


def _offset(number: int) -> int:
    return _TIMES.size + number * _ROW_BYTES


class LeaseTable:
    def __init__(self, memory: bytearray | mmap.mmap) -> None:
        self.memory = memory
        self._serials = itertools.count(1)

    # -- in the worker
    def report(self, beat: float, debugged: float) -> None:
        self._write(0, _TIMES.pack(beat, debugged))

    def add(self, keyspace: str, lease: int) -> Row:
        number = next(number for number in range(ROWS_MAX) if not self._serial(_offset(number)))
        row = Row(number, next(self._serials), keyspace, lease)
        self._write(_offset(number) + _LEASE_AT, _LEASE.pack(lease, keyspace.encode()))
        self._write(_offset(number), _SERIAL.pack(row.serial))
        return row

    def remove(self, row: Row) -> None:
        self._write(_offset(row.number), _SERIAL.pack(0))

    def renewed_at(self, row: Row) -> float:
        offset = _offset(row.number)
        if self._serial(offset + _RENEWED_SERIAL) != row.serial:
            return -math.inf
        time: float = _TIME.unpack_from(self.memory, offset + _RENEWED_AT)[0]
        return time if self._serial(offset) == row.serial else -math.inf

    # -- in the keeper
    def reported(self) -> tuple[float, float]:
        beat, debugged = _TIMES.unpack_from(self.memory)
        return beat, debugged

    def rows(self) -> Iterator[Row]:
        for number in range(ROWS_MAX):
            if serial := self._serial(offset := _offset(number)):
                lease, keyspace = _LEASE.unpack_from(self.memory, offset + _LEASE_AT)
                if self._serial(offset) == serial:
                    yield Row(number, serial, keyspace.decode(), lease)

    def set_renewed(self, row: Row, time: float) -> None:
        """Calls for one row number must be in the order of their serials."""
        self._write(_offset(row.number) + _RENEWED_AT, _TIME.pack(time))
        self._write(_offset(row.number) + _RENEWED_SERIAL, _SERIAL.pack(row.serial))

    def _serial(self, offset: int) -> int:
        serial: int = _SERIAL.unpack_from(self.memory, offset)[0]
        return serial

    def _write(self, offset: int, data: bytes) -> None:
        """`pack_into` would zero the bytes first, which the other process could see."""
        self.memory[offset : offset + len(data)] = data

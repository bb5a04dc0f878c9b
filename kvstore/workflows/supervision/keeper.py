"""A child process that renews the worker's leases while the GIL or a debugger keeps the event loop from doing so.

The child runs this file as a script, which imports only the client so that it starts quickly. It gets the client's
settings through a pipe, and the two share a `LeaseTable`.

Invariant: the child renews only while other threads of the worker compete for the GIL or keep it, or a debugger holds
           the worker. One that is dead, stopped or blocked loses its lease as it would without the child.
Invariant: the worker counts a renewal from before the child sent it, so it still considers the lease lost before the
           store can expire it.
"""

import asyncio
import itertools
import logging
import math
import mmap
import os
import pickle
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.client import Client, KVError, Lease

LOOKS_PER_TTL = 6
LOOK_SECONDS_MAX = 1.0
FOLLOW_SECONDS = 0.25
RESTART_SECONDS_MAX = 300
COMPUTING_SHARE = 0.05  # of one processor
BEAT_SECONDS_MAX = 0.5  # between two reports, unless a call keeps the GIL
SILENT_TTLS = 6  # how long one call may keep the GIL
SILENT_SECONDS_MIN = 60.0
ROWS_MAX = 2_048  # twice the keyspaces of a cluster, since a recreated one may join before the old one has left
_TIMES = struct.Struct("dd")
_SERIAL = struct.Struct("Q")
_TIME = struct.Struct("d")
_LEASE = struct.Struct("Q64p")
_RENEWED_SERIAL, _RENEWED_AT, _LEASE_AT = 8, 16, 24  # offsets in a row. Only the keeper writes the first two
_ROW_BYTES = _LEASE_AT + _LEASE.size
TABLE_BYTES = _TIMES.size + ROWS_MAX * _ROW_BYTES

log = logging.getLogger("kvstore.workflows.worker")


def _clock() -> float:
    """The same in both processes. It includes the time that the machine was suspended."""
    if not hasattr(time, "clock_gettime"):  # Windows
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Row(NamedTuple):
    number: int
    serial: int
    keyspace: str
    lease: int


def _offset(number: int) -> int:
    return _TIMES.size + number * _ROW_BYTES


class LeaseTable:
    """The memory that the two processes share: two times, and a row for each lease.

    Neither may wait for the other, so there is no lock. A row is reused, and its serial tells its leases apart.

    Invariant: a serial is written after the fields that it vouches for, and is never used again.
    """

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


class _Orders(NamedTuple):
    kv: Client
    ttl: float
    worker: int  # its process id
    loop_thread: int
    shared: int  # a file descriptor
    always: bool


class Keeper:
    """Create it on the event loop's thread. The other methods work on any thread. With `always`, it never stops."""

    def __init__(self, kv: Client, ttl: float, *, always: bool = False) -> None:
        self._orders = _Orders(kv, ttl, os.getpid(), threading.get_native_id(), -1, always)
        self._lock = threading.Lock()
        self._start_at = 0.0  # the earliest time for the next child
        self._failures = 0
        self._child: subprocess.Popen[bytes] | None = None
        self._table = LeaseTable(bytearray(TABLE_BYTES))
        self._table.report(_clock(), -math.inf)

    @contextmanager
    def keeping(self, keyspace: str, lease: Lease) -> Iterator[None]:
        with self._lock:
            row = self._table.add(keyspace, lease.id)
        lease.count_renewals(lambda: _clock() - self._table.renewed_at(row))
        try:
            yield
        finally:
            with self._lock:
                self._table.remove(row)

    def start(self) -> None:
        """A worker that never competes for the GIL needs no child, so this waits for the first sign that it may."""
        with self._lock:
            if self._start_at <= _clock():
                self._start_at = math.inf
                try:
                    self._spawn()
                except (OSError, TypeError, AttributeError, pickle.PicklingError) as error:
                    _warn(error)

    def report(self, *, blocked: bool, debugged: bool) -> None:
        """Call this several times a second, from a thread that observes the event loop."""
        now = _clock()
        with self._lock:
            self._table.report(-math.inf if blocked else now, now if debugged else -math.inf)
            if self._child is not None and (code := self._child.poll()) is not None:
                self._child = None
                if code:
                    _warn(f"its helper process exited with {code}, and is started again")
                    self._start_at = now + min(2**self._failures - 1, RESTART_SECONDS_MAX)
                    self._failures += 1
        if self._failures:
            self.start()

    def close(self) -> None:
        with self._lock:
            child, self._child, self._start_at = self._child, None, math.inf
        if child is not None:
            child.kill()
            child.wait()

    def _spawn(self) -> None:
        if sys.platform == "win32":
            raise OSError("on Windows, a helper process cannot inherit the worker's memory")
        if not Path(sys.executable or "").name.lower().startswith(("python", "pypy")):  # such as uWSGI
            raise OSError(f"{sys.executable!r} is not a Python interpreter")
        with tempfile.TemporaryFile() as file:
            file.write(self._table.memory)
            file.flush()
            orders = pickle.dumps(tuple(self._orders._replace(shared=file.fileno())))
            self._table.memory = mmap.mmap(file.fileno(), TABLE_BYTES)
            self._child = child = subprocess.Popen(
                [sys.executable, "-P", __file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                pass_fds=[file.fileno()],
                start_new_session=True,  # Ctrl-C is for the worker
            )
        assert child.stdin is not None
        with child.stdin:
            child.stdin.write(orders)


def _warn(reason: object) -> None:
    log.warning("steps that compute may cost the worker its lease, which only its event loop renews: %s", reason)


# -- in the child
class _Usage(NamedTuple):
    threads: float  # processor time, of all but the loop's
    loop: float = 0
    asleep: bool = False  # as opposed to stopped, dead or computing


def _stat(path: str) -> tuple[float, bool]:
    fields = Path(path).read_bytes().rpartition(b")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), fields[0] == b"S"


def _usage(orders: _Orders, beat: float) -> _Usage:
    """Without /proc, the worker's reports stand in for the work of its threads."""
    try:
        loop, asleep = _stat(f"/proc/{orders.worker}/task/{orders.loop_thread}/stat")
        return _Usage(_stat(f"/proc/{orders.worker}/stat")[0] - loop, loop, asleep)
    except OSError:
        return _Usage(beat)


async def _keep(orders: _Orders) -> None:
    table = LeaseTable(mmap.mmap(orders.shared, TABLE_BYTES))
    pause = min(orders.ttl / LOOKS_PER_TTL, LOOK_SECONDS_MAX)
    silence_max, busy = max(SILENT_TTLS * orders.ttl, SILENT_SECONDS_MIN), COMPUTING_SHARE * pause
    usage = _usage(orders, table.reported()[0])
    renewing: set[int] = set()  # rows. A keyspace that does not respond delays no other

    async def renew(row: Row, now: float) -> None:
        try:
            with suppress(KVError):
                await kv.in_keyspace(row.keyspace).renew_lease(row.lease, timeout=orders.ttl / 3)
                table.set_renewed(row, now)
        finally:
            renewing.remove(row.number)

    async with orders.kv as kv, asyncio.TaskGroup() as tasks:
        while True:
            await asyncio.sleep(pause)
            beat, debugged = table.reported()
            before, usage, now = usage, _usage(orders, beat), _clock()
            silence = now - beat
            gil_kept = silence > BEAT_SECONDS_MAX and usage.asleep and usage.loop - before.loop < busy
            held_up = (gil_kept or usage.threads - before.threads > busy) and silence < silence_max
            if orders.always or held_up or now - debugged < orders.ttl:
                for row in table.rows():
                    if row.number not in renewing:
                        renewing.add(row.number)
                        tasks.create_task(renew(row, now))


async def _follow_worker(orders: _Orders) -> None:
    """Exits with the worker, even in the middle of a request that has no timeout."""
    keeping = asyncio.create_task(_keep(orders))
    while os.getppid() == orders.worker:
        if (await asyncio.wait([keeping], timeout=FOLLOW_SECONDS))[0]:
            return keeping.result()
    os._exit(0)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a service manager signals every process, and the worker then drains
    asyncio.run(_follow_worker(_Orders(*pickle.load(sys.stdin.buffer))))

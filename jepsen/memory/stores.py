"""Runs the real store code on a simulated disk, on any asyncio loop.

A `MemoryDisk` outlives its stores, as a disk outlives a process. A submission is unsynced until the disk's latency has
passed on the loop's clock; it is then committed and `done` runs. `crash` simulates a power failure or SIGKILL: stores
opened afterwards find only what was synced.

Invariant: each writer has one batch in flight; later submissions form the next batch.
Invariant: a crashed store changes nothing and runs no callbacks.
"""

import asyncio
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import cast

import lmdb

from jepsen.memory.environment import MemoryEnvironment, MemoryTransaction, PowerCut
from jepsen.memory.journal import MemoryFiles
from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KIB, LOG_CACHE_BYTES
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.file_check import Rewrite
from kvstore.storage.inventory.audit import TransactionSource, audit_all
from kvstore.storage.inventory.blocks import LOG_LAYOUT, STATE_LAYOUT, Layout
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.salvage import salvage
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.log.journaled_env import LeftInJournal
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.pace import FreePacer
from kvstore.storage.protocol import Done, OnFatal
from kvstore.storage.state.store import EnvStateStore
from kvstore.storage.writer import OnCommit

SEGMENT_BYTES = 64 * KIB  # small, so that simulations often rotate segments and write to LMDB
STORE_BYTES = 32 * KIB
STORE_SECONDS = 0.004
STALL_SECONDS = 0.1  # between two looks at a stalled file
SETTLED_AT_ONCE = 2  # small, so that flushes span several transactions and crashes can interrupt them


class MemoryDisk:
    """Two environments, a journal, and their faults. `latency` gives the seconds of the next commit."""

    def __init__(self, *, latency: Callable[[], float] = lambda: 0.001) -> None:
        self.latency = latency
        self.log_env = MemoryEnvironment()
        self.log_files = MemoryFiles()
        self.state_env = MemoryEnvironment()
        self.failure: BaseException | None = None  # set: the next commit of each store fails with it
        self.stalled: list[MemoryEnvironment | MemoryFiles] = []  # their commits wait until they are removed
        self.suspect: FileDamaged | None = None  # what the marker of `suspect_marker` would hold
        self._writers: list[MemoryWriter[object]] = []

    def crash(self, rng: random.Random | None = None) -> None:
        """Discard unsynced writes. With `rng`, some in-flight writes become durable without being acknowledged."""
        writers, self._writers = self._writers, []
        for writer in writers:
            writer.die(0 if rng is None else rng.choice((0, 0, 1, 2, 1_000)))

    def wipe(self) -> None:
        """Erase the disk of a stopped node."""
        self.log_env.wipe()
        self.log_files.wipe()
        self.state_env.wipe()
        self.suspect = None

    def durable_log(self, key: bytes) -> bytes | None:
        """Return a log record as a restart would find it now."""
        left = self._left()
        if not left.writes:
            return self.log_env.current.data.get(key)
        txn = MemoryTransaction(self.log_env, write=True, buffers=False)
        try:
            left.apply(Writer(cast("lmdb.Transaction[bytes]", txn), LOG_LAYOUT, b""))
            return cast("bytes | None", txn.get(key))
        finally:
            txn.abort()

    def settle(self) -> None:
        """Apply the journal to `log_env`, as if that had happened just before the crash."""
        self.log_files.lose_power()
        self.log_env.commits_left = None
        left = self._left()
        with Writer.transaction(cast(lmdb.Environment, self.log_env), LOG_LAYOUT) as txn:
            left.apply(txn)

    def on_damage(self, error: FileDamaged) -> None:
        self.suspect = error

    def repair(self) -> list[Rewrite]:
        """Do what `file_check.repair_file` does to both files of a stopped node. Raises DirectoryLost."""
        self.log_env.commits_left = self.state_env.commits_left = None
        known, self.suspect = self.suspect, None
        rewrites = _repair(self.log_env, LOG_LAYOUT, known), _repair(self.state_env, STATE_LAYOUT, known)
        return [rewrite for rewrite in rewrites if rewrite is not None]

    def _left(self) -> LeftInJournal:
        return LeftInJournal.read(cast(lmdb.Environment, self.log_env), self.log_files)

    def attach(self, writer: MemoryWriter[object]) -> None:
        self._writers.append(writer)

    def detach(self, writer: MemoryWriter[object]) -> None:
        if writer in self._writers:
            self._writers.remove(writer)


def _repair(env: MemoryEnvironment, layout: Layout, known: FileDamaged | None) -> Rewrite | None:
    if not env.current.keys:
        return None
    reason = known.text if known is not None and known.file == layout.file else ""
    try:
        with Reader.begin(cast(lmdb.Environment, env), layout) as reader:
            source = TransactionSource(reader)
            try:
                for _ in audit_all(source, layout, reader.listed_to):
                    pass
            except FileDamaged as error:
                reason = error.text
            if not reason:
                return None
            copy = MemoryEnvironment()
            lost = salvage(source, lambda _: (), cast(lmdb.Environment, copy), layout, reader.listed_to)
    except FileDamaged as error:
        raise DirectoryLost(f"{error}; it is beyond repair", file=layout.file) from error
    env.current, env.last_id = copy.current, copy.last_id
    return Rewrite(layout.file, reason, lost)


class MemoryWriter[Job]:
    """The simulated counterpart of `writer.WriterThread`."""

    def __init__(
        self,
        disk: MemoryDisk,
        env: MemoryEnvironment | MemoryFiles,
        *,
        loop: asyncio.AbstractEventLoop,
        commit: Callable[[Sequence[Job]], None],
        on_fatal: OnFatal,
        idle: Callable[[], bool] | None = None,
        on_commit: OnCommit | None = None,
        latency: Callable[[], float] | None = None,
    ) -> None:
        self._disk = disk
        self._latency = latency or (lambda: disk.latency())  # `disk.latency` may be replaced later
        self._env = env
        self._loop = loop
        self._commit = commit
        self._on_fatal = on_fatal
        self._idle = idle
        self._on_commit = on_commit
        self._queue: list[tuple[Job, Done]] = []
        self._in_flight: list[tuple[Job, Done]] = []
        self._dead = False
        self._closed = False
        self.failed = False
        env.commits_left = None
        disk.attach(cast("MemoryWriter[object]", self))

    def submit(self, job: Job, done: Done) -> None:
        assert not self._closed, "work was submitted to a closed store"
        if self._dead or self.failed:
            return
        self._queue.append((job, done))
        if not self._in_flight:
            self._begin()

    def on_loop(self, action: Callable[[], None]) -> None:
        action()

    def close(self) -> None:
        if not (self._closed or self._dead or self.failed):
            with self._reporting_damage():
                for batch in (self._in_flight, self._queue):
                    if batch:
                        self._commit([job for job, _ in batch])
        self._closed = True
        self._disk.detach(cast("MemoryWriter[object]", self))

    def die(self, transactions: int) -> None:
        """Simulate a crash in which up to `transactions` in-flight transactions become durable."""
        if self._closed or self._dead:
            return
        self._dead = True
        self._env.commits_left = transactions
        try:
            if self._in_flight and not self.failed:
                self._commit([job for job, _ in self._in_flight])
        except PowerCut, DamagedRecord:
            pass

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        """As on a writer thread, a transaction that meets damage fails the store and raises nothing."""
        try:
            yield
        except DamagedRecord as error:
            self.failed = True
            self._on_fatal(error)

    def _begin(self) -> None:
        self._in_flight, self._queue = self._queue, []
        seconds = self._latency()
        self._loop.call_later(seconds, self._finish, seconds)

    def _finish(self, seconds: float) -> None:
        if self._dead or self._closed or self.failed:
            return
        if self._env in self._disk.stalled:
            self._loop.call_later(STALL_SECONDS, self._finish, seconds + STALL_SECONDS)
            return
        batch, self._in_flight = self._in_flight, []
        try:
            if self._disk.failure is not None:
                raise self._disk.failure
            self._commit([job for job, _ in batch])
        except Exception as error:
            self.failed = True
            self._on_fatal(error)
            return
        if self._queue:
            self._begin()
        elif self._idle is not None:
            with self._reporting_damage():
                while self._idle():
                    pass
        if self._on_commit is not None:
            self._on_commit(seconds, len(batch))
        try:
            for _, done in batch:
                if not (self._dead or self._closed):
                    done()
        except Exception as error:
            self.failed = True
            self._on_fatal(error)
            raise


class _Writers:
    """Implements `journaled_env.Writers`."""

    def __init__(self, disk: MemoryDisk, loop: asyncio.AbstractEventLoop, on_commit: OnCommit | None) -> None:
        self._disk = disk
        self._loop = loop
        self._on_commit = on_commit

    def journal[Job](self, commit: Callable[[Sequence[Job]], None], on_fatal: OnFatal) -> MemoryWriter[Job]:
        disk = self._disk
        return MemoryWriter(
            disk, disk.log_files, loop=self._loop, commit=commit, on_fatal=on_fatal, on_commit=self._on_commit
        )

    def store[Job](
        self, commit: Callable[[Sequence[Job]], None], on_fatal: OnFatal, idle: Callable[[], bool]
    ) -> MemoryWriter[Job]:
        disk = self._disk
        return MemoryWriter(
            disk,
            disk.log_env,
            loop=self._loop,
            commit=commit,
            on_fatal=on_fatal,
            idle=idle,
            latency=lambda: STORE_SECONDS,
        )


class MemoryLogStore(EnvLogStore):
    """`protocol.LogStore` on a MemoryDisk."""

    def __init__(
        self,
        disk: MemoryDisk,
        *,
        loop: asyncio.AbstractEventLoop,
        on_fatal: OnFatal,
        cache_bytes_max: int = LOG_CACHE_BYTES,
        segment_bytes: int = SEGMENT_BYTES,
        store_bytes: int = STORE_BYTES,
        on_commit: OnCommit | None = None,
    ) -> None:
        self._memory = disk.log_env
        disk.log_files.lose_power()
        disk.log_env.commits_left = None
        super().__init__(
            cast(lmdb.Environment, disk.log_env),
            disk.log_files,
            "the in-memory log",
            loop=loop,
            on_fatal=on_fatal,
            writers=_Writers(disk, loop, on_commit),
            pacer=FreePacer(),
            cache_bytes_max=cache_bytes_max,
            segment_bytes=segment_bytes,
            store_bytes=store_bytes,
        )

    def sizes(self) -> Mapping[str, int]:
        return _sizes(self._memory)


class MemoryStateStore(EnvStateStore):
    """`protocol.StateStore` on a MemoryDisk."""

    forgotten_at_once = 8  # small, so that simulated shards also need a flush before removal
    shared_bytes_min = 6  # small, so that most simulated values are shared and some are not

    def __init__(
        self,
        disk: MemoryDisk,
        *,
        loop: asyncio.AbstractEventLoop,
        on_fatal: OnFatal,
        on_commit: OnCommit | None = None,
    ) -> None:
        self._memory = disk.state_env
        disk.state_env.commits_left = None
        super().__init__(
            cast(lmdb.Environment, disk.state_env),
            "the in-memory state",
            pacer=FreePacer(),
            settled_at_once=SETTLED_AT_ONCE,
            make_writer=lambda commit: MemoryWriter(
                disk, disk.state_env, loop=loop, commit=commit, on_fatal=on_fatal, on_commit=on_commit
            ),
        )

    def sizes(self) -> Mapping[str, int]:
        return _sizes(self._memory)


def _sizes(env: MemoryEnvironment) -> Mapping[str, int]:
    used = env.used_bytes
    return {"file_bytes": used, "used_bytes": used, "free_bytes": 1 << 40, "reclaimable_bytes": 0}

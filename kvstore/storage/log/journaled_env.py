"""Combines the journal, which makes log writes durable, with LMDB, which receives them later.

Invariant: each batch is one journal record for all groups, in submission order.
Invariant: LMDB holds exactly the writes up to the record in its JOURNAL key. Startup replays the rest.
Invariant: LMDB receives only whole records, and a segment is reused only once LMDB has all its records.
Invariant: the backlog between journal and LMDB is bounded; further submissions wait in order.

Called by: log.store.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Protocol

import lmdb
import msgspec

from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.base.limits import JOURNAL_BYTES_MAX
from kvstore.storage import records
from kvstore.storage.defrag import DefragJob
from kvstore.storage.inspection import Inspections
from kvstore.storage.inventory.blocks import LOG_LAYOUT
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer as InventoryWriter
from kvstore.storage.inventory.writer import open_inventory
from kvstore.storage.keys import NODE, LogKind, log_key
from kvstore.storage.lmdb_env import DAMAGE_ERRORS, commit_failure, grow_map, load_failure, write_failure
from kvstore.storage.log.journal import STAMP_BYTES, Journal, JournalFiles, check_unused, recover
from kvstore.storage.log.writes import GroupWrite, Sweep, apply_all, destroyed_groups, garbage_of, sweep_some
from kvstore.storage.pace import JobPacer
from kvstore.storage.protocol import Done, OnFatal, nobody_waits
from kvstore.storage.writer import OnCommit, Writer, WriterThread

SWEEP_PER_STORE = 64  # minimum budget per transaction for deleting compacted entries
SWEEP_WHEN_IDLE = 2_000
SWEEP_IDLE_SECONDS = 1.0
MEND_POLL_SECONDS = 0.01

_STAMP_KEY = log_key(NODE, LogKind.STAMP)
_JOURNAL_KEY = log_key(NODE, LogKind.JOURNAL)


class _Submission(msgspec.Struct, gc=False, eq=False):
    """One `submit` call. The journal thread sets `record` and `journal_bytes`."""

    writes: tuple[GroupWrite, ...]
    entry_bytes: int
    submitted_at: float  # the loop's time
    record: int = 0
    journal_bytes: int = 0  # size of the whole record; set only on its first submission
    before: Callable[[], None] | None = None  # runs on the journal thread


@dataclass(frozen=True, slots=True)
class _Store:
    """A job that writes all submissions up to a journal record to LMDB."""

    submissions: Sequence[_Submission]
    record: int
    journal_bytes: int


@dataclass(frozen=True, slots=True)
class _Put:
    """A job that writes one record directly to LMDB."""

    key: bytes
    value: bytes


_StoreJob = _Store | _Put | DefragJob


@dataclass(frozen=True, slots=True)
class LeftInJournal:
    """Writes found at startup in the journal but not in LMDB."""

    stamp: bytes
    epoch: int  # journal epoch; 0 = no journal yet
    writes: list[GroupWrite]
    is_whole: bool = True  # otherwise some entries are damaged

    @classmethod
    def read(cls, env: lmdb.Environment, files: JournalFiles) -> LeftInJournal:
        """Raises DirectoryLost, DamagedRecord."""
        with Reader.begin(env, LOG_LAYOUT) as txn:
            raw, stamp = txn.get(_JOURNAL_KEY), txn.get(_STAMP_KEY)
        stamp = (b"" if stamp is None else records.unseal(_STAMP_KEY, stamp)).ljust(STAMP_BYTES, b"-")
        if raw is None:  # any journal files are left from an interrupted first start
            check_unused(files, stamp=stamp)
            return cls(stamp, 0, [])
        epoch, stored = records.decode_struct(_JOURNAL_KEY, raw, tuple[int, int])
        found = recover(files, stamp=stamp, epoch=epoch, stored=stored)
        return cls(
            stamp, epoch, [write for record in found for write in record.writes], all(one.whole for one in found)
        )

    def apply(self, txn: InventoryWriter) -> int:
        """Apply the writes, then record and return the next journal epoch."""
        groups = {write.head.group for write in self.writes}
        sweeps = {group: sweep for group in groups if (sweep := garbage_of(txn, group)) is not None}
        apply_all(txn, self.writes, sweeps, _no_checkpoint)
        txn.put(_JOURNAL_KEY, records.encode_struct(_JOURNAL_KEY, (self.epoch + 1, 0)))
        return self.epoch + 1


class Writers(Protocol):
    """Creates the store's two writers, real or simulated."""

    def journal(self, commit: Callable[[Sequence[_Submission]], None], on_fatal: OnFatal) -> Writer[_Submission]: ...
    def store(
        self, commit: Callable[[Sequence[_StoreJob]], None], on_fatal: OnFatal, idle: Callable[[], bool]
    ) -> Writer[_StoreJob]: ...


class JournaledEnv:
    """`where` identifies the log in errors. `on_stored` runs on the loop with the writes that reached LMDB."""

    def __init__(
        self,
        env: lmdb.Environment,
        files: JournalFiles,
        where: object,
        *,
        loop: asyncio.AbstractEventLoop,
        on_fatal: OnFatal,
        on_stored: Callable[[list[GroupWrite]], None],
        writers: Writers,
        pacer: JobPacer,
        segment_bytes: int,
        store_bytes: int,
        shared: bool,
    ) -> None:
        """Replay the journal into LMDB. Raises StartRefused, DirectoryLost. For `shared`, see `open_inventory`."""
        self.env = env
        self._files = files
        self._where = where
        self._loop = loop
        self._on_fatal = on_fatal
        self._on_stored = on_stored
        self._pacer = pacer
        self._store_bytes = store_bytes
        self.backlog_bytes_max = JOURNAL_BYTES_MAX
        self._queued_bytes = 0
        self._pending: deque[_Submission] = deque()  # submitted to the journal thread
        self._pending_bytes = 0
        self._held: deque[tuple[_Submission, Done]] = deque()  # waiting for the backlog to shrink, or for a put
        self._puts = 0  # queued or running
        self._unstored: list[_Submission] = []  # durable, but not yet queued for LMDB
        self._unstored_bytes = 0  # journal bytes not yet in LMDB, including queued ones
        self._storing = False
        self._defrags: list[DefragJob] = []  # wait until the journal's content is queued for LMDB
        self._closed = False
        self._failed = False
        self.inspections = Inspections(self.begin, where if isinstance(where, Path) else None)
        try:
            open_inventory(env, LOG_LAYOUT, shared=shared, list_all=True)
            self._journal = self._replay(segment_bytes)
            with self.begin() as txn:
                self._sweeps = destroyed_groups(txn)  # owned by the LMDB thread
        except BaseException as error:
            self._files.close()
            self.env.close()
            if isinstance(error, lmdb.Error | DamagedRecord):
                raise load_failure(where, error, file=LOG_LAYOUT.file) from error
            raise
        self._writer = writers.journal(self._append, self.fail)
        self._storer = writers.store(self._store, self.fail, self._idle)

    # -- the loop

    def begin(self) -> Reader:
        """A transaction that must end within this step of the loop. Raises FileDamaged."""
        return Reader.begin(self.env, LOG_LAYOUT)

    def submit(self, writes: tuple[GroupWrite, ...], done: Done, *, entry_bytes: int = 0) -> None:
        """`done` runs on the loop once they are durable."""
        self._queued_bytes += entry_bytes
        self._submit(_Submission(writes, entry_bytes, self._loop.time()), done)

    def put_now(self, key: bytes, value: bytes) -> None:
        """Write directly to LMDB, bypassing the journal, and block until durable. Raises StorageFault.

        It commits twice. If a file loses its last transaction, the journal makes up for any other write.
        """
        for _ in range(2):
            self._put_now(key, value)

    def put_first(self, key: bytes, value: bytes) -> None:
        """Like `put_now`, but on the LMDB thread. Later submissions wait until it is durable."""
        assert not self._closed, "work was submitted to a closed store"
        self._puts += 1
        self._storer.submit(_Put(key, value), self._put_done)

    def _put_done(self) -> None:
        self._puts -= 1
        self._submit_held()

    def _put_now(self, key: bytes, value: bytes) -> None:
        self._pacer.suspend()  # the LMDB thread may hold the write lock while waiting for the loop
        try:
            while True:
                try:
                    with InventoryWriter.transaction(self.env, LOG_LAYOUT) as txn:
                        txn.put(key, value)
                    return
                except lmdb.MapFullError:
                    self._grow()
        except lmdb.Error as error:
            raise commit_failure(self._where, error, file=LOG_LAYOUT.file) from error
        finally:
            self._pacer.resume()

    async def queue_defrag(self, job: DefragJob) -> None:
        """Have the job run once LMDB holds everything submitted so far, log compactions included."""
        durable = asyncio.Event()
        self.submit((), durable.set)
        await durable.wait()
        self._defrags.append(job)
        if not self._storing:
            self._store_if_due()

    async def between_records(self, action: Callable[[], None]) -> None:
        """Run `action` on the journal thread. Its OSError is a failed write."""
        finished = asyncio.Event()
        self._submit(_Submission((), 0, self._loop.time(), before=action), finished.set)
        await finished.wait()

    async def mend_journal(self) -> list[int]:
        """Make up for truncated segments with the records that are still in memory. Return the segments."""
        segments: list[int] = []
        if self._journal.truncated():
            await self.between_records(lambda: segments.extend(self._journal.extend_truncated()))
            needed = self._journal.number
            while segments and self._journal.released < needed:
                self.store_now()
                await asyncio.sleep(MEND_POLL_SECONDS)
        return segments

    def store_now(self) -> None:
        """Move the journal's content to LMDB without waiting for more, so that compacted entries are deleted."""
        if self._unstored and not self._storing:
            self._storing = True
            self._store_unstored()

    @property
    def queued_bytes(self) -> int:
        return self._queued_bytes

    @property
    def wait_seconds(self) -> float:
        """See `protocol.LogStore.wait_seconds`."""
        if not self._pending and not self._held:
            return 0.0
        oldest = self._pending[0] if self._pending else self._held[0][0]
        return self._loop.time() - oldest.submitted_at

    @property
    def is_storing(self) -> bool:
        return self._storing

    @property
    def journal_bytes(self) -> int:
        """Journal bytes that are not yet in LMDB."""
        return self._unstored_bytes

    @property
    def journal_file_bytes(self) -> int:
        return self._journal.file_bytes

    def close(self) -> None:
        """Write everything to LMDB and close, so that a version without a journal can open the directory."""
        if not self._closed:
            for submission, _ in self._held:
                self._pending.append(submission)
                self._writer.submit(submission, nobody_waits)
            self._closed = True
            self._writer.close()
            rest = [*self._unstored, *self._pending]
            if rest and not (self._writer.failed or self._storer.failed):
                self._storer.submit(self._take_unstored(rest), nobody_waits)
        self.inspections.close()
        self._pacer.release()
        self._storer.close()
        self._files.close()
        self.env.close()

    def fail(self, error: BaseException) -> None:
        """Report the first failure, and stop acknowledging writes."""
        if not self._failed:
            self._failed = True
            self._on_fatal(error)

    def _submit(self, submission: _Submission, done: Done) -> None:
        """Queue for the journal, or hold this and later submissions behind a large backlog or a put."""
        assert not self._closed, "work was submitted to a closed store"
        if self._failed:
            return
        if self._held or self._puts or self._pending_bytes + self._unstored_bytes > self.backlog_bytes_max:
            self._held.append((submission, done))
            return
        self._pending.append(submission)
        self._pending_bytes += submission.entry_bytes
        self._writer.submit(submission, partial(self._durable, done))

    def _durable(self, done: Done) -> None:
        if self._failed:
            return
        submission = self._pending.popleft()
        self._queued_bytes -= submission.entry_bytes
        self._pending_bytes -= submission.entry_bytes
        self._unstored.append(submission)
        self._unstored_bytes += submission.journal_bytes
        if self._unstored_bytes >= self._store_bytes and not self._storing:
            self._storing = True
            # Run after the record's other submissions: LMDB receives only whole records.
            self._loop.call_soon(self._store_unstored)
        done()

    def _store_unstored(self) -> None:
        if self._closed:
            return
        store = self._take_unstored(self._unstored)
        self._unstored = []
        self._storer.submit(store, partial(self._stored, store))

    def _take_unstored(self, submissions: Sequence[_Submission]) -> _Store:
        return _Store(submissions, submissions[-1].record, sum(one.journal_bytes for one in submissions))

    def _stored(self, store: _Store) -> None:
        self._storing = False
        self._unstored_bytes -= store.journal_bytes
        self._journal.release(store.record)
        self._on_stored([write for submission in store.submissions for write in submission.writes])
        self._submit_held()
        self._store_if_due()

    def _submit_held(self) -> None:
        held, self._held = self._held, deque()
        for submission, done in held:
            self._submit(submission, done)

    def _store_if_due(self) -> None:
        if self._unstored_bytes >= self._store_bytes or (self._defrags and self._unstored):
            self._storing = True
            self._store_unstored()
        while self._defrags and not self._closed:
            job = self._defrags.pop(0)
            self._storer.submit(job, job.finish)

    def _switch(self, job: DefragJob) -> None:
        if not self._closed and job.is_current(self.env):
            self.inspections.close()
            self.env = job.replace(self.env)

    # -- the threads

    def _append(self, batch: Sequence[_Submission]) -> None:
        """On the journal thread: make the batch durable."""
        writes: list[GroupWrite] = []
        try:
            for submission in batch:
                writes += submission.writes
                if submission.before is not None:
                    submission.before()
            if writes:
                batch[0].journal_bytes = self._journal.append(writes)
        except OSError as error:
            raise write_failure(self._where, error) from error
        for submission in batch:
            submission.record = self._journal.number

    def _store(self, batch: Sequence[_StoreJob]) -> None:
        """On the LMDB thread: write journaled submissions, then run puts and defragmentations."""
        if stores := [job for job in batch if isinstance(job, _Store)]:
            self._transact(partial(self._write_stores, stores))
        for job in batch:
            if isinstance(job, _Put):
                for _ in range(2):  # see `put_now`
                    self._transact(partial(_write_put, job))
            elif isinstance(job, DefragJob):
                while self._idle():  # delete compacted entries instead of copying them
                    pass
                job.run(self.env, partial(self._storer.on_loop, partial(self._switch, job)))

    def _write_stores(self, batch: Sequence[_Store], txn: InventoryWriter, sweeps: dict[int, Sweep]) -> None:
        submissions = chain.from_iterable(store.submissions for store in batch)
        writes = chain.from_iterable(submission.writes for submission in submissions)
        count = apply_all(txn, writes, sweeps, self._pacer.checkpoint)
        if sweeps:
            # Delete faster than we append, or compacted entries would accumulate.
            sweep_some(txn, sweeps, SWEEP_PER_STORE + 2 * count, self._pacer.checkpoint)
        txn.put(_JOURNAL_KEY, records.encode_struct(_JOURNAL_KEY, (self._epoch, batch[-1].record)))

    def _idle(self) -> bool:
        if self._sweeps:
            self._transact(lambda txn, sweeps: sweep_some(txn, sweeps, SWEEP_WHEN_IDLE, self._pacer.checkpoint))
        return bool(self._sweeps)

    def _transact(self, work: Callable[[InventoryWriter, dict[int, Sweep]], None]) -> None:
        """Run `work` in one paced, durable transaction. If the map is full, grow it and retry."""
        while True:
            sweeps = dict(self._sweeps)
            try:
                with InventoryWriter.transaction(self.env, LOG_LAYOUT) as txn:
                    self._pacer.start()
                    try:
                        work(txn, sweeps)
                    finally:
                        self._pacer.stop()
            except lmdb.MapFullError:
                self._storer.on_loop(self._grow)
                continue
            except (lmdb.Error, DamagedRecord) as error:
                raise commit_failure(self._where, error, file=LOG_LAYOUT.file) from error
            self._sweeps = sweeps
            return

    def _grow(self) -> None:
        # The loop reads in transactions that end within one step, so none is open here but the scrub's.
        self.inspections.close()
        grow_map(self.env)

    # -- startup

    def _replay(self, segment_bytes: int) -> Journal:
        """Apply outstanding records to LMDB and start a new journal epoch. Raises StartRefused, DirectoryLost."""
        left = LeftInJournal.read(self.env, self._files)
        self.replayed_damage = not left.is_whole
        try:
            # Create the files before LMDB refers to them. The old records stay intact until the commit.
            journal = Journal(self._files, stamp=left.stamp, epoch=left.epoch + 1, segment_bytes=segment_bytes)
            while True:
                try:
                    with InventoryWriter.transaction(self.env, LOG_LAYOUT) as txn:
                        self._epoch = left.apply(txn)
                    return journal
                except lmdb.MapFullError:
                    self._grow()
        except DAMAGE_ERRORS:
            raise  # corruption, not a write failure
        except (lmdb.Error, OSError) as error:  # nothing is lost: the journal still has it
            raise StartRefused(f"{write_failure(self._where, error)}") from error


class WriterThreads:
    """Implements `Writers`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_commit: OnCommit | None) -> None:
        self._loop = loop
        self._on_commit = on_commit

    def journal(self, commit: Callable[[Sequence[_Submission]], None], on_fatal: OnFatal) -> Writer[_Submission]:
        return WriterThread("kvstore-log", loop=self._loop, commit=commit, on_fatal=on_fatal, on_commit=self._on_commit)

    def store(
        self, commit: Callable[[Sequence[_StoreJob]], None], on_fatal: OnFatal, idle: Callable[[], bool]
    ) -> Writer[_StoreJob]:
        return WriterThread(
            "kvstore-log-store",
            loop=self._loop,
            commit=commit,
            on_fatal=on_fatal,
            idle=idle,
            idle_seconds=SWEEP_IDLE_SECONDS,
        )


def _no_checkpoint() -> None:
    """A no-op checkpoint: startup needs no pacing."""


def _write_put(put: _Put, txn: InventoryWriter, _sweeps: dict[int, Sweep]) -> None:
    txn.put(put.key, put.value)

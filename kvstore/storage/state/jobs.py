"""Paced jobs of the state thread other than flushes: install a snapshot, destroy a shard, recount, free memory.

Invariant: every step is idempotent, so `run` can restart after MapFullError.
Invariant: a range's incomplete marker is durable before its first key changes.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import lmdb

from kvstore.base.limits import KIB
from kvstore.storage import records
from kvstore.storage.inventory.blocks import STATE_LAYOUT
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import DATA, image_key, incomplete_key, session_end, session_prefix
from kvstore.storage.pace import JobPacer
from kvstore.storage.planes import HISTORY
from kvstore.storage.protocol import Done, ShardImage, nobody_waits
from kvstore.storage.state import long_keys
from kvstore.storage.state.chunks import Pair, stored_ranges
from kvstore.storage.state.shared_values import StateWriter, recount

STEP_KEYS = 32  # keys between pacer checkpoints
LARGE_VALUE_BYTES = 16 * KIB  # a value this large is followed by its own checkpoint
CLEAR_KEYS_PER_COMMIT = 10_000
CLEAR_VALUES_PER_COMMIT = 4_096  # shared ones, which lie scattered


class StateWork:
    """Provides paced transactions to jobs on the state thread."""

    def __init__(self, environment: lmdb.Environment, pacer: JobPacer, release_pages: Done = nobody_waits) -> None:
        self._env = environment
        self.pacer = pacer
        self.release_pages = release_pages
        """Call between a job's transactions. LMDB reuses no page that the loop's reader can see, so the file would
        grow by every page that the job changes."""
        self.committed_id = 0  # id of the last committed transaction

    @contextmanager
    def transaction(self, *, paced: bool) -> Iterator[StateWriter]:
        """A durable transaction. If `paced`, its body must call `pacer.checkpoint`; the commit is never paced."""
        with StateWriter.transaction(self._env, STATE_LAYOUT) as txn:
            if paced:
                self.pacer.start()
            try:
                yield txn
                txn.store_counts(self.pacer.checkpoint if paced else nobody_waits)
            finally:
                if paced:
                    self.pacer.stop()
        with self._env.begin() as committed:  # LMDB reuses the id of a transaction that changed nothing
            self.committed_id = committed.id()

    def clear(self, ranges: Sequence[Pair]) -> None:
        """Delete the stored keys of the ranges, in transactions of bounded size."""
        remaining = deque(ranges)
        while remaining:
            budget = CLEAR_KEYS_PER_COMMIT
            with self.transaction(paced=True) as txn:
                while remaining and budget > 0 and len(txn.count_changes) < CLEAR_VALUES_PER_COMMIT:
                    step = min(budget, STEP_KEYS)
                    unused = long_keys.delete_range(txn, *remaining[0], step, self.pacer.checkpoint)
                    budget -= step - unused
                    if unused:
                        remaining.popleft()
                    self.pacer.checkpoint()
            if remaining:
                self.release_pages()


class StateJob(Protocol):
    def run(self, work: StateWork) -> None: ...


def put_image(txn: Writer, group: int, image: ShardImage) -> None:
    key = image_key(group)
    txn.put(key, records.encode_struct(key, image))


def drop_shard(txn: Writer, group: int, checkpoint: Callable[[], None]) -> None:
    txn.delete(image_key(group))
    long_keys.delete_range(txn, session_prefix(group), session_end(group), sys.maxsize, checkpoint)


@dataclass(frozen=True, slots=True)
class InstallBegin:
    group: int
    start: bytes
    end: bytes
    blocks: Sequence[Pair] = ()

    def run(self, work: StateWork) -> None:
        key = incomplete_key(self.group)
        with work.transaction(paced=False) as txn:
            txn.put(key, records.encode_struct(key, (self.start, self.end)))
            txn.delete(image_key(self.group))
        blocks = [(DATA + low, DATA + high) for low, high in self.blocks]
        work.clear(stored_ranges(self.group, self.start, self.end) + blocks)


@dataclass(frozen=True, slots=True)
class InstallChunk:
    """Only history shares its values. Records arrive in key order, which would scatter the writes of theirs."""

    pairs: Sequence[Pair]
    shared_bytes_min: int

    def run(self, work: StateWork) -> None:
        with work.transaction(paced=True) as txn:
            for number, (key, raw) in enumerate(self.pairs):
                if key.startswith(DATA + HISTORY):
                    block = txn.reduced_block(key, raw, self.shared_bytes_min, work.pacer.checkpoint, verifies=True)
                    txn.put(key, block)
                else:
                    long_keys.put(txn, key, raw)
                if number % STEP_KEYS == 0 or len(raw) >= LARGE_VALUE_BYTES:
                    work.pacer.checkpoint()


@dataclass(frozen=True, slots=True)
class InstallFinish:
    """`drop`: shards that the snapshot's shard has absorbed."""

    group: int
    image: ShardImage
    drop: Sequence[int]

    def run(self, work: StateWork) -> None:
        with work.transaction(paced=True) as txn:
            for group in self.drop:
                drop_shard(txn, group, work.pacer.checkpoint)
            put_image(txn, self.group, self.image)
            txn.delete(incomplete_key(self.group))


@dataclass(frozen=True, slots=True)
class DestroyJob:
    group: int
    start: bytes
    end: bytes

    def run(self, work: StateWork) -> None:
        InstallBegin(self.group, self.start, self.end).run(work)
        with work.transaction(paced=False) as txn:
            txn.delete(incomplete_key(self.group))


@dataclass(frozen=True, slots=True)
class ListJob:
    """Extends the inventory over records of an earlier release, once the scrub has checked their pages."""

    end: bytes

    def run(self, work: StateWork) -> None:
        with work.transaction(paced=True) as txn:
            if txn.listed_to < self.end:
                txn.list_stored(txn.listed_to, self.end, work.pacer.checkpoint)


class RecountJob:
    """Corrects the counts of shared values, which damage may have left too high or unreadable."""

    def run(self, work: StateWork) -> None:
        low: bytes | None = b""
        while low is not None:
            with work.transaction(paced=True) as txn:
                low = recount(txn, low, work.pacer.checkpoint)
            work.release_pages()


@dataclass(frozen=True, slots=True)
class DismantleJob:
    """Frees memory that the loop no longer uses, a little per step."""

    steps: Iterator[None]

    def run(self, work: StateWork) -> None:
        work.pacer.start()
        try:
            for _ in self.steps:
                work.pacer.checkpoint()
        finally:
            work.pacer.stop()

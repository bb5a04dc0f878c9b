"""Reads a shard from one LMDB transaction, in chunks that can be read repeatedly until `close`.

Invariant: the header and the chunks come from the same committed state.
Invariant: a corrupt, missing or stale record raises DamagedRecord, so a snapshot that ends is complete.

Methods may run on any thread, one at a time. The loop may call `close` between them to grow the map.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvstore.base.limits import SNAPSHOT_CHUNK_BYTES
from kvstore.storage import records
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record, SnapshotHeader
from kvstore.storage.state.chunks import RECORDS_MAX, Cut, encode_chunk, stored_ranges
from kvstore.storage.state.long_keys import iterate
from kvstore.storage.state.shared_values import expand
from kvstore.storage.state.window import read_window

# Each chunk of a Raft snapshot costs a loop iteration here and a commit on the receiver. A shard beyond the usual split
# size continues with larger ones, so that the transfer outruns the writes.
SMALL_CHUNKS = 256
LARGE_SCALE = 8


class LmdbSnapshot:
    """See `protocol.SnapshotReader`."""

    def __init__(
        self,
        txn: Reader,
        header: SnapshotHeader,
        *,
        sessions: bool,
        on_close: Callable[[LmdbSnapshot], None],
    ) -> None:
        self.header = header
        self._txn = txn
        self._on_close = on_close
        self._closed = False
        self._lock = threading.Lock()
        ranges = stored_ranges(header.group, header.start, header.end, header.image.history)
        self._ranges = ranges if sessions else ranges[:1]
        self._large_scale = LARGE_SCALE if sessions else 1
        self._sliced = not sessions
        self._starts: list[bytes | None] = [self._ranges[0][0]]  # first key of each chunk; None marks the end

    @contextmanager
    def _reading(self) -> Iterator[None]:
        with self._lock:
            if self._closed:
                raise SnapshotLost(f"the snapshot of shard {self.header.group} is closed")
            yield

    def records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        low, high, complete = DATA + start, DATA + end, False
        while not complete:
            with self._reading():
                pairs, complete = read_window(self._txn, low, high, RECORDS_MAX, SNAPSHOT_CHUNK_BYTES, False)
            for stored, raw in pairs:
                yield stored[len(DATA) :], records.decode_data(stored, raw)
            if pairs:
                low = pairs[-1][0] + b"\0"

    def chunk(self, number: int) -> bytes | None:
        """Raises DamagedRecord, or SnapshotLost once closed."""
        with self._reading():
            # Find the chunk's first key if the sender skipped earlier chunks.
            while len(self._starts) <= number and (last := self._starts[-1]) is not None:
                self._starts.append(self._cut(len(self._starts) - 1, last)[1])
            start = self._starts[number] if number < len(self._starts) else None
            if start is None:
                return None
            cut, following = self._cut(number, start)
            if number + 1 == len(self._starts):
                self._starts.append(following)
            return encode_chunk(self.header.group, number, cut.pairs, last=following is None)

    def _cut(self, number: int, start: bytes) -> tuple[Cut, bytes | None]:
        """One chunk's pairs from `start` on, and where the next one begins."""
        cut = Cut(1 if number < SMALL_CHUNKS else self._large_scale, sliced=self._sliced)
        for low, high in self._ranges:
            if start >= high:
                continue
            for key, raw in iterate(self._txn, max(low, start), high):
                raw = expand(self._txn, key, raw)
                if not cut.add(key, raw):
                    return cut, key
                records.check(key, raw)
        return cut, None

    def close(self) -> None:
        with self._lock:
            if not self._closed:
                self._closed = True
                self._txn.close()
                self._on_close(self)

"""A read-only view of a key range and its planes at one moment, including changes that are not flushed yet.

The view is an LMDB read transaction plus copies of the in-memory tables, so writes and flushes continue while it is
read. Values are shared with the tables, not copied.

Invariant: the transaction is opened before the tables are copied. A flush resolves the frozen table's blind puts before
           it commits, so a blind put in the copy is never applied on top of its own result.
"""

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, groupby

from kvstore.storage.planes import plane_ranges
from kvstore.storage.protocol import ABSENT, BlindPut, Held, Record, SnapshotReader, dismantled
from kvstore.storage.state.memtable import MemTable

LOOKUP_COST = 8
"""Looking up one key costs about as much as copying this many entries with `dict.copy`."""


class LayeredView:
    """Implements `protocol.RangeView`."""

    def __init__(
        self,
        flushed: SnapshotReader,
        tables: Sequence[MemTable],
        free: Callable[[Iterator[None]], None],
        ranges: Sequence[tuple[bytes, bytes]] = (),
    ) -> None:
        """`tables`: oldest first. `free`: see `StateStore.free`."""
        self._flushed = flushed
        self._free = free
        self._ranges = ranges or plane_ranges(flushed.header.start, flushed.header.end)
        self._runs: list[tuple[bytes, ...]] = []
        self._layers = [self._copy(table) for table in tables]

    def _copy(self, table: MemTable) -> dict[bytes, Held]:
        data = table.data
        runs = [tuple(run) for run in table.ordered_runs()]  # copies only the tail, which is the one mutable run
        spans = [
            (run, range(bisect_left(run, low), bisect_left(run, high))) for run in runs for low, high in self._ranges
        ]
        self._runs += runs
        if LOOKUP_COST * sum(len(span) for _, span in spans) > len(data):
            return data.copy()
        return {key: data.get(key, ABSENT) for run, span in spans for key in run[span.start : span.stop]}

    def __iter__(self) -> Iterator[tuple[bytes, Record | None]]:
        return chain.from_iterable(self.records(*bounds) for bounds in self._ranges)

    def get(self, key: bytes) -> Record | None:
        return self._resolve(key, next((record for _, record in self._flushed.records(key, key + b"\0")), None))

    def records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record | None]]:
        spans = [map(run.__getitem__, range(bisect_left(run, start), bisect_left(run, end))) for run in self._runs]
        changed = (key for key, _ in groupby(heapq.merge(*spans)))
        pending = next(changed, None)
        for key, record in self._flushed.records(start, end):
            while pending is not None and pending < key:
                yield pending, self._resolve(pending, None)
                pending = next(changed, None)
            if pending == key:
                yield key, self._resolve(key, record)
                pending = next(changed, None)
            else:
                yield key, record
        while pending is not None:
            yield pending, self._resolve(pending, None)
            pending = next(changed, None)

    def _resolve(self, key: bytes, record: Record | None) -> Record | None:
        for layer in self._layers:
            held = layer.get(key, ABSENT)
            if isinstance(held, BlindPut):
                record = held.on_flushed(record)
            elif held is not ABSENT:
                record = held
        return record

    def close(self) -> None:
        self._flushed.close()
        while self._layers:
            if layer := self._layers.pop():
                self._free(dismantled(layer))

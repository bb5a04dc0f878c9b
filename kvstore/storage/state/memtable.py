"""Applied but unflushed changes: each key maps to a record, a `BlindPut` or a tombstone (None).

A dict serves reads, and key order is tracked separately. New keys go to an unsorted tail, a full tail becomes a sorted
run, and runs of similar size are merged up to RUN_KEYS_MAX. Puts stay cheap, no step sorts more than RUN_KEYS_MAX keys,
and a scan consults few runs. Runs are tuples because the garbage collector stops tracking tuples of bytes.

Invariant: every key of `data` is in exactly one run or in the tail. After `undo`, runs may also hold duplicates and
           keys missing from `data`, which `window` and `ordered_chunks` skip.
Invariant: after `seal`, the table changes only through `forget_range` (loop), `dismantle` (writer thread) and the
           resolution of blind puts (either).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import compress, repeat

from kvstore.base.limits import MIB
from kvstore.storage.planes import HISTORY, HISTORY_END
from kvstore.storage.protocol import ABSENT, BlindPut, Held, Record, dismantled, new_to_table, value_bytes
from kvstore.storage.state.empty_ranges import EmptyRanges

TAIL_KEYS_MAX = 512
RUN_KEYS_MAX = 16_384  # bounds the time of one merge
MERGED_KEYS_MAX = 2_048  # by one step of `ordered_chunks`. If the runs are disjoint, a step advances only one
ENTRY_OVERHEAD_BYTES = 250  # Python objects and dict slot per key; measured, rounded up
MOVED_BYTES_PER_FLUSH = 4 * MIB
MOVED_SHARE = 4  # a table with less than this part of deleted values is not flushed early: other writes would pay


class MemTable:
    __slots__ = ("_empty", "_has_gaps", "_tail", "_tail_sorted", "bytes", "commands", "data", "moved_bytes", "runs")

    def __init__(self, empty: EmptyRanges | None = None) -> None:
        """`empty` learns of every key that `put` stores."""
        self._empty = empty or EmptyRanges()
        self.data: dict[bytes, Held] = {}
        self.runs: list[tuple[bytes, ...]] = []
        self.bytes = 0  # keys, values and overhead
        self.commands = 0  # puts and deletes applied to this table
        self.moved_bytes = 0  # see `StateStore.delete`
        self._tail: list[bytes] = []
        self._tail_sorted = True
        self._has_gaps = False  # runs may hold duplicates or keys missing from `data`

    def put(self, key: bytes, record: Held) -> Held:
        """Store a record or a tombstone (None). Returns the previous value, or ABSENT."""
        data = self.data
        old = data.get(key, ABSENT)
        data[key] = record
        self.commands += 1
        if old is ABSENT:
            self.bytes += len(key) + ENTRY_OVERHEAD_BYTES
            tail = self._tail
            tail.append(key)
            self._tail_sorted = False
            if len(tail) >= TAIL_KEYS_MAX:
                self._seal_tail()
        elif old is not None:
            self.bytes -= len(old.value)
        if record is not None:
            self.bytes += len(record.value)
            if self._empty.bounds:
                self._empty.remove(key)
        return old

    def put_many(self, records: Mapping[bytes, Record | None]) -> list[Held]:
        """`put` for each key."""
        helds = list(map(self.data.get, records, repeat(ABSENT)))
        self.data.update(records)
        self.commands += len(helds)
        new = list(new_to_table(records, helds))
        self.bytes += sum(map(len, new)) + len(new) * ENTRY_OVERHEAD_BYTES
        self.bytes += value_bytes(records.values()) - value_bytes(helds)
        if new:
            self._tail += new
            self._tail_sorted = False
            if len(self._tail) >= TAIL_KEYS_MAX:
                self._seal_tail()
        if self._empty.bounds:
            for key in compress(records, records.values()):
                self._empty.remove(key)
        return helds

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        old = self.data.get(key, ABSENT)
        if old is ABSENT:
            return self.put(key, BlindPut(value, revision, revision, 1))
        if old is None:
            return self.put(key, Record(value, revision, revision, 1))
        return self.put(key, type(old)(value, revision, old.create_revision, old.version + 1))

    def undo(self, key: bytes, held: Held) -> None:
        """Undo the key's last `put`, which returned `held`."""
        record = self.put(key, held)
        self.commands -= 2
        if held is ABSENT:
            assert record is not ABSENT
            del self.data[key]
            self.bytes -= len(key) + ENTRY_OVERHEAD_BYTES
            self._has_gaps = True

    def seal(self) -> None:
        """Sort the tail into a run once puts have ended."""
        if self._tail:
            self._seal_tail()

    def _seal_tail(self) -> None:
        run, self._tail = tuple(sorted(self._tail)), []
        self._tail_sorted = True
        runs = self.runs
        # Like a binary counter: similar sizes merge, so a key is merged about log2(RUN_KEYS_MAX / TAIL_KEYS_MAX) times.
        while runs and len(runs[-1]) < 2 * len(run) and len(runs[-1]) + len(run) <= RUN_KEYS_MAX:
            run = tuple(sorted(runs.pop() + run))  # timsort finds the two runs and merges them
        runs.append(run)

    def ordered_runs(self) -> Sequence[Sequence[bytes]]:
        if not self._tail:
            return self.runs
        if not self._tail_sorted:
            self._tail.sort()
            self._tail_sorted = True
        return [*self.runs, self._tail]

    def window(self, start: bytes, end: bytes, *, count: int, reverse: bool) -> tuple[list[bytes], bool]:
        """The first (in reverse: last) `count` keys of [start, end), ascending; and whether that is all of them."""
        spans = [(run, low := bisect_left(run, start), bisect_left(run, end, low)) for run in self.ordered_runs()]
        # Take 1.5 times each run's expected share, assuming that keys were inserted in random order.
        share = 1.5 * count / max(sum([high - low for _, low, high in spans]), 1)
        taken = [min(int((high - low) * share) + 4, high - low) for _, low, high in spans]
        while True:
            found, nearest = _without_gap(spans, taken, reverse)
            if self._has_gaps:
                found = sorted({key for key in found if key in self.data})
            if len(found) > count or (nearest is not None and len(found) == count):
                return (found[-count:] if reverse else found[:count]), False
            if nearest is None:
                return found, True
            # Extend only the limiting run. If runs are disjoint, extending all would read most of the table.
            _, low, high = spans[nearest]
            taken[nearest] = min(taken[nearest] + max(taken[nearest], count - len(found)), high - low)

    def count(self, start: bytes, end: bytes) -> int:
        """The number of keys in [start, end); may slightly overestimate."""
        return sum([bisect_left(run, end) - bisect_left(run, start) for run in self.ordered_runs()])

    @property
    def scattered_keys(self) -> int:
        """The number of keys that may each dirty a page of their own: all but history blocks."""
        return len(self.data) - self.count(HISTORY, HISTORY_END)

    @property
    def frees_pages(self) -> bool:
        return self.moved_bytes >= max(MOVED_BYTES_PER_FLUSH, self.bytes // MOVED_SHARE)

    def forget_range(self, start: bytes, end: bytes) -> list[object]:
        """Drop all changes in [start, end), including tombstones, and return the objects for the caller to free.

        Uses bulk operations because the range may be large.
        """
        data = self.data
        forgotten: list[object] = []
        self.seal()
        for number, run in enumerate(self.runs):
            low, high = bisect_left(run, start), bisect_left(run, end)
            if low == high:
                continue
            keys: Sequence[bytes] = run[low:high]
            forgotten += keys
            self.runs[number] = run[:low] + run[high:]
            if self._has_gaps:
                keys = [key for key in dict.fromkeys(keys) if key in data]
            records = list(map(data.pop, keys))
            self.bytes -= sum(map(len, keys)) + len(keys) * ENTRY_OVERHEAD_BYTES
            self.bytes -= value_bytes(records)
            forgotten += records
        return forgotten

    def ordered_chunks(self, count: int, start: bytes = b"", end: bytes | None = None) -> Iterator[list[bytes]]:
        """The keys of [start, end), ascending, in lists of at most `count`; sealed tables only.

        Each step merges a slice of every run up to a pivot, so no step holds the GIL for the whole table.
        """
        assert not self._tail
        spans = [
            (run, bisect_left(run, start), len(run) if end is None else bisect_left(run, end)) for run in self.runs
        ]
        while spans := [(run, low, high) for run, low, high in spans if low < high]:
            step = max(1, MERGED_KEYS_MAX // len(spans))
            heads = [run[low + step - 1] for run, low, high in spans if low + step <= high]
            pivot = min(heads) if heads else max(run[high - 1] for run, _, high in spans)
            chunk: list[bytes] = []
            for number, (run, low, high) in enumerate(spans):
                upto = bisect_right(run, pivot, low, high)
                chunk += run[low:upto]
                spans[number] = (run, upto, high)
            chunk.sort()
            if self._has_gaps:
                chunk = [key for key in dict.fromkeys(chunk) if key in self.data]
            for at in range(0, len(chunk), count):
                yield chunk[at : at + count]

    def dismantle(self) -> Iterator[None]:
        """Free the table in small steps, since freeing it at once would stall the loop."""
        yield from dismantled(self.data)
        while self.runs:
            self.runs.pop()
            yield


def _without_gap(
    spans: Sequence[tuple[Sequence[bytes], int, int]], taken: Sequence[int], reverse: bool
) -> tuple[list[bytes], int | None]:
    """Merge the first `taken` keys of each span, up to the point where keys could be missing.

    Returns the keys in ascending order and the index of the limiting run, or None if all spans are exhausted.
    """
    cuts = [
        (run[high - count] if reverse else run[low + count - 1], number)
        for number, ((run, low, high), count) in enumerate(zip(spans, taken, strict=True))
        if count < high - low
    ]
    found: list[bytes] = []
    if not cuts:
        for run, low, high in spans:
            found += run[low:high]
        found.sort()
        return found, None
    cut, nearest = max(cuts) if reverse else min(cuts)
    for (run, low, high), count in zip(spans, taken, strict=True):
        if reverse:
            found += run[bisect_left(run, cut, high - count, high) : high]
        else:
            found += run[low : bisect_right(run, cut, low, low + count)]
    found.sort()
    return found, nearest

"""The applied and not yet flushed part of the state: the latest record of each key, a put whose record is not settled
yet (`BlindPut`), or a tombstone (None).

A dict answers reads; order is kept beside it and cheaply: new keys go to an unsorted tail, a full tail becomes a sorted
run, runs of like size are merged up to RUN_KEYS_MAX. So a put costs a dict's put and a little, no single step sorts
more than RUN_KEYS_MAX keys, and a page of a scan looks into a few runs (about 17 at 200,000 keys). Runs are tuples: one
of bytes alone is soon none of the garbage collector's business, while it would look at each key in a list, again and
again.

Invariant: every key of `data` is in exactly one run, or in the tail. Only after `take_back` there may be keys that
           `data` lacks, which `ordered_chunks` leaves to its caller to skip, and with a new put repeats.
Invariant: after `seal` nothing here changes any more but by `forget_range` (loop) or `dismantle` (writer thread), and
           that a blind put becomes the record that it is, whoever of the two finds out first.
Called by: tables, flush jobs.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence

from kvstore.storage.protocol import ABSENT, BlindPut, Held, Record, dismantled

TAIL_KEYS_MAX = 512
RUN_KEYS_MAX = 16_384  # merging two halves of it takes about 0.5 ms
ENTRY_OVERHEAD_BYTES = 250  # of Python's objects and the dict's slot for one key; measured, rounded up


class MemTable:
    __slots__ = ("_has_gaps", "_tail", "_tail_sorted", "bytes", "commands", "data", "runs")

    def __init__(self) -> None:
        self.data: dict[bytes, Held] = {}
        self.runs: list[tuple[bytes, ...]] = []
        self.bytes = 0  # keys, values and overhead
        self.commands = 0  # puts and deletes taken since the table is new
        self._tail: list[bytes] = []
        self._tail_sorted = True
        self._has_gaps = False  # the order may hold keys that `data` lacks, or twice

    def put(self, key: bytes, record: Held) -> Held:
        """`record` None is a tombstone: it hides what lies below. Gives what was here; ABSENT if nothing was."""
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
        return old

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        old = self.data.get(key, ABSENT)
        if old is ABSENT:
            return self.put(key, BlindPut(value, revision, revision, 1))
        if old is None:
            return self.put(key, Record(value, revision, revision, 1))
        return self.put(key, type(old)(value, revision, old.create_revision, old.version + 1))

    def undo(self, key: bytes, held: Held) -> None:
        """As if the last `put` of the key, which gave `held`, had never been."""
        record = self.put(key, held)
        self.commands -= 2
        if held is ABSENT:
            assert record is not ABSENT
            del self.data[key]
            self.bytes -= len(key) + ENTRY_OVERHEAD_BYTES
            self._has_gaps = True

    def seal(self) -> None:
        """No put follows: sort what is left."""
        if self._tail:
            self._seal_tail()

    def _seal_tail(self) -> None:
        run, self._tail = tuple(sorted(self._tail)), []
        self._tail_sorted = True
        runs = self.runs
        # Like a binary counter: equal sizes merge, so a key is merged about log2(RUN_KEYS_MAX / TAIL_KEYS_MAX) times.
        while runs and len(runs[-1]) <= len(run) and len(runs[-1]) + len(run) <= RUN_KEYS_MAX:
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
        # Of each run what it would give if keys had been put in no order, and a half more.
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
            # More of this run alone: where each has keys of its own, more of all of them would be most of the table.
            _, low, high = spans[nearest]
            taken[nearest] = min(taken[nearest] + max(taken[nearest], count - len(found)), high - low)

    def count(self, start: bytes, end: bytes) -> int:
        """How many keys of [start, end) it holds, or a few more."""
        return sum([bisect_left(run, end) - bisect_left(run, start) for run in self.ordered_runs()])

    def forget_range(self, start: bytes, end: bytes) -> list[object]:
        """Drop what was put into [start, end), as if it had never been: not even tombstones stay. Gives what was held,
        keys too, for somebody else to free. At C's pace: there may be 200,000 of them."""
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
            self.bytes -= sum([len(record.value) for record in records if record is not None])
            forgotten += records
        return forgotten

    def ordered_chunks(self, count: int) -> Iterator[list[bytes]]:
        """All keys ascending in lists of about `count` (never more than count + number of runs); sealed tables only.

        Each step merges a slice of every run up to a pivot, so no step holds the GIL for the whole table.
        """
        assert not self._tail
        runs = [run for run in self.runs if run]
        places = [0] * len(runs)
        while runs:
            step = max(1, count // len(runs))
            heads = [run[at + step - 1] for run, at in zip(runs, places, strict=True) if at + step <= len(run)]
            pivot = min(heads) if heads else max(run[-1] for run in runs)
            chunk: list[bytes] = []
            for number, run in enumerate(runs):
                upto = bisect_right(run, pivot, places[number])
                chunk += run[places[number] : upto]
                places[number] = upto
            chunk.sort()
            yield list(dict.fromkeys(chunk)) if self._has_gaps else chunk
            left = [number for number, run in enumerate(runs) if places[number] < len(run)]
            runs, places = [runs[number] for number in left], [places[number] for number in left]

    def dismantle(self) -> Iterator[None]:
        """Give the memory back in small steps; freeing 200,000 records at once would stall the loop for 20 ms."""
        yield from dismantled(self.data)
        while self.runs:
            self.runs.pop()
            yield


def _without_gap(
    spans: Sequence[tuple[Sequence[bytes], int, int]], taken: Sequence[int], reverse: bool
) -> tuple[list[bytes], int | None]:
    """What is known of the runs' spans together when so many keys are taken of each, ascending; and the run whose last
    one taken is the nearest, where it ends. None = that is all."""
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

"""What one attempt of a transaction has read and written. No I/O happens here.

Invariant: the first state that is fetched for a key, absence included, is kept, so reads are repeatable.
Invariant: `conditions` covers everything that a read has returned or skipped, but not the unread rest of a page.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from kvstore.base.errors import TooLarge
from kvstore.base.key_ranges import key_after
from kvstore.base.limits import SCAN_KEYS_MAX, TXN_OPERATIONS_MAX, TXN_READ_KEYS_MAX
from kvstore.operations import (
    Add,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Found,
    Item,
    KeptPut,
    Page,
    Put,
    RangeIs,
    Scan,
    TxnOperation,
)
from kvstore.operations.counters import COUNTER_RANGE, incremented, refusal
from kvstore.operations.folders import PROBE_KEYS, Bounds, Child, Level


class RangeSet:
    """A union of key ranges [start, end), in which an empty end means no bound."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []  # starts and ends alternate; the last end is missing if it is unbounded

    def add(self, start: bytes, end: bytes) -> None:
        if end and start >= end:
            return
        bounds = self._bounds
        low, high = bisect_left(bounds, start), bisect_right(bounds, end) if end else len(bounds)
        bounds[low:high] = ([] if low % 2 else [start]) + ([] if high % 2 or not end else [end])

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return zip(self._bounds[::2], [*self._bounds[1::2], b""], strict=False)


class Workspace:
    _counts: tuple[Put, ...] = ()  # each raises the version of its key, so they are not merged as other writes are

    def __init__(self) -> None:
        self._records: dict[bytes, Found | None] = {}  # as fetched
        self._present: list[bytes] = []  # the fetched keys that exist, sorted
        self._fetched = RangeSet()  # in these ranges, a key without a record is absent
        self._read: dict[bytes, None] = {}
        self.scanned = RangeSet()
        self._writes: dict[bytes, Put | Add | Delete] = {}  # each is later than any range delete that covers it
        self.range_deletes: list[DeleteRange] = []
        self._deleted = RangeSet()
        self._joined: dict[object, Condition] = {}  # of reads through the client; see nesting.py
        self._joined_keys = 0  # in its ranges

    # -- fetching
    def needs(self, key: bytes) -> bool:
        """Whether the key must be fetched before it is read."""
        return not (
            key in self._records
            or (key in self._writes and type(self._writes[key]) is not Add)
            or key in self._fetched
            or key in self._deleted
        )

    def learn(self, key: bytes, record: Found | None) -> None:
        if key not in self._records and key not in self._fetched:
            self._records[key] = record
            if record is not None:
                insort(self._present, key)

    def learn_range(self, start: bytes, end: bytes, items: list[Item]) -> list[bytes]:
        """Record all items of a range, and return the stored keys that this attempt sees in it."""
        for item in items:
            self.learn(item.key, Found(item.value, item.mod_revision, item.create_revision, item.version))
        self._fetched.add(start, end)
        return _between(self._present, start, end)

    # -- reading and writing
    def read(self, key: bytes) -> Found | None:
        """Raises IncrementRefused if the key has an increment that its value does not allow."""
        if (write := self._writes.get(key)) is not None:
            if isinstance(write, Put):
                return Found(write.value, 0, 0, 0)
            return self._read_sum(write) if type(write) is Add else None
        if key in self._deleted:
            return None
        if key not in self._read:
            check_read_count(len(self._read) + 1)
            self._read[key] = None
        return self._records.get(key)

    def _read_sum(self, add: Add) -> Found:
        """The commit validates the stored value, so its Add gives the same sum."""
        check_read_count(len(self._read) + (add.key not in self._read))
        self._read[add.key] = None
        stored = self._records.get(add.key)
        return Found(_sum(add.key, stored.value if stored else None, add.delta), 0, 0, 0)

    def join(self, conditions: Iterable[Condition]) -> None:
        """If a key is read twice, the first condition decides."""
        for one in conditions:
            self._joined.setdefault(one.key if isinstance(one, Compare) else len(self._joined), one)
            self._joined_keys += max(1, len(one.keys)) if isinstance(one, RangeIs) else 0
            check_read_count(max(len(self._joined), self._joined_keys))

    def write(self, operation: Put | Delete) -> None:
        if (earlier := self._writes.get(operation.key)) is None:
            self._check_room()
        if type(operation) is KeptPut:
            key, value = operation.key, operation.value
            if isinstance(earlier, Put):  # it keeps what that write would have left
                operation = replace(earlier, value=value)
            elif type(earlier) is Delete or key in self._deleted or (key in self._read and not self._records.get(key)):
                operation = Put(0, key, value)  # the function knows that it creates the key
        self._writes[operation.key] = operation

    def add(self, key: bytes, delta: int) -> None:
        """Combine an increment with the key's earlier write. Raises IncrementRefused, and then changes nothing."""
        earlier = self._writes.get(key)
        if earlier is None:
            self._check_room()
        if isinstance(earlier, Put):
            self._writes[key] = replace(earlier, value=_sum(key, earlier.value, delta))
        elif type(earlier) is Add:
            if earlier.delta + delta not in COUNTER_RANGE:
                raise refusal(key, None)
            self._writes[key] = Add(0, key, earlier.delta + delta)
        elif earlier is not None or key in self._deleted:
            self._writes[key] = Put(0, key, _sum(key, None, delta))
        else:
            self._writes[key] = Add(0, key, delta)

    def delete_range(self, start: bytes, end: bytes) -> None:
        if end and start == end:
            return
        for key in _between(self.written(), start, end):
            del self._writes[key]
        self._counts = tuple(one for one in self._counts if not _between([one.key], start, end))
        self._check_room()
        self.range_deletes.append(DeleteRange(0, start, end))
        self._deleted.add(start, end)

    def tally(self, key: bytes) -> tuple[int, int]:
        """The version of a fetched key, which the commit does not validate, and what `count` has added to it."""
        record = None if key in self._deleted else self._records.get(key)
        return 0 if record is None else record.version, sum(one.key == key for one in self._counts)

    def count(self, key: bytes, limit: int, *, room: int) -> None:
        """Add 1 to the version of an empty key. Others who do so conflict only if the version would pass `limit`.

        Raises TooLarge, and then changes nothing, unless `room` further writes fit too.
        """
        if len(self.operations()) + 1 + room > TXN_OPERATIONS_MAX:
            raise TooLarge(f"a transaction may write at most {TXN_OPERATIONS_MAX} keys and ranges")
        if key not in self._deleted:
            self._joined["count", key] = Compare(key, "version", "<", limit - self.tally(key)[1])
        self._counts += (Put(0, key, b""),)

    def written(self) -> list[bytes]:
        return sorted(self._writes)

    def _check_room(self) -> None:
        if len(self._writes) + len(self.range_deletes) >= TXN_OPERATIONS_MAX:
            raise TooLarge(f"a transaction may write at most {TXN_OPERATIONS_MAX} keys and ranges")

    # -- committing
    def updated(self) -> set[bytes]:
        """The keys that were read and then written."""
        return self._read.keys() & self._writes.keys()

    def operations(self) -> list[TxnOperation]:
        return [*self.range_deletes, *self._writes.values(), *self._counts]

    def conditions(self) -> list[Condition]:
        keys = [key for key in self._read if key not in self.scanned]
        ranges = [
            RangeIs(start, end, [(key, self._revision(key)) for key in _between(self._present, start, end)])
            for start, end in self.scanned
        ]
        return [
            *(Compare(key, "mod_revision", "==", self._revision(key)) for key in keys),
            *ranges,
            *self._joined.values(),
        ]

    def _revision(self, key: bytes) -> int:
        record = self._records.get(key)
        return 0 if record is None else record.mod_revision


class Cursor:
    """One scan of a workspace. It skips keys created after it began, so a loop that inserts keys terminates."""

    def __init__(self, workspace: Workspace, start: bytes, end: bytes, limit: int | None, *, reverse: bool) -> None:
        self._workspace = workspace
        self._rest = None if end and start == end else (start, end)
        self._left = limit
        self._reverse = reverse
        self._written = workspace.written()
        self._hidden = b""

    def request(self) -> Scan | None:
        """The next page to fetch, or None at the end."""
        if self._rest is None or (self._left is not None and self._left <= 0):
            return None
        limit = SCAN_KEYS_MAX
        if self._left is not None and not self._workspace.range_deletes:
            limit = min(limit, self._left + len(self._written) + bool(self._hidden))  # each write may hide one key
        return Scan(0, *self._rest, limit, reverse=self._reverse)

    def seek(self, rest: Bounds | None, hidden: bytes = b"") -> None:
        """Continue with this range, without the `hidden` key. The keys before it do not count as read."""
        self._rest, self._hidden = rest, hidden

    def items(self, page: Page) -> Iterator[Item]:
        """Merge the requested page with earlier reads and writes. Only what is consumed counts as read."""
        assert self._rest is not None
        workspace, (start, end) = self._workspace, self._rest
        if page.cursor is None:
            self._rest = None
        elif self._reverse:
            self._rest, start = (start, page.cursor), page.cursor
        else:
            self._rest, end = (page.cursor, end), page.cursor
        keys = {*workspace.learn_range(start, end, page.items), *_between(self._written, start, end)}
        for key in sorted(keys, reverse=self._reverse):
            if key == self._hidden or (record := workspace.read(key)) is None:
                continue
            workspace.scanned.add(*((key, end) if self._reverse else (start, key_after(key))))
            yield Item(key, record.value, record.mod_revision, record.create_revision, record.version)
            if self._left is not None:
                self._left -= 1
                if self._left == 0:
                    return
        workspace.scanned.add(start, end)


class ChildCursor:
    """One listing of a workspace. Of a folder it reads the first key only, which proves that the folder exists."""

    def __init__(self, workspace: Workspace, level: Level, bounds: Bounds | None, limit: int | None) -> None:
        self._keys = Cursor(workspace, *(bounds or (b"", b"")), None, reverse=level.reverse)
        self._level = level
        self._left = 0 if bounds is None else 1 << 63 if limit is None else limit
        self._page_keys = PROBE_KEYS
        self._bounds = b"", b""  # of the last request

    def request(self) -> Scan | None:
        scan = self._keys.request() if self._left > 0 else None
        if scan is not None:
            self._bounds, scan.limit = (scan.start, scan.end), self._page_keys
        return scan

    def items(self, page: Page) -> Iterator[Child]:
        self._page_keys = min(2 * self._page_keys, SCAN_KEYS_MAX)
        for item in self._keys.items(page):
            if item.key == self._level.hidden:
                continue
            self._left -= 1
            if folder := self._level.folder_of(item.key):
                self._keys.seek(self._level.beyond(item.key, self._bounds))
                self._page_keys = PROBE_KEYS
            yield folder or item
            if folder or self._left == 0:
                return


def check_read_count(count: int) -> None:
    if count > TXN_READ_KEYS_MAX:
        raise TooLarge(f"a transaction may read at most {TXN_READ_KEYS_MAX} keys; use snapshot() to read more")


def _sum(key: bytes, value: bytes | None, delta: int) -> bytes:
    if (total := incremented(value, delta)) is None:
        raise refusal(key, value)
    return total


def _between(keys: list[bytes], start: bytes, end: bytes) -> list[bytes]:
    return keys[bisect_left(keys, start) : bisect_left(keys, end) if end else None]

"""Lists the keys and folders under a prefix with ordinary scans, for the client and the REST API. No I/O happens here.

A key is in a folder if the delimiter occurs in it after the prefix. The folder's name is the key up to the end of the
first occurrence. The keys of a folder are adjacent, so the next scan can begin beyond them.

Invariant: the remaining range holds no key of a child that was listed, and every key of the children that were not.
           It is the whole state of a listing, so pages neither repeat nor skip a child, across any splits and merges.
Invariant: at most one scan returns keys of a given folder, however many keys and shards the folder has.
"""

from dataclasses import dataclass

import msgspec

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import key_after, overlap, prefix_end
from kvstore.base.limits import LONG_KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.operations.keys import Item, Page, Scan

PROBE_KEYS = 15  # the smallest scan; a rate limit charges it like a read of one key
KEYS_PER_CHILD = 8  # a scan asks for this many keys per child that the last one found, which bounds the waste
BYTES_PER_KEY = 4_096  # so that a probe into a folder of large values stops early

Bounds = tuple[bytes, bytes]
"""[start, end); an empty end means no bound."""


class Folder(msgspec.Struct, gc=False, frozen=True):
    """The keys that begin with `key`, which ends with the delimiter. Pass it to `children` to list them."""

    key: bytes


Child = Item | Folder


@dataclass(frozen=True, slots=True, kw_only=True)
class Level:
    """One level of the hierarchy, and the direction in which it is listed. Raises Invalid or TooLarge."""

    prefix: bytes
    delimiter: bytes
    reverse: bool = False
    hidden: bytes = b""  # a key that is read but not listed

    def __post_init__(self) -> None:
        if not self.delimiter:
            raise Invalid("the delimiter must not be empty")
        if len(self.delimiter) > LONG_KEY_BYTES_MAX:
            raise TooLarge(f"the delimiter exceeds {LONG_KEY_BYTES_MAX} bytes")

    def folder_of(self, key: bytes) -> Folder | None:
        at = key.find(self.delimiter, len(self.prefix))
        return None if at < 0 else Folder(key[: at + len(self.delimiter)])

    def beyond(self, key: bytes, bounds: Bounds) -> Bounds | None:
        """The part of `bounds` that is listed after the key, or after its folder. None if there is none."""
        folder = self.folder_of(key)
        if self.reverse:
            return overlap(*bounds, b"", key if folder is None else folder.key)
        start = key_after(key) if folder is None else prefix_end(folder.key)
        return overlap(*bounds, start, b"") if start else None  # nothing follows a name of only 0xff bytes


class Listing:
    """The progress of one listing. While it has `more`, run `request()` and pass the page to `take`."""

    def __init__(self, level: Level, bounds: Bounds | None, limit: int | None) -> None:
        self.rest = bounds and overlap(*bounds, b"", b"")
        self._level = level
        self._left = 1 << 63 if limit is None else limit
        self._keys = PROBE_KEYS

    @property
    def more(self) -> bool:
        return self.rest is not None and self._left > 0

    def request(self) -> Scan:
        assert self.rest is not None
        limit = min(self._keys, self._left)  # a page has no more children than keys, so none is ever dropped
        return Scan(0, *self.rest, limit, min(self._keys * BYTES_PER_KEY, SCAN_BYTES_MAX), self._level.reverse)

    def take(self, page: Page) -> list[Child]:
        """The children in a page, whose cursor must continue into the next shard."""
        assert self.rest is not None
        children: list[Child] = []
        for item in page.items:
            if item.key == self._level.hidden:
                continue
            child = self._level.folder_of(item.key) or item
            if not children or children[-1].key != child.key:
                children.append(child)
        if page.cursor is None:
            self.rest = None
        else:
            self.rest = (self.rest[0], page.cursor) if self._level.reverse else (page.cursor, self.rest[1])
            if children and isinstance(children[-1], Folder):
                self.rest = self._level.beyond(children[-1].key, self.rest)
        self._left -= len(children)
        self._keys = max(PROBE_KEYS, min(len(children) * KEYS_PER_CHILD, SCAN_KEYS_MAX))
        return children

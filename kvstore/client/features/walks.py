"""Reads a range one request at a time, for `async for` or for a thread. A *walk* plans the requests, without I/O."""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from operator import index
from typing import Any, Protocol

from kvstore.client.keys import Key, range_after
from kvstore.operations import Item, Page, Scan
from kvstore.operations.folders import Bounds

ReadPage = Callable[[Scan], Awaitable[Page]]
"""Runs one scan. The page's cursor continues into the next shard."""


class Walk[T](Protocol):
    """While it has `more`, run `request()` and pass the page to `take`. A shallow copy continues independently."""

    @property
    def more(self) -> bool: ...
    def request(self) -> Scan: ...
    def take(self, page: Page) -> list[T]: ...


class KeyWalk:
    """The walk of `scan`. Raises Invalid or TooLarge."""

    def __init__(
        self, bounds: Bounds, *, after: Key | None, limit: int | None, reverse: bool, page_keys: int, page_bytes: int
    ) -> None:
        self._rest, self._hidden = range_after(bounds, after, reverse=reverse)
        self._reverse = bool(reverse)
        self._left = 1 << 63 if limit is None else index(limit)
        self._page_keys, self._page_bytes = index(page_keys), index(page_bytes)
        self.more = self._rest is not None and self._left > 0

    def request(self) -> Scan:
        assert self._rest is not None
        limit = min(self._page_keys, self._left + bool(self._hidden))
        return Scan(0, *self._rest, limit, self._page_bytes, self._reverse)

    def take(self, page: Page) -> list[Item]:
        assert self._rest is not None
        items = page.items
        if self._hidden:
            items, self._hidden = [one for one in items if one.key != self._hidden][: self._left], b""
        self._left -= len(items)
        self.more = page.cursor is not None and self._left > 0
        if page.cursor is not None:
            self._rest = (self._rest[0], page.cursor) if self._reverse else (page.cursor, self._rest[1])
        return items


class Reader[T]:
    """One walk, for `async for`. `blocking` gives the same results to a thread."""

    def __init__(self, walk: Walk[T], read_page: ReadPage) -> None:
        self._walk = walk
        self._read_page = read_page

    async def _read(self) -> list[T]:
        return self._walk.take(await self._read_page(self._walk.request()))

    def _end(self) -> None:
        """The iteration has ended, perhaps early. This may run on any thread, as a finalizer."""

    async def __aiter__(self) -> AsyncIterator[T]:
        try:
            while self._walk.more:
                for one in await self._read():
                    yield one
        finally:
            self._end()

    def blocking(self, wait: Callable[[Coroutine[Any, Any, list[T]]], list[T]]) -> Iterator[T]:
        try:
            while self._walk.more:
                yield from wait(self._read())
        finally:
            self._end()

"""Implements `runs.streams.Source` with a client. Its requests last through any outage."""

import math
from collections.abc import Coroutine, Sequence
from typing import Any

from kvstore.client import Client, Found, Page, Watch
from kvstore.runs.limits import STREAM_PAGE_MAX
from kvstore.runs.streams import Change


class ClientSource:
    """With `singly`, its watches return one change at a time, which costs less if there are few."""

    def __init__(self, kv: Client, *, singly: bool = False) -> None:
        self._kv = kv
        self._changes = _Changes if singly else _Batches

    async def get_record(self, key: bytes, /) -> Found | None:
        return await self._kv.get_record(key, timeout=math.inf)

    async def scan_page(self, *, start: bytes, end: bytes, limit: int, reverse: bool) -> Page:
        return await self._kv.scan_page(start=start, end=end, limit=limit, reverse=reverse, timeout=math.inf)

    async def watch(self, start: bytes, end: bytes) -> _Changes:
        return self._changes(await self._kv.watch(start=start, end=end, timeout=math.inf).open())


class _Changes:
    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    async def next(self) -> Sequence[Change]:
        event = await anext(self._watch)
        return ((event.key, event.value),)

    def close(self) -> Coroutine[Any, Any, None]:
        return self._watch.close()


class _Batches(_Changes):
    def __init__(self, watch: Watch) -> None:
        super().__init__(watch)
        self._taken: list[Change] = []  # survives a cancellation

    async def next(self) -> Sequence[Change]:
        while len(self._taken) < STREAM_PAGE_MAX and (event := await self._watch.next(0 if self._taken else None)):
            self._taken.append((event.key, event.value))
        taken, self._taken = self._taken, []
        return taken

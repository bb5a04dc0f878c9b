"""What a queue needs from its keyspace."""

from collections.abc import AsyncIterable, Iterable
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import Protocol

from kvstore.operations import Condition, Item, Page, TxnDone, TxnOperation
from kvstore.wire.events import Event


class Events(Protocol):
    """An open watch."""

    async def next(self, timeout: float | None = None) -> Event | None:
        """None after `timeout` seconds, which may be infinite."""


class Moment(Protocol):
    """Reads that all show the same moment."""

    def scan(self, start: bytes, end: bytes, *, limit: int | None = None) -> AsyncIterable[Item]: ...

    async def count(self, start: bytes, end: bytes) -> int: ...


class Store(Protocol):
    """One keyspace. A Client has these methods, and documents them."""

    @property
    def keyspace(self) -> str: ...

    @property
    def random(self) -> Random: ...

    def time(self) -> float: ...

    async def get(self, key: bytes, /) -> bytes | None: ...

    async def scan_page(self, *, start: bytes, end: bytes, limit: int, max_staleness: float | None = None) -> Page: ...

    async def txn(
        self,
        conditions: Iterable[Condition],
        then: Iterable[TxnOperation],
        otherwise: Iterable[TxnOperation] = (),
        /,
        *,
        timeout: float | None = None,
    ) -> TxnDone:
        """Raises Timeout if its outcome is unknown."""

    def watch(self, *, prefix: bytes, timeout: float | None = None) -> AbstractAsyncContextManager[Events]: ...

    def _one_moment(self, start: bytes, end: bytes) -> AbstractAsyncContextManager[Moment]: ...

"""Reads a range of any size as a series of bounded parts, and merges them.

Invariant: every part is read at the revision of the first.
Invariant: a cached count is used only for a successful read of the same range at the same revision.
Invariant: a response grows beyond LARGE_BYTES by more than one part only while it holds one of the node's large slots.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from operator import attrgetter
from weakref import WeakValueDictionary

from msgspec.structs import replace

from kvstore.api.etcd import errors
from kvstore.api.etcd.batcher import Batcher
from kvstore.api.etcd.rpc import Call, RpcError, Status
from kvstore.base.limits import MIB
from kvstore.operations.etcd import KeyValue, Range, Ranged

RESPONSE_BYTES_MAX = 256 * MIB
ITEM_OVERHEAD_BYTES = 128  # counted for each key, besides its key and value
LARGE_BYTES = 2 * MIB
LARGE_RESPONSES_MAX = 2  # under construction on a node
RESPONSES_MAX = 64  # under construction for one keyspace and consistency level
WAIT_SECONDS_MAX = 30  # for a slot, or for a part to make progress
RESTARTS_MAX = 3
COUNTS_MAX = 1_024
COUNT_SECONDS = 30


class Counts:
    """How many keys followed recent pages. Without it, a paged listing would take quadratic time."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[object, ...], tuple[int, int, float]] = OrderedDict()

    def get(self, call: Call, operation: Range) -> tuple[int, int] | None:
        """A revision, and the range's count at that revision."""
        found = self._entries.get(self._key(call, operation.start, operation.end, operation.revision))
        return found[:2] if found and asyncio.get_running_loop().time() < found[2] else None

    def remember(self, call: Call, operation: Range, page: Ranged) -> None:
        revision = operation.revision or page.revision
        entry = revision, page.count - len(page.items), asyncio.get_running_loop().time() + COUNT_SECONDS
        for requested in {revision, operation.revision}:  # a client may or may not fix the next page's revision
            key = self._key(call, page.items[-1].key + b"\0", operation.end, requested)
            self._entries[key] = entry
            self._entries.move_to_end(key)
        while len(self._entries) > COUNTS_MAX:
            self._entries.popitem(last=False)

    @staticmethod
    def _key(call: Call, start: bytes, end: bytes, revision: int) -> tuple[object, ...]:
        return call.keyspace, call.header(0).cluster_id, start, end, revision  # a recreated keyspace has a new id


class Budget:
    """The size of one response, which may contain several ranges."""

    def __init__(self, slots: AsyncExitStack, large: asyncio.Semaphore) -> None:
        self.used = 0
        self._slots = slots
        self._large: asyncio.Semaphore | None = large  # None once it is held

    async def charge(self, size: int) -> None:
        self.used += size
        if self.used > RESPONSE_BYTES_MAX:
            text = f"kvstore: the response exceeds {RESPONSE_BYTES_MAX // MIB} MiB; set a limit and read in pages"
            raise RpcError(Status.RESOURCE_EXHAUSTED, text)
        if self.used > LARGE_BYTES and self._large is not None:
            await _acquire(self._slots, self._large)
            self._large = None


class RangeReader:
    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._counts = Counts()
        self._large = asyncio.Semaphore(LARGE_RESPONSES_MAX)
        self._slots: WeakValueDictionary[tuple[str, bool], asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def budget(self, call: Call, *, serializable: bool) -> AsyncIterator[Budget]:
        """Serializable reads have their own slots, because the others may all be waiting for a leader."""
        semaphore = self._slots.setdefault((call.keyspace, serializable), asyncio.Semaphore(RESPONSES_MAX))
        async with AsyncExitStack() as slots:
            await _acquire(slots, semaphore)
            yield Budget(slots, self._large)

    async def read(self, call: Call, operation: Range, budget: Budget, *, serializable: bool) -> Ranged:
        """The whole result. A read of current data starts again if a compaction overtakes it."""
        used = budget.used
        for _ in range(1 + RESTARTS_MAX):
            try:
                return await self._read(call, operation, budget, serializable)
            except RpcError as error:
                if operation.revision or error.status != Status.OUT_OF_RANGE:
                    raise
                budget.used = used
        raise errors.TIMED_OUT()

    async def _read(self, call: Call, operation: Range, budget: Budget, serializable: bool) -> Ranged:
        is_page = _in_key_order(operation) and operation.limit and not (operation.filters or operation.count_only)
        known = self._counts.get(call, operation) if is_page else None
        part = await self._part(call, replace(operation, counted=not known), serializable)
        if known and known[0] != (operation.revision or part.revision):
            known = None
            part = await self._part(call, operation, serializable)
        current = part.revision
        merge = _Merge(replace(operation, revision=operation.revision or current, counted=not known))
        await budget.charge(merge.add(part))
        while part.cursor is not None and not (known and merge.is_full):
            part = await self._part(call, merge.rest(part.cursor), serializable)
            await budget.charge(merge.add(part))
        items, count = merge.sorted(), known[1] if known else merge.count
        result = Ranged(current, items, count, count > len(items) if is_page else merge.more)
        if is_page and result.more and items:
            self._counts.remember(call, operation, result)
        return result

    async def _part(self, call: Call, operation: Range, serializable: bool) -> Ranged:
        """A read of the past makes no progress until the shard has loaded the changes since then."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_SECONDS_MAX
        while loop.time() < deadline:
            part: Ranged = await self._batcher.read(call, operation, serializable=serializable)
            if part.cursor != operation.start:
                return part
        raise errors.TIMED_OUT()


class _Merge:
    """Combines the results of consecutive parts of a range, each of them sorted and limited."""

    def __init__(self, operation: Range) -> None:
        self._operation = operation
        self._items: list[KeyValue] = []
        self.count = 0
        self.more = False

    @property
    def is_full(self) -> bool:
        return 0 < self._operation.limit <= len(self._items)

    def add(self, part: Ranged) -> int:
        """Return the change in size."""
        items, limit = self._items, self._operation.limit
        items += part.items
        self.count += part.count
        self.more |= part.more
        change = _size(part.items)
        if 0 < limit < len(items):
            change -= _size(self.sorted()[limit:])
            del items[limit:]
            self.more = True
        return change

    def rest(self, start: bytes) -> Range:
        """The read of the next part, which asks only for what can still change the result."""
        rest = replace(self._operation, start=start)
        if _in_key_order(rest) and rest.limit:
            rest.limit = max(1, rest.limit - len(self._items))  # one further match decides `more`
            rest.count_only |= self.is_full and self.more
        return rest

    def sorted(self) -> list[KeyValue]:
        if not _in_key_order(self._operation):  # stable, so ties stay in key order
            self._items.sort(key=attrgetter(self._operation.sort), reverse=self._operation.descending)
        return self._items


def _in_key_order(operation: Range) -> bool:
    return operation.sort == "key" and not operation.descending


def _size(items: Sequence[KeyValue]) -> int:
    return sum([len(one.key) + len(one.value) for one in items]) + ITEM_OVERHEAD_BYTES * len(items)


async def _acquire(slots: AsyncExitStack, semaphore: asyncio.Semaphore) -> None:
    try:
        async with asyncio.timeout(WAIT_SECONDS_MAX if semaphore.locked() else None):
            await slots.enter_async_context(semaphore)
    except TimeoutError:
        raise errors.TOO_MANY_REQUESTS() from None

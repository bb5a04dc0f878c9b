"""Reads a range of any size as a series of bounded parts.

Invariant: every part is read at the revision of the first. Each further part waits for its keyspace's turn.
Invariant: a cached count is used only for a successful read of the same range at the same revision.
Invariant: a response grows beyond LARGE_BYTES by more than one part only while it holds one of the node's large slots.
Invariant: a response is charged to the node's pool while it is built. After that, its connection is.
Invariant: a Range that takes a few parts does not wait for those that take many.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from kvstore.base.limits import MIB
from kvstore.operations.etcd import KeyValue, Range, Ranged, SortTarget
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.ordering import InKeyOrder, Sorted
from kvstore.server.api.etcd.read_again import ResponseDropped
from kvstore.server.api.etcd.rpc import Call, RpcError, Status
from kvstore.server.resources.long_work import Slices
from kvstore.server.resources.memory import UNMETERED_BYTES, Memory, response_lane
from kvstore.server.resources.pool import BEGUN, Hold, Pool

LARGE_BYTES = 2 * MIB
LARGE_RESPONSES_MAX = 4  # under construction on a node, or fewer if its memory is small; a keyspace gets half
NODE_RESPONSES_MAX = 4_096
RESPONSES_MAX = 64  # under construction for one keyspace and consistency level, and as many streams
SHORT_READS_MAX = 16  # likewise, of the reads that find those slots taken
SHORT_READ_PARTS = 4
WAIT_SECONDS_MAX = 30  # for a slot, or for a part to make progress
RETRY_SECONDS = 0.05  # after a further part was refused, as by a rate limit
RESTARTS_MAX = 3
COUNTS_MAX = 1_024
COUNT_SECONDS = 30


class Listed(NamedTuple):
    revision: int  # the shard's
    kvs: list[bytes]  # the parts of a Composed
    total: int  # etcd's `count`
    more: bool


class _NeedsMoreParts(Exception):
    """The read must begin again with an ordinary slot."""


class Keeper(Protocol):
    """Takes the selected keys of each part."""

    size: int  # of what it holds

    async def add(self, items: list[KeyValue]) -> None: ...
    async def finish(self) -> list[bytes]: ...


class Counts:
    """How many keys followed recent pages. Counting at a past revision looks up every key that has changed since."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[object, ...], tuple[int, float]] = OrderedDict()

    def get(self, call: Call, operation: Range) -> int | None:
        """None for a read of current data."""
        found = self._entries.get(self._key(call, operation.start, operation.end, operation.revision))
        return found[0] if found and asyncio.get_running_loop().time() < found[1] else None

    def remember(self, call: Call, operation: Range, revision: int, last_key: bytes, count: int) -> None:
        key = self._key(call, last_key + b"\0", operation.end, revision)
        self._entries[key] = count, asyncio.get_running_loop().time() + COUNT_SECONDS
        self._entries.move_to_end(key)
        if len(self._entries) > COUNTS_MAX:
            self._entries.popitem(last=False)

    @staticmethod
    def _key(call: Call, start: bytes, end: bytes, revision: int) -> tuple[object, ...]:
        return call.keyspace, call.header(0).cluster_id, start, end, revision  # a recreated keyspace has a new id


class Budget:
    """The size and the pace of one response, which may contain several ranges."""

    def __init__(self, call: Call, holds: ExitStack, memory: Memory, large: Pool) -> None:
        self.used = 0
        self.parts_left = math.inf
        self.slices: Slices = call.slices()
        self.bytes_max = memory.response_bytes_max
        self._call = call
        self._holds = holds
        self._reads = memory.reads
        self._memory = holds.enter_context(Hold(memory.responses, call.keyspace))
        self._large: Pool | None = large  # None once it has a slot

    async def resize(self, used: int) -> None:
        """It never waits for memory, since two responses could then wait for each other's. Raises ResponseDropped."""
        self.used = used
        if used > self.bytes_max:
            text = f"kvstore: the response exceeds {self.bytes_max // MIB} MiB; set a limit and read in pages"
            raise RpcError(Status.RESOURCE_EXHAUSTED, text + ", or raise the node's --memory")
        call, memory = self._call, self._memory
        granted = self._reads.granted_bytes
        if used > max(UNMETERED_BYTES, granted + memory.amount):
            lane = BEGUN if self._large is None else response_lane(used)
            if not self._reads.has_room(call.keyspace, used - granted - memory.amount, lane):
                raise ResponseDropped(self.bytes_max if granted else 2 * used)
            memory.resize(used - granted)
        if used > LARGE_BYTES and self._large is not None:
            self._holds.enter_context(await slot_of(self._large, call))
            self._large = None


class RangeReader:
    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._counts = Counts()
        self._memory = memory = batcher.memory
        self._large = Pool(min(LARGE_RESPONSES_MAX, memory.responses.total // memory.response_bytes_max))
        self._slots = Pool(NODE_RESPONSES_MAX, keyspace_max=RESPONSES_MAX)
        self._short_reads = Pool(NODE_RESPONSES_MAX // 4, keyspace_max=SHORT_READS_MAX)

    async def within_budget(
        self, call: Call, read: Callable[[Budget], Awaitable[Listed]], *, serializable: bool
    ) -> Listed:
        """While the slots are taken, try `read` first as if it were short. A long one wastes those parts."""
        if not self._slots.allows((call.keyspace, serializable, False)):
            with suppress(_NeedsMoreParts), ExitStack() as holds:
                holds.enter_context(await slot_of(self._short_reads, call, serializable))
                budget = Budget(call, holds, self._memory, self._large)
                budget.parts_left = SHORT_READ_PARTS
                return await read(budget)
        async with self.budget(call, serializable=serializable) as budget:
            return await read(budget)

    @asynccontextmanager
    async def budget(self, call: Call, *, serializable: bool, streamed: bool = False) -> AsyncIterator[Budget]:
        """Serializable reads have their own slots, because the others may all be waiting for a leader.

        So do streams, which wait for their clients.
        """
        with ExitStack() as holds:
            holds.enter_context(await slot_of(self._slots, call, serializable, streamed))
            yield Budget(call, holds, self._memory, self._large)

    async def read(
        self,
        call: Call,
        operation: Range,
        budget: Budget,
        *,
        serializable: bool,
        resort: SortTarget | None = None,
        keys_only: bool = False,
        continued: bool = False,
    ) -> Listed:
        """The whole result. A read of current data starts again if a compaction overtakes it.

        `resort` sorts the selected keys again and keeps one fewer than the limit. `keys_only` drops values that were
        read only for sorting. `continued` means that the call has already read at the operation's revision.
        """
        used = budget.used
        for _ in range(1 + RESTARTS_MAX):
            kept: Keeper = InKeyOrder()
            if resort or not _in_key_order(operation):
                kept = Sorted(
                    resort or operation.sort,
                    operation.limit - bool(resort),
                    budget.slices,
                    descending=operation.descending,
                    keys_only=keys_only,
                    size_max=budget.bytes_max - used,
                )
            try:
                listed, selected = await self._read(call, operation, budget, kept, serializable, continued)
                return listed._replace(more=selected == operation.limit) if resort else listed
            except RpcError as error:
                if operation.revision or error.status != Status.OUT_OF_RANGE:
                    raise
                budget.used = used
        raise errors.TIMED_OUT()

    async def read_into(
        self, kept: Keeper, call: Call, operation: Range, budget: Budget, *, serializable: bool
    ) -> Listed:
        """Like `read`, in key order only. It never starts again, so `kept` may pass the keys on."""
        assert _in_key_order(operation)
        return (await self._read(call, operation, budget, kept, serializable, False))[0]

    async def _read(
        self,
        call: Call,
        operation: Range,
        budget: Budget,
        kept: Keeper,
        serializable: bool,
        continued: bool,
    ) -> tuple[Listed, int]:
        """The result, and how many keys were added to `kept`."""
        is_page = _in_key_order(operation) and operation.limit and not (operation.filters or operation.count_only)
        known = self._counts.get(call, operation) if is_page else None
        slices, used = budget.slices, budget.used
        first = further_part if continued else _first_part
        part = await first(
            self._batcher, call, replace(operation, counted=not known), slices, serializable=serializable
        )
        current, revision = part.revision, operation.revision or part.revision
        progress = _Progress(replace(operation, revision=revision, counted=not known))
        while True:
            await kept.add(progress.add(part))
            await budget.resize(used + kept.size)
            if part.cursor is None or (known and progress.is_full):
                break
            budget.parts_left -= 1
            if budget.parts_left <= 0:
                raise _NeedsMoreParts
            part = await further_part(
                self._batcher, call, progress.rest(part.cursor), slices, serializable=serializable
            )
        count = known or progress.count
        more = count > progress.selected if is_page else progress.more
        if is_page and more and progress.selected:
            self._counts.remember(call, operation, revision, progress.last_key, count - progress.selected)
        kvs = await kept.finish()
        budget.used = used + kept.size
        return Listed(current, kvs, count, more), progress.selected


async def _first_part(batcher: Batcher, call: Call, operation: Range, _: Slices, *, serializable: bool) -> Ranged:
    part: Ranged = await batcher.read(call, operation, serializable=serializable)
    return part


async def further_part(batcher: Batcher, call: Call, operation: Range, slices: Slices, *, serializable: bool) -> Ranged:
    """A part at a revision that the call has already read at.

    It makes no progress until the shard has loaded the changes since then. It waits out overload, because a
    refusal would waste the earlier parts.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WAIT_SECONDS_MAX
    while loop.time() < deadline:
        await slices.next()
        try:
            part = await batcher.read_nearby(call, operation, serializable=serializable)
        except RpcError as error:
            if error.kind is not errors.TOO_MANY_REQUESTS or loop.time() + RETRY_SECONDS >= deadline:
                raise
            await asyncio.sleep(RETRY_SECONDS)
        else:
            if part.cursor != operation.start:
                return part
    raise errors.TIMED_OUT()


class _Progress:
    """Counts the consecutive parts of a range, each of them sorted and limited."""

    def __init__(self, operation: Range) -> None:
        self._operation = operation
        self.count = self.selected = 0
        self.more = False
        self.last_key = b""

    @property
    def is_full(self) -> bool:
        return 0 < self._operation.limit <= self.selected

    def add(self, part: Ranged) -> list[KeyValue]:
        """Return the keys that may belong to the result."""
        items, limit = part.items, self._operation.limit
        self.count += part.count
        self.more |= part.more or 0 < limit < self.selected + len(items)
        if limit and _in_key_order(self._operation):
            items = items[: limit - self.selected]
        self.selected += len(items)
        if items:
            self.last_key = items[-1].key
        return items

    def rest(self, start: bytes) -> Range:
        """The read of the next part, which asks only for what can still change the result."""
        rest = replace(self._operation, start=start)
        if _in_key_order(rest) and rest.limit:
            rest.limit = max(1, rest.limit - self.selected)  # one further match decides `more`
            rest.count_only |= self.is_full and self.more
        return rest


def _in_key_order(operation: Range) -> bool:
    return operation.sort == "key" and not operation.descending


async def slot_of(pool: Pool, call: Call, *kind: bool) -> Hold:
    """Wait for a slot. Each `kind` of call has a share of its own. Raises RpcError."""
    if (slot := await pool.wait((call.keyspace, *kind), WAIT_SECONDS_MAX)) is None:
        raise errors.shed(call)
    return slot

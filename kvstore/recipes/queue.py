"""A durable work queue with at-least-once delivery. See docs/queues.md.

Invariant: the number of partitions is stored before the first message, so every consumer looks where producers write.
Invariant: clocks decide only when a message is delivered. The claim key alone decides who may settle it.
"""

import copy
import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import cast

from prometheus_client import CollectorRegistry

from kvstore.client import (
    Client,
    Compare,
    Delete,
    Found,
    Get,
    Invalid,
    Item,
    Put,
    SyncClient,
    SyncTransaction,
    TimedPut,
    TooLarge,
    Transaction,
)
from kvstore.recipes.arguments import checked_count, checked_name, checked_seconds, checked_timeout, encoded
from kvstore.recipes.bridge import Recipe, bridged, finish_in
from kvstore.recipes.consumer import Consumer
from kvstore.recipes.consumer_loop import ConsumerLoop, Handler, Source
from kvstore.recipes.partition import (
    MESSAGE_ID,
    MICROSECONDS,
    PAGE_KEYS,
    Message,
    Partition,
    State,
    foreign_key,
    replace_claim,
    state_of,
)

NAME_BYTES_MAX = 200  # also of a deduplication id: both fit in one key
PARTITIONS_MAX = 64
ATTEMPTS_MAX = 1_000_000
ERROR_BYTES_MAX = 1_024
SECONDS_MIN = 0.001
DEAD_BATCH = 100


@dataclass(frozen=True)
class QueueCounts:
    ready: int  # includes claims that timed out
    delayed: int  # includes retries
    claimed: int
    dead: int


@dataclass(frozen=True)
class DeadLetter:
    id: str
    value: bytes
    attempts: int
    error: str


class Queue[C: Client | SyncClient](Recipe[C]):
    """Share one object between the threads or tasks of a process. It needs no closing."""

    def __init__(
        self,
        kv: C,
        name: bytes | str,
        *,
        visibility: float = 30,
        max_attempts: int = 5,
        backoff: float = 1,
        max_backoff: float = 300,
        dedup_window: float = 300,
        partitions: int | None = None,
    ) -> None:
        """Times are in seconds. The first use stores `partitions`; None means the stored number, or else 1."""
        super().__init__(kv)
        self._name = _short("the name", checked_name(name))
        if b"/{queue" in self._name:
            raise Invalid("the name of a queue cannot contain '/{queue'")
        self._visibility = checked_seconds("visibility", visibility, SECONDS_MIN)
        self._max_attempts = checked_count("max_attempts", max_attempts, ATTEMPTS_MAX)
        self._backoff = checked_seconds("backoff", backoff)
        self._max_backoff = checked_seconds("max_backoff", max_backoff)
        self._dedup_window = checked_seconds("dedup_window", dedup_window, SECONDS_MIN)
        self._requested = None if partitions is None else checked_count("partitions", partitions, PARTITIONS_MAX)
        self._partitions: list[Partition] = []
        self._consumer: tuple[Client, Consumer] | None = None
        self._last_stamp = 0

    @bridged
    async def enqueue(
        self,
        kv: Client,
        value: bytes | str,
        *,
        delay: float = 0,
        dedup_id: bytes | str | None = None,
        key: bytes | str | None = None,
        txn: Transaction | SyncTransaction | None = None,
    ) -> str:
        """Add a message and return its id, or that of the message with the same `dedup_id` within the window.

        Messages with the same `key` share a partition. With `txn`, the message is added when that commits.
        """
        self._check_transaction(txn)
        value, delay = encoded(value), checked_seconds("delay", delay)
        dedup = None if dedup_id is None else _short("dedup_id", encoded(dedup_id))
        route = dedup if key is None else encoded(key)
        partitions = await self._load(kv, create=True)
        partition = partitions[kv.random.randrange(len(partitions))] if route is None else _hashed(partitions, route)
        seen = None if dedup is None else _hashed(partitions, dedup).seen + dedup
        id = f"{partition.number:02x}{self._stamp(kv):014x}{kv.random.getrandbits(64):016x}"
        puts = [Put(0, partition.body_key(id), value), self._schedule(kv, partition, id, 0, delay)]
        if txn is not None:

            def write(earlier: bytes | None) -> str:
                if earlier is not None:
                    return earlier.decode()
                for put in puts:
                    txn.put(put.key, put.value)
                if seen:
                    txn.put(seen, id, ttl=self._dedup_window)
                return id

            return await finish_in(txn, seen, write)
        if seen is None:
            await kv.txn([], puts)
            return id
        marker = TimedPut(0, seen, id.encode(), round(self._dedup_window * 1_000))
        return (await _create(kv, marker, *puts)).decode()

    def consume(
        self,
        handler: Handler,
        *,
        concurrency: int = 1,
        shutdown_timeout: float = 20,
        timeout: float | None = None,
        registry: CollectorRegistry | None = None,
    ) -> ConsumerLoop[C]:
        """A context manager that calls `handler(message)` in the background, for up to `concurrency` messages at once.

        A plain function runs in a thread. The message stays hidden while it runs, and is acknowledged if it returns
        or rejected if it raises or exceeds `timeout`. Leaving the block gives handlers `shutdown_timeout` seconds to
        finish. The loop adds its metrics to a Prometheus `registry`.
        """
        return ConsumerLoop(self._kv, self._source, handler, concurrency, shutdown_timeout, timeout, registry)

    @bridged
    async def claim(
        self, kv: Client, timeout: float | None = None, *, visibility: float | None = None
    ) -> Message | None:
        """Wait for a message, and hide it for `visibility` seconds. Returns None after `timeout`; 0 tries once."""
        timeout, visibility = checked_timeout(timeout), self._checked_visibility(visibility)
        partitions = await self._load(kv, create=True)
        if self._consumer is None or self._consumer[0] is not kv:  # a SyncClient has a new Client after a fork
            self._consumer = kv, self._new_consumer(kv, partitions)
        return await self._consumer[1].claim(kv, timeout, visibility)

    @bridged
    async def extend(self, kv: Client, message: Message, visibility: float | None = None) -> None:
        """Hide the message until `visibility` seconds from now. Raises ClaimLost."""
        partition, deadline = self._partition_of(message), kv.time() + self._checked_visibility(visibility)
        due, claim = partition.hold(message.id, message.attempt, message.key.rpartition(b"/")[2].decode(), deadline)
        await replace_claim(kv, message, [due, claim])
        message._due_key = due.key

    @bridged
    async def ack(self, kv: Client, message: Message, *, txn: Transaction | SyncTransaction | None = None) -> None:
        """Delete the message. Raises ClaimLost. At most one transaction that acknowledges a message commits."""
        self._check_transaction(txn)
        keys = [self._partition_of(message).body_key(message.id), message.key]
        message.handling.settling = True
        if txn is None:
            return await replace_claim(kv, message, [Delete(0, key) for key in keys])

        def delete(due_key: bytes | None) -> None:
            if due_key is None:
                raise message._lost()
            for key in (*keys, due_key):
                txn.delete(key)

        return await finish_in(txn, message.key, delete)

    @bridged
    async def nack(
        self, kv: Client, message: Message, *, error: object = "", delay: float | None = None, retry: bool = True
    ) -> bool:
        """Deliver the message again after the backoff, or after `delay`. Raises ClaimLost.

        After the last attempt, or with `retry=False`, it becomes a dead letter with `str(error)`. Returns whether it
        will be retried.
        """
        partition = self._partition_of(message)
        if delay is None:
            delay = min(self._backoff * 2 ** min(message.attempt - 1, 64), self._max_backoff)
            delay *= kv.random.randrange(750, 1_001) / 1_000
        delay = checked_seconds("delay", delay)
        if retry := retry and message.attempt < self._max_attempts:
            put = self._schedule(kv, partition, message.id, message.attempt, delay)
        else:
            text = str(error).encode(errors="replace")[:ERROR_BYTES_MAX].decode(errors="ignore")
            put = partition.dead_letter(message.id, message.attempt, text)
        message.handling.settling = True
        await replace_claim(kv, message, [Delete(0, message.key), put])
        return retry

    @bridged
    async def counts(self, kv: Client) -> QueueCounts:
        """Count the messages in each state at one moment. This takes time in proportion to the backlog."""
        ready = delayed = claimed = dead = 0
        if partitions := await self._load(kv):
            async with kv._one_moment(partitions[0].claims, partitions[-1].seen) as moment:
                microseconds = int(kv.time() * MICROSECONDS)
                for partition in partitions:
                    now, end = partition.due_key(microseconds), partition.due + b"\xff"
                    held = early = 0
                    async for item in moment.scan(partition.claims, partition.claims + b"\xff"):
                        held += item.value >= now
                    async for item in moment.scan(now, end, limit=PAGE_KEYS):
                        early += not state_of(item).timed  # from a producer whose clock is ahead
                    ready += await moment.count(partition.due, now) + early
                    delayed += await moment.count(now, end) - held - early
                    claimed += held
                    dead += await moment.count(partition.dead, partition.dead + b"\xff")
        return QueueCounts(ready, delayed, claimed, dead)

    @bridged
    async def dead_letters(self, kv: Client, *, limit: int = 100, after: str | None = None) -> list[DeadLetter]:
        """List dead letters in the order of their ids. To continue, pass the last id as `after`."""
        limit = checked_count("limit", limit, PAGE_KEYS)
        start = b"" if after is None else _checked_id(after) + b"\0"
        letters: list[DeadLetter] = []
        for partition in await self._load(kv):
            async for item in kv.scan(start=partition.dead + start, end=partition.dead + b"\xff", consistent=False):
                id, state = _dead_id(partition, item), state_of(item)
                if (value := await kv.get(partition.body_key(id))) is not None:
                    letters.append(DeadLetter(id, value, state.attempts, state.error))
                if len(letters) == limit:
                    return letters
        return letters

    @bridged
    async def requeue_dead(self, kv: Client, id: str | None = None) -> int:
        """Make one dead letter, or all, ready again with no attempts used. Returns their number."""
        return await self._remove_dead(kv, id, lambda partition, id: self._schedule(kv, partition, id, 0, 0))

    @bridged
    async def purge_dead(self, kv: Client, id: str | None = None) -> int:
        """Delete one dead letter, or all. Returns their number."""
        return await self._remove_dead(kv, id, lambda partition, id: Delete(0, partition.body_key(id)))

    def _new_consumer(self, kv: Client, partitions: list[Partition]) -> Consumer:
        return Consumer(kv.random.sample(partitions, len(partitions)), self._max_attempts)

    async def _source(self, kv: Client) -> Source:
        consumer = self._new_consumer(kv, await self._load(kv, create=True))
        queue = cast("Queue[Client]", copy.copy(self))
        queue._kv = kv

        async def release(message: Message) -> None:
            ready = self._schedule(kv, self._partition_of(message), message.id, message.attempt - 1, 0)
            await replace_claim(kv, message, [Delete(0, message.key), ready])

        return Source(
            name=self._name.decode(errors="replace"),
            visibility=self._visibility,
            new_key=self._partitions[0].bodies,
            claim=partial(consumer.claim, kv, None, self._visibility, waits_for_room=False),  # the loop reports it
            extend=queue.extend,
            ack=queue.ack,
            nack=lambda message, error: queue.nack(message, error=error),
            release=release,
            undone=consumer.undone,
        )

    async def _remove_dead(self, kv: Client, id: str | None, write: Callable[[Partition, str], Put | Delete]) -> int:
        suffix, removed = b"" if id is None else _checked_id(id), 0
        for partition in await self._load(kv):
            start: bytes | None = partition.dead + suffix
            end = partition.dead + suffix + b"\xff"
            while start is not None:
                page = await kv.scan_page(start=start, end=end, limit=DEAD_BATCH, max_staleness=0)
                unchanged = [Compare(item.key, "mod_revision", "==", item.mod_revision) for item in page.items]
                writes = [write(partition, _dead_id(partition, item)) for item in page.items]
                writes += [Delete(0, item.key) for item in page.items]
                if not writes or (await kv.txn(unchanged, writes)).failed is None:
                    removed += len(page.items)
                    start = page.cursor
        return removed

    async def _load(self, kv: Client, *, create: bool = False) -> list[Partition]:
        if not self._partitions:
            key = self._name + b"/{queue}/partitions"
            if (stored := await kv.get(key)) is None:
                if not create:
                    return []
                stored = await _create(kv, Put(0, key, b"%d" % (self._requested or 1)))
            if not (stored.isdigit() and len(stored) <= 2 and 1 <= int(stored) <= PARTITIONS_MAX):
                raise foreign_key(key)
            if self._requested not in (None, int(stored)):
                raise Invalid(f"the queue was created with partitions={int(stored)}, not {self._requested}")
            self._partitions = [Partition(self._name, number) for number in range(int(stored))]
        return self._partitions

    def _stamp(self, kv: Client) -> int:
        """The time in microseconds. It always rises, which keeps this object's messages in order."""
        self._last_stamp = max(int(kv.time() * MICROSECONDS), self._last_stamp + 1)
        return self._last_stamp

    def _schedule(self, kv: Client, partition: Partition, id: str, attempts: int, delay: float) -> Put:
        return partition.schedule(id, self._stamp(kv) + int(delay * MICROSECONDS), State(attempts, timed=delay > 0))

    def _checked_visibility(self, visibility: float | None) -> float:
        return self._visibility if visibility is None else checked_seconds("visibility", visibility, SECONDS_MIN)

    def _partition_of(self, message: Message) -> Partition:
        if not isinstance(message, Message):
            raise TypeError(f"expected a Message from claim(), not {type(message).__name__}")
        partition = Partition(self._name, int(message.id[:2], 16))
        if not message.key.startswith(partition.claims):
            raise Invalid("the message belongs to another queue")
        return partition


async def _create(kv: Client, put: Put, *others: Put) -> bytes:
    """Apply all puts unless the key of the first exists, and return that key's value."""
    done = await kv.txn([Compare(put.key, "version", "==", 0)], [put, *others], [Get(0, put.key)])
    return found.value if isinstance(found := done.results[0], Found) else put.value


def _hashed(partitions: list[Partition], data: bytes) -> Partition:
    return partitions[int.from_bytes(hashlib.sha256(data).digest()[:4]) % len(partitions)]


def _short(what: str, data: bytes) -> bytes:
    if not data:
        raise Invalid(f"{what} is empty")
    if len(data) > NAME_BYTES_MAX:
        raise TooLarge(f"{what} has more than {NAME_BYTES_MAX} bytes")
    return data


def _checked_id(id: str) -> bytes:
    if not MESSAGE_ID.fullmatch(id):
        raise Invalid("a message id has 32 lowercase hexadecimal digits")
    return id.encode()


def _dead_id(partition: Partition, item: Item) -> str:
    if not MESSAGE_ID.fullmatch(id := item.key.removeprefix(partition.dead).decode(errors="replace")):
        raise foreign_key(item.key)
    return id

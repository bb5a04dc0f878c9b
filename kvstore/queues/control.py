"""The operations on one queue: adding, settling and counting messages, and handling dead letters.

Invariant: the number of partitions is stored before the first message, so every consumer looks where producers write.
Invariant: clocks decide only when a message is delivered. The claim key alone decides who may settle it.
"""

import hashlib
from collections.abc import AsyncGenerator, Callable
from typing import NamedTuple

from kvstore.base.errors import Invalid
from kvstore.base.key_ranges import key_after
from kvstore.operations import Compare, Delete, Found, Get, Item, Page, Put, Result, Scan, TimedPut
from kvstore.queues.messages import MICROSECONDS, ClaimLost, DeadLetter, Message, QueueCounts
from kvstore.queues.partition import (
    MESSAGE_ID,
    PAGE_KEYS,
    Partition,
    State,
    foreign_key,
    is_current,
    replace_claim,
    state_of,
)
from kvstore.queues.settings import PARTITIONS_MAX, SECONDS_MIN, Settings, checked_seconds, checked_size
from kvstore.queues.store import Store

ERROR_BYTES_MAX = 1_024
DEAD_BATCH = 100


class Stamps:
    """Times in microseconds that always rise, which keeps one producer's messages in order."""

    def __init__(self) -> None:
        self.last = 0

    def next(self, now: float) -> int:
        self.last = max(int(now * MICROSECONDS), self.last + 1)
        return self.last


class NewMessage(NamedTuple):
    """The writes that add a message. With a `marker`, they and it apply only if its key is absent."""

    id: str
    body: Put
    due: Put
    marker: TimedPut | None

    @property
    def puts(self) -> list[Put]:
        return [self.body, self.due] if self.marker is None else [self.marker, self.body, self.due]

    @property
    def lookup(self) -> Get | Scan:
        """A read after the puts, from whose result `id_in` takes the id. A stored result thus names its message."""
        return Scan(0, self.due.key, key_after(self.due.key)) if self.marker is None else Get(0, self.marker.key)


class Added(NamedTuple):
    id: str  # of the message, or of the one that it duplicates
    created: bool


class QueueControl:
    """It remembers the number of partitions, so all calls must pass a store of the same keyspace."""

    def __init__(self, name: bytes, settings: Settings, stamps: Stamps | None = None) -> None:
        self.name = checked_size("the name", name)
        if b"/{queue" in name:
            raise Invalid("the name of a queue cannot contain '/{queue'")
        self.prefix = name + b"/{queue"  # of all its keys
        self.settings = settings
        self._stamps = stamps or Stamps()
        self._partitions: list[Partition] = []

    async def partitions(self, store: Store, *, create: bool = False) -> list[Partition]:
        """Empty if the queue was never used, unless `create`."""
        if not self._partitions:
            key, requested = self.prefix + b"}/partitions", self.settings.partitions
            if (stored := await store.get(key)) is None:
                if not create:
                    return []
                stored = await _create(store, key, b"%d" % (requested or 1))
            if not (stored.isdigit() and len(stored) <= 2 and 1 <= int(stored) <= PARTITIONS_MAX):
                raise foreign_key(key)
            if requested not in (None, int(stored)):
                raise Invalid(f"the queue was created with partitions={int(stored)}, not {requested}")
            self._partitions = [Partition(self.name, number) for number in range(int(stored))]
        return self._partitions

    async def new_message(
        self, store: Store, value: bytes, delay: float, dedup_id: bytes | None, key: bytes | None
    ) -> NewMessage:
        """Messages with the same `key` share a partition. This stores only the number of partitions."""
        checked_seconds("delay", delay)
        if dedup_id is not None:
            checked_size("dedup_id", dedup_id)
        route = dedup_id if key is None else key
        partitions = self._partitions or await self.partitions(store, create=True)
        partition = partitions[store.random.randrange(len(partitions))] if route is None else _hashed(partitions, route)
        id = f"{partition.number:02x}{self._stamps.next(store.time()):014x}{store.random.getrandbits(64):016x}"
        marker = None
        if dedup_id is not None:
            seen = _hashed(partitions, dedup_id).seen + dedup_id
            marker = TimedPut(0, seen, id.encode(), round(self.settings.dedup_window * 1_000))
        return NewMessage(
            id, Put(0, partition.body_key(id), value), self._ready(store, partition, id, 0, delay), marker
        )

    async def add(self, store: Store, new: NewMessage, *, recalls: bool = False) -> Added:
        """If the store `recalls`, it may return the result of an earlier attempt, whose message had another id."""
        then = [*new.puts, new.lookup] if recalls else new.puts
        if new.marker is None:
            done = await store.txn([], then)
        else:
            done = await store.txn([Compare(new.marker.key, "version", "==", 0)], then, [new.lookup])
        created = done.failed is None
        return Added(new.id if created and not recalls else id_in(done.results[-1]), created)

    async def extend(self, store: Store, message: Message, visibility: float | None = None) -> None:
        """Raises ClaimLost, like the next three."""
        partition, deadline = self.partition_of(message), store.time() + self.checked_visibility(visibility)
        due, claim = partition.hold(message.id, message.attempt, message.key.rpartition(b"/")[2].decode(), deadline)
        await replace_claim(store, message, [due, claim])
        message._due_key = due.key

    async def ack(self, store: Store, message: Message) -> None:
        await replace_claim(store, message, [*self.ack_deletes(message)])

    async def ack_all(self, store: Store, messages: list[Message]) -> list[bool]:
        """Acknowledge messages of one partition. Returns for each whether its delivery was still current."""
        if len(messages) > 1:
            deletes = [one for message in messages for one in (Delete(0, message._due_key), *self.ack_deletes(message))]
            if (failed := (await store.txn(map(is_current, messages), deletes)).failed) is None:
                return [True] * len(messages)
            before, after = messages[:failed], messages[failed + 1 :]
            parts = [part for part in (before, [messages[failed]], after) if part]
            return [outcome for part in parts for outcome in await self.ack_all(store, part)]
        try:
            await self.ack(store, messages[0])
        except ClaimLost:
            return [False]
        return [True]

    def ack_deletes(self, message: Message) -> tuple[Delete, Delete]:
        """Those of an acknowledgement, besides that of the due key, which is the value of `message.key`."""
        body = self.partition_of(message).body_key(message.id)
        message.handling.settling = True
        return Delete(0, body), Delete(0, message.key)

    async def nack(
        self, store: Store, message: Message, error: object = "", delay: float | None = None, retry: bool = True
    ) -> bool:
        """Returns whether the message will be retried."""
        partition, settings = self.partition_of(message), self.settings
        if delay is None:
            delay = min(settings.backoff * 2 ** min(message.attempt - 1, 64), settings.max_backoff)
            delay *= store.random.randrange(750, 1_001) / 1_000
        delay = checked_seconds("delay", delay)
        if retry := retry and message.attempt < settings.max_attempts:
            put = self._ready(store, partition, message.id, message.attempt, delay)
        else:
            text = str(error).encode(errors="replace")[:ERROR_BYTES_MAX].decode(errors="ignore")
            put = partition.dead_letter(message.id, message.attempt, text)
        message.handling.settling = True
        await replace_claim(store, message, [Delete(0, message.key), put])
        return retry

    async def release(self, store: Store, message: Message) -> None:
        """Make the message ready, and give back its attempt."""
        ready = self._ready(store, self.partition_of(message), message.id, message.attempt - 1, 0)
        await replace_claim(store, message, [Delete(0, message.key), ready])

    async def counts(self, store: Store) -> QueueCounts:
        ready = delayed = claimed = dead = 0
        if partitions := await self.partitions(store):
            async with store._one_moment(partitions[0].claims, partitions[-1].seen) as moment:
                microseconds = int(store.time() * MICROSECONDS)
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

    async def dead_letters(self, store: Store, after: str | None, page_keys: int) -> AsyncGenerator[DeadLetter]:
        """In the order of their ids. A value is read only when its letter is taken."""
        suffix = b"" if after is None else _checked_id(after) + b"\0"
        for partition in await self.partitions(store):
            start: bytes | None = partition.dead + suffix
            while start is not None:
                page = await store.scan_page(start=start, end=partition.dead + b"\xff", limit=page_keys)
                for item in page.items:
                    id, state = _dead_id(partition, item), state_of(item)
                    if (value := await store.get(partition.body_key(id))) is not None:
                        yield DeadLetter(id, value, state.attempts, state.error)
                start = page.cursor

    async def requeue_dead(self, store: Store, id: str | None) -> int:
        return await self._remove_dead(store, id, lambda partition, id: self._ready(store, partition, id, 0, 0))

    async def purge_dead(self, store: Store, id: str | None) -> int:
        return await self._remove_dead(store, id, lambda partition, id: Delete(0, partition.body_key(id)))

    def checked_visibility(self, visibility: float | None) -> float:
        if visibility is None:
            return self.settings.visibility
        return checked_seconds("visibility", visibility, SECONDS_MIN)

    def partition_of(self, message: Message) -> Partition:
        if not isinstance(message, Message):
            raise TypeError(f"expected a Message from claim(), not {type(message).__name__}")
        partition = Partition(self.name, int(message.id[:2], 16))
        if not message.key.startswith(partition.claims):
            raise Invalid("the message belongs to another queue")
        return partition

    async def _remove_dead(self, store: Store, id: str | None, write: Callable[[Partition, str], Put | Delete]) -> int:
        suffix, removed = b"" if id is None else _checked_id(id), 0
        for partition in await self.partitions(store):
            start: bytes | None = partition.dead + suffix
            end = partition.dead + suffix + b"\xff"
            while start is not None:
                page = await store.scan_page(start=start, end=end, limit=DEAD_BATCH, max_staleness=0)
                unchanged = [Compare(item.key, "mod_revision", "==", item.mod_revision) for item in page.items]
                writes = [write(partition, _dead_id(partition, item)) for item in page.items]
                writes += [Delete(0, item.key) for item in page.items]
                if not writes or (await store.txn(unchanged, writes)).failed is None:
                    removed += len(page.items)
                    start = page.cursor
        return removed

    def _ready(self, store: Store, partition: Partition, id: str, attempts: int, delay: float) -> Put:
        """The due key that makes a message ready after `delay`."""
        due = self._stamps.next(store.time()) + int(delay * MICROSECONDS)
        return partition.schedule(id, due, State(attempts, timed=delay > 0))


async def _create(store: Store, key: bytes, value: bytes) -> bytes:
    """Store the value unless the key exists, and return the key's value."""
    done = await store.txn([Compare(key, "version", "==", 0)], [Put(0, key, value)], [Get(0, key)])
    return found.value if isinstance(found := done.results[0], Found) else value


def id_in(result: Result) -> str:
    """Takes the result of `NewMessage.lookup`."""
    assert isinstance(result, Found | Page), f"a message's lookup returned {type(result).__name__}"
    data = result.value if isinstance(result, Found) else result.items[0].key.rpartition(b"/")[2]
    return data.decode(errors="replace")


def _hashed(partitions: list[Partition], data: bytes) -> Partition:
    return partitions[int.from_bytes(hashlib.sha256(data).digest()[:4]) % len(partitions)]


def _checked_id(id: str) -> bytes:
    if not MESSAGE_ID.fullmatch(id):
        raise Invalid("a message id has 32 lowercase hexadecimal digits")
    return id.encode()


def _dead_id(partition: Partition, item: Item) -> str:
    if not MESSAGE_ID.fullmatch(id := item.key.removeprefix(partition.dead).decode(errors="replace")):
        raise foreign_key(item.key)
    return id

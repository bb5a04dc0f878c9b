"""A durable work queue with at-least-once delivery. See docs/queues.md. Its logic is in kvstore/queues."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial

from prometheus_client import CollectorRegistry

from kvstore.client import Client, Invalid, SyncClient, SyncTransaction, TLSError, Transaction
from kvstore.queues.batches import BATCH_MAX, Batches
from kvstore.queues.consumer import Consumer
from kvstore.queues.control import QueueControl
from kvstore.queues.messages import DeadLetter, Message, QueueCounts, claim_lost
from kvstore.queues.partition import PAGE_KEYS, Partition
from kvstore.queues.settings import DEFAULTS, Settings, checked_count
from kvstore.recipes.arguments import checked_name, checked_timeout, encoded
from kvstore.recipes.bridge import Recipe, bridged, finish_in
from kvstore.recipes.consumer_loop import ConsumerLoop
from kvstore.recipes.slots import Handler, Source
from kvstore.recipes.tasks import spawn

__all__ = ["DeadLetter", "Queue", "QueueCounts"]  # journals store them under this module


class Queue[C: Client | SyncClient](Recipe[C]):
    """Share one object between the threads or tasks of a process. It needs no closing."""

    def __init__(
        self,
        kv: C,
        name: bytes | str,
        *,
        visibility: float = DEFAULTS.visibility,
        max_attempts: int = DEFAULTS.max_attempts,
        backoff: float = DEFAULTS.backoff,
        max_backoff: float = DEFAULTS.max_backoff,
        dedup_window: float = DEFAULTS.dedup_window,
        partitions: int | None = None,
    ) -> None:
        """Times are in seconds. The first use stores `partitions`; None means the stored number, or else 1."""
        super().__init__(kv)
        settings = Settings(visibility, max_attempts, backoff, max_backoff, dedup_window, partitions)
        self._control = QueueControl(checked_name(name), settings)
        self._consumer: tuple[Client, Consumer] | None = None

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
        dedup_id, key = None if dedup_id is None else encoded(dedup_id), None if key is None else encoded(key)
        new = await self._control.new_message(kv, encoded(value), delay, dedup_id, key)
        if txn is None:
            return (await self._control.add(kv, new)).id

        def write(earlier: bytes | None) -> str:
            if earlier is not None:
                return earlier.decode()
            for put in (new.body, new.due):
                txn.put(put.key, put.value)
            if new.marker is not None:
                txn.put(new.marker.key, new.id, ttl=self._control.settings.dedup_window)
            return new.id

        return await finish_in(txn, None if new.marker is None else new.marker.key, write)

    def consume(
        self,
        handler: Handler,
        *,
        concurrency: int | None = None,
        shutdown_timeout: float = 20,
        timeout: float | None = None,
        registry: CollectorRegistry | None = None,
        keyspaces: str | Sequence[str] | None = None,
    ) -> ConsumerLoop[C]:
        """A context manager that calls `handler(message)` in the background, for up to `concurrency` messages at once.

        A plain function runs in a thread. The message stays hidden while it runs, and is acknowledged if it returns
        or rejected if it raises or exceeds `timeout`. Leaving the block gives handlers `shutdown_timeout` seconds to
        finish. The loop adds its metrics to a Prometheus `registry`.

        With `keyspaces`, which are names or patterns such as "tenant-*", it serves the queue of this name in each of
        them, in place of the client's own. They take turns for `concurrency`. By default, each keyspace has one handler
        at a time, and all together have 100.
        """
        source = self._source if keyspaces is None else self._tenant_source
        name = self._control.name.decode(errors="replace")
        return ConsumerLoop(
            self._kv, name, source, handler, concurrency, shutdown_timeout, timeout, registry, keyspaces
        )

    @bridged
    async def claim(
        self, kv: Client, timeout: float | None = None, *, visibility: float | None = None
    ) -> Message | None:
        """Wait for a message, and hide it for `visibility` seconds. Returns None after `timeout`; 0 tries once."""
        timeout, visibility = checked_timeout(timeout), self._control.checked_visibility(visibility)
        partitions = await self._control.partitions(kv, create=True)
        if self._consumer is None or self._consumer[0] is not kv:  # a SyncClient has a new Client after a fork
            self._consumer = kv, _new_consumer(kv, self._control, partitions, of_loop=False)
        return await self._consumer[1].claim(kv, timeout, visibility)

    @bridged
    async def extend(self, kv: Client, message: Message, visibility: float | None = None) -> None:
        """Hide the message until `visibility` seconds from now. Raises ClaimLost."""
        _check_keyspace(kv, message)
        await self._control.extend(kv, message, visibility)

    @bridged
    async def ack(self, kv: Client, message: Message, *, txn: Transaction | SyncTransaction | None = None) -> None:
        """Delete the message. Raises ClaimLost. At most one transaction that acknowledges a message commits."""
        self._check_transaction(txn)
        _check_keyspace(kv, message)
        if txn is None:
            return await self._control.ack(kv, message)
        keys = [one.key for one in self._control.ack_deletes(message)]

        def delete(due_key: bytes | None) -> None:
            if due_key is None:
                raise claim_lost(message)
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
        _check_keyspace(kv, message)
        return await self._control.nack(kv, message, error, delay, retry)

    @bridged
    async def counts(self, kv: Client) -> QueueCounts:
        """Count the messages in each state at one moment. This takes time in proportion to the backlog."""
        return await self._control.counts(kv)

    @bridged
    async def dead_letters(self, kv: Client, *, limit: int = 100, after: str | None = None) -> list[DeadLetter]:
        """List dead letters in the order of their ids. To continue, pass the last id as `after`."""
        limit = checked_count("limit", limit, PAGE_KEYS)
        letters: list[DeadLetter] = []
        async with aclosing(self._control.dead_letters(kv, after, limit)) as found:
            async for letter in found:
                letters.append(letter)
                if len(letters) == limit:
                    break
        return letters

    @bridged
    async def requeue_dead(self, kv: Client, id: str | None = None) -> int:
        """Make one dead letter, or all, ready again with no attempts used. Returns their number."""
        return await self._control.requeue_dead(kv, id)

    @bridged
    async def purge_dead(self, kv: Client, id: str | None = None) -> int:
        """Delete one dead letter, or all. Returns their number."""
        return await self._control.purge_dead(kv, id)

    async def _source(self, kv: Client) -> Source:
        return await _source(kv, self._control)

    async def _tenant_source(self, kv: Client) -> Source:
        return await _source(kv, QueueControl(self._control.name, self._control.settings))


async def _source(kv: Client, control: QueueControl) -> Source:
    partitions = await control.partitions(kv, create=True)
    consumer, visibility = _new_consumer(kv, control, partitions, of_loop=True), control.settings.visibility
    acks, ack_all = Batches[Message, bool](spawn), partial(control.ack_all, kv)

    async def ack(message: Message) -> None:
        most = 1 if message.handling.settling else BATCH_MAX  # it is probably gone, and would fail its batch
        share = acks.add(message.id[:2], message, ack_all, most)  # an id begins with its partition
        await asyncio.wait([share.task])
        if not share.result():
            raise claim_lost(message)

    return Source(
        name=control.name.decode(errors="replace"),
        visibility=visibility,
        new_key=partitions[0].bodies,
        claim=partial(consumer.claim, kv, None, visibility, waits_for_room=False),  # the loop reports it
        extend=partial(control.extend, kv),
        ack=ack,
        nack=partial(control.nack, kv),
        release=partial(control.release, kv),
        close=consumer.close,
    )


def _check_keyspace(kv: Client, message: Message) -> None:
    if isinstance(message, Message) and message.keyspace and message.keyspace != kv.keyspace:
        raise Invalid(f"the message is of keyspace {message.keyspace!r}: use a Queue of kv.in_keyspace() for it")


def _new_consumer(kv: Client, control: QueueControl, partitions: list[Partition], *, of_loop: bool) -> Consumer:
    return Consumer(kv, partitions, control.settings.max_attempts, spawn, final=(TLSError,), of_loop=of_loop)

"""The first ready entries of one partition, as a consumer knows them from a scan or, while it follows them, a watch.

A claim is conditional, so an entry that is out of date only costs a collision.

Invariant: a watch is active before the scan that it continues, so no wake-up is lost.
Invariant: an entry that this consumer has chosen or claimed is not offered again, even by a scan or event from before.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Protocol

from kvstore.base.errors import Compacted, InvalidResumeToken, Overloaded, Timeout, Unavailable
from kvstore.queues.batches import Spawn
from kvstore.queues.partition import Entry, Partition
from kvstore.queues.store import Events, Store
from kvstore.wire.events import Event

AHEAD_MAX = 128  # entries that a scan reads for later claims
FRESH_SECONDS = 0.1  # after that, a scan must show that the shard still responds: a claim waits until it does
UNWANTED_EVENTS_MAX = 1_000  # in a row, while no caller waits; then scans are cheaper than the watch
RETRY_SECONDS = 0.5
CLOCK_SECONDS = 60.0  # a long timer rereads the client's clock, which may have been corrected; this sends no request
TRANSIENT = (Unavailable, Overloaded, Timeout)

Entries = dict[bytes, Entry]  # by key


class Demand(Protocol):
    """The consumer."""

    @property
    def is_waiting(self) -> bool: ...

    def wanted(self) -> int:
        """How many entries its callers need to choose from."""

    def pause(self) -> float:
        """Seconds for which it leaves a message that has just become ready to other consumers."""

    def offer(self, head: Head, *, at_once: bool) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Head:
    def __init__(self, partition: Partition, demand: Demand, spawn: Spawn, final: tuple[type[Exception], ...]) -> None:
        self.partition = partition
        self.ready: Entries = {}  # in the order of delivery
        self.avoided_until = 0.0
        self.choices = 0
        self._demand = demand
        self._spawn = spawn
        self._final = final
        self._heard_at = -math.inf
        self._choices_at_scan = 0
        self._chosen: Entries = {}  # with a claim in flight
        self._spent: dict[object, Entries] = {}  # for each open scan and watch, those claimed since it began
        self._scanning: asyncio.Task[object] | None = None
        self._follower: asyncio.Task[None] | None = None

    @property
    def is_followed(self) -> bool:
        return self._follower is not None

    @property
    def is_fresh(self) -> bool:
        return _now() - self._heard_at < FRESH_SECONDS

    def choose(self, store: Store, spread: int) -> Entry | None:
        """One of the first `spread` entries. The caller must pass it to `spend`, `put_back` or `forget`."""
        if not self.ready:
            return None
        skipped = store.random.randrange(min(len(self.ready), spread)) if spread > 1 else 0
        key = next(islice(self.ready, skipped, None))
        entry = self._chosen[key] = self.ready.pop(key)
        self.choices += 1
        return entry

    def spend(self, entries: list[Entry]) -> None:
        """The entries are known to be gone."""
        gone = {entry.key: entry for entry in self._release(entries)}
        for spent in self._spent.values():
            spent.update(gone)

    def put_back(self, entries: list[Entry]) -> None:
        """The entries may still be there."""
        self._add(self._release(entries))
        self._demand.offer(self, at_once=False)

    def forget(self, store: Store, chosen: Iterable[Entry] = ()) -> None:
        """After a failure, offer nothing until another scan has succeeded."""
        self._release(chosen)
        self.stop()
        self.ready.clear()
        if self._demand.is_waiting:
            self.follow(store)

    async def scan(self, store: Store) -> tuple[float, bytes | None]:
        """Returns when the first other entry that it saw becomes ready, and the key at which more may follow."""
        ahead = min(2 * (self.choices - self._choices_at_scan), AHEAD_MAX)
        self._choices_at_scan = self.choices
        with self._reading() as spent:
            limit = self._demand.wanted() + ahead
            entries, cursor = await self.partition.head(store, limit, partial(self._is_taken, spent))
        self._heard_at, now = _now(), store.time()
        if not self.is_followed:
            self.ready.clear()
        self._add([entry for entry in entries if entry.ready_at <= now])
        return min((entry.ready_at for entry in entries if entry.ready_at > now), default=math.inf), cursor

    async def share_scan(self, store: Store) -> None:
        """The scan may have begun before this call, so only a caller that can then wait may rely on it."""
        if self._scanning is None or self._scanning.done():
            self._scanning = self._spawn(self.scan(store))
        await asyncio.wait([scanning := self._scanning])
        scanning.result()

    def follow(self, store: Store) -> None:
        """Offer entries as they become ready, at least while callers wait."""
        if self._follower is None:
            self.ready.clear()
            self._follower = self._spawn(self._follow(store))

    def stop(self) -> None:
        if self._follower is not None:
            self._follower.cancel()
            self._follower = None

    def close(self) -> None:
        self.stop()
        if self._scanning is not None:
            self._scanning.cancel()
            self._scanning = None

    async def _follow(self, store: Store) -> None:
        await asyncio.sleep(0)  # `follow` must have returned, even if the loop starts its tasks eagerly
        try:
            while self._demand.is_waiting:
                try:
                    async with store.watch(prefix=self.partition.due, timeout=math.inf) as events:
                        with self._reading() as spent:
                            await self._keep_up(store, events, spent)
                except self._final:
                    raise
                except (*TRANSIENT, Compacted, InvalidResumeToken):
                    self.ready.clear()
                    await asyncio.sleep(RETRY_SECONDS)
        except Exception as error:
            self._demand.fail(error)
        finally:
            if self._follower is asyncio.current_task():
                self._follower = None

    async def _keep_up(self, store: Store, events: Events, spent: Entries) -> None:
        """Returns when there is a backlog."""
        unwanted = 0
        while True:
            wake, horizon = await self.scan(store)
            self._demand.offer(self, at_once=True)
            if horizon is not None and wake == math.inf:
                return
            while (left := wake - store.time()) > 0:
                if event := await events.next(min(left + 0.001, max(left / 2, CLOCK_SECONDS))):
                    unwanted = 0 if self._demand.is_waiting else unwanted + 1
                    if unwanted > UNWANTED_EVENTS_MAX:
                        return
                    wake = min(wake, self._apply(store, event, horizon, spent))
            await asyncio.sleep(self._demand.pause())

    def _apply(self, store: Store, event: Event, horizon: bytes | None, spent: Entries) -> float:
        """Returns when the event calls for a scan. Beyond the `horizon`, unknown entries may precede its own."""
        self._heard_at = _now()
        if event.type == "delete":
            for entries in self.ready, self._chosen, spent:
                if (known := entries.get(event.key)) is not None and known.revision < event.mod_revision:
                    del entries[event.key]
        elif event.type == "put":
            entry = self.partition.entry(event)
            if entry.ready_at > store.time() or (horizon is not None and entry.key >= horizon):
                return entry.ready_at
            if not self._is_taken(spent, entry):
                self.ready[entry.key] = entry
                self._demand.offer(self, at_once=False)
        return math.inf

    def _release(self, entries: Iterable[Entry]) -> list[Entry]:
        """Returns those that no event has shown to be gone."""
        return [self._chosen.pop(entry.key) for entry in entries if self._chosen.get(entry.key) is entry]

    @contextmanager
    def _reading(self) -> Iterator[Entries]:
        """Earlier claims must not count: a restore brings back the very same entries."""
        spent = self._spent[reader := object()] = Entries()
        try:
            yield spent
        finally:
            del self._spent[reader]

    def _is_taken(self, spent: Entries, entry: Entry) -> bool:
        taken = self._chosen.get(entry.key) or spent.get(entry.key)
        return taken is not None and taken.revision >= entry.revision

    def _add(self, entries: list[Entry]) -> None:
        ordered = sorted([*self.ready.values(), *entries], key=attrgetter("key", "revision"))
        self.ready = {entry.key: entry for entry in ordered}


def _now() -> float:
    return asyncio.get_running_loop().time()

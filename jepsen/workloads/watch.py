"""Watches, past reads and key histories, concurrent with puts, batches, range deletes and increments.

watch_check.py describes the recorded operations and checks them.
"""

import asyncio
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, NotDone, Workload
from jepsen.workloads.change_log import COMPACTED, GROUP_KEYS, Record, is_counter
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.watch_check import Event, Poll, Subscription, WatchCheck
from kvstore.base.errors import Compacted, Invalid, KVError
from kvstore.client import Client
from kvstore.client import Watch as ClientWatch
from kvstore.operations import Found

GROUPS = 8
KEYS = GROUPS * GROUP_KEYS
REGISTERS = [key for key in range(KEYS) if not is_counter(key)]
PREFIX = "{watch-"
POLL_WEIGHTS = (10, 6, 3, 1)
"""One per watcher. The last ones are slow readers."""
ACTIONS = {"continue": 75, "reconnect": 5, "rewind": 15, "restart": 5}
POLL_SECONDS = 0.02
DRAIN_SECONDS_MAX = 30.0
SHORT_HISTORY_SHARE = 0.35
SHORT_HISTORIES = ({"history_seconds": 1}, {"history_seconds": 3}, {"history_bytes": 2_048})


def name_of(key: int) -> str:
    return f"{PREFIX}{key // GROUP_KEYS}}}/{key:02d}"


def _record(found: Found | None) -> Record | None:
    if found is None:
        return None
    return Record(int(found.value), found.mod_revision, found.create_revision, found.version)


class Watch(Workload):
    name = "watch"
    promise = "free of lost, repeated, invented and reordered events"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        if rng.random() < SHORT_HISTORY_SHARE:
            self.keyspace_settings = rng.choice(SHORT_HISTORIES)
        self._values = 0
        self._watchers: list[_Watcher] = []
        self._acknowledged: dict[int, list[int]] = {}  # by key: revisions, or a counter's values

    async def setup(self, client: Client) -> None:
        await client.incr("watch-ready")  # succeeds once the shard records history
        for _ in POLL_WEIGHTS:
            watcher = _Watcher(await self.exits.enter_async_context(self.connect()))
            self.exits.push_async_callback(watcher.close)
            self._watchers.append(watcher)

    def next(self) -> Op:
        rng = self.rng
        f = rng.choices(("write", "incr", "clear", "read", "history", "poll"), (42, 8, 3, 8, 4, 35))[0]
        if f == "write":
            first = rng.randrange(len(REGISTERS))
            keys = REGISTERS[first : first + rng.choice((1, 1, 1, 2, 3, 5))]
            rng.shuffle(keys)
            return Op(f, None, [[key, None if rng.random() < 0.15 else self._value()] for key in keys])
        if f == "incr":
            return Op(f, rng.randrange(GROUPS) * GROUP_KEYS)
        if f == "clear":
            counter = rng.randrange(GROUPS) * GROUP_KEYS
            return Op(f, None, [counter + 1, counter + GROUP_KEYS])
        if f == "read":
            return Op(f, rng.choice(REGISTERS), [rng.randrange(5), rng.choice((0, 1, 5, 20))])
        if f == "history":
            return Op(f, rng.randrange(KEYS), rng.choice((2, 20)))
        watcher = rng.choices(range(len(POLL_WEIGHTS)), POLL_WEIGHTS)[0]
        action = rng.choices(list(ACTIONS), list(ACTIONS.values()))[0]
        return Op(f, watcher, [action, rng.choice((1, 5, 200, 200)), rng.getrandbits(32)])

    def _value(self) -> int:
        self._values += 1
        return self._values

    def final(self) -> Sequence[Op]:
        """Change every key once more, so that any lost event becomes a gap."""
        changes = [Op("write", None, [[key, self._value()]]) for key in REGISTERS]
        changes += [Op("incr", key) for key in range(0, KEYS, GROUP_KEYS)]
        return changes + [Op("drain", watcher) for watcher in range(len(POLL_WEIGHTS))]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "write":
            return await self._write(client, op.value)
        if op.f == "incr":
            total = await client.incr(name_of(op.key))
            self._acknowledged.setdefault(op.key, []).append(total)
            return total
        if op.f == "clear":
            return await client.delete_range(*map(name_of, op.value))
        if op.f == "read":
            return await self._read(client, op.key, *op.value)
        if op.f == "history":
            changes = client.history(name_of(op.key), limit=op.value)
            return _plain([_record(change.record) or Record(None, change.revision) async for change in changes])
        watcher = self._watchers[op.key]
        if op.f == "drain":
            return _plain(await watcher.drain({key: max(marks) for key, marks in self._acknowledged.items()}))
        action, limit, seed = op.value
        return _plain(await watcher.poll(action, limit, random.Random(seed)))

    async def _write(self, client: Client, changes: list[list[Any]]) -> list[Any]:
        revisions: list[Any]
        if len(changes) == 1 and changes[0][1] is not None:
            revisions = [await client.put(name_of(changes[0][0]), str(changes[0][1]))]
        else:
            batch = client.batch()
            for key, value in changes:
                if value is None:
                    batch.delete(name_of(key))
                else:
                    batch.put(name_of(key), str(value))
            revisions = (await batch.commit()).results
        for (key, _), revision in zip(changes, revisions, strict=True):
            if isinstance(revision, int) and revision:
                self._acknowledged.setdefault(key, []).append(revision)
        return revisions

    async def _read(self, client: Client, key: int, back: int, ahead: int) -> Answer:
        recent = self._acknowledged.get(key, [])[-1 - back :]
        if not recent:
            raise NotDone("the key has not been written")
        revision = min(recent[0] + ahead, max(recent))
        try:
            return _plain([revision, _record(await client.get_record(name_of(key), revision=revision))])
        except Compacted:
            return [revision, COMPACTED]

    def judge(self, history: History) -> Judgement:
        check = WatchCheck(history)
        return self.judgement_of(history, check.run(), dict(check.counts))


class _Watcher:
    """One reader. It keeps every event's token, so that it can resume from any of them."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._exits = AsyncExitStack()
        self._watch: ClientWatch | None = None
        self._subscription: Subscription | None = None
        self._events: list[Event] = []
        self._tokens: list[str] = []  # [n] resumes after n events
        self._busy = False

    async def close(self) -> None:
        self._watch = None
        await self._exits.aclose()

    async def poll(self, action: str, limit: int, rng: random.Random) -> Poll:
        if self._busy:
            raise NotDone("another client is reading this watch")
        self._busy = True
        try:
            if action == "restart" or self._subscription is None:
                return await self._subscribe(rng)
            if action == "reconnect" and self._watch is not None:
                self._tokens[-1] = self._watch.token
            if action == "rewind":
                kept = max(0, len(self._events) - rng.randrange(rng.choice((4, 30, 150))))
                del self._events[kept:], self._tokens[kept + 1 :]
            if action != "continue":
                await self.close()
            return await self._read(limit, {})
        finally:
            self._busy = False

    async def drain(self, latest: dict[int, int]) -> Poll | None:
        """Read up to each key's latest change. The checker reports those that do not arrive."""
        if self._subscription is None:
            return None
        awaited = {key: mark for key, mark in latest.items() if key in self._subscription.keys}
        for event in self._events:
            _cross_off(awaited, event)
        return await self._read(0, awaited)

    async def _subscribe(self, rng: random.Random) -> Poll:
        await self.close()
        self._subscription = None
        start = rng.randrange(KEYS)
        bounds = rng.choice([(0, KEYS)] * 4 + [(start // 2, start + 1)] * 2 + [(start, start + 1)])
        initial = rng.random() < 0.5
        subscription = Subscription(*bounds, initial, rng.random() < 0.6, initial or rng.random() < 0.5)
        self._watch = await self._open(subscription, initial=initial)
        self._subscription, self._events, self._tokens = subscription, [], [self._watch.token]
        return Poll(subscription, 0, resumed=False, events=[], error=None)

    async def _open(self, subscription: Subscription, **options: Any) -> ClientWatch:
        if len(subscription.keys) == KEYS:
            options.update(prefix=PREFIX)
        elif len(subscription.keys) == 1:
            options.update(key=name_of(subscription.start))
        else:
            options.update(start=name_of(subscription.start), end=name_of(subscription.end))
        watch = self._client.watch(previous=subscription.previous, progress=subscription.progress, **options)
        return await self._exits.enter_async_context(watch)

    async def _read(self, limit: int, awaited: dict[int, int]) -> Poll:
        """Read up to `limit` events that are ready, and wait for those in `awaited`."""
        assert self._subscription is not None
        offset, resumed = len(self._events), self._watch is None
        clock = asyncio.get_running_loop().time
        try:
            if self._watch is None:
                self._watch = await self._open(self._subscription, resume=self._tokens[-1])
        except (Compacted, Invalid) as refusal:  # after any other error, the next poll tries again
            self._subscription = None
            return Poll(None, offset, resumed, [], refusal.code.name)
        deadline = clock() + (DRAIN_SECONDS_MAX if awaited else POLL_SECONDS)
        error = None
        try:
            while (awaited or len(self._events) - offset < limit) and (left := deadline - clock()) > 0:
                event = await self._watch.next(left)
                if event is None:
                    break
                self._events.append(_event(event))
                self._tokens.append(event.token)
                _cross_off(awaited, self._events[-1])
        except KVError as failure:
            self._subscription, error = None, failure.code.name
        return Poll(None, offset, resumed, self._events[offset:], error)


def _event(event: Any) -> Event:
    if event.type == "progress":
        return Event("progress")
    record = Record(None, event.mod_revision) if event.type == "delete" else _record(event)
    return Event("listed" if event.initial else "change", int(event.key[-2:]), record, _record(event.previous))


def _cross_off(awaited: dict[int, int], event: Event) -> None:
    if event.record is not None and event.key in awaited and event.record.mark(event.key) >= awaited[event.key]:
        del awaited[event.key]


def _plain(value: object) -> object:
    """Replace named tuples, which the history's JSON encoder rejects."""
    return [_plain(one) for one in value] if isinstance(value, tuple | list) else value

"""Keys that expire, are renewed and become permanent, observed by reads and by a watch.

ttl_check.py describes the recorded operations and checks them.
"""

import asyncio
import random
from collections.abc import Sequence

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, Workload
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.ttl_check import MISSING, SHORT_SECONDS_MAX, TtlCheck
from kvstore.base.errors import KVError, NotFound
from kvstore.client import Client, Watch

PREFIX = "ttl/"
KEYS_AT_ONCE = 10
OPERATIONS_PER_KEY = 8
"""Keys are soon abandoned, so that their last TTL runs out and an unknown outcome excuses little."""
TTL_SECONDS = (0.1, 0.3, 0.5, 1.0, 2.0, SHORT_SECONDS_MAX, 3_000.0, None)
"""The longest outlasts a run, but not a clock jump of an hour."""
DRAIN_SECONDS_MAX = 30.0
DRAIN_PAUSE_SECONDS = 0.25


def name_of(key: int) -> str:
    """Spread consecutive keys over the shards."""
    return f"{PREFIX}{key * 37 % 100:02d}/{key}"


def _key(name: bytes) -> int:
    return int(name.rpartition(b"/")[2])


class Ttl(Workload):
    name = "ttl"
    promise = "free of early and missed expiry"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._count = 0
        self._events: list[tuple[int, int | None, float]] = []  # key, value, arrival; not yet recorded
        self._watched: dict[int, int | None] = {}  # the values according to the watch
        self._written: dict[int, int] = {}  # the last acknowledged revision of each key
        self._delivered: dict[int, int] = {}
        self._error: str | None = None  # that ended the watch

    async def setup(self, client: Client) -> None:
        await client.incr("ttl-ready")  # succeeds once the shard supports TTLs and watches
        own = await self.exits.enter_async_context(self.connect())
        watch = await self.exits.enter_async_context(own.watch(prefix=PREFIX))
        task = asyncio.create_task(self._observe(watch))
        self.exits.push_async_callback(asyncio.wait, [task])
        self.exits.callback(task.cancel)

    async def _observe(self, watch: Watch) -> None:
        try:
            async for event in watch:
                key, value = _key(event.key), None if event.value is None else int(event.value)
                self._watched[key], self._delivered[key] = value, event.mod_revision
                self._events.append((key, value, self.clock()))
        except KVError as error:
            self._error = error.code.name

    def next(self) -> Op:
        self._count += 1
        key = self._count // OPERATIONS_PER_KEY + self.rng.randrange(KEYS_AT_ONCE)
        f = self.rng.choices(("put", "renew", "read", "ttl", "poll"), (30, 25, 25, 15, 5))[0]
        ttl = self.rng.choice(TTL_SECONDS)
        if f == "put":
            return Op(f, key, [ttl, self._count, self.rng.choice(("put", "put", "batch", "cas"))])
        return Op(f, None if f == "poll" else key, [ttl] if f == "renew" else None)

    def final(self) -> Sequence[Op]:
        return [Op("drain"), Op("poll")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "poll":
            events, self._events, now = self._events, [], self.clock()
            return [[[key, value, now - arrival] for key, value, arrival in events], self._error]
        if op.f == "drain":
            return await self._drain(client)
        name = name_of(op.key)
        if op.f == "put":
            revision = await _put(client, name, *op.value)
            self._written[op.key] = max(revision, self._written.get(op.key, 0))
            return revision
        if op.f == "renew":
            return await client.set_ttl(name, op.value[0]) or MISSING
        if op.f == "read":
            found = await client.get(name)
            return MISSING if found is None else int(found)
        try:
            return await client.ttl(name)
        except NotFound:
            return MISSING

    async def _drain(self, client: Client) -> list[tuple[int, int, float | None]]:
        """Wait until the short TTLs have expired and the watch has caught up. The checker reports what has not."""
        deadline = self.clock() + DRAIN_SECONDS_MAX
        while True:
            rows = await _scan(client)
            watched = {key: value for key, value in self._watched.items() if value is not None}
            caught_up = watched == {key: value for key, value, _ in rows} and all(
                self._delivered.get(key, 0) >= revision for key, revision in self._written.items()
            )
            expiring = any(left is not None and left < DRAIN_SECONDS_MAX for *_, left in rows)
            if ((caught_up or self._error) and not expiring) or self.clock() > deadline:
                return rows
            await asyncio.sleep(DRAIN_PAUSE_SECONDS)

    def judge(self, history: History) -> Judgement:
        check = TtlCheck(history)
        return self.judgement_of(history, check.run(), dict(check.counts))


async def _put(client: Client, name: str, ttl: float | None, value: int, method: str) -> int:
    if method == "batch":
        return (await client.batch().put(name, str(value), ttl=ttl).commit()).revision
    if method == "cas":
        return await client.cas(name, str(value), absent=True, ttl=ttl)
    return await client.put(name, str(value), ttl=ttl)


async def _scan(client: Client) -> list[tuple[int, int, float | None]]:
    rows: list[tuple[int, int, float | None]] = []
    cursor: bytes | None = PREFIX.encode()
    while True:
        page = await client.scan_page(start=cursor, end=f"{PREFIX}~", ttls=True)
        for item, left_ms in zip(page.items, page.ttls_ms, strict=True):
            rows.append((_key(item.key), int(item.value), left_ms / 1_000 or None))
        if (cursor := page.cursor) is None:
            return rows

"""The etcd API as Kubernetes uses it: conditional writes, paged lists, watches, leases, range deletes, compaction.

It also sends transactions of plain puts, as loaders do. etcd_check.py describes the results.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, NotDone, Workload, results
from jepsen.workloads.etcd_check import OBJECTS, ROOT, WRITES, Record, check_etcd
from jepsen.workloads.lease_check import FAILED, GONE, OK, UNKNOWN, Call
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import KVError, LeaseNotFound
from kvstore.client import Client

if TYPE_CHECKING:
    from jepsen.workloads.etcd_client import EtcdClient

KEYS = 6
PAGE_KEYS = 2
TTL_SECONDS = 2  # the least that etcd grants
PAST_REVISIONS = 30
READY_SECONDS_MAX = 60.0
DRAIN_SECONDS_MAX = 30.0
DRAIN_PAUSE_SECONDS = 0.25
SHARES = {"put": 40, "delete": 8, "read": 28, "scan": 18, "compact": 4, "lease": 2, "clear": 3, "fill": 5}


class Etcd(Workload):
    name = "etcd"
    promise = "consistent with one order of revisions"
    keyspaces = ("etcd",)
    etcd_keyspace = "etcd"
    pace = 0.5

    _client: EtcdClient

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._count = 0
        self._cache: dict[str, int] = {}  # the last mod_revision seen of each object, or 0
        self._revision = 1  # the highest seen
        self._compacted = 0  # the highest requested

    async def setup(self, client: Client) -> None:
        from jepsen.workloads.etcd_client import EtcdClient, EtcdWatcher

        self._client = EtcdClient(self.etcd)
        self.exits.callback(self._client.close)
        await self._client.wait_ready(READY_SECONDS_MAX)
        self._watchers = [
            EtcdWatcher(self._client, prefix, 2, random.Random(self.rng.random()))
            for prefix in (ROOT, OBJECTS, f"{OBJECTS}{KEYS - 1}")
        ]
        for watcher in self._watchers:
            self.in_background(watcher.run())

    def next(self) -> Op:
        rng = self.rng
        self._count += 1
        kind, key = rng.choices(list(SHARES), list(SHARES.values()))[0], f"{OBJECTS}{rng.randrange(KEYS)}"
        if kind == "scan":
            return Op(kind, None, rng.random() < 0.3)
        if kind == "clear":
            return Op(kind)
        if kind == "fill":
            numbers = rng.sample(range(KEYS), rng.randint(2, KEYS))
            return Op(kind, None, [f"v{self._count}", [f"{OBJECTS}{number}" for number in numbers]])
        if kind == "compact":
            return Op(kind, None, rng.randrange(PAST_REVISIONS))
        if kind == "lease":
            steps = ["attach", *["renew", "read"] * rng.randrange(3), *["revoke", "renew"] * rng.randrange(2)]
            pauses = [round(rng.uniform(0, 0.45 * TTL_SECONDS), 3) for _ in steps]
            return Op(kind, f"{ROOT}events/{self._count}", [list(step) for step in zip(steps, pauses, strict=True)])
        return Op(kind, key, f"v{self._count}" if kind == "put" else None)

    def final(self) -> Sequence[Op]:
        return [Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f in WRITES:
            return await self._write(op.key, op.value)
        if op.f == "read":
            return self._seen(op.key, *await self._client.get(op.key))
        if op.f == "scan":
            past = max(1, self._revision - self.rng.randrange(PAST_REVISIONS)) if op.value else 0
            revision, records, more = await self._client.scan(OBJECTS, PAGE_KEYS, past)
            return [revision, [list(one) for one in records], more]
        if op.f == "clear":
            revision, deleted = await self._client.delete_prefix(OBJECTS)
            self._cache.clear()
            self._revision = max(self._revision, revision)
            return [revision, deleted]
        if op.f == "fill":
            value, keys = op.value
            revision = await self._client.put_all(keys, value)
            self._cache |= dict.fromkeys(keys, revision)
            self._revision = max(self._revision, revision)
            return [revision, len(keys)]
        if op.f == "compact":
            revision = max(1, self._revision - op.value)
            self._compacted = max(self._compacted, revision)
            await self._client.compact(revision)
            return revision
        return await (self._lease(op.key, op.value) if op.f == "lease" else self._drain())

    def _seen(self, key: str, revision: int, records: list[Record]) -> list[Any]:
        self._cache[key] = records[0].revision if records else 0
        self._revision = max(self._revision, revision)
        return [revision, [list(one) for one in records]]

    async def _write(self, key: str, value: str | None) -> Answer:
        expected = self._cache.get(key, 0)
        if value is None and not expected:
            raise NotDone("there is nothing to delete")
        revision, succeeded, records = await self._client.swap(key, expected, value)
        _, rows = self._seen(key, revision, records)
        if succeeded and value is not None:
            self._cache[key] = revision
        return [revision, succeeded, rows, expected]

    async def _lease(self, key: str, steps: Sequence[tuple[str, float]]) -> Answer:
        client, began = self._client, self.clock()
        lease = await client.grant(TTL_SECONDS)
        calls = [Call("grant", None, 0.0, self.clock() - began, OK)]

        async def read() -> None:
            if not (await client.get(key))[1]:
                raise LeaseNotFound("the key is gone")

        actions: dict[str, Callable[[], Awaitable[object]]] = {
            "attach": lambda: client.swap(key, 0, "leased", lease),
            "read": read,
            "renew": lambda: client.renew(lease),
            "revoke": lambda: client.revoke(lease),
        }
        for action, pause in steps:
            await asyncio.sleep(pause)
            sent, outcome = self.clock(), OK
            try:
                await actions[action]()
            except KVError as error:
                outcome = GONE if isinstance(error, LeaseNotFound) else FAILED if error.definite else UNKNOWN
            calls.append(Call(action, key, sent - began, self.clock() - began, outcome))
            if outcome in (FAILED, UNKNOWN):
                break
        return [TTL_SECONDS, [list(call) for call in calls]]

    async def _drain(self) -> Answer:
        """Wait until the leases have ended and the watchers are up to date. The checker reports what is left."""
        deadline = self.clock() + DRAIN_SECONDS_MAX
        while True:
            leases = await self._client.leases()
            revision, records, _ = await self._client.scan(ROOT)
            busy = leases or any(one.lease for one in records) or any(one.reached < revision for one in self._watchers)
            if not busy or self.clock() > deadline:
                watchers = [[segment.encode() for segment in one.segments] for one in self._watchers]
                return [revision, [list(one) for one in records], leases, self._compacted, watchers]
            await asyncio.sleep(DRAIN_PAUSE_SECONDS)

    def judge(self, history: History) -> Judgement:
        segments = [row for _, output in results(history, "drain") for rows in output[4] for row in rows]
        numbers: dict[str, object] = {
            "writes": sum(output[1] for _, output in results(history, *WRITES)),
            "filled": sum(output[1] for _, output in results(history, "fill")),
            "cleared": sum(output[1] for _, output in results(history, "clear")),
            "watches": len(segments),
            "events": sum(len(row[3]) for row in segments),
            "compacted_watches": sum(bool(row[4]) for row in segments),
        }
        return self.judgement_of(history, list(check_etcd(history)), numbers)

"""Lease holders, watchers and snapshot readers in three keyspaces, beside bulk work in all of them.

The bystanders run in the background on connections of their own. The clients send the bulk work (bulk.py), and the
`tick` increments that the watchers must see. bystanders_check.py describes the result.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, results
from jepsen.workloads.bulk import PARTS, RATE_LIMIT, Bulk
from jepsen.workloads.bystanders_check import HARMLESS_FAULTS, check_bystanders
from jepsen.workloads.change_log import COMPACTED
from jepsen.workloads.holder import ATTEMPT_SECONDS, RENEW_SECONDS, Holder
from jepsen.workloads.lease_check import GONE, OK
from jepsen.workloads.observer import Observer
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.rest import OverRest
from kvstore.base.errors import Compacted, KVError
from kvstore.client import Client, Snapshot

if TYPE_CHECKING:
    from jepsen.workloads.etcd_client import EtcdClient, EtcdWatcher


SHARED, LIMITED, ETCD = "bystanders", "bystanders-limited", "bystanders-etcd"
PREFIX = "bystanders/"
TICKED = f"{PREFIX}ticks"
SHARES = {
    "tick": 100, "batches": 12, "clear": 6, "scan": 8, "transactions": 8, "replay": 4, "over_limit": 5,
    "etcd_list": 6, "etcd_clear": 2, "backup": 3, "flood": 0.5, "purge": 0.5,
}  # fmt: skip
RUN_MAX = {"flood": 5, "purge": 2}
"""Each of these costs as much CPU as a whole simulated run, and purges would soon fill a shard's history."""
SNAPSHOT_READS = 8
PATIENCE_SECONDS = 30.0
PAUSE_SECONDS = 0.25
_JSON = {"Content-Type": "application/json"}


class Bystanders(OverRest):
    name = "bystanders"
    promise = "free of harm to lease holders, watchers and snapshots"
    keyspaces = (SHARED, LIMITED, ETCD)
    limited_keyspaces = (LIMITED,)
    etcd_keyspace = ETCD
    administers = True
    harmless_faults = HARMLESS_FAULTS
    pace = 0.12

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._drawn: Counter[str] = Counter()
        self._holders: list[Holder] = []
        self._snapshots: list[tuple[str, list[str]]] = []
        self._tasks: list[asyncio.Task[None]] = []  # that the drain ends

    async def setup(self, client: Client) -> None:
        from jepsen.workloads.etcd_client import EtcdClient, EtcdRenewer, EtcdWatcher

        await super().setup(client)
        etcd, quiet_etcd = EtcdClient(self.etcd), EtcdClient(self.etcd, ATTEMPT_SECONDS)
        renewer = EtcdRenewer(self.etcd, ATTEMPT_SECONDS)
        for close in (etcd.close, quiet_etcd.close, renewer.close):
            self.exits.callback(close)
        await etcd.wait_ready(PATIENCE_SECONDS)
        for keyspace in (SHARED, LIMITED):
            await self._administer("PUT", f"/v1/keyspaces/{keyspace}", {})
        self._clients = {name: await self._insist(partial(self._open, name)) for name in self.keyspaces}
        shared = self._clients[SHARED]
        for part in PARTS[1:]:
            await self._insist(partial(self._split, shared, part))
        self._bulk = Bulk(shared, self._clients[LIMITED], etcd, self, await self._insist(partial(_token, shared)))
        self._observers = {name: Observer(self, name) for name in (SHARED, LIMITED)}
        for name, observer in self._observers.items():
            await self._insist(observer.start)
            await self._start_holders(name, len(PARTS) if name == SHARED else 1)
        self._etcd, self._etcd_watcher = quiet_etcd, EtcdWatcher(quiet_etcd, PREFIX, 1, self.rng)
        self._holders.append(Holder(ETCD, quiet_etcd.grant, renewer.renew, self.clock))
        self._tasks += map(self.in_background, [self._etcd_watcher.run(), *(one.run() for one in self._holders)])
        await self._administer("PATCH", f"/v1/keyspaces/{LIMITED}", {"rate_limit": RATE_LIMIT})

    async def _insist[T](self, call: Callable[[], Awaitable[T]]) -> T:
        deadline = self.clock() + PATIENCE_SECONDS
        while self.clock() < deadline:
            with suppress(KVError):
                return await call()
            await asyncio.sleep(PAUSE_SECONDS)
        return await call()

    async def _administer(self, method: str, path: str, body: object) -> None:
        await self._insist(lambda: self.send(method, path, body=msgspec.json.encode(body), headers=_JSON))

    async def _open(self, keyspace: str) -> Client:
        client = await self.exits.enter_async_context(self.connect(keyspace=keyspace))
        await client.get(TICKED)
        return client

    async def _split(self, client: Client, key: str) -> None:
        shard = max((one for one in await client.routes() if one.start <= key.encode()), key=lambda one: one.start)
        await self.send("POST", f"/v1/shards/{shard.id}/split", body=msgspec.json.encode({"at": key}), headers=_JSON)

    async def _start_holders(self, keyspace: str, count: int) -> None:
        client = await self._insist(partial(self._open, keyspace))
        grant = partial(client.grant_lease, timeout=ATTEMPT_SECONDS)
        renew = partial(client.renew_lease, timeout=ATTEMPT_SECONDS)
        self._holders += [Holder(keyspace, grant, renew, self.clock) for _ in range(count)]
        self._tasks.append(self.in_background(self._read_snapshots(keyspace, client)))

    async def _read_snapshots(self, keyspace: str, client: Client) -> None:
        while True:
            with suppress(KVError):
                async with client.snapshot(prefix=PREFIX) as view:
                    reads: list[str] = []
                    self._snapshots.append((keyspace, reads))
                    for _ in range(SNAPSHOT_READS):
                        with suppress(KVError):
                            reads.append(await _read(view))
                        await asyncio.sleep(RENEW_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    def next(self) -> Op:
        kind = self.rng.choices(list(SHARES), list(SHARES.values()))[0]
        self._drawn[kind] += 1
        if kind == "tick" or self._drawn[kind] > RUN_MAX.get(kind, self._drawn[kind]):
            return Op("tick", self.rng.choice(self.keyspaces))
        return Op(kind, self.rng.choice(PARTS))

    def final(self) -> Sequence[Op]:
        return [Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "tick":
            return await self._clients[op.key].incr(TICKED)
        return await (self._drain() if op.f == "drain" else getattr(self._bulk, op.f)(op.key))

    async def _drain(self) -> Answer:
        """Wait until each holder knows whether it still has its lease, and each watcher is up to date."""
        began = self.clock()
        await self._until(lambda: all(one.answered > began for one in self._holders))
        watches = [
            [name, *await self._insist(partial(observer.drain, self._clients[name]))]
            for name, observer in self._observers.items()
        ]
        watches.append([ETCD, *await self._drain_etcd(self._etcd, self._etcd_watcher)])
        for task in self._tasks:
            task.cancel()
        return [[row for one in self._holders for row in one.report(began)], watches, self._snapshots]

    async def _drain_etcd(self, client: EtcdClient, watcher: EtcdWatcher) -> list[Any]:
        revision, stored, _ = await client.scan(PREFIX)
        await self._until(lambda: watcher.reached >= revision)
        events, records = [], [(one.key, one.version, one.value) for one in stored]
        for segment in watcher.segments:
            events += [(new.key, new.version, new.value) for new, _ in segment.events]
            if segment.compacted:
                return [events, records, COMPACTED]
        return [events, records, None]

    async def _until(self, done: Callable[[], bool]) -> None:
        deadline = self.clock() + PATIENCE_SECONDS
        while not done() and self.clock() < deadline:  # noqa: ASYNC110 (it depends on several tasks)
            await asyncio.sleep(PAUSE_SECONDS)

    def judge(self, history: History) -> Judgement:
        drains = [output for _, output in results(history, "drain")]
        outcomes = Counter(call[-1] for leases, _, _ in drains for _, _, calls in leases for call in calls[1:])
        numbers: dict[str, object] = {
            "bulk": len(results(history, *SHARES.keys() - {"tick"})),
            "renewals": outcomes[OK],
            "lost_leases": outcomes[GONE],
            "events": sum(len(watch[1]) for _, watches, _ in drains for watch in watches),
            "snapshot_reads": sum(len(reads) for _, _, snapshots in drains for _, reads in snapshots),
        }
        return self.judgement_of(history, list(check_bystanders(history)), numbers)


async def _read(view: Snapshot) -> str:
    try:
        return (await view.get(TICKED) or b"").decode()
    except Compacted:
        return COMPACTED


async def _token(client: Client) -> str:
    async with client.watch(prefix="bulk/") as watch:
        return watch.token

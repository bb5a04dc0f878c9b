"""Transfers, puts, deletes, TTL changes and leases, archived by followers that are killed and whose bucket fails.

Files are lost or damaged, followers' clocks jump, other clusters are given the same bucket, and cuts are requested.
These faults are operations, so that the shrinker can remove them. archive_followers.py runs the followers,
archive_reader.py reads what they store, and archive_check.py describes the result.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec

from jepsen.checker.history import History
from jepsen.workloads.archive_check import ACCOUNT, BALANCE, Drained, Grant, Row, Write, check_archive, drains
from jepsen.workloads.archive_followers import Followers
from jepsen.workloads.archive_reader import Reader
from jepsen.workloads.base import Judgement, NotDone
from jepsen.workloads.cross_shard import SLOTS, CrossShard
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.rest import SECONDS_MAX, OverRest
from kvstore.base.errors import KVError
from kvstore.client import Client, Transaction
from kvstore.remote.rest import Rest

SHARES = {
    "transfer": 30, "put": 20, "delete": 7, "clear": 1, "set_ttl": 22, "lease": 5, "revoke": 3,
    "kill": 1.5, "second": 1, "fail_bucket": 2, "unpin": 0.5,
    "damage": 2.5, "jump_clock": 1.5, "intrude": 1.5, "replace_cluster": 0.5, "cut": 1.5, "terminate": 1,
}  # fmt: skip
KEYS_PER_SLOT = 2
LONG_TTL_SECONDS = 600.0
TTL_SECONDS = (None, None, 0.5, LONG_TTL_SECONDS, LONG_TTL_SECONDS)
LEASE_SECONDS = (1.0, 4.0)
PATIENCE_SECONDS = 60.0
PAUSE_SECONDS = 0.1


class Archiving(OverRest, CrossShard):
    name = "archive"
    promise = "archived exactly"
    administers = True
    pace = 0.5
    intervals: Sequence[float] = (2.5,)  # seconds; a cut aborts the transactions of the other workloads in a run
    duration = 2.0  # a cut needs every shard, so faults leave little time for one

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._count = 0
        self._writes: list[Write] = []
        self._grants: list[Grant] = []

    async def setup(self, client: Client) -> None:
        await CrossShard.setup(self, client)
        for slot in range(SLOTS):
            await client.put(self.slot(slot) + ACCOUNT, str(BALANCE))
        self._founders = list(self.endpoints)
        scanner = await self.exits.enter_async_context(self.connect())
        self._reader = reader = Reader(self.clock, scanner)
        self._followers = Followers(self.rng, self.clock, reader, self._new_rest, self.rng.choice(self.intervals))
        self._following = self.in_background(self._followers.run())
        await self._until(lambda: bool(reader.cuts))

    def _new_rest(self) -> Rest:
        addresses = self.rng.sample(self.endpoints, len(self.endpoints))
        return self.kvctl_rest(tuple(map(self.credentials.url, addresses)))

    def kvctl_rest(self, urls: tuple[str, ...]) -> Rest:
        return Rest(urls, timeout=SECONDS_MAX, credentials=self.credentials)

    def _key(self) -> str:
        return f"{self.slot(self.rng.randrange(SLOTS))}/key{self.rng.randrange(KEYS_PER_SLOT)}"

    def next(self) -> Op:
        rng = self.rng
        self._count += 1
        match kind := rng.choices(list(SHARES), list(SHARES.values()))[0]:
            case "transfer":
                return Op(kind, None, [*rng.sample(range(SLOTS), 2), rng.randint(1, 40)])
            case "put" | "set_ttl":
                return Op(kind, self._key(), [str(self._count), rng.choice(TTL_SECONDS)])
            case "delete":
                return Op(kind, self._key())
            case "clear":
                return Op(kind, f"{self.slot(rng.randrange(SLOTS))}/key")
            case "lease":
                return Op(kind, None, [str(self._count), rng.choice(LEASE_SECONDS), self._key(), self._key()])
            case "cut" | "terminate":
                return Op(kind, f"{self.slot(rng.randrange(SLOTS))}/request{self._count}")
        return Op(kind)

    def final(self) -> Sequence[Op]:
        return [Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        match op.f:
            case "transfer":
                await self._transfer(client, *op.value)
            case "put":
                await self._put(client, op.key, *op.value)
            case "set_ttl":
                await self._set_ttl(client, op.key, op.value[1])
            case "delete":
                await client.delete(op.key)
            case "clear":
                await client.delete_range(prefix=op.key)
            case "lease":
                await self._lease(client, *op.value)
            case "revoke":
                await self._revoke(client)
            case "cut":
                await self._put(client, op.key, "marker", None)
                self._followers.request_cut(op.key)
            case "terminate":
                await self._put(client, op.key, "marker", None)
                self._followers.terminate(op.key)
            case "drain":
                return await self._drain(client)
            case fault:
                await getattr(self._followers, fault)()
        return op.value

    async def _transfer(self, client: Client, source: int, target: int, amount: int) -> None:
        async def transfer(txn: Transaction) -> None:
            for slot, change in ((source, -amount), (target, amount)):
                key = self.slot(slot) + ACCOUNT
                txn.put(key, str(int(await txn.get(key) or b"0") + change))

        await client.transact(transfer)

    async def _put(self, client: Client, key: str, value: str, ttl: float | None, lease: int = 0) -> None:
        write = Write(key, value, ttl is not None, lease, self.clock())
        await self._logged(write, client.put(key, value, ttl=ttl, lease=lease or None))

    async def _set_ttl(self, client: Client, key: str, ttl: float | None) -> None:
        async def change() -> None:
            if not await client.set_ttl(key, ttl):
                raise NotDone("the key does not exist")

        await self._logged(Write(key, None, ttl is not None, 0, self.clock()), change())

    async def _logged(self, write: Write, call: Awaitable[object]) -> None:
        try:
            await call
        except KVError as error:
            if not error.definite:
                self._writes.append(write)
            raise
        write.received = self.clock()
        self._writes.append(write)

    async def _lease(self, client: Client, value: str, ttl: float, *keys: str) -> None:
        sent = self.clock()
        lease = await client.grant_lease(ttl)
        self._grants.append(Grant(lease, self.clock(), sent + ttl))
        for key in keys:
            with suppress(KVError):  # the grant had an effect
                await self._put(client, key, value, None, lease)

    async def _revoke(self, client: Client) -> None:
        if not self._grants:
            raise NotDone("there is no lease")
        grant = self._grants[-1]
        grant.safe_until = min(grant.safe_until, self.clock())
        await client.revoke_lease(grant.lease)
        grant.revoked = grant.revoked or self.clock()

    async def _drain(self, client: Client) -> Answer:
        """Once the faults are over, each kind of change must be archived without the help of a later one."""
        followers, reader, key = self._followers, self._reader, f"{self.name}/last"
        followers.heal()
        # A follower knows only the nodes that it was started with, and reads its chain's pieces soon after its start.
        if self.endpoints != self._founders or followers.has_altered_piece:
            await followers.second()

        def archived() -> Row | None:
            return next((row for cut in reader.cuts[-1:] for row in cut.rows if row.key == key), None)

        async def expect(change: str, done: Callable[[], bool]) -> None:
            if not await self._until(done):
                reader.problems.append(f"a {change} was not archived within {PATIENCE_SECONDS:g} s")

        await self._put(client, key, value := f"{self.clock():.6f}", LONG_TTL_SECONDS)
        await expect("put", lambda: (row := archived()) is not None and row.value == value)
        await self._set_ttl(client, key, None)
        await expect("removed TTL", lambda: (row := archived()) is not None and not row.has_ttl)
        await client.delete(key)
        await expect("delete", lambda: archived() is None)
        with suppress(TimeoutError):
            await asyncio.wait_for(reader.wait_scanned(), PATIENCE_SECONDS)
        self._following.cancel()
        await asyncio.wait([self._following])
        cuts, counts = reader.finish(), [*followers.counts.items(), ("damaged", len(reader.damaged))]
        return msgspec.to_builtins(
            Drained(cuts, self._writes, self._grants, reader.problems, reader.labels, reader.requested, counts)
        )

    async def _until(self, done: Callable[[], bool]) -> bool:
        deadline = self.clock() + PATIENCE_SECONDS
        while not done() and self.clock() < deadline:  # noqa: ASYNC110 (it depends on several tasks)
            await asyncio.sleep(PAUSE_SECONDS)
        return done()

    def judge(self, history: History) -> Judgement:
        cuts = {cut.number: cut for drained in drains(history) for cut in reversed(drained.cuts)}.values()
        numbers: dict[str, object] = {
            "cuts": len(cuts),
            "increments": sum(cut.kind == "increment" for cut in cuts),
            "compared": sum(cut.snapshot is not None for cut in cuts),
        }
        for drained in drains(history):
            numbers |= dict(drained.counts, requested=len({one.marker for one in drained.requested}))
        return self.judgement_of(history, list(check_archive(history)), numbers)

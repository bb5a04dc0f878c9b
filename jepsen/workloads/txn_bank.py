"""Transfers between accounts in different shards, beside plain writes, snapshots, scans, past reads and a watch.

    transfer  [source, target, amount]   with "incr", it does not read the target
    deposit   [account, ...]             increments each by DEPOSIT: one account by a plain incr, or two in a commit
    read      [account, ...]             returns [balance, version] of each
    past      milliseconds ago           returns the same of all accounts, or of none if they did not exist yet

An operation's key names the API that it uses. Versions count an account's writes, which exposes a transfer that was
applied twice, late, or despite a definite failure.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

from jepsen.checker.history import History, Operation
from jepsen.workloads.base import Complaint, Judgement, NotDone, results
from jepsen.workloads.counting import Observation, check_counter
from jepsen.workloads.cross_shard import ATOMIC_READS, PAGE_KEYS, SLOTS, CrossShard
from jepsen.workloads.observer import Observer, check_events
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import Compacted, Conflict, Invalid
from kvstore.client import Client, Transaction
from kvstore.operations import Add, Put

BALANCE = 100
PAST_MS_MAX = 1_000
DEPOSIT = 1_000_000
"""Deposits are never transferred, so a balance's remainder is the money that circulates."""


class TxnBank(CrossShard):
    name = "txn-bank"
    promise = "balanced and in real-time order"

    async def setup(self, client: Client) -> None:
        await super().setup(client)
        self._observer = Observer(self)
        await self._observer.start()
        await client.batch([Put(0, self.slot(account).encode(), b"%d" % BALANCE) for account in range(SLOTS)])

    def next(self) -> Op:
        rng = self.rng
        accounts = rng.sample(range(SLOTS), SLOTS)
        choices = (
            Op("transfer", rng.choice(("transact", "batch", "incr")), [*accounts[:2], rng.randint(1, 40)]),
            Op("read", rng.choice(ATOMIC_READS), accounts),
            Op("read", "plain", accounts[:3]),
            Op("deposit", "plain", accounts[:1]),
            Op("deposit", rng.choice(("transact", "batch")), accounts[:2]),
            Op("past", None, rng.choice((0, rng.randrange(PAST_MS_MAX)))),
        )
        return rng.choices(choices, (40, 25, 10, 8, 15, 10))[0]

    def final(self) -> Sequence[Op]:
        return [*(Op("read", method, list(range(SLOTS))) for method in ATOMIC_READS), Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "drain":
            return await self._observer.drain(client)
        if op.f == "past":
            return await self._read_past(client, op.value)
        if op.f == "read":
            records = await self.read(client, op.key, [self.slot(account) for account in op.value])
            return [[0, 0] if found is None else [int(found.value), found.version] for found in records]
        keys = [self.slot(account) for account in op.value[:2]]
        try:
            if op.f == "deposit":
                await _deposit(client, op.key, keys)
            else:
                await self._transfer(client, op.key, keys, op.value[2])
        except Conflict as error:
            raise NotDone(error.message) from None
        return op.value

    async def _read_past(self, client: Client, ago_ms: int) -> list[list[int]]:
        time = datetime.fromtimestamp(client.real_time() - ago_ms / 1_000, UTC)
        try:
            items = client.scan_at(time, prefix=f"{self.name}/", page_keys=PAGE_KEYS)
            return [[int(item.value), item.version] async for item in items]
        except (Compacted, Invalid) as error:  # it may divide a commit, or some shard's clock has not reached it
            raise NotDone(error.message) from None

    async def _transfer(self, client: Client, method: str, keys: list[str], amount: int) -> None:
        async def transfer(txn: Transaction) -> None:
            for key, change in zip(keys, (-amount, amount), strict=True):
                txn.put(key, _add(await txn.get(key), change))

        async def transfer_by_increments(txn: Transaction) -> None:
            txn.incr(keys[0], -amount)
            txn.incr(keys[1], amount)
            if (int(await txn.get(keys[0]) or 0) + amount) % DEPOSIT < amount:  # the read sees the increment
                raise NotDone("not enough money")

        if method != "batch":
            await client.transact(transfer if method == "transact" else transfer_by_increments)
            return
        batch = client.batch()
        for key, change, found in zip(keys, (-amount, amount), await self.read(client, "plain", keys), strict=True):
            if found is None:
                raise NotDone("the account is missing")
            batch.cas(key, _add(found.value, change), revision=found.mod_revision)
        await batch.commit()

    def judge(self, history: History) -> Judgement:
        numbers: dict[str, object] = {f"{f}s": len(results(history, f)) for f in ("read", "transfer", "deposit")}
        numbers["past_reads"] = len(results(history, "past"))
        return self.judgement_of(
            history, [*_check_totals(history), *_check_accounts(history), *check_events(history)], numbers
        )


async def _deposit(client: Client, method: str, keys: list[str]) -> None:
    def deposit(txn: Transaction) -> None:
        for key in keys:
            txn.incr(key, DEPOSIT)

    if method == "plain":
        await client.incr(keys[0], DEPOSIT)
    elif method == "batch":
        await client.batch([Add(0, key.encode(), DEPOSIT) for key in keys])
    else:
        await client.transact(deposit)


def _add(value: bytes | None, change: int) -> str:
    if value is None or int(value) % DEPOSIT + change < 0:
        raise NotDone("not enough money")
    return str(int(value) + change)


def _check_totals(history: History) -> Iterator[Complaint]:
    """An overdrawn account has a huge remainder, so it also shows in the total."""
    for read, rows in results(history, "read"):
        if read.key in ATOMIC_READS and (total := sum(balance % DEPOSIT for balance, _ in rows)) != SLOTS * BALANCE:
            yield Complaint(f"the {read.key} read at line {read.line} sums to {total}", [read])
    for read, rows in results(history, "past"):
        if rows and (total := sum(balance % DEPOSIT for balance, _ in rows)) != SLOTS * BALANCE:
            yield Complaint(f"the past read at line {read.line} sums to {total}", [read])


def _check_accounts(history: History) -> Iterator[Complaint]:
    reads = [(read, dict(zip(_arguments(read), rows, strict=True))) for read, rows in results(history, "read")]
    writes = [one for one in history.operations if one.f in ("transfer", "deposit")]
    for account in range(SLOTS):
        own = [one for one in writes if account in _arguments(one)[:2]]
        seen = [(read, rows[account]) for read, rows in reads if account in rows]
        versions: list[Observation] = [(read, version - 1) for read, (_, version) in seen]
        deposits: list[Observation] = [(read, balance // DEPOSIT) for read, (balance, _) in seen]
        yield from check_counter(f"writes to account {account}", own, versions)
        yield from check_counter(f"deposits in account {account}", [one for one in own if one.f == "deposit"], deposits)


def _arguments(operation: Operation) -> tuple[Any, ...]:
    assert isinstance(operation.input, tuple)
    return operation.input

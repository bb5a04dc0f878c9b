"""Places orders whose outcomes are known in advance, and compares the shop's keys and the runs' signals with them."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import NamedTuple, TextIO

from kvstore.client import Client, KVError, Transaction, Watch
from kvstore.workflows import RunCancelled, RunFailed, RunNotFound, RunPaused, Workflows

ACCOUNTS = 997  # customers, and items: orders share them, but no key is hot
OPENING_AMOUNT = 10**9
COUNTERS = "shop/orders/"
DECISIONS = "shop/decisions/"
CHECKS_AT_ONCE = 32


class Scenario(NamedTuple):
    name: str
    outcome: str
    effects: tuple[str, ...]


_REFUNDED = ("reserve", "charge", "refund", "release")
APPROVED = Scenario("approved", "shipped", ("reserve", "charge", "ship"))
REJECTED = Scenario("rejected", "Refused", _REFUNDED)
EXPIRED = Scenario("expired", "TimeoutError", _REFUNDED)
CANCELLED = Scenario("cancelled", "cancelled", _REFUNDED)
DECLINED = Scenario("declined", "Refused", ("reserve", "release"))
SCENARIOS = (APPROVED, REJECTED, EXPIRED, CANCELLED, DECLINED, *[APPROVED] * 5)


class _Withdrawn(Exception):
    """Abandons a transaction."""


class Order:
    def __init__(self, number: int) -> None:
        self.id = f"order-{number:06}"
        self.scenario = SCENARIOS[number % len(SCENARIOS)]
        self.account = f"{number % ACCOUNTS:03}"
        self.price = 2 * OPENING_AMOUNT if self.scenario is DECLINED else 1 + number % 89
        self.hesitates = number % 3 == 0
        self.charged = asyncio.Event()


class Orders:
    """The client's timeout must outlast every fault: a failed request counts as a wrong outcome."""

    def __init__(self, kv: Client, count: int, rng: random.Random, trace: TextIO) -> None:
        self._kv = kv
        self._runs = Workflows(kv)
        self._rng = rng
        self._trace = trace
        self._orders = {order.id: order for order in map(Order, range(count))}
        accounts = sorted({order.account for order in self._orders.values()})
        self._opening = {f"shop/{kind}/{one}": OPENING_AMOUNT for kind in ("stock", "balance") for one in accounts}
        self.count = count
        self.outcomes: dict[str, str] = {}
        self.effects = 0  # commits seen so far

    async def place(self, concurrency: int, *, stall_seconds: float) -> None:
        """Return when every order has an outcome, or none has finished for `stall_seconds`."""
        await asyncio.gather(*(self._kv.put(key, str(amount)) for key, amount in self._opening.items()))
        waiting = iter(self._orders.values())
        async with self._kv.watch(prefix=COUNTERS) as commits, asyncio.TaskGroup() as tasks:
            observer = tasks.create_task(self._observe(commits))
            customers = [tasks.create_task(self._customer(waiting)) for _ in range(concurrency)]
            finished = -1
            while finished < len(self.outcomes) < len(self._orders):
                finished = len(self.outcomes)
                await asyncio.wait(customers, timeout=stall_seconds)
            for task in (observer, *customers):
                task.cancel()

    async def _observe(self, commits: Watch) -> None:
        async for event in commits:
            order, action = event.key.decode().removeprefix(COUNTERS).split("/")
            self._trace.write(f"committed {order} {action}\n")
            self.effects += 1
            if action == "charge":
                self._orders[order].charged.set()

    async def _customer(self, waiting: Iterator[Order]) -> None:
        for order in waiting:
            try:
                await self._submit(order)
                self.outcomes[order.id] = await self._outcome(order)
            except KVError as error:
                self.outcomes[order.id] = f"abandoned after {type(error).__name__}"

    async def _submit(self, order: Order) -> None:
        fields = {"id": order.id, "customer": order.account, "item": order.account, "price": order.price}
        if order.scenario is EXPIRED:
            fields["approval_seconds"] = 2.0
        await self._runs.start("place_order", fields, id=order.id)
        # Signals arrive before the run waits, while it is being suspended, and afterwards.
        if order.scenario is CANCELLED or (order.scenario is not DECLINED and self._rng.random() < 0.8):
            await order.charged.wait()
            await asyncio.sleep(2 * self._rng.random() ** 3)
        if order.scenario is CANCELLED:
            await self._runs.cancel(order.id)
        elif order.scenario in (APPROVED, REJECTED):
            if order.hesitates:
                with suppress(_Withdrawn):
                    await self._kv.transact(partial(self._decide, order, withdraw=True))
            await self._kv.transact(partial(self._decide, order))

    async def _decide(self, order: Order, txn: Transaction, *, withdraw: bool = False) -> None:
        """Count the decision and tell the run. One that is withdrawn is the opposite, and must leave no trace."""
        key = DECISIONS + order.id
        txn.put(key, str(int(await txn.get(key) or 0) + 1))
        await self._runs.signal_in(txn, order.id, "approval", (order.scenario is APPROVED) != withdraw)
        if withdraw:
            raise _Withdrawn

    async def _signal_violation(self, order: Order) -> str | None:
        """Each decision that was counted is one signal, which the run has read."""
        try:
            signals = [(one.value, one.consumed) for one in (await self._runs.describe(order.id)).signals]
        except RunNotFound:
            signals = []
        expected = [(order.scenario is APPROVED, True)] * (order.scenario in (APPROVED, REJECTED))
        return None if signals == expected else f"signal: {order.id} has {signals}, expected {expected}"

    async def _outcome(self, order: Order) -> str:
        try:
            return str(await self._runs.result(order.id))
        except RunCancelled:
            return "cancelled"
        except RunFailed as failed:
            return failed.error.type if failed.error else "failed"
        except RunPaused as paused:
            return str(paused)

    def split_key(self) -> str:
        """A key among the shop's data, or one that separates runs from their timers and owners."""
        order = self._rng.choice(list(self._orders.values()))
        if self._rng.random() < 0.3:
            return self._rng.choice([COUNTERS + order.id, f"shop/stock/{order.account}"])
        return f"workflows/{self._rng.randrange(16):02}/{self._rng.choice(['', 'held/', 'run/'])}"

    async def violations(self) -> list[str]:
        found = []
        expected = Counter(self._opening)
        for order in self._orders.values():
            if (outcome := self.outcomes.get(order.id, "unfinished")) != order.scenario.outcome:
                found.append(f"outcome: {order.id} is {outcome}, expected {order.scenario.outcome}")
            expected.update(f"{COUNTERS}{order.id}/{action}" for action in order.scenario.effects)
            if order.scenario in (APPROVED, REJECTED):
                expected[DECISIONS + order.id] = 1
            if order.scenario is APPROVED:
                expected[f"shop/stock/{order.account}"] -= 1
                expected[f"shop/shipped/{order.account}"] += 1
                expected[f"shop/balance/{order.account}"] -= order.price
        for orders in batched(self._orders.values(), CHECKS_AT_ONCE, strict=False):
            found += filter(None, await asyncio.gather(*map(self._signal_violation, orders)))
        stored = Counter({item.key.decode(): int(item.value) async for item in self._kv.scan(prefix="shop/")})
        self.effects = sum(count for key, count in stored.items() if key.startswith(COUNTERS))
        wrong = sorted(key for key in {*expected, *stored} if stored[key] != expected[key])
        return found + [f"effect: {key} is {stored[key]}, expected {expected[key]}" for key in wrong]

"""Lock holders increment a counter with a plain read and a fenced write. Some pause in between and lose the lock.

A `hold` returns [token, count, outcome]. The count is what the holder read, and the outcome is one of the constants.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import Any

from jepsen.checker.history import History, Operation
from jepsen.workloads.base import Complaint, Judgement, NotDone, results
from jepsen.workloads.counting import check_counter
from jepsen.workloads.cross_shard import CrossShard
from jepsen.workloads.lease_check import ROUNDING_SECONDS
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import KVError
from kvstore.client import Client, FenceLost, Transaction
from kvstore.recipes import Lock

COUNTERS = (0, 4)  # slots; each has its own lock
LOCK_DISTANCE = 3  # in slots, so that a fenced write spans shards
TTL_SECONDS = 1.0
LONG_TTL_SECONDS = 4.0  # lets some holders finish on a slow or overloaded cluster
ACQUIRE_SECONDS_MAX = 3.0
PAUSE_SHARE = 0.15

WRITTEN = "written"
FENCED = "fenced"
FENCED_UNAWARE = "fenced, but not reported lost"


class FencedLock(CrossShard):
    name = "lock"
    promise = "mutually exclusive"
    pace = 0.12

    def next(self) -> Op:
        rng = self.rng
        pause = round(rng.uniform(0.7, 2.0) * TTL_SECONDS, 3) if rng.random() < PAUSE_SHARE else 0
        ttl = TTL_SECONDS if pause else rng.choice((TTL_SECONDS, LONG_TTL_SECONDS))
        return Op("hold", rng.choice(COUNTERS), [rng.choice(("put", "batch", "transact")), pause, ttl])

    def final(self) -> Sequence[Op]:
        """Every lock must become free."""
        return [Op("hold", counter, ["put", 0, LONG_TTL_SECONDS]) for counter in COUNTERS]

    async def apply(self, client: Client, op: Op) -> Answer:
        key, (method, pause, ttl) = self.slot(op.key), op.value
        async with AsyncExitStack() as exits:
            holder = await exits.enter_async_context(self.connect()) if pause else client
            lock = Lock(holder, self.slot(op.key + LOCK_DISTANCE), ttl=ttl, timeout=ACQUIRE_SECONDS_MAX)
            try:
                await lock.acquire()
                exits.push_async_callback(lock.release)  # a `with` block would raise LockLost, and hide the outcome
                count = int(await holder.get(key) or 0)
            except KVError as error:
                raise NotDone(error.message) from None  # the counter was not written
            if pause:
                await holder.close()  # like a paused process, it neither renews nor releases the lock
                await asyncio.sleep(pause)
            outcome = await _write(client, method, key, count + 1, lock)
            return [lock.token, count, FENCED_UNAWARE if outcome == FENCED and not lock.lost else outcome]

    def judge(self, history: History) -> Judgement:
        outcomes = [outcome for _, (*_, outcome) in results(history, "hold")]
        complaints = [complaint for counter in COUNTERS for complaint in _check(history, counter)]
        return self.judgement_of(history, complaints, {one: outcomes.count(one) for one in (WRITTEN, FENCED)})


async def _write(client: Client, method: str, key: str, count: int, fence: Lock[Client]) -> str:
    async def write(txn: Transaction) -> None:
        txn.put(key, str(count))

    try:
        if method == "put":
            await client.put(key, str(count), fence=fence)
        elif method == "batch":
            await client.batch(fence=fence).put(key, str(count)).commit()
        else:
            await client.transact(write, fence=fence)
    except FenceLost:
        return FENCED
    return WRITTEN


def _check(history: History, counter: int) -> Iterator[Complaint]:
    holds = [(one, token, count, end) for one, (token, count, end) in results(history, "hold") if one.key == counter]
    written = sorted((count, token, one.index, one) for one, token, count, outcome in holds if outcome == WRITTEN)
    increments = [one for one in history.operations if one.key == counter and not one.known]
    increments += [one for *_, one in written]
    yield from check_counter("increments", increments, [(one, count) for one, _, count, _ in holds])
    for (_, before, _, first), (_, token, _, second) in pairwise(written):
        if token <= before:
            yield Complaint(f"token {token} at line {second.line} wrote after token {before}", [first, second])
    for one, *_, outcome in holds:
        if outcome == FENCED_UNAWARE:
            yield Complaint(f"the holder at line {one.line} was {outcome}", [one])
        if outcome != WRITTEN and _ended_early(one):
            yield Complaint(f"the holder at line {one.line} was fenced before its TTL had passed", [one])


def _ended_early(hold: Operation) -> bool:
    """Each hold has a lease of its own. Later losses are allowed: the client stops renewing once it reports one."""
    arguments: Any = hold.input
    return (
        hold.call_ns is not None
        and hold.ret_ns is not None
        and (hold.ret_ns - hold.call_ns) / 1e9 < arguments[2] - ROUNDING_SECONDS
    )

"""List-append across shards. Transactions, batches, snapshots and plain operations must share one serial order.

An operation's key names the API that it uses.
"""

import dataclasses
import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

import msgspec

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, NotDone
from jepsen.workloads.cross_shard import SLOTS, CrossShard
from jepsen.workloads.observer import Observer, check_events
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.transactions import STEPS_MAX, Step, commit_batch, elements, judge_lists
from kvstore.base.errors import Conflict
from kvstore.client import Client, Transaction

METHODS = {"transact": 35, "batch": 25, "snapshot": 10, "plain": 30}
APPENDS_PER_LIST = 12
"""Lists are replaced often, so that transactions also depend on missing keys."""


class TxnAppend(CrossShard):
    name = "txn-append"
    promise = "strictly serializable"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._appends: Counter[int] = Counter()  # by slot
        self._lists: set[str] = set()
        self._observer = Observer(self)

    async def setup(self, client: Client) -> None:
        await super().setup(client)
        await self._observer.start()

    def next(self) -> Op:
        method = self.rng.choices(list(METHODS), list(METHODS.values()))[0]
        count = {"plain": 1, "snapshot": SLOTS}.get(method) or self.rng.randint(2, STEPS_MAX)
        return Op("txn", method, [self._step(read_only=method == "snapshot") for _ in range(count)])

    def _step(self, *, read_only: bool) -> Step:
        slot = self.rng.randrange(SLOTS)
        key = f"{self.slot(slot)}/{self._appends[slot] // APPENDS_PER_LIST}"
        if read_only or self.rng.random() < 0.5:
            return ["r", key, None]
        self._appends[slot] += 1
        self._lists.add(key)
        return ["append", key, self._appends.total()]

    def final(self) -> Sequence[Op]:
        return [*(Op("txn", "plain", [["r", key, None]]) for key in sorted(self._lists)), Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "drain":
            return await self._observer.drain(client)
        try:
            return await self._execute(client, op.key, op.value)
        except Conflict as error:
            raise NotDone(error.message) from None

    async def _execute(self, client: Client, method: str, steps: list[Step]) -> list[Step]:
        if method == "transact":
            return await client.transact(partial(_run_steps, steps), wait_applied=len(steps) % 2 == 0)
        if method == "batch":
            keys = [key for f, key, _ in steps if f == "append"]
            before = dict(zip(keys, await self.read(client, "plain", keys), strict=True))
            return await commit_batch(client, steps, before)
        records = await self.read(client, method, [key for _, key, _ in steps])
        if steps[0][0] == "r":
            return [["r", step[1], elements(found)] for step, found in zip(steps, records, strict=True)]
        (_, key, value), found = steps[0], records[0]
        await client.cas(
            key, msgspec.json.encode([*elements(found), value]), revision=found.mod_revision if found else 0
        )
        return steps

    def judge(self, history: History) -> Judgement:
        transactions = [one for one in history.operations if one.f == "txn"]
        judgement = judge_lists(dataclasses.replace(history, operations=transactions), len(self._lists))
        if judgement.valid and (complaints := list(check_events(history))):
            return self.judgement_of(history, complaints, judgement.numbers)
        return judgement


async def _run_steps(steps: list[Step], txn: Transaction) -> list[Step]:
    done = []
    for f, key, value in steps:
        current = msgspec.json.decode(await txn.get(key) or b"[]")
        if f == "append":
            txn.put(key, msgspec.json.encode([*current, value]))
        done.append([f, key, value if f == "append" else current])
    return done

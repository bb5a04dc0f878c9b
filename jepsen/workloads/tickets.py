"""Write skew and phantoms: transactions that read the same keys but write different ones.

A `take` finds the highest ticket, stores the next one, and returns the one that it found. Without serializability, two
transactions take the same ticket.
"""

from collections.abc import Sequence

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, results
from jepsen.workloads.counting import check_counter
from jepsen.workloads.cross_shard import SLOTS, CrossShard, together
from jepsen.workloads.recorder import Answer, Op
from kvstore.client import Client, Transaction


class WriteSkew(CrossShard):
    """Reads a fixed set of keys and overwrites one."""

    name = "write-skew"
    promise = "strictly serializable"
    pace = 0.15  # all transactions conflict

    def next(self) -> Op:
        return Op("read") if self.rng.random() < 0.15 else Op("take", None, self.slot(self.rng.randrange(SLOTS)))

    def final(self) -> Sequence[Op]:
        return [Op("read")]

    async def apply(self, client: Client, op: Op) -> Answer:
        async def take(txn: Transaction) -> int:
            highest = max(await self._tickets(txn), default=0)
            txn.put(op.value, str(highest + 1))
            return highest

        if op.f == "read":
            async with client.snapshot(prefix=f"{self.name}/") as view:
                return max([int(item.value) async for item in view.scan(prefix=f"{self.name}/")], default=0)
        return await client.transact(take)

    async def _tickets(self, txn: Transaction) -> list[int]:
        records = await together(txn.get_record(self.slot(number)) for number in range(SLOTS))
        return [int(found.value) for found in records if found is not None]

    def judge(self, history: History) -> Judgement:
        takes = [one for one in history.operations if one.f == "take"]
        complaints = list(check_counter("tickets", takes, results(history, "take", "read")))
        return self.judgement_of(history, complaints, {"tickets": sum(one.known for one in takes)})


class Phantom(WriteSkew):
    """Scans a range and inserts a new key into it. `trim` deletes all but the highest ticket, with plain deletes."""

    name = "phantom"

    def next(self) -> Op:
        op = Op("trim") if self.rng.random() < 0.1 else super().next()
        if op.f == "take":
            op.value += f"/{self.rng.getrandbits(64):x}"
        return op

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f != "trim":
            return await super().apply(client, op)
        rows = sorted([(int(item.value), item.key) async for item in client.scan(prefix=f"{self.name}/")])
        for _, key in rows[:-1]:
            await client.delete(key)
        return None

    async def _tickets(self, txn: Transaction) -> list[int]:
        return [int(item.value) async for item in txn.scan(prefix=f"{self.name}/")]

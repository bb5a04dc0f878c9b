"""Numbered transactions across shards, and what a promoted cluster must have of them.

Each writer's transaction N adds its entry N, deletes entry N - KEPT and sets its counter to N. So the counter says
which entries must exist, and a lost write, a lost delete or half a transaction all show.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

from kvstore.base.errors import KVError
from kvstore.client import Client, Transaction

WRITERS = 4
KEPT = 5
PAUSE_SECONDS = 0.02

Records = Mapping[bytes, tuple[bytes, int]]
"""By key: the value, and its revision."""


def _counter(writer: int) -> str:
    return f"z/{writer}"


def _entry(writer: int, number: int) -> str:
    return f"{'adgknqtw'[(writer + number) % 8]}/{writer}/{number:09}"


class Ledger:
    def __init__(self) -> None:
        self.acknowledged = [0] * WRITERS  # each writer's highest number on the active site
        self.highest_revision = 0  # that a client has seen on any site
        self.transactions = 0

    async def write(self, kv: Client) -> None:
        """Until cancelled."""
        await asyncio.gather(*(self._write(kv, writer) for writer in range(WRITERS)))

    async def _write(self, kv: Client, writer: int) -> None:
        while True:
            with suppress(KVError):
                self.acknowledged[writer] = await kv.transact(partial(self._advance, writer))
                self.transactions += 1
                if (found := await kv.get_record(_counter(writer))) is not None:
                    self.highest_revision = max(self.highest_revision, found.mod_revision)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _advance(self, writer: int, txn: Transaction) -> int:
        number = int(await txn.get(_counter(writer)) or 0) + 1
        txn.put(_counter(writer), str(number))
        txn.put(_entry(writer, number), "x")
        txn.delete(_entry(writer, max(0, number - KEPT)))
        return number

    async def progress(self, transactions: int) -> None:
        """Until every writer has added that many."""
        goals = [number + transactions for number in self.acknowledged]
        while any(map(int.__lt__, self.acknowledged, goals)):  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_SECONDS)

    def check(
        self, records: Records, cut: Records, revisions: list[int], *, is_switch: bool
    ) -> Iterator[tuple[str, str]]:
        """The kind and text of each violation. `revisions` are those of a new write in each shard."""
        if records != cut:
            different = sorted(key for key in {*records, *cut} if records.get(key) != cut.get(key))
            yield "not a cut", f"{len(different)} keys differ from the archive's cut, such as {different[0]!r}"
        counters = [int(records.get(_counter(writer).encode(), (b"0", 0))[0]) for writer in range(WRITERS)]
        entries = {
            _entry(writer, number).encode()
            for writer, counter in enumerate(counters)
            for number in range(max(1, counter - KEPT + 1), counter + 1)
        }
        if odd := sorted(entries ^ {key for key in records if not key.startswith(b"z/")}):
            yield "torn", f"{len(odd)} entries contradict their counters, such as {odd[0]!r}"
        for writer, (counter, acknowledged) in enumerate(zip(counters, self.acknowledged, strict=True)):
            if is_switch and counter < acknowledged:
                yield "lost", f"transaction {acknowledged} of writer {writer} was acknowledged, but it has {counter}"
        if min(revisions) <= self.highest_revision:
            yield "token fell", f"a new write got revision {min(revisions)}, after {self.highest_revision}"
        self.acknowledged, self.highest_revision = counters, max(self.highest_revision, *revisions)

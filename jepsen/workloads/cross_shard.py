"""The base of workloads whose operations span shards."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence

from jepsen.workloads.base import Workload
from kvstore.client import Client, Transaction
from kvstore.operations import Found, Item

SLOTS = 8
ATOMIC_READS = ("transact", "batch", "snapshot", "scan")
PAGE_KEYS = 2  # so that a scan takes several pages in a shard too


class CrossShard(Workload):
    """Keys begin with `NAME/SLOT`, and shards are split between slots."""

    pace = 0.3

    @classmethod
    def slot(cls, number: int) -> str:
        return f"{cls.name}/{number}"

    @classmethod
    def split_keys(cls) -> Sequence[str]:
        return [cls.slot(number) for number in (3, 6, 1, 4, 7, 2, 5)]

    async def setup(self, client: Client) -> None:
        await client.incr(f"{self.name}-ready")  # succeeds once the shard supports transactions

    async def read(self, client: Client, method: str, keys: Sequence[str]) -> list[Found | None]:
        """Read with one of ATOMIC_READS, or with "plain" gets."""

        async def read_all(txn: Transaction) -> list[Found | None]:
            return await together(map(txn.get_record, keys))

        if method == "transact":
            return await client.transact(read_all)
        if method == "snapshot":
            async with client.snapshot(prefix=f"{self.name}/") as view:
                return await together(map(view.get_record, keys))
        if method == "scan":
            return await records_of(client.scan(prefix=f"{self.name}/", page_keys=PAGE_KEYS), keys)
        if method == "plain":
            return await together(map(client.get_record, keys))
        batch = client.batch()
        for key in keys:
            batch.get(key)
        return [result if isinstance(result, Found) else None for result in (await batch.commit()).results]


async def records_of(items: AsyncIterator[Item], keys: Sequence[str]) -> list[Found | None]:
    found = {one.key: Found(one.value, one.mod_revision, one.create_revision, one.version) async for one in items}
    return [found.get(key.encode()) for key in keys]


async def together(reads: Iterable[Awaitable[Found | None]]) -> list[Found | None]:
    """Like `gather`, but leave no read running when one fails."""
    records = []
    for result in await asyncio.gather(*reads, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        records.append(result)
    return records

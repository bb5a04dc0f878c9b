"""Heavy but legal work of every kind, on keys that start with `bulk/`.

Each kind returns how much it did. It may be refused: only its effect on other callers is checked.
"""

import asyncio
from collections.abc import Awaitable, Iterable
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import quote

from jepsen.workloads.rest import OverRest
from kvstore.base.errors import KVError
from kvstore.base.limits import KIB
from kvstore.client import Client, Transaction
from kvstore.operations import Put

if TYPE_CHECKING:
    from jepsen.workloads.etcd_client import EtcdClient

PARTS = ("bulk/0/", "bulk/1/", "bulk/2/")
"""Each starts in a shard of its own. The last shares it with the bystanders' keys."""
SECONDS_MAX = 10.0
RATE_LIMIT = 100
OVER_LIMIT_KEYS = 900  # nine seconds of the limit, which is longer than a lease lasts
PURGE_KEYS, PURGE_VALUE_BYTES = 900, 16 * KIB  # 14 MiB, more than one history block holds
ETCD_TXN_KEYS = 128
REPLAY_EVENTS_MAX = 1_000
REPLAY_PAUSE_SECONDS = 0.2


def _puts(prefix: str, count: int) -> list[Put]:
    return [Put(0, b"%s%04d" % (prefix.encode(), number), b"bulk") for number in range(count)]


async def _successes(calls: Iterable[Awaitable[object]]) -> int:
    """Run the calls concurrently. Raises KVError if all fail."""
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    errors = [one for one in outcomes if isinstance(one, BaseException)]
    for error in errors:
        if not isinstance(error, KVError):
            raise error
    if len(errors) == len(outcomes):
        raise next((one for one in errors if isinstance(one, KVError) and not one.definite), errors[0])
    return len(outcomes) - len(errors)


class Bulk:
    def __init__(self, client: Client, limited: Client, etcd: EtcdClient, operator: OverRest, token: str) -> None:
        """`limited` is for the keyspace with RATE_LIMIT. `token` resumes a watch of `bulk/` before any bulk work."""
        self._client = client
        self._limited = limited
        self._etcd = etcd
        self._operator = operator
        self._token = token

    async def batches(self, part: str, count: int = 6, keys: int = 100) -> int:
        return await _successes(self._client.batch(_puts(part, keys), timeout=SECONDS_MAX) for _ in range(count))

    async def flood(self, part: str) -> int:
        return await self.batches(part, 30, 500)

    async def clear(self, part: str) -> int:
        return await self._client.delete_range(prefix=part, timeout=SECONDS_MAX)

    async def scan(self, part: str) -> int:
        return len([item async for item in self._client.scan(start=part)]) + await self._client.count(prefix="bulk/")

    async def transactions(self, part: str) -> int:
        """They span all parts, and contend in one."""

        async def write(number: int, txn: Transaction) -> None:
            await txn.get(f"{part}contended")
            txn.put(f"{part}contended", str(number))
            for put in (put for one in PARTS for put in _puts(f"{one}{number}", 20)):
                txn.put(put.key, put.value)

        return await _successes(self._client.transact(partial(write, number)) for number in range(3))

    async def purge(self, part: str) -> int:
        prefix, value = f"{PARTS[-1]}large/", bytes(PURGE_VALUE_BYTES)
        await self._client.put_many([(put.key, value) for put in _puts(prefix, PURGE_KEYS)], timeout=SECONDS_MAX)
        await self._client.transact(lambda txn: txn.delete_range(prefix=prefix), timeout=SECONDS_MAX)
        return PURGE_KEYS

    async def replay(self, part: str) -> int:
        events = 0
        async with self._client.watch(prefix="bulk/", resume=self._token, previous=True) as watch:
            while events < REPLAY_EVENTS_MAX and await watch.next(REPLAY_PAUSE_SECONDS) is not None:
                events += 1
        return events

    async def over_limit(self, part: str) -> int:
        return len((await self._limited.batch(_puts(part, OVER_LIMIT_KEYS))).results)

    async def etcd_list(self, part: str) -> int:
        await self._etcd.put_all([put.key.decode() for put in _puts(part, ETCD_TXN_KEYS)], "x" * KIB)
        return await _successes(self._etcd.scan("bulk/") for _ in range(3))

    async def etcd_clear(self, part: str) -> int:
        return (await self._etcd.delete_prefix(part))[1]

    async def backup(self, part: str) -> int:
        size = 0
        for route in await self._client.routes():
            path = f"/v1/shards/{route.id}/backup?start={quote(route.start)}&end={quote(route.end)}"
            size += len((await self._operator.send("GET", path, headers={"Kvstore-Forward": "true"})).body)
        return size

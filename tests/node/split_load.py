"""Writers that remember what was acknowledged while shards split and merge."""

from typing import Any

import aiohttp

from kvstore.client import Client
from kvstore.testing import LocalCluster
from tests.node.serving import url

KEYS = 300
WRITERS = 8


async def ask(http: aiohttp.ClientSession, cluster: LocalCluster, name: str, shard: int, **body: str) -> Any:
    async with http.post(url(cluster, name, f"/v1/shards/{shard}/split"), json=body) as response:
        return response.status, await response.json()


def key_of(number: int) -> str:
    return f"k{number:04d}"


class Load:
    """Each writer overwrites its own set of keys in a loop."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.written: dict[str, int] = {}
        self.stopped = False
        self.scans = 0

    async def write(self, writer: int) -> None:
        count = 0
        while not self.stopped:
            count += 1
            for number in range(writer, KEYS, WRITERS):
                await self.client.put(key_of(number), b"%d" % count)
                self.written[key_of(number)] = count

    async def scan(self) -> None:
        """Check that each scan returns every existing key once, in order, and no older than when the scan began."""
        while not self.stopped:
            before = dict(self.written)
            reverse = self.scans % 2 == 1
            found = [(item.key, int(item.value)) async for item in self.client.scan(reverse=reverse, page_keys=40)]
            keys = [key for key, _ in found]
            assert keys == sorted(set(keys), reverse=reverse)
            values = {key.decode(): value for key, value in found}
            for key, count in before.items():
                assert values[key] >= count, key
            self.scans += 1


def _holds(condition: Any) -> Any:
    async def holds() -> bool:
        return bool(condition())

    return holds

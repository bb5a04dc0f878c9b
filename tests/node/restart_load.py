"""Writers that remember what was acknowledged while nodes restart."""

import asyncio

from kvstore.base.errors import KVError
from kvstore.client import Client


class Load:
    """Writers that each increment their own key, and record acknowledged values and errors."""

    def __init__(self, client: Client, *, writers: int = 8) -> None:
        self._client = client
        self._stop = asyncio.Event()
        self._tasks = [asyncio.ensure_future(self._write(number)) for number in range(writers)]
        self.acknowledged: dict[bytes, bytes] = {}
        self.errors: list[KVError] = []

    async def _write(self, number: int) -> None:
        key = b"writer-%d" % number
        count = 0
        while not self._stop.is_set():
            count += 1
            try:
                await self._client.put(key, b"%d" % count)
                self.acknowledged[key] = b"%d" % count
            except KVError as error:
                self.errors.append(error)

    async def stop(self) -> None:
        self._stop.set()
        await asyncio.gather(*self._tasks)

    async def check(self) -> None:
        """Check that each key holds its last acknowledged count, or a later, unacknowledged one."""
        for key, value in self.acknowledged.items():
            found = await self._client.get(key)
            assert found is not None
            assert int(found) >= int(value), (key, found, value)

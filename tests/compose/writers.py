"""REST writers that run during fault injection and record which writes were acknowledged.

Each write uses a unique key and is retried on the next node until it is acknowledged. The cluster must therefore end up
with exactly these keys and values, whatever the outcome of the failed attempts.
"""

import asyncio
import itertools
import time
from types import TracebackType
from typing import Self

import aiohttp

WRITERS = 4
ATTEMPT_SECONDS = 3.0
PAUSE_SECONDS = 0.02


class Ledger:
    """The acknowledged writes of all writers, across all tests."""

    def __init__(self) -> None:
        self.acknowledged: dict[str, str] = {}
        self.numbers = itertools.count()


class Writers:
    """Write for as long as the context lasts; then what is in progress is finished."""

    def __init__(self, ledger: Ledger, urls: list[str]) -> None:
        self._ledger = ledger
        self._urls = urls
        self._over = False
        self._tasks: list[asyncio.Task[None]] = []
        self.longest_gap = 0.0  # seconds without any acknowledgement
        self._last = time.monotonic()

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ATTEMPT_SECONDS))
        self._last = time.monotonic()
        self._tasks = [asyncio.create_task(self._write(writer)) for writer in range(WRITERS)]
        try:
            await self.progress(20)
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over = True
        try:
            if kind is None:
                async with asyncio.timeout(30):
                    await asyncio.gather(*self._tasks)
        finally:
            await self._end()

    async def _end(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._session.close()

    async def progress(self, writes: int = 50, *, seconds: float = 30) -> None:
        """Wait until `writes` more writes are acknowledged."""
        wanted = len(self._ledger.acknowledged) + writes
        async with asyncio.timeout(seconds):
            while len(self._ledger.acknowledged) < wanted:
                for task in self._tasks:
                    if task.done():
                        task.result()
                await asyncio.sleep(PAUSE_SECONDS)

    async def _write(self, writer: int) -> None:
        turn = writer
        while not self._over:
            number = next(self._ledger.numbers)
            key, value = f"written-{number}", f"value {number}"
            while not await self._put(self._urls[turn % len(self._urls)], key, value):
                turn += 1
                await asyncio.sleep(PAUSE_SECONDS)
            now = time.monotonic()
            self.longest_gap = max(self.longest_gap, now - self._last)
            self._last = now
            self._ledger.acknowledged[key] = value
            await asyncio.sleep(PAUSE_SECONDS)

    async def _put(self, url: str, key: str, value: str) -> bool:
        try:
            async with self._session.put(f"{url}/v1/kv/default/{key}", data=value.encode()) as answer:
                return answer.status == 200
        except TimeoutError, aiohttp.ClientError:
            return False

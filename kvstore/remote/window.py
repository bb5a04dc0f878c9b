"""Keeps a bounded number of requests in flight."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Self


class Window:
    """A context manager that ends when all its work has. The first error cancels the rest, and is raised as it is."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._running: list[asyncio.Task[object]] = []

    async def __aenter__(self) -> Self:
        return self

    async def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Returns once there is room for more."""
        self._running.append(asyncio.ensure_future(work))
        await self._wait_for_fewer_than(self._size)

    async def _wait_for_fewer_than(self, count: int) -> None:
        while len(self._running) >= count:
            await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
            for task in [one for one in self._running if one.done()]:
                self._running.remove(task)
                task.result()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                await self._wait_for_fewer_than(1)
        finally:
            for task in self._running:
                task.cancel()
            await asyncio.gather(*self._running, return_exceptions=True)

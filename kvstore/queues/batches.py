"""Joins like requests into one transaction, which costs a node and the client much less than one for each.

Invariant: a request never waits for others. A batch holds those that were made before its task first ran.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from typing import Any, NamedTuple, Protocol

BATCH_MAX = 32  # with 64 slots, the client prepares one batch while the nodes commit the other


class Spawn(Protocol):
    def __call__[T](self, work: Coroutine[Any, Any, T], /) -> asyncio.Task[T]:
        """Start a task whose error matters only to those who ask for its result."""


class Share[R](NamedTuple):
    """One request's part in a batch. Other requests need the task, so wait for it without cancelling it."""

    task: asyncio.Task[list[R]]
    place: int

    def result(self) -> R:
        return self.task.result()[self.place]


class Batches[I, R]:
    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._open: dict[Hashable, tuple[list[I], asyncio.Task[list[R]]]] = {}

    def add(self, kind: Hashable, item: I, work: Callable[[list[I]], Awaitable[list[R]]], most: int) -> Share[R]:
        """Join the open batch of this kind, unless it has `most` items. The first item's `work` serves them all."""
        if most == 1:
            return Share(self._spawn(self._run(kind, [item], work)), 0)
        if (batch := self._open.get(kind)) is None or len(batch[0]) >= most or batch[1].done():
            items: list[I] = []
            batch = self._open[kind] = items, self._spawn(self._run(kind, items, work))
        batch[0].append(item)
        return Share(batch[1], len(batch[0]) - 1)

    async def _run(self, kind: Hashable, items: list[I], work: Callable[[list[I]], Awaitable[list[R]]]) -> list[R]:
        if not items:  # the loop starts its tasks eagerly
            await asyncio.sleep(0)
        if kind in self._open and self._open[kind][0] is items:
            del self._open[kind]
        return await work(items)

"""What `emit` and `publish` return: async code awaits it, and a plain function ignores it."""

import asyncio
from collections.abc import Coroutine, Generator
from concurrent.futures import Future
from typing import Any


class Done(Coroutine[Any, Any, None]):
    """A finished coroutine that need not be awaited."""

    def __await__(self) -> Generator[Any]:
        yield from ()

    def send(self, value: Any) -> Any:
        raise StopIteration

    def throw(self, error: Any, *_: Any) -> Any:
        raise error

    def close(self) -> None:
        pass


class Waiting(Done):
    """Waits for a future, but only if it is awaited."""

    def __init__(self, future: Future[None]) -> None:
        self._steps = self._wait(future)

    @staticmethod
    def _wait(future: Future[None]) -> Generator[Any]:
        yield from asyncio.wrap_future(future).__await__()

    def __await__(self) -> Generator[Any]:
        return self._steps

    def send(self, value: Any) -> Any:
        return self._steps.send(value)

    def throw(self, error: Any, *_: Any) -> Any:
        return self._steps.throw(error)

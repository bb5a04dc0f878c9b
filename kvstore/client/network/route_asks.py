"""The requests for routes that a node has yet to answer, by the id of their GetRoutes frame."""

import asyncio

from kvstore.base.errors import KVError
from kvstore.wire.stream import Routes


class RouteAsks:
    def __init__(self) -> None:
        self._prompt: dict[int, asyncio.Future[Routes]] = {}
        self._long_polls: dict[int, asyncio.Future[Routes]] = {}

    @property
    def any_due(self) -> bool:
        """Whether the node owes an answer now. It may be silent during a long poll."""
        return bool(self._prompt)

    def add(self, request: int, answer: asyncio.Future[Routes], *, long_poll: bool) -> None:
        (self._long_polls if long_poll else self._prompt)[request] = answer

    def remove(self, request: int) -> None:
        self._prompt.pop(request, None)
        self._long_polls.pop(request, None)

    def find(self, request: int) -> asyncio.Future[Routes] | None:
        """The request's future, if it still takes an answer."""
        answer = self._prompt.get(request) or self._long_polls.get(request)
        return None if answer is None or answer.done() else answer

    def fail_all(self, error: KVError) -> None:
        for answer in (*self._prompt.values(), *self._long_polls.values()):
            if not answer.done():
                answer.set_exception(error)
        self._prompt.clear()
        self._long_polls.clear()

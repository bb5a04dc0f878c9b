"""A load balancer that is the only address a client can reach."""

import asyncio
import itertools
from collections.abc import Iterable
from typing import Any

from kvstore.client import ConnectionLost, WebSocketConnector

ENTRY = "balancer.invalid:1"


class Balancer:
    """Connects ENTRY to each backend in turn. No other address can be reached."""

    def __init__(self, backends: Iterable[str], *, hang: bool = False, network: Any = None) -> None:
        self._backends = itertools.cycle(backends)
        self._hang = hang
        self._network = network or WebSocketConnector()
        self.close = self._network.close

    async def dial(self, address: str) -> Any:
        if address == ENTRY:
            return await self._network.dial(next(self._backends))
        if self._hang:
            await asyncio.Event().wait()
        raise ConnectionLost("the name does not resolve")

"""Adapts the workloads to the simulator by replacing their REST transport."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping

from jepsen.sim.http import exchange
from jepsen.sim.network import Network
from jepsen.workloads import WORKLOADS
from jepsen.workloads.base import Workload
from jepsen.workloads.idempotence import Idempotence
from jepsen.workloads.register import RegisterRest
from jepsen.workloads.rest import SECONDS_MAX, Answered, OverRest, accepted
from kvstore.base.errors import Timeout, Unavailable
from kvstore.client import Client


class SimRest(OverRest):
    """REST over the simulated network."""

    network: Network

    async def setup(self, client: Client) -> None: ...

    async def send_to(
        self, node: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str] | None
    ) -> Answered:
        try:
            status, received, data = await exchange(
                self.network, node, method, path, body or b"", headers=headers or {}, seconds=SECONDS_MAX
            )
        except ConnectionRefusedError as error:
            raise Unavailable(f"connection refused: {error}") from None
        except (ConnectionError, TimeoutError) as error:
            raise Timeout(f"no answer: {error!r}") from None
        return accepted(Answered(status, received, data))


class SimIdempotence(SimRest, Idempotence):
    """Sends the same operation to several nodes."""


class SimRegisterRest(SimRest, RegisterRest):
    """Registers without the client library."""


def lend(workload: Workload, network: Network, addresses: list[str]) -> None:
    """Give the workload access to the simulated network."""
    if isinstance(workload, SimRest):
        workload.network, workload.endpoints = network, addresses


SIMULATED: dict[str, Callable[[random.Random], Workload]] = {
    **WORKLOADS,
    **{one.name: one for one in (SimIdempotence, SimRegisterRest)},
}

"""Adapts the workloads to the simulator by replacing their sockets and threads."""

import asyncio
import random
from collections.abc import Callable, Mapping
from functools import partial

from jepsen.sim import sync_client
from jepsen.sim.cluster import SimCluster
from jepsen.sim.http import KeepAliveClient, connect
from jepsen.sim.kvctl_rest import SimKvctlRest
from jepsen.sim.network import Network
from jepsen.workloads import WORKLOADS
from jepsen.workloads.archive import Archiving
from jepsen.workloads.base import EtcdAccess, Workload
from jepsen.workloads.bystanders import Bystanders
from jepsen.workloads.idempotence import Idempotence
from jepsen.workloads.register import RegisterRest
from jepsen.workloads.rest import SECONDS_MAX, Answered, OverRest, accepted
from jepsen.workloads.sync import InThread, RegisterSync
from kvstore.base.errors import Timeout, Unavailable
from kvstore.remote.rest import Rest


class SimRest(OverRest):
    """REST over the simulated network."""

    network: Network

    def open(self) -> None:
        self._client_of_rest = KeepAliveClient(self.network)

    async def send_to(
        self, node: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str] | None
    ) -> Answered:
        try:
            status, received, data = await self._client_of_rest.exchange(
                node, method, path, body or b"", headers=headers or {}, seconds=SECONDS_MAX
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


class SimBystanders(SimRest, Bystanders):
    """Creates its keyspaces and takes backups over REST."""


class SimArchiving(SimRest, Archiving):
    intervals = (0.2, 0.5)

    def kvctl_rest(self, urls: tuple[str, ...]) -> Rest:
        return SimKvctlRest(self.network, urls, timeout=SECONDS_MAX)


class SimRegisterSync(RegisterSync):
    network: Network

    def start_threads(self) -> InThread:
        return self.exits.enter_context(sync_client.blocking_clients(self.network)).submit


def lend(workload: Workload, cluster: SimCluster, rng: random.Random) -> None:
    """Give the workload access to the simulated network."""
    network = cluster.network
    if isinstance(workload, SimRest):
        workload.network, workload.endpoints = network, cluster.addresses
    if isinstance(workload, SimRegisterSync):
        workload.network = network
        workload.connect_sync = partial(sync_client.connect, network, cluster.addresses, SECONDS_MAX)

    async def dial(address: str, protocol: asyncio.Protocol) -> None:
        await connect(network, address, lambda host: host.accept_etcd.get(workload.etcd_keyspace), protocol)

    workload.etcd = EtcdAccess(lambda: cluster.addresses, dial, rng)


SIMULATED: dict[str, Callable[[random.Random], Workload]] = {
    **WORKLOADS,
    **{one.name: one for one in (SimIdempotence, SimRegisterRest, SimRegisterSync, SimBystanders, SimArchiving)},
}

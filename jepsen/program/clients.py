"""A program's client, with the connector through which the simulation observes and disconnects it."""

from typing import Any, cast

from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import Process, owner_of
from jepsen.sim.wire import SimConnection, SimConnector
from kvstore.client import Client
from kvstore.client.connection import ConnectionLost
from kvstore.client.dispatch.dispatcher import Dispatcher
from kvstore.client.features.renewer import Holding
from kvstore.client.features.subscription import Subscription
from kvstore.client.keyspaces import KeyspaceState


class ClientHost(SimConnector):
    """Is in `opened` from the client's first connection attempt until it closes."""

    def __init__(self, cluster: SimCluster, opened: dict[ClientHost, None], options: dict[str, Any]) -> None:
        super().__init__(cluster.network)
        self.client = Client(cluster.addresses, connector=self, **options)
        self.process: Process | None = None  # that opened the client
        self.connected = True
        self._opened = opened
        self._connections: dict[str, SimConnection] = {}

    async def dial(self, address: str) -> SimConnection:
        self.process = self.process or owner_of()
        self._opened[self] = None
        if self.connected:
            connection = self._connections[address] = await super().dial(address)
            if self.connected:
                return connection
            connection.abort()
        raise ConnectionLost("the client is disconnected")

    async def put(self, address: str, path: str) -> tuple[int, bytes]:
        if self.connected:
            answer = await super().put(address, path)
            if self.connected:
                return answer
        raise ConnectionLost("the client is disconnected")

    async def close(self) -> None:
        self._opened.pop(self, None)

    def disconnect(self) -> None:
        """Requests already sent still arrive, but their responses do not."""
        self.connected = False
        for connection in self._connections.values():
            connection.abort()

    @property
    def running(self) -> bool:
        return self.process is not None and not self.process.paused and not self.process.dead

    @property
    def leases(self) -> list[Holding]:
        return [lease for state in self._states() for lease in state.renewer._holdings.values()]

    @property
    def busy(self) -> bool:
        """Whether a call is pending or a watch is reconnecting. Lease renewals do not count."""
        dispatchers = [state.runtime.dispatcher for state in self._states()]
        if sum(one.waiting for one in dispatchers) > sum(lease.request is not None for lease in self.leases):
            return True
        streams = [stream for one in dispatchers for stream in one.streams]
        return self.connected and any(isinstance(one, Subscription) and not one.active for one in streams)

    def _states(self) -> list[KeyspaceState]:
        """Of the keyspaces that the client uses."""
        runtime = self.client._runtime
        users = () if runtime is None else runtime.connections.users
        return [cast(KeyspaceState, user.state) for user in users if isinstance(user, Dispatcher)]

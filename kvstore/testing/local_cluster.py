"""A real cluster inside the caller's process, for tests of programs that use the store.

    async with LocalCluster(nodes=3) as cluster:
        async with cluster.client() as kv:
            await kv.put(b"k", b"v")
            await cluster.kill("n1")          # like kill -9: nothing is handed over or flushed
            ...

`ThreadedCluster` runs the same on a background thread, for synchronous code.

The nodes are the production ones: LMDB with fsync, HTTP on free ports of 127.0.0.1.

Invariant: after the context is left, no task, thread, socket or temporary folder of the cluster is left.
"""

import asyncio
import shutil
import socket
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from kvstore.base.errors import KVError
from kvstore.base.limits import MIB
from kvstore.client import Client, SyncClient
from kvstore.client.blocking.loop_thread import LoopThread
from kvstore.node import Node
from kvstore.server.config.node import ETCD_KEYSPACE, EtcdAddress, NodeConfig
from kvstore.testing.links import Group, Links, PartitionableNode, check_node, sides_of
from kvstore.testing.pause import Pause
from kvstore.testing.polling import until
from kvstore.testing.ports import free_port
from kvstore.testing.secure import client_options

START_SECONDS_MAX = 30.0
SETTLE_SECONDS = 0.01  # lets the loop handle what arrived before a fault
TEST_MAP_BYTES = 1024 * MIB


class LocalCluster:
    """Nodes n1, n2, ... in this process."""

    def __init__(self, nodes: int = 3, *, data: Path | str | None = None, **settings: Any) -> None:
        """`data` holds one subdirectory per node and is kept; by default a temporary directory is used.

        `settings` are passed to every NodeConfig (election_ms, read_mode, ...). With `root_tokens` or `tls_cert`,
        clients use the first root token and `tls_ca` by default.

        Port 0 in `etcd_listen`, as in `("127.0.0.1:0",)`, gives each node a free port; see `etcd_address`.
        """
        if nodes < 1:
            raise ValueError("a cluster needs at least one node")
        self._data = None if data is None else Path(data)
        self._settings = {"map_bytes": TEST_MAP_BYTES, "reserve_bytes": 0, **settings}
        self._names = [f"n{number}" for number in range(1, nodes + 1)]
        self._founders = list(self._names)
        self._addresses: dict[str, str] = {}
        self._etcd_listeners: dict[str, list[EtcdAddress]] = {}
        self._temporary: Path | None = None
        self.nodes: dict[str, Node] = {}  # running nodes
        self._clients: list[Client] = []
        self._links = Links(self._addresses)
        self._pauses: dict[str, Pause] = {}

    # -- lifecycle

    async def __aenter__(self) -> Self:
        if self._data is None:
            self._temporary = Path(tempfile.mkdtemp(prefix="kvstore-"))
        try:
            ports = {name: FreePort.take() for name in self._names}
            self._addresses.clear()
            self._addresses.update({name: port.address for name, port in ports.items()})
            async with asyncio.timeout(START_SECONDS_MAX):
                await self._start_all(ports)
                await self.wait_ready()
        except BaseException:
            await self._end()
            raise
        return self

    async def _start_all(self, ports: Mapping[str, FreePort]) -> None:
        """Start all nodes concurrently. If one fails, cancel the others before raising.

        Invariant: only its node closes a port that was handed over. uvloop aborts the process if a descriptor that it
        watches is closed and reused.
        """
        unused = dict(ports)

        async def start_one(name: str) -> None:
            await self._start(name, unused.pop(name))

        starts = [asyncio.ensure_future(start_one(name)) for name in ports]
        try:
            await asyncio.gather(*starts)
        except BaseException:
            for start in starts:
                start.cancel()
            await asyncio.gather(*starts, return_exceptions=True)
            for port in unused.values():
                port.close()  # of a start that was cancelled before it began
            raise

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    async def _end(self) -> None:
        for name in list(self._pauses):
            self._resume(name, deliver=False)
        self._links.sides = {}
        # A client that cannot be closed from this loop must not keep the nodes running.
        await asyncio.gather(*(client.close() for client in self._clients), return_exceptions=True)
        # Skip the graceful stop: transferring leadership is pointless when all nodes exit.
        await asyncio.gather(*(node.kill() for node in self.nodes.values()))
        self.nodes.clear()
        if self._temporary is not None:
            shutil.rmtree(self._temporary, ignore_errors=True)

    @property
    def folder(self) -> Path:
        """Where the nodes' directories are."""
        folder = self._data or self._temporary
        assert folder is not None, "the cluster has not been entered"
        return folder

    @property
    def endpoints(self) -> list[str]:
        """The URL of every node, running or not."""
        scheme = "https" if self._settings.get("tls_cert") else "http"
        return [f"{scheme}://{address}" for address in self._addresses.values()]

    @property
    def credentials(self) -> dict[str, Any]:
        """The `Client` arguments for root access."""
        return {
            "token": next(iter(self._settings.get("root_tokens", ())), ""),
            "ca_file": self._settings.get("tls_ca") if self._settings.get("tls_cert") else None,
        }

    def address(self, name: str) -> str:
        return self._addresses[name]

    def etcd_address(self, name: str = "n1", keyspace: str = ETCD_KEYSPACE) -> str:
        """HOST:PORT of a node's etcd API. A restart keeps it."""
        return {one.keyspace: one.address for one in self._etcd_listeners[name]}[keyspace]

    def client(self, **options: Any) -> Client:
        """Create a client for `async with`. It is closed with the cluster if still open."""
        client = Client(self.endpoints, **client_options(self.credentials, options))
        self._clients.append(client)
        return client

    # -- nodes -----------------------------------------------------------------------------------------------------

    def _config(self, name: str, address: str, join: tuple[str, ...], folder: str) -> NodeConfig:
        founders = {one: self._addresses[one] for one in self._founders} if len(self._founders) > 1 else {}
        config = NodeConfig(
            name=name,
            data=self.folder / (folder or name),
            listen=address,
            initial_cluster={} if join else founders,
            join=join,
            **self._settings,
        )
        if name not in self._etcd_listeners:
            self._etcd_listeners[name] = [one._replace(port=one.port or free_port()) for one in config.etcd_listeners]
        return replace(config, etcd_listen=tuple(map(str, self._etcd_listeners[name])))

    async def _start(
        self, name: str, port: FreePort | None = None, join: tuple[str, ...] = (), folder: str = ""
    ) -> Node:
        address = self._addresses[name] if port is None else port.address
        listener, datagrams = (None, None) if port is None else (port.listener, port.datagrams)
        try:
            config = self._config(name, address, join, folder)
            node = PartitionableNode(config, self._links, listener=listener, datagrams=datagrams)
        except BaseException:
            if port is not None:
                port.close()
            raise
        await node.start()
        self.nodes[name] = node
        self._addresses[name] = address
        return node

    async def start(self, name: str) -> Node:
        """Start a node that was stopped or killed, on its old directory and port."""
        if name in self.nodes:
            raise ValueError(f"{name} is already running")
        return await self._start(name, join=() if name in self._founders else tuple(self._running_addresses()))

    async def add(self, name: str, *, folder: str = "") -> Node:
        """Start a new node and join it to the cluster. `folder` names its directory, and defaults to `name`."""
        return await self._start(name, FreePort.take(), tuple(self._running_addresses()), folder)

    def _running_addresses(self) -> list[str]:
        return [node.address for node in self.nodes.values()]

    async def stop(self, name: str) -> None:
        """Stop a node gracefully, transferring its leaderships first."""
        self._resume(name, deliver=True)
        await self.nodes.pop(name).stop()

    async def kill(self, name: str) -> None:
        """Simulate a crash: no leadership transfer, no flush, and no response to pending requests."""
        self._resume(name, deliver=False)
        await self.nodes.pop(name).kill()

    # -- faults ----------------------------------------------------------------------------------------------------

    async def partition(self, *groups: Group) -> None:
        """Let nodes reach only their own group, which is a name or a list of names. Unnamed nodes form one more group.

        Replaces the previous partition, and outlasts restarts. Clients still reach every node. Raises ValueError.
        """
        self._links.sides = sides_of(groups, self._addresses)
        self._links.enforce()
        await asyncio.sleep(SETTLE_SECONDS)

    async def pause(self, name: str) -> None:
        """Cut a node off from its peers and hold its clients' requests until `heal`. Raises ValueError."""
        check_node(name, self._addresses)
        if name not in self.nodes:
            raise ValueError(f"{name} is not running")
        if name not in self._pauses:
            self._pauses[name] = Pause(self.nodes[name])
            self._links.isolated.add(name)
            self._links.enforce()
        await asyncio.sleep(SETTLE_SECONDS)
        if name in self._pauses:
            self._pauses[name].hold_open_connections()  # an upgrade in progress has replaced its protocol

    async def heal(self) -> None:
        """End all partitions and pauses. Killed nodes stay down. `wait_ready` waits for recovery."""
        self._links.sides = {}
        for name in list(self._pauses):
            self._resume(name, deliver=True)

    def _resume(self, name: str, *, deliver: bool) -> None:
        if name in self._pauses:
            self._links.isolated.remove(name)
            self._pauses.pop(name).release(deliver=deliver)

    def _is_cut_off(self, name: str, shard: int) -> bool:
        """Whether the node is paused, or separated from half of the shard's running replicas."""
        holders = [other for other, node in self.nodes.items() if shard in node.multiraft.core.replicas]
        return name in self._pauses or 2 * sum(self._links.separates(name, other) for other in holders) >= len(holders)

    # -- waiting ---------------------------------------------------------------------------------------------------

    async def wait_ready(self) -> None:
        """Wait until every running node can commit and read. Raises TimeoutError after START_SECONDS_MAX."""
        await self.until(self._all_ready)

    async def _all_ready(self) -> bool:
        try:
            await asyncio.gather(*(node.admin.ready() for node in self.nodes.values()))
        except KVError:
            return False
        return all(node.etcd is None or node.etcd.ready for node in self.nodes.values())

    async def leader(self, shard: int = 2) -> str:
        """Name of the node that leads the shard and is not cut off; waits for an election."""
        found = ""

        async def led() -> bool:
            nonlocal found
            leading = [
                (node.multiraft.core.replicas[shard].raw.term, name)
                for name, node in self.nodes.items()
                if node.multiraft.leads(shard) and not self._is_cut_off(name, shard)
            ]
            found = max(leading)[1] if leading else ""
            return bool(found)

        await self.until(led)
        return found

    async def until(self, true: Callable[[], Awaitable[bool]], *, seconds: float = START_SECONDS_MAX) -> None:
        """Poll until the condition is true. Raises TimeoutError."""
        await until(true, seconds=seconds)


class ThreadedCluster:
    """A LocalCluster on its own thread, so that it keeps serving while the caller blocks.

        with ThreadedCluster(nodes=3) as cluster:
            kv = cluster.sync_client()
            cluster.kill(cluster.leader())

    The methods are those of LocalCluster, and block. Called on a running event loop they return awaitables instead,
    so that asynchronous fixtures and helpers work with either class.
    """

    def __init__(self, nodes: int = 3, *, data: Path | str | None = None, **settings: Any) -> None:
        self._cluster = LocalCluster(nodes, data=data, **settings)
        self._thread: LoopThread | None = None
        self._clients: list[SyncClient] = []
        self.nodes = self._cluster.nodes
        self.address = self._cluster.address
        self.etcd_address = self._cluster.etcd_address

    def __enter__(self) -> Self:
        self._thread = LoopThread(self._cluster, "kvstore-cluster")
        return self

    def __exit__(self, *_: object) -> None:
        thread, self._thread = self._thread, None
        try:
            for client in self._clients:
                client.close()
        finally:
            if thread is not None:
                thread.close()

    @property
    def folder(self) -> Path:
        return self._cluster.folder

    @property
    def endpoints(self) -> list[str]:
        return self._cluster.endpoints

    @property
    def credentials(self) -> dict[str, Any]:
        return self._cluster.credentials

    def client(self, **options: Any) -> Client:
        """An asynchronous client, for `async with` on the caller's own loop."""
        return Client(self.endpoints, **client_options(self.credentials, options))

    def sync_client(self, **options: Any) -> SyncClient:
        """An open SyncClient; closed with the cluster at the latest."""
        client = SyncClient(self.endpoints, **client_options(self.credentials, options))
        self._clients.append(client)
        return client

    def start(self, name: str) -> Any:
        return self._call(self._cluster.start(name))

    def add(self, name: str, *, folder: str = "") -> Any:
        return self._call(self._cluster.add(name, folder=folder))

    def stop(self, name: str) -> Any:
        return self._call(self._cluster.stop(name))

    def kill(self, name: str) -> Any:
        return self._call(self._cluster.kill(name))

    def partition(self, *groups: Group) -> Any:
        return self._call(self._cluster.partition(*groups))

    def pause(self, name: str) -> Any:
        return self._call(self._cluster.pause(name))

    def heal(self) -> Any:
        return self._call(self._cluster.heal())

    def wait_ready(self) -> Any:
        return self._call(self._cluster.wait_ready())

    def leader(self, shard: int = 2) -> Any:
        return self._call(self._cluster.leader(shard))

    async def until(self, true: Callable[[], Awaitable[bool]], *, seconds: float = START_SECONDS_MAX) -> None:
        """For asynchronous callers only: the condition runs on the caller's loop."""
        await self._cluster.until(true, seconds=seconds)

    def _call(self, work: Coroutine[Any, Any, Any]) -> Any:
        if self._thread is None:
            work.close()
            raise RuntimeError("the cluster is not running: use `with ThreadedCluster() as cluster`")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        return self._thread.call(work) if loop is None else loop.run_in_executor(None, self._thread.call, work)


@dataclass(frozen=True, slots=True)
class FreePort:
    """A port that is held for both TCP and UDP, so that nobody else can take it before the node does."""

    listener: socket.socket
    datagrams: socket.socket

    @classmethod
    def take(cls) -> Self:
        while True:
            listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(("127.0.0.1", 0))
            datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            try:
                datagrams.bind(listener.getsockname())
            except OSError:  # that number is in use for UDP
                listener.close()
                datagrams.close()
                continue
            listener.listen(1_024)
            listener.setblocking(False)
            return cls(listener, datagrams)

    @property
    def address(self) -> str:
        host, port = self.listener.getsockname()[:2]
        return f"{host}:{port}"

    def close(self) -> None:
        self.listener.close()
        self.datagrams.close()

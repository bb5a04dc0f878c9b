"""A cluster of `kvstore serve` processes that can be killed, paused, stopped and restarted.

Invariant: leaving the context kills every node. On Linux the kernel also kills them if this process dies.
"""

import asyncio
import contextlib
import itertools
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self

import aiohttp

from kvstore.client import Client
from kvstore.client.credentials import Credentials
from kvstore.client.network.tcp import ClosingConnector
from kvstore.server.config.node import ETCD_KEYSPACE
from kvstore.testing.polling import until
from kvstore.testing.ports import free_port
from kvstore.testing.secure import client_options
from kvstore.testing.serve_process import ServeProcess

START_SECONDS_MAX = 30.0
STOP_SECONDS_MAX = 15.0


class NodeProcess(ServeProcess):
    """A node process on a loopback port."""

    def __init__(self, name: str, folder: Path, *, port: int, flags: Sequence[str], disk: Path | None = None) -> None:
        """The log goes to `folder`. The data directory is `name` under `disk`, or under `folder` by default."""
        super().__init__(name, data=(disk or folder) / name, log=folder / f"{name}.log")
        self.address = f"127.0.0.1:{port}"
        self._flags = list(flags)
        self.surroundings: dict[str, str] = {}  # extra environment variables for the next start

    async def start(self, *flags: str) -> None:
        """Start the process with additional `flags`, without waiting for readiness."""
        await self.launch("--listen", self.address, *self._flags, *flags, surroundings=self.surroundings)

    async def ended(self, seconds: float = STOP_SECONDS_MAX) -> int:
        """Wait for the exit code, which is negative for a signal. Raises TimeoutError."""
        return await self.exit_code(seconds)

    async def kill(self) -> None:
        self.send(signal.SIGKILL)
        if self._process is not None:
            await self.ended()

    async def stop(self) -> int:
        """Stop gracefully and return the exit code."""
        self.send(signal.SIGTERM)
        return await self.ended()


class ProcessCluster:
    """Nodes n1, n2, ... in separate processes: `async with ProcessCluster(tmp_path) as cluster`."""

    def __init__(
        self,
        folder: Path,
        nodes: int = 3,
        *,
        flags: Sequence[str] = (),
        disks: Mapping[str, Path] = MappingProxyType({}),
        etcd: Sequence[str] = (),
    ) -> None:
        """`folder` must exist and receives logs and data. `flags` are passed to every `kvstore serve`.

        `disks` maps node names to other parent directories for their data. With --root-token-file or --tls-cert among
        the flags, clients and requests use the root token and --tls-ca by default.

        Each node serves the etcd API of the keyspaces in `etcd`; see `etcd_address`.
        """
        ports = [free_port() for _ in range(nodes)]
        while len(set(ports)) < nodes:
            ports = [free_port() for _ in range(nodes)]
        names = [f"n{number}" for number in range(1, nodes + 1)]
        founding = bootstrap_flags({name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)})
        self.folder = folder
        self._flags = list(flags)
        self._etcd_keyspaces = etcd
        self._etcd: dict[str, dict[str, str]] = {}
        self.nodes = {
            name: NodeProcess(
                name, folder, port=port, flags=[*founding, *flags, *self._etcd_flags(name)], disk=disks.get(name)
            )
            for name, port in zip(names, ports, strict=True)
        }
        values = dict(itertools.pairwise(part for flag in flags for part in str(flag).split("=", 1)))
        self._scheme = "https" if "--tls-cert" in values else "http"
        self.credentials: dict[str, Any] = {  # the `Client` arguments for root access
            "token_file": values.get("--root-token-file"),
            "ca_file": values.get("--tls-ca") if "--tls-cert" in values else None,
        }
        self._http: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        root = Credentials([self.url(name) for name in self.nodes], **self.credentials)

        async def authorize(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
            request.headers.update(root.headers())
            return await send(request)

        self._http = aiohttp.ClientSession(
            connector=ClosingConnector(ssl=root.ssl_context() or True),
            middlewares=[authorize],
            timeout=aiohttp.ClientTimeout(total=2),
        )
        try:
            await self.start(*self.nodes)
            await self.wait_ready()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    async def _end(self) -> None:
        for node in self.nodes.values():
            node.send(signal.SIGKILL)
        await asyncio.gather(*(node.kill() for node in self.nodes.values()))
        if self._http is not None:
            await self._http.close()

    def __getitem__(self, name: str) -> NodeProcess:
        return self.nodes[name]

    @property
    def endpoints(self) -> list[str]:
        """HOST:PORT of every node, or https://HOST:PORT with TLS."""
        return [self.url(name).removeprefix("http://") for name in self.nodes]

    def url(self, name: str) -> str:
        return f"{self._scheme}://{self.nodes[name].address}"

    def etcd_address(self, name: str = "n1", keyspace: str = ETCD_KEYSPACE) -> str:
        """HOST:PORT of a node's etcd API."""
        return self._etcd[name][keyspace]

    def _etcd_flags(self, name: str) -> list[str]:
        self._etcd[name] = {keyspace: f"127.0.0.1:{free_port()}" for keyspace in self._etcd_keyspaces}
        return [
            f"--etcd-listen={address}={keyspace}".removesuffix(f"={ETCD_KEYSPACE}")
            for keyspace, address in self._etcd[name].items()
        ]

    def client(self, **options: Any) -> Client:
        """Create a client for `async with`."""
        return Client([self.url(name) for name in self.nodes], **client_options(self.credentials, options))

    def joining(self, name: str, *, folder: Path | None = None) -> NodeProcess:
        """Add a node that joins the cluster when the caller starts it. It stops with the cluster."""
        others = ",".join(node.address for node in self.nodes.values() if node.running)
        node = NodeProcess(
            name,
            folder or self.folder,
            port=free_port(),
            flags=["--join", others, *self._flags, *self._etcd_flags(name)],
        )
        self.nodes[name] = node
        return node

    # -- lifecycle

    async def start(self, *names: str) -> None:
        await asyncio.gather(*(self.nodes[name].start() for name in names))

    async def kill(self, *names: str) -> None:
        """Send SIGKILL to the named nodes together and wait for them to exit."""
        for name in names:
            self.nodes[name].send(signal.SIGKILL)
        await asyncio.gather(*(self.nodes[name].ended() for name in names))

    # -- REST requests

    async def get(self, name: str, path: str) -> Any:
        """GET JSON from a node. Returns None unless it responds with 200."""
        assert self._http is not None
        try:
            async with self._http.get(f"{self.url(name)}{path}") as response:
                return await response.json() if response.status == 200 else None
        except aiohttp.ClientError, TimeoutError, OSError:
            return None

    async def ask(self, through: str, method: str, path: str, body: Any = None) -> Any:
        """Send a request to the node `through`, assert success and return the response, decoded if it is JSON."""
        assert self._http is not None
        url = f"{self.url(through)}{path}"
        async with self._http.request(method, url, json=body, timeout=aiohttp.ClientTimeout(total=20)) as response:
            assert response.status < 300, await response.text()
            return await (response.json() if "json" in response.content_type else response.read())

    async def remove_member(self, through: str, name: str) -> None:
        """As `kvctl node remove`."""
        assert self._http is not None
        url = f"{self.url(through)}/v1/members/{name}"
        async with self._http.delete(url, timeout=aiohttp.ClientTimeout(total=20)) as response:
            assert response.status < 300, await response.text()

    async def keep_leaders(self) -> None:
        """Disable rebalancing, which would undo a test's leadership transfers."""

        async def kept() -> bool:
            assert self._http is not None
            for node in self.nodes.values():
                with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                    url = f"{self.url(node.name)}/v1/settings"
                    async with self._http.patch(url, json={"rebalance": False}) as response:
                        return response.status < 300
            return False

        await until(kept)

    async def transfer(self, through: str, shard: int, name: str) -> None:
        """Request a leadership transfer and ignore the result."""
        assert self._http is not None
        url = f"{self.url(through)}/v1/shards/{shard}/transfer"
        async with self._http.post(url, json={"node": name}):
            pass

    async def wait_ready(self, *names: str, seconds: float = START_SECONDS_MAX) -> None:
        """Wait until the named nodes (default: all running nodes) can commit and read."""
        wanted = names or tuple(name for name, node in self.nodes.items() if node.running)

        async def all_ready() -> bool:
            for name in wanted:
                assert self.nodes[name].running, f"{name} has exited: {self.nodes[name].output()[-3:]}"
            return None not in await asyncio.gather(*(self.get(name, "/readyz") for name in wanted))

        await until(all_ready, seconds=seconds, what=f"{', '.join(wanted)} are ready")

    async def leader(self, shard: int = 2) -> str:
        """Wait for the shard to have a leader, and return the name of the one with the highest term."""
        found = ""

        async def led() -> bool:
            nonlocal found
            statuses = {name: await self.get(name, "/v1/status") for name, node in self.nodes.items() if node.running}
            found = leader_among(statuses, shard) or ""
            return bool(found)

        await until(led, what=f"shard {shard} has a leader")
        return found

    async def replica(self, name: str, shard: int = 2) -> dict[str, Any] | None:
        """The shard's entry in the node's /v1/status, or None."""
        status = await self.get(name, "/v1/status")
        rows = [row for row in status["shards"] if row["id"] == shard] if status else []
        return rows[0] if rows else None


def bootstrap_flags(addresses: Mapping[str, str]) -> list[str]:
    """The flags that make the nodes with these names and advertised addresses a new cluster."""
    members = ",".join(f"{name}={address}" for name, address in addresses.items())
    return ["--initial-cluster", members] if len(addresses) > 1 else []


def leader_among(statuses: Mapping[str, Any], shard: int) -> str | None:
    """The node that claims to lead the shard in the highest term, given each node's /v1/status or None."""
    terms = {
        name: row["term"]
        for name, status in statuses.items()
        for row in (status["shards"] if status else ())
        if row["id"] == shard and row["role"] == "leader"
    }
    return max(terms, key=terms.__getitem__, default=None)

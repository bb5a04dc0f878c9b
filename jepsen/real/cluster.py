"""Starts, stops, pauses, kills and queries `kvstore serve` processes.

Invariant: all nodes are killed when the context exits, or by the kernel if this process dies first.
Invariant: an unexpected exit fails the run (`crashed`), even if the node is later killed or removed.
"""

import asyncio
import random
import re
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

import aiohttp

from jepsen.checker import cover
from jepsen.real.links import ETCD_PORT, Network
from jepsen.workloads.base import EtcdAccess
from kvstore.client import Client, SyncClient
from kvstore.client.credentials import Credentials
from kvstore.testing import polling
from kvstore.testing.process_cluster import bootstrap_flags, leader_among
from kvstore.testing.secure import secure_flags
from kvstore.testing.serve_process import ServeProcess

START_SECONDS_MAX = 30.0
LAUNCH_SECONDS_MAX = 120.0  # no claim about the store: on a busy machine, its imports alone can take half a minute
STOP_SECONDS_MAX = 20.0
ASK_SECONDS_MAX = 3.0
REMOVE_SECONDS_MAX = 8.0
"""Longer than a node's six-second timeout for membership changes."""
REMOVED_SECONDS_MAX = 120.0
COVER_SECONDS_MAX = 20.0
CERTIFIED_NODES = 99  # including those that join during the run
POLL_SECONDS = 0.05
ERROR = re.compile(r" (ERROR|CRITICAL) |^Traceback|^\w*Error\b")


class ClusterError(Exception):
    """The cluster failed to start, recover or stop."""


class NodeProcess(ServeProcess):
    """A node whose listen address may differ from its advertised address."""

    def __init__(self, name: str, folder: Path, number: int, network: Network, flags: Sequence[str]) -> None:
        super().__init__(name, data=folder / "data" / name, log=folder / f"{name}.log")
        self.listen, self.advertise = network.addresses(number)
        self._network = network
        self.flags = list(flags)
        self.environment: dict[str, str] = {}
        self.wanted = False  # whether it should be running
        self.paused = False
        self.retired = False  # being removed permanently, so it is never restarted
        self.starting = asyncio.Lock()  # held across the decision to start the node and the start itself
        self.starts = 0

    @property
    def crashed(self) -> bool:
        return self.wanted and not self.running

    async def start(self) -> None:
        self.data.parent.mkdir(parents=True, exist_ok=True)
        addresses = ("--listen", self.listen, "--advertise", self.advertise)
        await self.launch(
            *addresses,
            *self.flags,
            surroundings=self.environment,
            before_exec=self._network.before_exec(self.name),
        )
        self.wanted, self.paused = True, False
        self.starts += 1

    async def ended(self) -> int:
        """Wait for the process to exit and return its exit code, which is negative for a signal."""
        try:
            return await self.exit_code(STOP_SECONDS_MAX)
        except TimeoutError:
            raise ClusterError(f"{self.name} did not exit") from None

    def last_words(self, lines: int = 5) -> str:
        return "\n".join(self.output()[-lines:])

    def errors(self) -> list[str]:
        """Return the error lines of the node's log."""
        return [line.rstrip() for line in self.output() if ERROR.search(line)]


class Cluster:
    """A context manager for nodes n1, n2, ..., connected through the faulty network."""

    def __init__(
        self,
        folder: Path,
        nodes: int,
        *,
        network: Network,
        flags: Sequence[str] = (),
        secure: bool = False,
        keyspaces: Sequence[str] = (),
        etcd_keyspaces: Sequence[str] = (),
    ) -> None:
        """The workloads' token also covers `keyspaces`. Each node gets a listener for each of `etcd_keyspaces`."""
        self._keyspaces = keyspaces
        self._etcd_ports = {name: port for port, name in enumerate(etcd_keyspaces, ETCD_PORT)}
        network.more_ports = tuple(self._etcd_ports.values())
        self.folder = folder
        self.network = network
        self._flags = [*flags, *self.network.flags]
        self._access: dict[str, Any] = {"token": ""}  # arguments of `Client`
        if secure:
            hosts = [_parse(one)[0] for number in range(1, CERTIFIED_NODES + 1) for one in network.addresses(number)]
            self._flags += secure_flags(keys := folder / "credentials", hosts)
            self._access = {"ca_file": keys / "ca.crt", "token": (keys / "root-token").read_text()}
        self.root = Credentials(**self._access)
        self.nodes: dict[str, NodeProcess] = {}
        self._ever: dict[str, NodeProcess] = {}  # includes removed nodes
        self._number = 0  # number of the most recently added node
        self.split_keys: list[str] = []  # of the workloads that span shards
        self._crashed: list[str] = []  # nodes that had already exited when they were killed or stopped
        known_as = {f"n{number}": self.network.addresses(number)[1] for number in range(1, nodes + 1)}
        for name in known_as:
            self._add(name, bootstrap_flags(known_as))
        self._http: aiohttp.ClientSession | None = None

    def _add(self, name: str, flags: Sequence[str]) -> NodeProcess:
        self._number += 1
        node = NodeProcess(name, self.folder, self._number, self.network, [*flags, *self._flags])
        for keyspace, port in self._etcd_ports.items():
            node.flags += ["--etcd-listen", f"{_parse(node.listen)[0]}:{port}={keyspace}"]
        self.nodes[name] = self._ever[name] = node
        return node

    def add_flag(self, flag: str) -> None:
        """Pass it to every node that starts from now on."""
        for flags in (self._flags, *(node.flags for node in self.nodes.values())):
            flags += [] if flag in flags else [flag]

    # -- life ------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        operators = aiohttp.TCPConnector(local_addr=self.network.operators_from, ssl=self.root.ssl_context() or True)
        self._http = aiohttp.ClientSession(connector=operators, headers=self.root.headers())
        try:
            await self._start_network()
            for node in self.nodes.values():
                await self._connect(node)
            await self.start(*self.nodes)
            await self.wait_ready(seconds=LAUNCH_SECONDS_MAX)
            if self.root.tls:
                await self._use_named_token()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    async def _use_named_token(self) -> None:
        """Unlike the root token, this one works only where the policy has survived the faults."""
        grants = [{"keyspace": name, "access": "admin"} for name in self._keyspaces]  # etcd's Compact needs it
        body = {"name": "workloads", "grants": [{"keyspace": "default", "access": "write"}, *grants]}
        status, answer = await self.ask("n1", "/v1/tokens", method="POST", body=body, seconds=START_SECONDS_MAX)
        if status not in (200, 201):
            raise ClusterError(f"cannot create a token: {status} {answer}")
        self._access["token"] = answer["token"]

    @property
    def credentials(self) -> Credentials:
        """The credentials that the workloads use."""
        return Credentials(**self._access)

    async def _start_network(self) -> None:
        try:
            await self.network.start()
        except OSError as error:
            raise ClusterError(f"cannot create the cluster network: {error}") from None

    async def _connect(self, node: NodeProcess) -> None:
        await self.network.add(node.name, listens=_parse(node.listen), known_as=_parse(node.advertise))

    async def _end(self) -> None:
        for node in self.nodes.values():
            node.wanted = False
            node.send(signal.SIGKILL)
        for node in self.nodes.values():
            if node.starts:
                await node.ended()
        await self.network.close()
        if self._http is not None:
            await self._http.close()

    async def start(self, *names: str) -> None:
        """Start the named nodes unless they are running or retired."""
        for name in names:
            node = self.nodes.get(name)
            if node is None:
                continue
            async with node.starting:
                if not node.running and not node.retired:
                    await node.start()
                    await self.network.open(name, node.pid)

    async def retire(self, name: str) -> None:
        """Kill the node and prevent any restart, including one already in progress."""
        node = self.nodes[name]
        node.retired = True
        async with node.starting:
            await self.kill(name)

    async def join(self) -> str:
        """Add a new node and return its name."""
        name = f"n{self._number + 1}"
        seeds = [node.advertise for node in self.nodes.values() if node.running]
        node = self._add(name, ["--join", ",".join(seeds)])
        await self._connect(node)
        await self.start(name)
        return name

    def forget(self, name: str) -> None:
        """Drop a permanently removed node, which must not be running."""
        assert not self.nodes[name].running
        del self.nodes[name]

    async def kill(self, *names: str) -> None:
        """Send SIGKILL to the named nodes at once, ignoring removed ones."""
        nodes = [self.nodes[name] for name in names if name in self.nodes]
        for node in nodes:
            self._dismiss(node)
            node.send(signal.SIGKILL)
        for node in nodes:
            await node.ended()
            self.network.shut(node.name)

    async def stop(self, name: str) -> int:
        """Stop the node gracefully and return its exit code."""
        node = self.nodes[name]
        self._dismiss(node)
        node.send(signal.SIGTERM)
        code = await node.ended()
        self.network.shut(name)
        return code

    def _dismiss(self, node: NodeProcess) -> None:
        """Expect the node to exit. If it already has, record a crash."""
        if node.crashed:
            self._crashed.append(_last_words(node))
        node.wanted = False

    def pause(self, *names: str) -> None:
        for name in names:
            self.nodes[name].paused = True
            self.nodes[name].send(signal.SIGSTOP)

    def resume(self, *names: str) -> None:
        for name in names:
            if name in self.nodes:  # it may have been removed meanwhile
                self.nodes[name].paused = False
                self.nodes[name].send(signal.SIGCONT)

    # -- asking ----------------------------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        return list(self.nodes)

    @property
    def running(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.running]

    @property
    def endpoints(self) -> list[str]:
        """The addresses that clients use."""
        return [node.advertise for node in self.nodes.values()]

    def client(self, **options: Any) -> Client:
        """Return an unopened client."""
        return Client(self.endpoints, **self._access, **options)

    def sync_client(self, **options: Any) -> SyncClient:
        return SyncClient(self.endpoints, **self._access, **options)

    def etcd_access(self, keyspace: str, rng: random.Random) -> EtcdAccess:
        context = self.credentials.ssl_context()  # a new one
        if context is not None:
            context.set_alpn_protocols(["h2"])

        async def dial(address: str, protocol: asyncio.Protocol) -> None:
            host, port = _parse(address)[0], self._etcd_ports[keyspace]
            await asyncio.get_running_loop().create_connection(lambda: protocol, host, port, ssl=context)

        return EtcdAccess(lambda: self.endpoints, dial, rng, self._access["token"].strip())

    def crashed(self) -> list[str]:
        """Describe the nodes that exited unexpectedly, with their last log lines."""
        return [*self._crashed, *(_last_words(node) for node in self.nodes.values() if node.crashed)]

    def errors(self) -> dict[str, list[str]]:
        """Return error log lines by node, including removed nodes."""
        return {name: lines for name, node in self._ever.items() if (lines := node.errors())}

    async def ask(
        self,
        name: str,
        path: str,
        *,
        method: str = "GET",
        body: Mapping[str, Any] | None = None,
        seconds: float = ASK_SECONDS_MAX,
    ) -> tuple[int, Any]:
        """Query a node directly, unaffected by partitions. Return (status, JSON), or (0, None) without a response."""
        assert self._http is not None
        url = self.root.url(self.nodes[name].listen) + path
        timeout = aiohttp.ClientTimeout(total=seconds)
        try:
            async with self._http.request(method, url, json=body, timeout=timeout) as response:
                return response.status, await response.json(content_type=None)
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            return 0, None

    async def wait_zero(self, gauges: Sequence[str], *, seconds: float) -> None:
        """Wait until every node reports 0 for these unlabelled gauges. Raises ClusterError."""
        for name in self.running:
            for gauge in gauges:
                await until(partial(self._is_zero, name, gauge), seconds=seconds, what=f"{gauge} is 0 on {name}")

    async def _is_zero(self, name: str, gauge: str) -> bool:
        assert self._http is not None
        url = self.root.url(self.nodes[name].listen) + "/metrics"
        try:
            async with self._http.get(url, timeout=aiohttp.ClientTimeout(total=ASK_SECONDS_MAX)) as response:
                lines = (await response.text()).splitlines()
        except aiohttp.ClientError, TimeoutError, OSError:
            return False
        return [float(line.split()[1]) for line in lines if line.startswith(f"{gauge} ")] == [0]

    async def remove_member(self, name: str) -> None:
        """Remove a member and free its name. Raises ClusterError. Removal is by name, so an unanswered attempt must
        expire before the next one: it could otherwise remove a new node with that name."""

        async def removed() -> bool:
            through = next((other for other in self.running if other != name and not self.nodes[other].paused), None)
            if through is None:
                return False
            status, _ = await self.ask(through, f"/v1/members/{name}", method="DELETE", seconds=REMOVE_SECONDS_MAX)
            if status == 0:
                await asyncio.sleep(REMOVE_SECONDS_MAX)
            return status in (200, 404)

        await until(removed, seconds=REMOVED_SECONDS_MAX, what=f"{name} is removed")

    async def configure_keyspace(self, settings: Mapping[str, int]) -> None:
        """Change the default keyspace's settings. Raises ClusterError."""

        async def applied() -> bool:
            status, _ = await self.ask(self.running[0], "/v1/keyspaces/default", method="PATCH", body=settings)
            return status == 200

        await until(applied, seconds=START_SECONDS_MAX, what=f"the keyspace has the settings {settings}")

    async def leader(self, shard: int) -> str | None:
        """Return the node that claims to lead the shard in the highest term."""
        return leader_among(await self._ask_all("/v1/status"), shard)

    async def _ask_all(self, path: str) -> dict[str, Any]:
        """The successful responses of the nodes that are running and not paused."""
        responses = {name: await self.ask(name, path) for name in self.running if not self.nodes[name].paused}
        return {name: answer for name, (status, answer) in responses.items() if status == 200}

    async def shards(self) -> list[dict[str, Any]]:
        """Return every shard as its leader describes it, sorted by id."""
        newest: dict[int, dict[str, Any]] = {}
        for name, answer in (await self._ask_all("/v1/shards")).items():
            for row in answer if isinstance(answer, list) else ():
                known = newest.get(row["id"])
                if known is None or _age(row, name) > _age(known, known["told_by"]):
                    newest[row["id"]] = row | {"told_by": name}
        return [newest[shard] for shard in sorted(newest)]

    async def wait_covered(self) -> None:
        """Wait until every key has one shard; earlier splits and merges may still be in progress."""
        found: list[str] = []

        async def covered() -> bool:
            rows = await self.shards()
            found[:] = cover.complaints(rows)
            return bool(rows) and not found

        try:
            await until(covered, seconds=COVER_SECONDS_MAX, what="every key has one shard")
        except ClusterError as error:
            raise ClusterError(f"{error}: {'; '.join(found)}") from None

    async def wait_ready(self, *, seconds: float = START_SECONDS_MAX) -> float:
        """Wait until all running nodes can read from every shard, and return the elapsed seconds."""

        async def all_ready() -> bool:
            crashed = self.crashed()
            if crashed:
                raise ClusterError("a node exited: " + "; ".join(crashed))
            answers = await asyncio.gather(*(self.ask(name, "/readyz") for name in self.running))
            return all(status == 200 for status, _ in answers)

        return await until(all_ready, seconds=seconds, what="every node is ready")


async def until(true: Callable[[], Awaitable[bool]], *, seconds: float, what: str) -> float:
    """Poll until the condition holds and return the elapsed seconds. Raises ClusterError on timeout."""
    try:
        return await polling.until(true, seconds=seconds, interval=POLL_SECONDS)
    except TimeoutError:
        raise ClusterError(f"timed out after {seconds:.0f} s waiting until {what}") from None


def _last_words(node: NodeProcess) -> str:
    return f"{node.name}: {node.last_words()}"


def _age(row: dict[str, Any], name: str) -> tuple[int, int, bool]:
    epoch = row["epoch"]
    return epoch["version"], epoch["conf"], row["leader"] == name


def _parse(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)

"""The cluster as a simulated program sees it. Its node faults match those of `kvstore.testing.LocalCluster`."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import permutations
from random import Random
from typing import Any

from jepsen.program.clients import ClientHost
from jepsen.program.loop import ProgramLoop, ProgramProcess
from jepsen.program.nemesis import Nemesis
from jepsen.sim.cluster import POLL_SECONDS, SimCluster
from jepsen.sim.latency_model import Pair
from jepsen.sim.loop import EPOCH_SECONDS
from jepsen.sim.network import CONTEXT_OF_NOBODY
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.shards import user_bounds
from kvstore.client import Client
from kvstore.server.state.key_groups import is_legal_cut
from kvstore.testing.links import Group, check_node, sides_of

WAIT_SECONDS = 60.0  # outlasts any default fault


class SimulatedProcess:
    """A process from `SimulatedCluster.spawn`, with all the tasks, threads and clients that it starts."""

    def __init__(self, process: ProgramProcess) -> None:
        self.name = process.name
        self._process = process
        self._ended = asyncio.Event()
        self._result: Any = None

    async def wait(self) -> Any:
        """Wait for the function's result, which is None if the process was killed or stopped."""
        await self._ended.wait()
        return self._result


class SimulatedCluster:
    """Nodes n1, n2, ... in virtual time. `random` is seeded with `seed`."""

    def __init__(
        self,
        loop: ProgramLoop,
        cluster: SimCluster,
        clients: dict[ClientHost, None],
        nemesis: Nemesis,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.seed = cluster.swarm.seed
        self.random = Random(f"{self.seed} program")
        self._client_seeds = Random(f"{self.seed} clients")
        self._loop = loop
        self._cluster = cluster
        self._clients = clients
        self._nemesis = nemesis
        self._fail = fail
        self._cuts: list[Pair] = []
        self._ends: dict[str, str] = {}  # link endpoints by name, including those of stopped nodes
        self._down: set[str] = set()
        self._paused: dict[str, None] = {}
        self._disconnected: list[ClientHost] = []
        self._processes: dict[SimulatedProcess, asyncio.Task[None]] = {}

    @property
    def nodes(self) -> list[str]:
        """The names of the nodes that the program has not killed or stopped."""
        return [name for name in self._cluster.names if name not in self._down]

    @property
    def degraded(self) -> bool:
        """Whether one of the program's own node faults is in effect."""
        return bool(self._cuts or self._down or self._paused)

    def time(self) -> float:
        """The exact virtual time in Unix seconds."""
        return EPOCH_SECONDS + self._loop.time()

    def client(self, **options: Any) -> Client:
        """Create a client for `async with`. Its `timeout` defaults to 60 seconds."""
        defaults = {"timeout": WAIT_SECONDS, "rng": Random(self._client_seeds.getrandbits(64))}
        return ClientHost(self._cluster, self._clients, defaults | options).client

    def spawn(self, function: Callable[..., Awaitable[Any]], *args: Any) -> SimulatedProcess:
        """Run `await function(*args)` in a process that can be killed and paused. An exception fails the seed."""
        if not callable(function):
            raise TypeError("spawn takes an async function and its arguments: spawn(work, 1), not spawn(work(1))")
        process = ProgramProcess(self._loop, getattr(function, "__name__", "process"))
        handle = SimulatedProcess(process)

        async def main() -> None:
            try:
                handle._result = await function(*args)
            except asyncio.CancelledError, KeyboardInterrupt, GeneratorExit:
                raise
            except BaseException as error:
                self._fail(error)

        task = self._processes[handle] = process.spawn(main(), process.name)
        task.add_done_callback(lambda _: self._exit(handle), context=CONTEXT_OF_NOBODY.copy())
        return handle

    def _exit(self, handle: SimulatedProcess) -> None:
        handle._process.kill()
        handle._ended.set()
        self._processes.pop(handle, None)
        for host in [host for host in self._clients if host.process is handle._process]:
            host.disconnect()
            del self._clients[host]

    # -- faults

    async def kill(self, target: str | SimulatedProcess) -> None:
        """Crash a node or a process, as SIGKILL does: no `finally` clause runs, and its leases expire."""
        if isinstance(target, SimulatedProcess):
            self._exit(target)
            self._nemesis.record(f"kill {target.name}")
            await asyncio.sleep(0)  # a process that kills itself ends here
            return
        async with self._nemesis.manual(f"kill {target}"):
            await self._prepare(target)
            self._down.add(target)
            self._paused.pop(target, None)
            self._cluster.kill(target)

    async def stop(self, target: str | SimulatedProcess) -> None:
        """Stop a node gracefully, or cancel a process and wait for it."""
        if isinstance(target, SimulatedProcess):
            if (task := self._processes.get(target)) is not None:
                target._process.resume()
                task.cancel()
            await target.wait()
            return
        async with self._nemesis.manual(f"stop {target}"):
            await self._prepare(target)
            self._down.add(target)
            self._paused.pop(target, None)
            self._cluster.resume(target)
            await self._cluster.stop(target)

    async def start(self, name: str) -> None:
        """Restart a node that the program killed or stopped."""
        check_node(name, self._cluster.names)
        if name not in self._down:
            raise ValueError(f"{name} is already running")
        async with self._nemesis.manual(f"start {name}"):
            CONTEXT_OF_NOBODY.copy().run(self._cluster.start, name)
            self._down.discard(name)
            await self._prepare()

    async def pause(self, target: str | SimulatedProcess) -> None:
        """Suspend a node or a process until `heal`, as SIGSTOP does."""
        if isinstance(target, SimulatedProcess):
            target._process.pause()
            self._nemesis.record(f"pause {target.name}")
            await asyncio.sleep(0)
            return
        async with self._nemesis.manual(f"pause {target}"):
            await self._prepare(target)
            self._paused[target] = None
            self._cluster.pause(target)

    async def partition(self, *groups: Group) -> None:
        """Let nodes reach only their own group; unnamed nodes form one more. Replaces the previous partition."""
        sides = sides_of(groups, self._cluster.names)
        async with self._nemesis.manual(f"partition {dict(sorted(sides.items()))}"):
            await self._prepare()
            ends, previous = self._ends, self._cuts
            self._cuts = [(ends[a], ends[b]) for a, b in permutations(ends, 2) if sides.get(a) != sides.get(b)]
            self._cluster.network.cut(self._cuts)
            self._cluster.network.heal(previous)

    async def disconnect(self, client: Client) -> None:
        """Cut one client off from all nodes until `heal`."""
        host = getattr(client, "_connector", None)
        if not isinstance(host, ClientHost):
            raise TypeError("disconnect takes a client from cluster.client()")
        host.disconnect()
        self._disconnected.append(host)
        self._nemesis.record("disconnect a client")

    async def heal(self) -> None:
        """End all partitions, pauses and disconnections. Killed nodes stay down."""
        async with self._nemesis.manual("heal"):
            self._cluster.network.heal(self._cuts)
            for name in self._paused:
                self._cluster.resume(name)
            for handle in self._processes:
                handle._process.resume()
            for host in self._disconnected:
                host.connected = True
            self._cuts, self._paused, self._disconnected = [], {}, []

    async def split(self, key: str | bytes, keyspace: str = DEFAULT_KEYSPACE_NAME) -> None:
        """Make `key` the first key of a shard. Raises TimeoutError."""
        at = key.encode() if isinstance(key, str) else key
        if not is_legal_cut(at):
            raise ValueError(f"cannot split at {key!r}: it is empty, too long or inside a key group")

        async def attempt() -> bool:
            for name, replica in self._cluster.replicas():
                node = self._cluster.machines[name].node
                number = None if node is None else node.admin.known_keyspaces.numbers().get(keyspace)
                if node is not None and replica.leads is not None and replica.leads.keyspace == number:
                    start, end = user_bounds(replica.leads)
                    if start == at:
                        return True
                    if start < at and (not end or at < end):
                        await self._cluster.administer(name, node.admin.split(replica.group, at))
            return False

        await self.until(attempt)
        self._nemesis.record(f"split at {key!r}")

    # -- waiting

    async def leader(self, shard: int = 2) -> str:
        """Name of the node that leads the shard and is not cut off; waits for an election. Raises TimeoutError."""
        async with asyncio.timeout(WAIT_SECONDS):
            while (name := self._cluster.leader(shard)) is None or self._is_cut_off(name, shard):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        return name

    def _is_cut_off(self, name: str, shard: int) -> bool:
        ends = [self._ends.get(other) for other, replica in self._cluster.replicas() if replica.group == shard]
        return 2 * sum((self._ends.get(name), end) in self._cuts for end in ends) >= len(ends)

    async def until(self, true: Callable[[], Awaitable[bool]], *, seconds: float = WAIT_SECONDS) -> None:
        """Poll until the condition is true. Raises TimeoutError."""
        async with asyncio.timeout(seconds):
            while not await true():  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)

    async def _prepare(self, *targets: str) -> None:
        """Check that the targets run, and wait for nodes that are restarting."""
        cluster = self._cluster
        for name in targets:
            check_node(name, cluster.names)
            if name in self._down:
                raise ValueError(f"{name} is not running")

        async def started() -> bool:
            return all(cluster.machines[name].serves or name in self._paused for name in self.nodes)

        await self.until(started)
        self._ends |= {name: end for name in cluster.names if (end := cluster.end_of(name)) is not None}

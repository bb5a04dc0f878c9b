"""Starts, stops, kills and administers the nodes of a simulated cluster.

Invariant: an unexpected exit fails the run (`crashes`). Network faults and power loss must never cause one.
Invariant: a node that finds a damaged file is restarted. Only `Machine.damaged` says whether it was right.
Invariant: a machine's disk and clock outlive its processes.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import Any

from jepsen.memory.transport import LatencyModel
from jepsen.sim.latency_model import Chance
from jepsen.sim.loop import Process, VirtualLoop
from jepsen.sim.machine import Machine
from jepsen.sim.network import CLIENTS, CONTEXT_OF_NOBODY, Network
from jepsen.sim.node import SimClock, SimNode
from jepsen.sim.swarm import Swarm
from jepsen.sim.wire import SimConnector
from kvstore.base.errors import KVError, StartedTooEarly, StartRefused
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME, META_SHARD
from kvstore.client import Client
from kvstore.server.config.node import NodeConfig, ReadMode
from kvstore.server.replica.replica import Replica
from kvstore.server.transport.settings import TransportSettings
from kvstore.storage.errors import FileDamaged

PORT = 7_001
ETCD_PORT = 2_379
START_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 30.0
STOPPED_SECONDS = 0.1
CHECKER_TASK_PREFIX = "invariants "
"""Marks the invariant checker's tasks, so that they are not reported as leaked by a node."""
ADMINISTRATION = "administration"
ADMIN_SECONDS_MAX = 10.0
POLL_SECONDS = 0.05
START_AGAIN_SECONDS_MAX = 300.0
START_PAUSES_MAX = 40
COPY_LIVES = 1_000_000
REMOVALS_MAX = 100
REMOVAL_PAUSE_SECONDS = 1.0


class Forget(Enum):
    """When to remove a node's old membership, so that a new node can reuse its name."""

    AT_ONCE = "at once"
    NEVER = "never"


class SimulationError(Exception):
    """The cluster failed to start, recover or stop."""


async def until(missing: Callable[[], str | None], *, seconds: float) -> None:
    """Poll until the callback returns None. Raises SimulationError with its last message on timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while (why := missing()) is not None:
        if loop.time() >= deadline:
            raise SimulationError(why)
        await asyncio.sleep(POLL_SECONDS)


class SimCluster:
    """Nodes n1, n2, ..."""

    def __init__(self, loop: VirtualLoop, swarm: Swarm, rng: random.Random, etcd_keyspaces: Sequence[str] = ()) -> None:
        self._etcd_keyspaces = etcd_keyspaces
        self.loop = loop
        self.swarm = swarm
        self.rng = rng
        self.latency_model = LatencyModel(
            latency_seconds_min=swarm.latency_seconds[0], latency_seconds_max=swarm.latency_seconds[1], loss=swarm.loss
        )
        settings = TransportSettings.for_elections(swarm.election_ms)
        self.chance = Chance(loop, swarm.seed)
        self.network = Network(
            loop, random.Random(rng.getrandbits(64)), self.chance, latency_model=self.latency_model, settings=settings
        )
        self.consistency_check_seconds = 2
        self.scrub_seconds = 5.0
        self.crashes: list[str] = []
        self._restarts: set[asyncio.Task[None]] = set()
        self.on_broken: Callable[[], None] = lambda: None  # called once the run has definitely failed
        self.machines: dict[str, Machine] = {}
        self.on_node: Callable[[str, SimNode], None] = lambda name, node: None  # called when a node starts
        self.on_reboot: Callable[[str], None] = lambda name: None  # see `Machine.may_lack_horizon`
        for _ in range(swarm.nodes):
            self._build(joins=False)
        self._founders = {machine.name: machine.address for machine in self.machines.values()}

    def _build(self, *, joins: bool) -> Machine:
        number = len(self.machines) + 1
        name = f"n{number}"
        skew_ms = self.swarm.skew_ms
        clock = SimClock(self.loop, random.Random(f"{self.swarm.seed} clock {name}").randint(-skew_ms, skew_ms))
        machine = Machine(name, f"10.0.0.{number}:{PORT}", self.chance, clock, joins=joins)
        machine.disk_seconds = self.swarm.disk_seconds
        self.machines[name] = machine
        return machine

    def beside(self, original: Machine) -> Machine:
        """A machine for a copy of the node, at another address. Its user calls `boot` and `crash`."""
        address = original.address.replace("10.0.0.", "10.0.1.")
        machine = Machine(original.name, address, self.chance, SimClock(self.loop, 0), joins=False)
        machine.is_copy, machine.disk_seconds = True, self.swarm.disk_seconds
        machine.lives = original.lives * COPY_LIVES  # so that its processes draw other boot ids than the original's
        return machine

    # -- life ------------------------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Start all nodes and wait for bootstrap. Raises SimulationError."""
        self.start(*self.machines)
        await self.wait_started()

    def start(self, *names: str) -> None:
        """Start the named nodes unless they are running."""
        for name in names:
            machine = self.machines[name]
            if not machine.running and not machine.retired:
                self.boot(machine)

    def boot(self, machine: Machine) -> None:
        if machine.may_lack_horizon:
            self.on_reboot(machine.name)
        machine.lives += 1
        machine.stopped = False
        process = machine.process = Process(self.loop, f"{machine.name}.{machine.lives}")
        machine.node = process.run(self._make_node, machine, process)
        machine.starting = process.spawn(machine.node.start(), f"start {process.name}")
        if not machine.is_copy:
            machine.starting.add_done_callback(lambda task: self._on_started(machine, process, task))

    def _make_node(self, machine: Machine, process: Process) -> SimNode:
        swarm = self.swarm
        etcd = enumerate(self._etcd_keyspaces, ETCD_PORT)
        config = NodeConfig(
            name=machine.name,
            data=Path("/nowhere") / machine.name,
            listen=machine.address,
            initial_cluster={} if machine.joins or machine.is_copy else self._founders,
            join=self._others(machine) if machine.joins else (),
            read_mode=ReadMode(swarm.read_mode),
            tick_ms=swarm.tick_ms,
            heartbeat_ms=swarm.heartbeat_ms,
            election_ms=swarm.election_ms,
            flush_interval_ms=swarm.flush_ms,
            consistency_check_seconds=self.consistency_check_seconds,
            scrub_seconds=self.scrub_seconds,
            reserve_bytes=0,
            insecure=True,
            etcd_listen=tuple(f"127.0.0.1:{port}={keyspace}" for port, keyspace in etcd),
        )
        node = SimNode(
            config,
            network=self.network,
            process=process,
            machine=machine,
            rng=self._rng(machine, "node"),
        )
        if not machine.is_copy:
            node.fatal.add_done_callback(lambda fatal: self._on_fatal(machine, process, fatal))
        return node

    def _others(self, machine: Machine) -> tuple[str, ...]:
        """Return the addresses that a new node can join through."""
        return tuple(self.machines[name].address for name in self.names if name != machine.name)

    def _rng(self, machine: Machine, what: str) -> random.Random:
        """Return a random generator for this incarnation of the node."""
        return random.Random(f"{self.swarm.seed} {machine.name} {machine.lives} {what}")

    def _on_started(self, machine: Machine, process: Process, task: asyncio.Task[None]) -> None:
        if machine.process is not process or task.cancelled():
            return
        error = task.exception()
        if machine.damaged and isinstance(error, StartedTooEarly):  # it cannot reach the cluster to replace itself
            self._start_again(machine, process)
        elif error is not None:
            self._on_end(machine, f"{process.name} did not start", error)
        elif machine.node is not None:
            self.on_node(machine.name, machine.node)

    def _on_fatal(self, machine: Machine, process: Process, fatal: asyncio.Future[BaseException]) -> None:
        if machine.process is not process or fatal.cancelled():
            return
        if isinstance(fatal.result(), FileDamaged):
            machine.reported = machine.reported or str(fatal.result())
            self._start_again(machine, process)
        else:
            self._on_end(machine, f"{process.name} exited unexpectedly", fatal.result())

    def _start_again(self, machine: Machine, process: Process) -> None:
        """Stop the node and start another, as `kvstore serve` does. A fault that ends it first also restarts it."""

        async def restart() -> None:
            if machine.process is not process:
                return
            try:
                if not machine.serves:
                    self.kill(machine.name)
                elif not await self.stop(machine.name):
                    return
            except Exception as error:
                self.crashed(f"{process.name} did not stop after finding a damaged file: {error!r}")
            self.start(machine.name)

        task = self.loop.create_task(restart(), context=CONTEXT_OF_NOBODY.copy())
        self._restarts.add(task)
        task.add_done_callback(self._restarts.discard)

    def _on_end(self, machine: Machine, text: str, error: BaseException) -> None:
        """Defer the exit until the current callback has finished."""
        if machine.may_end or machine.retired or (machine.may_be_refused and isinstance(error, StartRefused)):
            self.loop.call_soon(self.kill, machine.name, context=CONTEXT_OF_NOBODY.copy())
        else:
            self.crashed(f"{text}: {error!r}")

    def crashed(self, text: str) -> None:
        self.crashes.append(text)
        self.on_broken()

    def kill(self, *names: str) -> None:
        """Crash the nodes at once. Unsynced writes may or may not survive."""
        for name in names:
            machine = self.machines[name]
            if machine.process is None:
                continue
            self.resume(name, run=False)
            self.crash(machine)

    def crash(self, machine: Machine) -> None:
        if machine.process is not None:
            machine.process.kill()
            machine.disk.crash(self._rng(machine, "crash"))
            self._leave(machine)

    def _leave(self, machine: Machine) -> None:
        node, machine.process, machine.node = machine.node, None, None
        assert node is not None
        if node.transport is not None:
            node.transport.kill()
        if node.has_begun:
            self.network.end(node.net)

    async def stop(self, name: str) -> bool:
        """Stop gracefully. Return False if the node was not serving, or was killed meanwhile."""
        machine = self.machines[name]
        process, node = machine.process, machine.node
        if process is None or node is None or not machine.serves:
            return False
        stopping = process.spawn(node.stop(), f"stop {process.name}")
        done, _ = await asyncio.wait((stopping,), timeout=STOP_SECONDS_MAX)
        if process.dead:
            return False
        if not done:
            raise SimulationError(f"{process.name} did not stop")
        stopping.result()
        machine.stopped = True
        for task in self.loop.tasks_of(process):
            if task.get_name() == ADMINISTRATION:  # an in-flight request ends with its server
                task.cancel()
        await asyncio.sleep(STOPPED_SECONDS)
        if process.dead:
            return False
        if left := [
            task.get_name()
            for task in self.loop.tasks_of(process)
            if not task.get_name().startswith(CHECKER_TASK_PREFIX)
        ]:
            self.crashed(f"{process.name} has stopped and left tasks: {', '.join(left)}")
        self.crash(machine)
        return True

    def retire(self, name: str) -> None:
        """Remove the node's machine permanently."""
        self.machines[name].retired = True
        self.kill(name)

    def join(self) -> str:
        """Add a new node and return its name."""
        machine = self._build(joins=True)
        machine.may_end = True  # it exits if the join times out
        self.start(machine.name)
        return machine.name

    async def start_until_it_serves(self, name: str, *, forget: Forget) -> None:
        """Restart a node until the cluster accepts it. Raises SimulationError."""
        machine = self.machines[name]
        machine.may_end = True
        deadline = self.loop.time() + START_AGAIN_SECONDS_MAX
        tries = 0
        while not machine.serves:
            if self.loop.time() >= deadline:
                raise SimulationError(f"{name} did not restart")
            if not machine.running:
                if forget is Forget.AT_ONCE:
                    await self.remove_member(name, unknown_is_fine=True)
                    forget, machine.joins = Forget.NEVER, True  # all initial nodes may be gone
                self.start(name)
                tries += 1
            await asyncio.sleep(POLL_SECONDS * min(tries + 1, START_PAUSES_MAX))
        machine.may_end = False

    async def remove_member(self, name: str, *, unknown_is_fine: bool = False) -> None:
        """Retry the removal through any available node. Raises SimulationError."""
        enough = ("done", "refused NOT_FOUND") if unknown_is_fine else ("done",)
        for _ in range(REMOVALS_MAX):
            through = next((other for other in self.serving if other != name), "")
            node = self.machines[through].node if through else None
            if node is not None and await self.administer(through, node.admin.remove_node(name)) in enough:
                return
            await asyncio.sleep(REMOVAL_PAUSE_SECONDS)
        raise SimulationError(f"cannot remove member {name}")

    async def configure_keyspace(self, settings: Mapping[str, int]) -> None:
        """Change the default keyspace's settings. Raises SimulationError."""
        deadline = self.loop.time() + START_SECONDS_MAX
        name = self.serving[0]
        node = self.machines[name].node
        assert node is not None
        while (result := await self.administer(name, node.admin.tenants.update("default", settings))) != "done":
            if self.loop.time() >= deadline:
                raise SimulationError(f"cannot apply {settings}: {result}")
            await asyncio.sleep(POLL_SECONDS)

    def pause(self, name: str) -> None:
        """Simulate SIGSTOP: connections stay open but silent."""
        machine = self.machines[name]
        own = self.end_of(name)
        if machine.process is None or machine.process.paused or own is None:
            return
        machine.process.pause()
        machine.silence = [(own, other) for other in (*self.ends(), CLIENTS) if other != own]
        self.network.cut(machine.silence)

    def resume(self, name: str, *, run: bool = True) -> None:
        machine = self.machines[name]
        self.network.heal(machine.silence)
        machine.silence = []
        if machine.process is not None and run:
            machine.process.resume()

    # -- asking ----------------------------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        """The nodes that are not retired."""
        return [name for name, machine in self.machines.items() if not machine.retired]

    @property
    def running(self) -> list[str]:
        return [name for name, machine in self.machines.items() if machine.running]

    @property
    def serving(self) -> list[str]:
        return [name for name, machine in self.machines.items() if machine.serves]

    def ends(self) -> list[str]:
        """Return the link endpoints: the ids of the running nodes."""
        return [end for name in self.machines if (end := self.end_of(name)) is not None]

    def end_of(self, name: str) -> str | None:
        node = self.machines[name].node
        return node.net.node if node is not None and node.has_begun else None

    @property
    def addresses(self) -> list[str]:
        """HOST:PORT of all nodes that are not retired, since the initial nodes may all be gone."""
        return [self.machines[name].address for name in self.names]

    def client(self, rng: random.Random, *, timeout: float, keyspace: str = DEFAULT_KEYSPACE_NAME) -> Client:
        """Return an unopened client."""
        return Client(self.addresses, keyspace=keyspace, connector=SimConnector(self.network), rng=rng, timeout=timeout)

    def leader(self, shard: int) -> str | None:
        """Return the node that claims to lead the shard in the highest term."""
        best, found = 0, None
        for name, machine in self.machines.items():
            if machine.serves and machine.node is not None:
                replica = machine.node.multiraft.core.replicas.get(shard)
                if replica is not None and replica.is_leader and replica.raw.term > best:
                    best, found = replica.raw.term, name
        return found

    def shards(self) -> dict[int, str]:
        """The user shards that have a leader, with the leader's name."""
        shards: dict[int, str] = {}
        for machine in self.machines.values():
            if machine.serves and machine.node is not None:
                for shard in machine.node.multiraft.core.replicas:
                    if shard != META_SHARD and (leader := self.leader(shard)) is not None:
                        shards[shard] = leader
        return dict(sorted(shards.items()))

    def replicas(self) -> list[tuple[str, Replica]]:
        """The replicas of all serving nodes, with the node's name."""
        return [
            (name, replica)
            for name, machine in self.machines.items()
            if machine.serves and machine.node is not None
            for replica in machine.node.multiraft.core.replicas.values()
        ]

    async def administer(self, name: str, work: Coroutine[Any, Any, Any]) -> str:
        """Run an administrative call and summarise its result. The node may be killed meanwhile."""
        process = self.machines[name].process
        assert process is not None
        task = process.spawn(work, ADMINISTRATION)
        await asyncio.wait((task,), timeout=ADMIN_SECONDS_MAX)
        if not task.done():
            task.add_done_callback(_ended_late)
            return "no answer"
        if task.cancelled():
            return "no answer"
        try:
            task.result()
        except KVError as error:
            return f"refused {error.code.name}"
        return "done"

    async def wait_started(self) -> None:
        """Wait until all nodes have started. Raises SimulationError."""

        def missing() -> str | None:
            self.check()
            return None if all(self.machines[name].serves for name in self.names) else "the nodes did not start"

        await until(missing, seconds=START_SECONDS_MAX)

    def check(self) -> None:
        """Raise SimulationError if a node exited unexpectedly."""
        if self.crashes:
            raise SimulationError("; ".join(self.crashes))


def _ended_late(task: asyncio.Task[Any]) -> None:
    """Handle an abandoned call: ignore a rejection and let the loop report any other exception."""
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, KVError):
        raise error

"""`kvstore serve --processes`: starts a host's nodes, restarts them and stops them.

Invariant: no node outlives the supervisor (system/child_process).
Invariant: a node that fails, or refuses to start, never stops the others. The supervisor gives up only when every node
           has refused or was removed.
Invariant: a new node starts only after another has registered. Placement then knows that both are on one host, and a
           second directory with data proves that the host belongs to a cluster.
Invariant: a node hangs only while it neither works nor says that its event loop turns. Its silence is counted in the
           supervisor's own looks, so a pause of the machine counts as one. A start may take any time while it works.
Invariant: a node that survives SIGKILL is not started a second time, and does not keep the supervisor from exiting.
"""

import asyncio
import contextlib
import json
import logging
import os
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.node.http import bind_address
from kvstore.node.supervisor import host_directory, host_link
from kvstore.node.supervisor.host_plan import HostPlan
from kvstore.server.config.node import NodeConfig
from kvstore.server.gossip.endpoint import bind_datagrams
from kvstore.system import cgroups
from kvstore.system.child_process import activity, describe_exit, signal_child

log = logging.getLogger("kvstore.supervisor")

REFUSED = 2  # a node's exit code, and the supervisor's
RESTART_SECONDS_MIN, RESTART_SECONDS_MAX = 0.5, 30.0
STABLE_SECONDS = 60.0  # after running for this long, a node is restarted with the shortest delay again
STOP_SECONDS = 25.0  # then nodes are killed; shorter than the systemd unit's TimeoutStopSec
KILLED_SECONDS = 2.0  # then the supervisor exits without them
LOOK_SECONDS = 1.0
HUNG_LOOKS = 30  # of silence without work; a loop that spins is ended by the node's CrashGuard
HUNG_START_LOOKS = 300  # likewise, but in a row; one sync of a large rewritten file shows no work for minutes
DUMP_SECONDS = 2.0  # for a hung node to print its stacks
STACKS_BYTES_MAX = 65_536
STUCK_SECONDS = 60.0  # between reports of a node that survives SIGKILL
PHASES = {
    host_link.STARTING: "starting",
    host_link.SERVING: "serving",
    host_link.REGISTERED: "serving",
    host_link.STOPPING: "stopping",
}
REASONS = ("hung", "exited", "refused")
RELEASE_SECONDS = 5.0  # for the nodes of a killed supervisor to release their directories


class State(Enum):
    WAITING = auto()  # for another node to register
    ACTIVE = auto()  # running, or about to be restarted
    GIVEN_UP = auto()  # removed, or refused its last start


@dataclass(slots=True)
class Child:
    config: NodeConfig
    start: Callable[[], Awaitable[asyncio.subprocess.Process]]
    state: State = State.ACTIVE
    process: asyncio.subprocess.Process | None = None
    phase: str = "starting"  # one of PHASES, by its last line
    silent_looks: int = 0  # since that line
    removed: bool = False  # from the cluster
    hung: bool = False  # in this run
    stacks: bytes = b""  # what else it has printed since it hung
    restarts: Counter[str] = field(default_factory=Counter)  # by reason
    restarted_at: dict[str, float] = field(default_factory=dict)  # by reason, the loop's time of the last one

    @property
    def serves(self) -> bool:
        return self.phase == "serving" and not self.hung


class Supervisor:
    """Keeps the children running until `request_stop`."""

    def __init__(
        self,
        children: Sequence[Child],
        send: Callable[[asyncio.subprocess.Process, signal.Signals], None] = signal_child,
        activity: Callable[[int], tuple[bool, int]] = activity,
    ) -> None:
        self._children = children
        self._send = send
        self._activity = activity
        self._registered = asyncio.Event()
        self._stop = asyncio.Event()
        self._exit_code = 0

    def request_stop(self) -> None:
        """The first request stops the nodes gracefully, and a second one kills them."""
        self.signal_all(signal.SIGKILL if self._stop.is_set() else signal.SIGTERM)
        self._stop.set()

    def signal_all(self, number: signal.Signals) -> None:
        for child in self._children:
            if child.process is not None:
                self._send(child.process, number)

    async def run(self) -> int:
        """Return 0 after a graceful stop, 1 if a node did not stop gracefully, or REFUSED."""
        for child in self._children[1:]:
            if not host_directory.has_data(child.config.data):
                child.state = State.WAITING
        async with asyncio.TaskGroup() as tasks:
            keepers = {child.config.name: tasks.create_task(self._keep(child)) for child in self._children}
            while not await self._stops_within(LOOK_SECONDS):
                self._report()
            self._registered.set()  # releases the waiting ones
            await asyncio.wait(keepers.values(), timeout=STOP_SECONDS)
            if late := [name for name, keeper in keepers.items() if not keeper.done()]:
                log.error("killing %s: still running after %g s", ", ".join(late), STOP_SECONDS)
                self.signal_all(signal.SIGKILL)
                await asyncio.wait(keepers.values(), timeout=KILLED_SECONDS)
            for name, keeper in keepers.items():
                if keeper.cancel():
                    log.error("leaving %s behind: it cannot be killed", name)
                    self._exit_code = self._exit_code or 1
        return self._exit_code

    async def _stops_within(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stop.wait(), seconds)
        return self._stop.is_set()

    def _report(self) -> None:
        """Send the host's metrics to the serving nodes that have read the last ones. Reading them looks like work."""
        kept = {one.config.name: one for one in self._children if not one.removed}
        now = asyncio.get_running_loop().time()
        report = {
            host_link.NODE_UP: {name: int(one.serves) for name, one in kept.items()},
            host_link.RESTARTS: {f"{name},{why}": one.restarts[why] for name, one in kept.items() for why in REASONS},
            host_link.RESTART_AGE: {
                f"{name},{why}": round(now - at) for name, one in kept.items() for why, at in one.restarted_at.items()
            },
        }
        line = f"{json.dumps(report)}\n".encode()
        for child in self._children:
            pipe = child.process.stdin if child.process is not None and child.serves else None
            if pipe is not None and not pipe.is_closing() and not pipe.transport.get_write_buffer_size():
                pipe.write(line)

    async def _keep(self, child: Child) -> None:
        loop, name, data = asyncio.get_running_loop(), child.config.name, child.config.data
        if child.state == State.WAITING:
            await self._registered.wait()
        delay = RESTART_SECONDS_MIN
        while not self._stop.is_set():
            if host_directory.is_removed(data):
                log.warning("%s was removed from the cluster: lower --processes, or delete %s and restart", name, data)
                child.removed = True
                self._give_up(child)
                return
            child.state, began = State.ACTIVE, loop.time()
            code = await self._run_once(child)
            if self._stop.is_set():
                if code not in (0, -signal.SIGTERM):  # a node has no handler while it loads
                    self._exit_code = self._exit_code or 1
                return
            if host_directory.is_removed(data):
                continue
            if code == REFUSED:
                delay = RESTART_SECONDS_MAX
                self._give_up(child)
            elif loop.time() - began >= STABLE_SECONDS:
                delay = RESTART_SECONDS_MIN
            if not self._stop.is_set():
                log.error("%s is down (%s); starting it again in %g s", name, describe_exit(code), delay)
            reason = "hung" if child.hung else "refused" if code == REFUSED else "exited"
            child.restarts[reason] += 1
            child.restarted_at[reason] = loop.time()
            await self._stops_within(delay)
            delay = min(2 * delay, RESTART_SECONDS_MAX)

    async def _run_once(self, child: Child) -> int:
        child.hung, child.stacks = False, b""
        try:
            process = await child.start()
        except OSError as error:
            log.error("cannot start %s: %s", child.config.name, error)
            return os.EX_OSERR
        child.process = process
        log.info("started %s", child.config.name, extra={"pid": process.pid, "address": child.config.advertise_address})
        if self._stop.is_set():
            self._send(process, signal.SIGTERM)
        assert process.stdout is not None
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch(child, process))
            await self._listen(child, process.stdout)
            code = await process.wait()
            watching.cancel()
        child.process, child.phase, child.silent_looks = None, "starting", 0
        return code

    async def _listen(self, child: Child, pipe: asyncio.StreamReader) -> None:
        while not pipe.at_eof():
            with contextlib.suppress(ValueError):  # an overlong line
                line = await pipe.readline()
                if line in PHASES:
                    child.phase, child.silent_looks = PHASES[line], 0
                elif child.hung:
                    child.stacks = (child.stacks + line)[-STACKS_BYTES_MAX:]  # the main thread comes last
                if line == host_link.REGISTERED:
                    self._on_registered()

    async def _watch(self, child: Child, process: asyncio.subprocess.Process) -> None:
        """Kill the node once it hangs. Runs until it has exited."""
        name, io = child.config.name, 0
        while child.silent_looks < (HUNG_START_LOOKS if child.phase == "starting" else HUNG_LOOKS):
            if await self._stops_within(LOOK_SECONDS):
                return
            if child.silent_looks == 0:
                child.silent_looks = 1
                continue
            before, (runs, io) = io, self._activity(process.pid)
            if not runs and io == before:
                child.silent_looks += 1
            elif child.phase == "starting":
                child.silent_looks = 1
        child.hung = True
        self._send(process, host_link.DUMP_SIGNAL)
        await asyncio.sleep(DUMP_SECONDS)
        stacks = child.stacks.decode(errors="replace").strip() or "none: it is stopped, or waits in the kernel"
        log.error("killing %s: it hangs while %s", name, child.phase, extra={"pid": process.pid, "stacks": stacks})
        self._send(process, signal.SIGKILL)
        while True:
            await asyncio.sleep(STUCK_SECONDS)
            log.error("%s cannot be killed, and is restarted once it ends: check its disk", name)

    def _on_registered(self) -> None:
        self._registered.set()
        for child in self._children:
            if child.state == State.WAITING:
                child.state = State.ACTIVE

    def _give_up(self, child: Child) -> None:
        child.state = State.GIVEN_UP
        if all(one.state != State.ACTIVE for one in self._children):
            log.error("no node of this host can run")
            self._exit_code = REFUSED
            self._stop.set()


async def supervise(plan: HostPlan, start: Callable[[int], Awaitable[asyncio.subprocess.Process]]) -> int:
    """Run the host, whose directory the caller has locked, and return the exit code. Raises StartRefused.

    `start` starts the node at a place in the plan, with pipes on its stdin and stdout.
    """
    supervisor = Supervisor([Child(node, partial(start, place)) for place, node in enumerate(plan.nodes)])

    def on_signal(number: signal.Signals) -> None:
        log.info("stopping", extra={"signal": number.name})
        supervisor.request_stop()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal, number)
    loop.add_signal_handler(signal.SIGHUP, supervisor.signal_all, signal.SIGHUP)
    await _prepare(plan)
    code = await supervisor.run()
    log.info("stopped")
    return code


async def _prepare(plan: HostPlan) -> None:
    root, loop = plan.nodes[0].data.parent, asyncio.get_running_loop()
    until = loop.time() + RELEASE_SECONDS
    while holders := host_directory.in_use(root):
        if loop.time() >= until:
            path, pid = min(holders.items())
            raise StartRefused(f"the directory {path} is in use by process {pid}: stop it, or choose another --data")
        await asyncio.sleep(0.05)
    for node in plan.nodes:
        if not host_directory.is_removed(node.data):
            _probe_ports(node)
    if host_directory.divide(root):
        log.info("moved the data of %s to %s", plan.nodes[0].name, plan.nodes[0].data)
    memory = int(min(cgroups.machine_bytes(), cgroups.memory_limit()))
    budget = plan.nodes[0].memory_bytes
    for warning in size_warnings(len(plan.nodes), budget, cores=cgroups.cores(), memory_bytes=memory):
        log.warning(warning)


def _probe_ports(node: NodeConfig) -> None:
    try:
        for address in (node.listen, *(one.address for one in node.etcd_listeners)):
            bind_address(address).close()
        bind_datagrams(node.listen).close()
    except StartRefused as refusal:
        raise StartRefused(f"{node.name}: {refusal}") from refusal


def size_warnings(processes: int, budget_bytes: int, *, cores: int, memory_bytes: int) -> list[str]:
    warnings = []
    if processes > cores:
        warnings.append(f"--processes {processes} exceeds the {cores} cores available, which only adds overhead")
    if processes * budget_bytes > memory_bytes:
        warnings.append(
            f"{processes} busy nodes can use {processes * budget_bytes // MIB} MiB of memory, but this machine or "
            f"container has {memory_bytes // MIB} MiB: lower --memory or --processes"
        )
    return warnings

"""Runs one plan: bootstraps a cluster, injects faults under load, heals them and checks the results.

Invariant: a run passes only with valid histories and no unexpected exit, unhandled exception or invariant violation.
    The healed cluster must also complete the final operations within PROGRESS_SECONDS_MAX, accept a write in each
    shard, converge, and stop without leaking a task. A plan with permanent faults also demands progress under them,
    before the final operations and while the workloads keep running.
"""

import asyncio
import contextlib
import gc
import importlib
import io
import logging
import random
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest import mock

import msgspec
from aiohttp import web_app

from jepsen.checker.formats import jsonl
from jepsen.checker.history import History, pair
from jepsen.faults.permanent import Permanent
from jepsen.sim.buffers import small_buffers
from jepsen.sim.cluster import POLL_SECONDS, SimCluster, SimulationError, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, missing
from jepsen.sim.end import at_the_end
from jepsen.sim.faults import FAULTS, Attack, Fault
from jepsen.sim.faults.administration import split_into
from jepsen.sim.http import KeepAliveClient
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.leftovers import leftover
from jepsen.sim.loop import NothingToWaitFor, VirtualLoop
from jepsen.sim.plan import LAST, PERMANENT, Injection, Plan, Step
from jepsen.sim.ranges import Broken
from jepsen.sim.workloads import SIMULATED, lend
from jepsen.workloads.base import Workload, etcd_keyspaces, keyspace_settings
from jepsen.workloads.progress import Progress
from jepsen.workloads.recorder import Recorder
from jepsen.workloads.ttl import Ttl
from jepsen.workloads.ttl_check import REBOOT
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.shards import user_bounds
from kvstore.server.service.commit import resolver

CALL_SECONDS_MAX = 3.0
SETUP_SECONDS_MAX = 60.0
PROGRESS_SECONDS_MAX = 60.0
HEAL_SECONDS_MAX = 500.0
LATE_SECONDS_MAX = 1.0
"""An operation is skipped if its client is this far behind schedule."""
COMPLAINTS_SHOWN_MAX = 5


@dataclass(slots=True)
class Result:
    """`valid` is None if unknown. `problems` describes the failures and `kinds` classifies them."""

    plan: Plan
    valid: bool | None
    operations: int
    faults: Mapping[str, int]  # number of faults that took effect, by name
    seconds: float  # simulated time
    processor_seconds: float
    problems: list[str] = field(default_factory=list)
    kinds: set[str] = field(default_factory=set)
    histories: dict[str, bytes] = field(default_factory=dict)
    states: int = 0  # state comparisons between replicas at the same index
    digests: int = 0  # comparisons that included all records and stored results
    unrecovered: str | None = None  # what a rollback has left, where the verdict had only to name it

    @property
    def seed(self) -> int:
        return self.plan.swarm.seed


def run_plan(plan: Plan) -> Result:
    """Run to completion. Failures of the store are returned, not raised."""
    deletes = "etcd" in plan.swarm.workloads
    buffers = small_buffers(deletes=deletes) if plan.swarm.small_buffers else contextlib.nullcontext()
    with deferred_collection(), seeded_entropy(plan.rng("entropy")), buffers:
        return Simulation(plan).run()


@contextlib.contextmanager
def seeded_entropy(rng: random.Random) -> Iterator[None]:
    """Session and lease ids that come from the operating system decide the order of stored records."""
    with contextlib.suppress(ImportError):
        importlib.import_module("ngh2")  # it keeps the `os.urandom` of its import, which must not be one run's
    with mock.patch("os.urandom", rng.randbytes), mock.patch("random._urandom", rng.randbytes):
        yield


@contextlib.contextmanager
def deferred_collection() -> Iterator[None]:
    """Defer garbage collection, which would run `finally` clauses at unpredictable times. Older objects are frozen,
    so the collections afterwards visit only those of the run."""
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        # aiohttp caches its last 1,024 handlers, each of which keeps a node and its whole simulation alive.
        web_app._cached_build_middleware.cache_clear()
        while gc.collect():  # finalizers can keep objects alive until a further collection
            pass
        gc.unfreeze()
        gc.enable()


class Simulation:
    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._swarm = swarm = plan.swarm
        self._loop = VirtualLoop()
        self._workloads: dict[str, Workload] = {
            name: SIMULATED[name](plan.rng(f"workload {name}")) for name in swarm.workloads
        }
        self._progress = Progress(plan.rng("progress"), self._workloads.values(), swarm.flush_ms)
        self._judged = self._workloads | ({Progress.name: self._progress} if swarm.permanent else {})
        self._files = {name: io.BytesIO() for name in self._judged}
        self._settings = keyspace_settings(self._workloads.values())
        self._recorders = {name: self._recorder(name, one) for name, one in self._judged.items()}
        self._problems: list[tuple[str, str]] = []  # kind, text
        self._stop = asyncio.Event()
        self._began = 0.0  # loop time at the start of the fault phase, and later of the progress phase
        self._faults: dict[str, int] = {}
        self._invariants: InvariantChecker | None = None
        self._unrecovered: str | None = None

    def _recorder(self, name: str, workload: Workload) -> Recorder:
        header: dict[str, object] = {"workload": name, "seed": self._swarm.seed, "nodes": self._swarm.nodes}
        if workload.model is not None:
            header["model"] = workload.model
        if self._settings:
            header["keyspace_settings"] = self._settings
        return Recorder(self._files[name], clock=lambda: round(self._loop.time() * 1e9), **header)

    def run(self) -> Result:
        """See `run_plan`."""
        began, spent = self._loop.time(), time.process_time()
        level = logging.root.manager.disable
        logging.disable(logging.CRITICAL)  # node logging would dominate the run time
        try:
            self._loop.run_until_complete(self._phases())
        except SimulationError as error:
            self._problems.append(("cluster", str(error)))
        except Broken as error:
            self._problems.append((error.invariant, str(error)))
        except NothingToWaitFor:
            self._problems.append(("waits", "deadlock: every task is blocked"))
        finally:
            seconds = self._loop.time() - began
            self._problems += [
                ("complaint", _complaint_text(one)) for one in self._loop.complaints[:COMPLAINTS_SHOWN_MAX]
            ]
            histories = {name: file.getvalue() for name, file in self._files.items()}
            self._loop.end()
            logging.disable(level)
        unknown = self._judge(histories)
        return Result(
            plan=self._plan,
            valid=False if self._problems else None if unknown else True,
            operations=sum(sum(recorder.counts.values()) for recorder in self._recorders.values()),
            faults=self._faults,
            seconds=seconds,
            processor_seconds=time.process_time() - spent,
            problems=[text for _, text in self._problems] + unknown,
            kinds={kind for kind, _ in self._problems},
            histories=histories,
            states=0 if self._invariants is None else self._invariants.states,
            digests=0 if self._invariants is None else self._invariants.digests,
            unrecovered=self._unrecovered,
        )

    # -- the phases ------------------------------------------------------------------------------------------------

    async def _phases(self) -> None:
        cluster = SimCluster(
            self._loop, self._swarm, self._plan.rng("cluster"), etcd_keyspaces(self._workloads.values())
        )
        cluster.on_reboot = self._record_reboot
        invariants = self._invariants = InvariantChecker(cluster)
        await cluster.begin()
        if self._settings:
            await cluster.configure_keyspace(self._settings)
        attack = Attack(cluster)
        async with contextlib.AsyncExitStack() as exits:
            await self._run_workloads(attack, invariants, exits)
        await until(partial(leftover, cluster), seconds=PROGRESS_SECONDS_MAX)
        await self._write_to_each_shard(cluster)
        invariants.check()
        if attack.aftermath is not None:
            _check_reports(cluster)
            self._unrecovered = await attack.aftermath(invariants)
            if self._unrecovered is not None:
                return
        await at_the_end(cluster, invariants)
        cluster.check()
        _check_reports(cluster)

    async def _run_workloads(
        self, attack: Attack, invariants: InvariantChecker, exits: contextlib.AsyncExitStack
    ) -> None:
        cluster = attack.cluster
        for name, workload in self._workloads.items():
            workload.connect = partial(cluster.client, self._plan.rng(f"connect {name}"), timeout=CALL_SECONDS_MAX)
            workload.clock, workload.exits = self._loop.time, exits
            lend(workload, cluster, self._plan.rng(f"dial {name}"))
            async with cluster.client(self._plan.rng(f"setup {name}"), timeout=SETUP_SECONDS_MAX) as client:
                await workload.setup(client)
        await split_into(cluster, self._swarm.shards, self._plan.rng("shards"))
        patience = 0.0 if self._swarm.eager_resolver else resolver.ABANDONED_SECONDS
        with mock.patch.object(resolver, "ABANDONED_SECONDS", patience):
            await self._attack(attack, invariants)
        assert cluster.network.whole, "a partition was not healed"
        assert cluster.network.raft.fair, "a slow or lossy link was not healed"
        cluster.start(*cluster.names)
        await cluster.wait_started()
        if self._swarm.permanent:
            await self._demand_progress(cluster, invariants)
        for name, workload in self._workloads.items():
            lend(workload, cluster, self._plan.rng(f"dial {name} {LAST}"))
            await self._final(cluster, workload, self._recorders[name])

    async def _attack(self, attack: Attack, invariants: InvariantChecker) -> None:
        cluster = attack.cluster
        slots: dict[int, list[Injection]] = {}
        for injection in self._plan.strikes:
            if injection.slot != PERMANENT:
                slots.setdefault(injection.slot, []).append(injection)
        async with self._load(cluster, invariants, permanent=False) as tasks:
            tasks += [self._loop.create_task(self._slot(attack, injections)) for injections in slots.values()]
            await self._until_over(cluster)

    @contextlib.asynccontextmanager
    async def _load(
        self, cluster: SimCluster, invariants: InvariantChecker, *, permanent: bool
    ) -> AsyncIterator[list[asyncio.Task[None]]]:
        """Run a phase's clients during the block. Then wait for them, and for the tasks that the block has added."""
        self._began = self._loop.time()
        self._stop.clear()
        clients: dict[tuple[str, int], list[Step]] = {}
        for step in self._plan.steps:
            if step.permanent == permanent:
                clients.setdefault((step.workload, step.client), []).append(step)
        tasks = [self._loop.create_task(self._client(cluster, *who, steps)) for who, steps in clients.items()]
        try:
            yield tasks
            self._stop.set()
            invariants.check()
            cluster.check()
            await self._until_done(tasks, invariants)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _until_over(self, cluster: SimCluster) -> None:
        """Wait for the fault phase to end, or stop early on a failure."""
        over = self._loop.create_future()

        def end() -> None:
            if not over.done():
                over.set_result(None)

        cluster.on_broken = end
        self._loop.call_later(self._plan.seconds, end)
        await over

    async def _until_done(self, tasks: Sequence[asyncio.Task[None]], invariants: InvariantChecker) -> None:
        done, late = await asyncio.wait(tasks, timeout=HEAL_SECONDS_MAX) if tasks else (set(), set())
        for task in tasks:
            if task in done:
                task.result()
        invariants.check()
        if late:
            raise SimulationError(f"{len(late)} clients or faults did not finish")

    async def _client(self, cluster: SimCluster, name: str, number: int, steps: Sequence[Step]) -> None:
        """Run operations sequentially until their phase ends."""
        workload, recorder = self._workloads[name], self._recorders[name]
        process = recorder.process()
        # The generator also draws session ids, which a client of the other phase must not repeat.
        rng = self._plan.rng(f"client {name} {number}{' permanent' if steps[0].permanent else ''}")
        async with cluster.client(rng, timeout=CALL_SECONDS_MAX) as client:
            for step in steps:
                await self._until(step.at)
                if self._stop.is_set():
                    return
                if self._loop.time() <= self._began + step.at + LATE_SECONDS_MAX:
                    process = await recorder.run(process, step.op, lambda op: workload.apply(client, op))

    async def _slot(self, attack: Attack, injections: Sequence[Injection]) -> None:
        """Inject and heal faults sequentially."""
        for injection in injections:
            await self._until(injection.at)
            while attack.is_calm:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            if self._stop.is_set():
                return
            # The label seeds the generator: saved plans replay only while it stays the same.
            fault = FAULTS[injection.fault](attack, self._plan.rng(f"strike {injection.number}"))
            attack.active += 1
            await self._inject(fault, injection)
            attack.active -= 1

    async def _inject(self, fault: Fault, injection: Injection) -> None:
        await fault.await_commit()
        began = self._loop.time()
        what = await fault.inject()
        if what is not None:
            self._faults[fault.name] = self._faults.get(fault.name, 0) + fault.took_effect
            self._record_fault(injection, begin=True, value=what, seconds_ago=self._loop.time() - began)
            low, high = fault.seconds
            await self._pause(low + (high - low) * injection.share)
        await fault.heal()
        if what is not None:
            self._record_fault(injection, begin=False)

    def _record_fault(
        self, injection: Injection, *, begin: bool, value: object = None, seconds_ago: float = 0.0
    ) -> None:
        """Faults of one kind may overlap, so each is a process of its own: that pairs its end with its beginning."""
        process = f"nemesis {injection.number}"
        for recorder in self._recorders.values():
            recorder.fault(process, injection.fault, begin=begin, value=value, ago_ns=round(seconds_ago * 1e9))

    def _record_reboot(self, name: str) -> None:
        """Only the check of TTLs needs to know."""
        if (recorder := self._recorders.get(Ttl.name)) is not None:
            recorder.fault("nemesis", REBOOT, begin=False, value=[name, self._swarm.skew_ms])

    async def _until(self, at: float) -> None:
        """Wait until this many seconds into the phase."""
        await self._pause(self._began + at - self._loop.time())

    async def _pause(self, seconds: float) -> None:
        """Sleep, waking early if the phase ends."""
        if seconds <= 0:
            return
        try:
            async with asyncio.timeout(seconds):
                await self._stop.wait()
        except TimeoutError:
            pass

    async def _final(self, cluster: SimCluster, workload: Workload, recorder: Recorder) -> None:
        """Run the final reads, which must all succeed."""
        process = recorder.process()
        deadline = self._loop.time() + PROGRESS_SECONDS_MAX
        rng = self._plan.rng(f"client {workload.name} {LAST}")
        async with cluster.client(rng, timeout=CALL_SECONDS_MAX) as client:
            for step in self._plan.finals:
                if step.workload != workload.name:
                    continue
                before = recorder.counts[step.f, "ok"]
                while recorder.counts[step.f, "ok"] == before:
                    if self._loop.time() > deadline:
                        raise SimulationError(f"the final {step.f} of {workload.name} failed after recovery")
                    process = await recorder.run(process, step.op, lambda op: workload.apply(client, op))

    async def _write_to_each_shard(self, cluster: SimCluster) -> None:
        """Overwrite each shard's first key. This is safe after the final reads."""
        rng = self._plan.rng("last writes")
        for keyspace in (DEFAULT_KEYSPACE_NAME, *(name for one in self._workloads.values() for name in one.keyspaces)):
            async with cluster.client(rng, timeout=PROGRESS_SECONDS_MAX, keyspace=keyspace) as client:
                for start in _shard_starts(cluster, keyspace):
                    try:
                        await client.put(start or b"\0", b"last")
                    except KVError as error:
                        raise SimulationError(
                            f"the shard of {keyspace} starting at {start!r} accepts no writes after recovery: {error}"
                        ) from None

    async def _demand_progress(self, cluster: SimCluster, invariants: InvariantChecker) -> None:
        """Leave the permanent faults on a minority for as long as `Progress` probes the cluster, then heal them."""
        injections = [one for one in self._plan.strikes if one.slot == PERMANENT]
        attack, http, active = Attack(cluster), KeepAliveClient(cluster.network), list[tuple[Fault, Injection]]()

        async def ask(name: str, path: str, *, method: str, body: object, seconds: float) -> tuple[int, Any]:
            address, data = cluster.machines[name].address, b"" if body is None else msgspec.json.encode(body)
            try:
                status, _, answer = await http.exchange(address, method, path, data, headers={}, seconds=seconds)
            except ConnectionError, TimeoutError:
                return 0, None
            return status, msgspec.json.decode(answer)

        async def inject(position: int, name: str) -> object:
            injection = injections[position]
            fault = FAULTS[injection.fault](attack, self._plan.rng(f"strike {injection.number}"))
            what = await fault.inject_on(name) if cluster.machines[name].running else None
            if what is not None:
                active.append((fault, injection))
                self._faults[fault.name] = self._faults.get(fault.name, 0) + 1
                self._record_fault(injection, begin=True, value=what)
            return what

        for machine in cluster.machines.values():
            machine.clock.offset_ms = 0  # healthy nodes have the right time
        await until(partial(missing, cluster, {}), seconds=WHOLE_SECONDS_MAX)
        progress = self._progress
        progress.connect = partial(cluster.client, self._plan.rng("connect progress"), timeout=CALL_SECONDS_MAX)
        progress.clock = self._loop.time
        faults = [Permanent(one.fault, one.at, one.share) for one in injections]
        for name, workload in self._workloads.items():
            lend(workload, cluster, self._plan.rng(f"dial {name} permanent"))
        async with self._load(cluster, invariants, permanent=True):
            await progress.demand(self._recorders, cluster.names, faults, ask, inject)
            for fault, injection in reversed(active):
                await fault.heal()
                self._record_fault(injection, begin=False)
        await cluster.wait_started()

    def _judge(self, histories: dict[str, bytes]) -> list[str]:
        """Check the histories, record violations, and return the checks that were inconclusive."""
        unknown = []
        for name, workload in self._judged.items():
            judgement = workload.judge(_history(histories[name]))
            lines = [f"{name}: {line}" for line in judgement.lines or ["the history is not valid"]]
            if judgement.valid is None:
                unknown += lines
            elif not judgement.valid:
                self._problems += [(name if workload is self._progress else "history", line) for line in lines]
        return unknown


def _check_reports(cluster: SimCluster) -> None:
    for machine in cluster.machines.values():
        if machine.reported and not machine.damaged:
            raise SimulationError(f"{machine.name} has an intact disk, but reported damage: {machine.reported}")


def _shard_starts(cluster: SimCluster, keyspace: str) -> list[bytes]:
    nodes = [cluster.machines[name].node for name in cluster.serving]
    numbers = {node.admin.keyspaces._keyspaces.numbers().get(keyspace) for node in nodes if node is not None}
    descriptors = [replica.state.descriptor for _, replica in cluster.replicas() if replica.state is not None]
    return sorted({user_bounds(one)[0] for one in descriptors if one.keyspace in numbers})


def _history(data: bytes) -> History:
    reader = jsonl.Reader()
    history = pair(reader.events(data.splitlines(keepends=True)))
    history.meta = {"format": "jsonl", **reader.meta}
    return history


def _complaint_text(complaint: dict[str, object]) -> str:
    return f"{complaint.get('message')}: {complaint.get('exception')!r}"

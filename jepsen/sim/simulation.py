"""One plan: a cluster is founded, attacked while clients work, healed; it must go on; what clients saw is judged.

Invariant: a run is good only if the history is valid, no node ended by itself, nothing raised where nobody listens, no
    invariant of the whole cluster was broken in any state that was seen (watch), and the healed cluster answers
    everything that is asked last within PROGRESS_SECONDS_MAX, takes a write in each shard, becomes whole, and stops
    without leaving a task behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from aiohttp import web_app

from jepsen.checker.formats import jsonl
from jepsen.checker.history import History, pair
from jepsen.recorder import Recorder
from jepsen.sim.cluster import SimCluster, SimulationError
from jepsen.sim.end import at_the_end
from jepsen.sim.faults import FAULTS, Attack, Fault
from jepsen.sim.faults.administration import split_into
from jepsen.sim.invariants import Watch
from jepsen.sim.loop import NothingToWaitFor, VirtualLoop
from jepsen.sim.plan import LAST, Plan, Step, Strike
from jepsen.sim.ranges import Broken
from jepsen.sim.workloads import SIMULATED, lend
from jepsen.workloads.base import Workload
from kvstore.base.errors import KVError
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import user_bounds

CALL_SECONDS_MAX = 3.0
SETUP_SECONDS_MAX = 60.0
PROGRESS_SECONDS_MAX = 60.0
MEND_SECONDS_MAX = 500.0
LATE_SECONDS_MAX = 1.0
"""An operation whose client was busy for so much longer is left out: nobody waits in a queue for ever."""
COMPLAINTS_SHOWN_MAX = 5


@dataclass(slots=True)
class Result:
    """`valid` None: not known. `problems` tell a person what is wrong, `kinds` which sorts of wrong there are."""

    plan: Plan
    valid: bool | None
    operations: int
    faults: Mapping[str, int]  # that took effect, by name
    seconds: float  # of the simulated time
    processor_seconds: float
    problems: list[str] = field(default_factory=list)
    kinds: set[str] = field(default_factory=set)
    histories: dict[str, bytes] = field(default_factory=dict)
    states: int = 0  # of two replicas at the same index, compared
    digests: int = 0  # the same with all records and answers

    @property
    def seed(self) -> int:
        return self.plan.swarm.seed


def run_plan(plan: Plan) -> Result:
    """Raises nothing that the store does: that is in the result. Nothing of the world outlives it."""
    with _collected():
        return Simulation(plan).run()


@contextlib.contextmanager
def _collected() -> Iterator[None]:
    """A collection on the way would run `finally` clauses at a moment of its own choice. At the end all that was made
    is young still, so one collection of the young frees it: that is cheap, and no world waits for one of the old."""
    gc.disable()
    try:
        yield
    finally:
        # aiohttp remembers the last 1,024 handlers that it has called, and through each the node, and all of its world.
        web_app._cached_build_middleware.cache_clear()
        gc.collect(0)
        gc.enable()


class Simulation:
    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._swarm = swarm = plan.swarm
        self._loop = VirtualLoop()
        self._workloads: dict[str, Workload] = {
            name: SIMULATED[name](plan.rng(f"workload {name}")) for name in swarm.workloads
        }
        self._files = {name: io.BytesIO() for name in swarm.workloads}
        self._recorders = {name: self._recorder(name, one) for name, one in self._workloads.items()}
        self._problems: list[tuple[str, str]] = []  # kind, text
        self._stop = asyncio.Event()
        self._began = 0.0  # the attack, by the loop's clock
        self._faults: dict[str, int] = {}
        self._watch: Watch | None = None

    def _recorder(self, name: str, workload: Workload) -> Recorder:
        header: dict[str, object] = {"workload": name, "seed": self._swarm.seed, "nodes": self._swarm.nodes}
        if workload.model is not None:
            header["model"] = workload.model
        return Recorder(self._files[name], clock=lambda: round(self._loop.time() * 1e9), **header)

    def run(self) -> Result:
        """See `run_plan`."""
        began, spent = self._loop.time(), time.process_time()
        level = logging.root.manager.disable
        logging.disable(logging.CRITICAL)  # what nodes have to say would be most of the work
        try:
            self._loop.run_until_complete(self._phases())
        except SimulationError as error:
            self._problems.append(("cluster", str(error)))
        except Broken as error:
            self._problems.append((error.invariant, str(error)))
        except NothingToWaitFor:
            self._problems.append(("waits", "everybody waits for ever"))
        finally:
            seconds = self._loop.time() - began
            self._problems += [("complaint", _told(one)) for one in self._loop.complaints[:COMPLAINTS_SHOWN_MAX]]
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
            states=0 if self._watch is None else self._watch.states,
            digests=0 if self._watch is None else self._watch.digests,
        )

    # -- the phases ------------------------------------------------------------------------------------------------

    async def _phases(self) -> None:
        cluster = SimCluster(self._loop, self._swarm, self._plan.rng("cluster"))
        watch = self._watch = Watch(cluster)
        await cluster.begin()
        for name, workload in self._workloads.items():
            lend(workload, cluster.network, cluster.addresses)
            async with cluster.client(self._plan.rng(f"setup {name}"), timeout=SETUP_SECONDS_MAX) as client:
                await workload.setup(client)
        await split_into(cluster, self._swarm.shards, self._plan.rng("shards"))
        await self._attack(cluster, watch)
        assert cluster.network.whole, "a cut is left"
        assert cluster.network.raft.fair, "a link is left worse than the others"
        cluster.start(*cluster.names)
        await cluster.wait_started()
        for name, workload in self._workloads.items():
            lend(workload, cluster.network, cluster.addresses)
            await self._final(cluster, workload, self._recorders[name])
        await self._write_to_each_shard(cluster)
        watch.check()
        await at_the_end(cluster, watch)
        cluster.check()

    async def _attack(self, cluster: SimCluster, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        self._began = loop.time()
        attack = Attack(cluster)
        slots: dict[int, list[Strike]] = {}
        for strike in self._plan.strikes:
            slots.setdefault(strike.slot, []).append(strike)
        clients: dict[tuple[str, int], list[Step]] = {}
        for step in self._plan.steps:
            clients.setdefault((step.workload, step.client), []).append(step)
        tasks = [
            loop.create_task(self._client(cluster, name, number, steps)) for (name, number), steps in clients.items()
        ]
        tasks += [loop.create_task(self._slot(attack, strikes)) for strikes in slots.values()]
        try:
            await self._until_over(cluster)
            self._stop.set()
            watch.check()
            cluster.check()
            await self._until_done(tasks, watch)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _until_over(self, cluster: SimCluster) -> None:
        """What is broken already is attacked no further: that would only cost time."""
        over = self._loop.create_future()

        def end() -> None:
            if not over.done():
                over.set_result(None)

        cluster.on_broken = end
        self._loop.call_later(self._plan.seconds, end)
        await over

    async def _until_done(self, tasks: Sequence[asyncio.Task[None]], watch: Watch) -> None:
        done, late = await asyncio.wait(tasks, timeout=MEND_SECONDS_MAX) if tasks else (set(), set())
        for task in tasks:
            if task in done:
                task.result()
        watch.check()
        if late:
            raise SimulationError(f"{len(late)} clients or faults do not come to their end")

    async def _client(self, cluster: SimCluster, name: str, number: int, steps: Sequence[Step]) -> None:
        """One operation after the other, until the attack is over."""
        workload, recorder = self._workloads[name], self._recorders[name]
        process = recorder.process()
        async with cluster.client(self._plan.rng(f"client {name} {number}"), timeout=CALL_SECONDS_MAX) as client:
            for step in steps:
                await self._until(step.at)
                if self._stop.is_set():
                    return
                if self._loop.time() <= self._began + step.at + LATE_SECONDS_MAX:
                    process = await recorder.run(process, step.op, lambda op: workload.apply(client, op))

    async def _slot(self, attack: Attack, strikes: Sequence[Strike]) -> None:
        """One fault after the other; each is mended, the last, too."""
        for strike in strikes:
            await self._until(strike.at)
            if self._stop.is_set():
                return
            fault = FAULTS[strike.fault](attack, self._plan.rng(f"strike {strike.number}"))
            await self._strike(fault, strike)

    async def _strike(self, fault: Fault, strike: Strike) -> None:
        what = await fault.strike()
        if what is not None:
            self._faults[fault.name] = self._faults.get(fault.name, 0) + fault.took_effect
            self._tell(fault.name, begin=True, value=what)
            low, high = fault.seconds
            await self._pause(low + (high - low) * strike.share)
        await fault.mend()
        if what is not None:
            self._tell(fault.name, begin=False)

    def _tell(self, name: str, *, begin: bool, value: object = None) -> None:
        for recorder in self._recorders.values():
            recorder.fault("nemesis", name, begin=begin, value=value)

    async def _until(self, at: float) -> None:
        """Seconds since the attack began."""
        await self._pause(self._began + at - self._loop.time())

    async def _pause(self, seconds: float) -> None:
        """Shorter when the attack ends."""
        if seconds <= 0:
            return
        try:
            async with asyncio.timeout(seconds):
                await self._stop.wait()
        except TimeoutError:
            pass

    async def _final(self, cluster: SimCluster, workload: Workload, recorder: Recorder) -> None:
        """Whatever is asked last is answered: the cluster is whole."""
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
                        raise SimulationError(f"no answer in a whole cluster: the last {step.f} of {workload.name}")
                    process = await recorder.run(process, step.op, lambda op: workload.apply(client, op))

    async def _write_to_each_shard(self, cluster: SimCluster) -> None:
        """To its first key: everything has been read, so nobody misses what was there."""
        states = [replica.state for _, replica in cluster.replicas() if replica.group != META_SHARD]
        starts = {user_bounds(state.descriptor)[0] for state in states if state is not None}
        async with cluster.client(self._plan.rng("last writes"), timeout=PROGRESS_SECONDS_MAX) as client:
            for start in sorted(starts):
                try:
                    await client.put(start or b"\0", b"last")
                except KVError as error:
                    raise SimulationError(
                        f"the shard from {start!r} on takes no write in a whole cluster: {error}"
                    ) from None

    def _judge(self, histories: dict[str, bytes]) -> list[str]:
        """Adds to the problems; what could not be judged."""
        unknown = []
        for name, workload in self._workloads.items():
            judgement = workload.judge(_history(histories[name]))
            lines = [f"{name}: {line}" for line in judgement.lines or ["the history is not valid"]]
            if judgement.valid is None:
                unknown += lines
            elif not judgement.valid:
                self._problems += [("history", line) for line in lines]
        return unknown


def _history(data: bytes) -> History:
    reader = jsonl.Reader()
    history = pair(reader.events(data.splitlines(keepends=True)))
    history.meta = {"format": "jsonl", **reader.meta}
    return history


def _told(complaint: dict[str, object]) -> str:
    return f"{complaint.get('message')}: {complaint.get('exception')!r}"

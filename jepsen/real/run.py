"""Runs workloads and faults against a real cluster.

The phases are setup, fault injection, healing, recovery, the demand for progress under permanent faults, final reads,
one write per shard, and checking. Each workload has its own clients and history. Faults are recorded in every
history.

Invariant: a run passes only if all histories are valid, the cluster recovers, no node exits unexpectedly and each shard
    accepts a write. Every workload must also have changed data during the fault phase, so that an idle run cannot pass.
Invariant: the store's verdict is healthy at the end, and at every check of a run without faults.
"""

import asyncio
import random
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from jepsen.checker import formats
from jepsen.checker.cover import bound
from jepsen.damage.verdicts import alarm
from jepsen.faults import permanent
from jepsen.faults.scheduler import FaultScheduler, FaultStats
from jepsen.real import outages, run_report
from jepsen.real.cluster import Cluster, ClusterError
from jepsen.real.machine import Machine
from jepsen.real.namespaces import NetworkNamespace
from jepsen.real.nemeses import NEMESES
from jepsen.real.nemeses.administration import of_users, split_at
from jepsen.real.nemeses.base import Attack, Nemesis
from jepsen.real.outcome import Options, Outcome
from jepsen.real.router import Router
from jepsen.real.switch import Switch
from jepsen.workloads import WORKLOADS
from jepsen.workloads.base import Workload, etcd_keyspaces, keyspace_settings
from jepsen.workloads.progress import Progress
from jepsen.workloads.recorder import Recorder
from jepsen.workloads.rest import OverRest
from jepsen.workloads.sync import RegisterSync
from kvstore.base.errors import KVError
from kvstore.server.placement.replica_gc import LEADERLESS_SECONDS

CALL_SECONDS_MAX = 3.0
RECOVERY_SECONDS_MAX = 60.0
HEAL_SECONDS_MAX = 90.0
LEFTOVER_GAUGES = ("kvstore_prepared_transactions", "kvstore_commit_records", "kvstore_lease_timers")
LEFTOVER_SECONDS_MAX = LEADERLESS_SECONDS + RECOVERY_SECONDS_MAX
"""The gauges include a replica that missed its removal, until it is collected."""
INITIAL_SPLITS = 2
FINAL_ATTEMPTS = 20
PROGRESS_SECONDS = 5.0
VERDICT_SECONDS = 1.0  # between two checks
ALARMS_SHOWN_MAX = 10
RETRY_SECONDS = 0.2
"""The pause after a no-op injection."""


class Run:
    def __init__(self, options: Options, say: Callable[[str], None], home: NetworkNamespace | None = None) -> None:
        """`home` is this process's network namespace. If it is given, each node gets its own namespace too."""
        self._options = options
        self._say = say
        rng = random.Random(f"{options.seed} network")
        network = Switch(rng) if home is None else Router(rng, home, options.out)
        self._workloads = {name: WORKLOADS[name](random.Random(f"{options.seed} {name}")) for name in options.workloads}
        self._cluster = Cluster(
            options.out,
            options.nodes,
            network=network,
            flags=options.flags,
            secure=options.secure,
            keyspaces=[name for one in self._workloads.values() for name in one.keyspaces],
            etcd_keyspaces=etcd_keyspaces(self._workloads.values()),
        )
        self._machine = Machine(self._cluster)
        self._attack = Attack(self._cluster, self._machine, random.Random(f"{options.seed} attack"))
        self._settings = keyspace_settings(self._workloads.values())
        self._demand = Progress(random.Random(f"{options.seed} progress"), self._workloads.values())
        self._judged = self._workloads | ({Progress.name: self._demand} if options.permanent else {})
        self._recorders = {name: self._recorder(name, one) for name, one in self._judged.items()}
        self._stopped = asyncio.Event()
        self._at_work: list[Nemesis] = []
        self._outcome = Outcome(None, {})

    def _recorder(self, name: str, workload: Workload) -> Recorder:
        header: dict[str, Any] = {"workload": name, "seed": self._options.seed, "nodes": self._options.nodes}
        if workload.model is not None:
            header["model"] = workload.model
        if self._settings:
            header["keyspace_settings"] = self._settings
        return Recorder(self.history_of(name), **header)

    def history_of(self, name: str) -> Path:
        return self._options.out / f"{name}.jsonl"

    async def run(self) -> Outcome:
        """Run to completion. Failures of the store are returned, not raised."""
        try:
            nemeses = await asyncio.to_thread(self._nemeses, self._options.nemeses)
            lasting = await asyncio.to_thread(self._nemeses, self._options.permanent)
            async with self._cluster:
                await self._attacked(nemeses, [one.name for one in lasting])
        except ClusterError as error:
            self._outcome.problems.append(str(error))
        except ExceptionGroup as group:
            failed, rest = group.split(ClusterError)
            if failed is None or rest is not None:
                raise
            self._outcome.problems.append("; ".join(map(str, leaves(failed))))
        finally:
            for recorder in self._recorders.values():
                recorder.close()
            self._machine.close()
        self._judge()
        if self._outcome.valid:
            self._clean()
        return self._outcome

    def _nemeses(self, names: Sequence[str]) -> list[Nemesis]:
        """Prepare the faults that this machine supports."""
        chosen = []
        for name in names:
            nemesis = NEMESES[name](self._attack.of(random.Random(f"{self._options.seed} {name}")))
            if not self._is_skipped(nemesis, nemesis.lacking() or nemesis.prepare()):
                chosen.append(nemesis)
        return chosen

    def _is_skipped(self, nemesis: Nemesis, lacking: str | None) -> bool:
        if lacking is not None:
            self._outcome.skipped[nemesis.name] = lacking
            self._say(f"nemesis {nemesis.name} is skipped: {lacking}")
        return lacking is not None

    # -- the phases ------------------------------------------------------------------------------------------------

    async def _attacked(self, nemeses: Sequence[Nemesis], lasting: Sequence[str]) -> None:
        if self._settings:
            await self._cluster.configure_keyspace(self._settings)
        async with AsyncExitStack() as stack:
            for name, workload in self._workloads.items():
                self._lend(workload, stack)
                async with self._cluster.client(timeout=30.0) as client:
                    await workload.setup(client)
                self._say(f"starting workload {name} with {self._options.clients} clients")
            for workload in self._workloads.values():
                self._cluster.split_keys += workload.split_keys()
                for key in workload.split_keys()[:INITIAL_SPLITS]:
                    await split_at(self._cluster, key)
            nemeses = [one for one in nemeses if not self._is_skipped(one, await one.store_lacks())]
            async with asyncio.TaskGroup() as group:
                self._start_clients(group)
                scheduler = self._scheduler(nemeses)
                slots = [group.create_task(self._slot(scheduler)) for _ in range(scheduler.slots)]
                progress = group.create_task(self._progress())
                if not (self._options.nemeses or self._options.permanent):
                    group.create_task(self._watch_verdict())
                await asyncio.sleep(self._options.seconds)
                self._stopped.set()
                await self._wait_healed(slots)
                progress.cancel()
            idle = [name for name in self._workloads if not self._recorders[name].changes()]
            self._outcome.problems += [f"{name} completed no write during the fault phase" for name in idle]
            await self._recover()
            if self._options.permanent:
                await self._demand_progress(lasting)
            for name, workload in self._workloads.items():
                await self._final(workload, self._recorders[name])
            await self._cluster.wait_zero(LEFTOVER_GAUGES, seconds=LEFTOVER_SECONDS_MAX)
            await self._write_to_each_shard()
            self._machine.correct_clocks()
            await self._wait_healthy()
            self._check_crashes()

    def _lend(self, workload: Workload, stack: AsyncExitStack) -> None:
        """Give the workload access to the cluster."""
        cluster = self._cluster
        workload.connect = partial(cluster.client, timeout=CALL_SECONDS_MAX)
        workload.clock, workload.exits = time.monotonic, stack
        if isinstance(workload, OverRest):
            workload.endpoints = cluster.endpoints
            workload.credentials = cluster.root if workload.administers else cluster.credentials
            stack.push_async_callback(workload.close)
        if isinstance(workload, RegisterSync):
            workload.connect_sync = partial(cluster.sync_client, timeout=CALL_SECONDS_MAX)
        if keyspace := workload.etcd_keyspace:
            workload.etcd = cluster.etcd_access(keyspace, random.Random(f"{self._options.seed} dial {keyspace}"))

    def _start_clients(self, group: asyncio.TaskGroup) -> None:
        self._stopped.clear()
        for name, workload in self._workloads.items():
            for _ in range(self._options.clients):
                group.create_task(self._client(workload, self._recorders[name]))

    async def _client(self, workload: Workload, recorder: Recorder) -> None:
        """Run operations sequentially until their phase ends."""
        options = self._options
        process = recorder.process()
        pause = options.clients / (options.rate * workload.pace)
        rng = random.Random(f"{options.seed} {workload.name} {process}")
        async with self._cluster.client(timeout=CALL_SECONDS_MAX, rng=rng) as client:
            while not self._stopped.is_set():
                process = await recorder.run(process, workload.next(), lambda op: workload.apply(client, op))
                await asyncio.sleep(pause * rng.uniform(0.0, 2.0))

    def _scheduler(self, nemeses: Sequence[Nemesis]) -> FaultScheduler[Nemesis]:
        options = self._options
        rng = random.Random(f"{options.seed} deck")  # changing this label changes every seed's schedule
        scheduler = FaultScheduler(
            nemeses,
            rng,
            seconds=options.seconds,
            slots=options.faults_at_once,
            minority=(options.nodes - 1) // 2,
            first=options.first,
        )
        self._outcome.strikes = scheduler.strikes
        return scheduler

    async def _slot(self, scheduler: FaultScheduler[Nemesis]) -> None:
        """Inject and heal faults sequentially."""
        await self._pause(scheduler.pause_seconds())
        while not self._stopped.is_set():
            nemesis = scheduler.take()
            injected = False
            if nemesis is not None:
                self._at_work.append(nemesis)
                try:
                    injected = await self._inject(nemesis, scheduler)
                finally:
                    self._at_work.remove(nemesis)
                    scheduler.put_back(nemesis, injected=injected)
            await self._pause(scheduler.pause_seconds() if injected else RETRY_SECONDS)

    async def _inject(self, nemesis: Nemesis, scheduler: FaultScheduler[Nemesis]) -> bool:
        """Inject and heal one fault. Return False for a no-op."""
        stats = scheduler.strikes[nemesis.name]
        began = time.monotonic()
        what = None
        try:
            what = await nemesis.inject()
            if what is None:
                stats.in_vain += 1
            else:
                stats.struck += 1
                self._record_fault(nemesis.name, begin=True, value=what, seconds_ago=time.monotonic() - began)
                await self._pause(scheduler.fault_seconds(nemesis))
        finally:
            await nemesis.heal()
        if what is not None:
            stats.seconds += time.monotonic() - began
            self._record_fault(nemesis.name, begin=False)
        return what is not None

    def _record_fault(
        self, name: str, *, begin: bool, value: object = None, seconds_ago: float = 0.0, process: str = "nemesis"
    ) -> None:
        for recorder in self._recorders.values():
            recorder.fault(process, name, begin=begin, value=value, ago_ns=int(seconds_ago * 1e9))

    async def _pause(self, seconds: float) -> None:
        """Sleep, waking early if the fault phase ends."""
        try:
            async with asyncio.timeout(seconds):
                await self._stopped.wait()
        except TimeoutError:
            pass

    async def _wait_healed(self, slots: Sequence[asyncio.Task[None]]) -> None:
        if slots:
            _, late = await asyncio.wait(slots, timeout=HEAL_SECONDS_MAX)
            if late:
                names = ", ".join(nemesis.name for nemesis in self._at_work)
                raise ClusterError(f"not healed within {HEAL_SECONDS_MAX:.0f} s: {names}")

    async def _recover(self) -> None:
        await self._cluster.network.heal()
        self._check_crashes()
        self._outcome.recovery_seconds = await self._cluster.wait_ready(seconds=RECOVERY_SECONDS_MAX)
        await self._cluster.wait_covered()
        await self._attack.wait_whole("every shard has all its replicas, and none has failed")
        self._say(f"all faults healed; all nodes ready after {self._outcome.recovery_seconds:.1f} s")

    async def _alarm(self, *, after_faults: bool) -> str | None:
        names = self._cluster.running
        answers = await asyncio.gather(*(self._cluster.ask(name, "/v1/status") for name in names))
        statuses = {name: body if status == 200 else None for name, (status, body) in zip(names, answers, strict=True)}
        return alarm(statuses, after_faults=after_faults)

    async def _wait_healthy(self) -> None:
        deadline = time.monotonic() + RECOVERY_SECONDS_MAX
        while (why := await self._alarm(after_faults=True)) is not None:
            if time.monotonic() >= deadline:
                raise ClusterError(f"without any fault, {why}")
            await asyncio.sleep(RETRY_SECONDS)

    async def _watch_verdict(self) -> None:
        await self._wait_healthy()
        began, looks, alarms = time.monotonic(), 0, list[str]()
        while not self._stopped.is_set():
            looks += 1
            if (why := await self._alarm(after_faults=False)) is not None:
                alarms.append(f"false alarm after {time.monotonic() - began:.0f} s: {why}")
            await self._pause(VERDICT_SECONDS)
        self._say(f"the verdict raised {len(alarms)} alarms in {looks} checks")
        self._outcome.problems += alarms[:ALARMS_SHOWN_MAX]

    def _check_crashes(self) -> None:
        crashed = self._cluster.crashed()
        if crashed:
            raise ClusterError("a node exited unexpectedly: " + "; ".join(crashed))

    async def _final(self, workload: Workload, recorder: Recorder) -> None:
        """Run the final reads, which must all succeed."""
        process = recorder.process()
        async with self._cluster.client(timeout=CALL_SECONDS_MAX) as client:
            for op in workload.final():
                for _ in range(FINAL_ATTEMPTS):
                    before = recorder.counts[op.f, "ok"]
                    process = await recorder.run(process, op, lambda op: workload.apply(client, op))
                    if recorder.counts[op.f, "ok"] > before:
                        break
                else:
                    raise ClusterError(f"the final {op.f} of {workload.name} failed after recovery")

    async def _write_to_each_shard(self) -> None:
        """Overwrite each shard's first key. This is safe after the final reads."""
        for row in of_users(await self._cluster.shards()):
            async with self._cluster.client(timeout=RECOVERY_SECONDS_MAX, keyspace=row["keyspace"]) as client:
                try:
                    await client.put(bound(row, "start") or b"\0", b"0")  # JSON, for the watches that are still open
                except KVError as error:
                    raise ClusterError(f"shard {row['id']} accepts no writes after recovery: {error}") from None

    async def _demand_progress(self, names: Sequence[str]) -> None:
        """Leave some of these faults on a minority for as long as `Progress` probes the cluster, then heal them."""
        cluster, seed, active = self._cluster, self._options.seed, list[tuple[Nemesis, str, float]]()
        faults = permanent.draw(random.Random(f"{seed} permanent"), names)

        async def inject(position: int, name: str) -> object:
            process = f"permanent {position}"
            rng = random.Random(f"{seed} {process}")
            nemesis = NEMESES[faults[position].fault](self._attack.of(rng))
            what = await nemesis.inject_on(name) if name in cluster.running else None
            if what is not None:
                active.append((nemesis, process, time.monotonic()))
                self._outcome.strikes.setdefault(nemesis.name, FaultStats()).struck += 1
                self._record_fault(nemesis.name, begin=True, value=what, process=process)
                self._say(f"permanent fault on {name}: {nemesis.name} {what}")
            return what

        self._machine.correct_clocks()  # healthy nodes have the right time
        self._demand.connect, self._demand.clock = partial(cluster.client, timeout=CALL_SECONDS_MAX), time.monotonic
        async with asyncio.TaskGroup() as group:
            self._start_clients(group)
            await self._demand.demand(self._recorders, cluster.names, faults, cluster.ask, inject)
            self._stopped.set()
            for nemesis, process, began in reversed(active):
                await nemesis.heal()
                self._outcome.strikes[nemesis.name].seconds += time.monotonic() - began
                self._record_fault(nemesis.name, begin=False, process=process)
        if not active:
            raise ClusterError("no permanent fault could be injected")
        await self._recover()

    # -- telling and judging ---------------------------------------------------------------------------------------

    async def _progress(self) -> None:
        began = time.monotonic()
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            counts = {kind: self._count(kind) for kind in ("ok", "fail", "info")}
            self._say(
                f"{time.monotonic() - began:5.0f} s  {counts['ok']} ok, {counts['fail']} failed, {counts['info']} "
                f"unknown, {self._outcome.faults} faults"
            )

    def _count(self, kind: str) -> int:
        return sum(
            count
            for recorder in self._recorders.values()
            for (_, outcome), count in recorder.counts.items()
            if outcome == kind
        )

    def _clean(self) -> None:
        """Delete the nodes' data."""
        for folder in ("data", "disks", "preload"):
            shutil.rmtree(self._options.out / folder, ignore_errors=True)

    def _judge(self) -> None:
        outcome = self._outcome
        outcome.operations = sum(sum(recorder.counts.values()) for recorder in self._recorders.values())
        outcome.errors = self._cluster.errors()
        histories = {name: formats.read(self.history_of(name), "jsonl") for name in self._judged}
        outcome.outages = outages.find(histories[name] for name in self._workloads)
        for name, workload in self._judged.items():
            counts = self._recorders[name].counts
            outcome.counts[name] = {f"{f} {kind}": count for (f, kind), count in sorted(counts.items())}
            outcome.judgements[name] = workload.judge(histories[name])
        outcome.settle()
        run_report.write(self._options, outcome, histories)


def leaves(group: ExceptionGroup[Exception]) -> list[Exception]:
    """Flatten nested exception groups into their leaf exceptions."""
    return [leaf for one in group.exceptions for leaf in (leaves(one) if isinstance(one, ExceptionGroup) else [one])]

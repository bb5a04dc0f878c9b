"""The run: which store is asked for what, in which order, for how long.

    prepare     every store gets the keys; its memory is looked at
    mixes       for each round, workload and number of callers: every store in turn
    web         puts and gets over HTTP/1.1 by wrk, in turns
    bulk        many more keys, once per store; then a few mixes on them, in turns; memory again
    failover    the leader is killed a few times, store after store

Invariant: a store that fails a turn is told of with a line and goes on; the others lose nothing by it.
Invariant: the mixes end at their deadline, so that the run ends in time on a slow machine as well.
Invariant: a turn is taken again, a few times, where the machine was not its own: another store may have put work off
           until its turn was over, and nobody else is to pay for that.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.compare import results
from benchmarks.compare.daemon import memory_of, usage_of
from benchmarks.compare.loads import Incomplete
from benchmarks.compare.native import GeneratorError, children_cpu
from benchmarks.compare.results import BULK, MIXES, WEB, Cell, MemorySample, Run
from benchmarks.compare.store import Outcome, Store
from benchmarks.compare.wire import WireError
from benchmarks.compare.workloads import WORKLOADS, Spec
from kvstore.base.errors import KVError

WEB_CALLERS = 64
OTHERS_MAX = 0.15  # cores that anybody else may take during a turn
FAILURES = (OSError, WireError, GeneratorError, Incomplete, KVError, AssertionError, ExceptionGroup)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """How much is measured. Times are seconds."""

    rounds: int
    seconds: float
    warmup: float
    mixes: tuple[tuple[str, int], ...]  # workload, callers
    mixes_seconds_max: float
    keys: int
    bulk_keys: int
    bulk_mixes: tuple[tuple[str, int], ...]
    bulk_seconds: float
    kills: int
    rest: float  # before a kill: a cluster is mostly at rest
    pause: float = 0.0  # before a turn: the store before it ends what it has put off
    tries: int = 3  # of a turn that others disturb


CALLERS = (1, 16, 64, 256, 1_000)
FLUSH_SECONDS = 12.0
"""Of a turn that has its share of what is put off: this store flushes 400,000 puts at once."""
FULL = Scale(
    rounds=3,
    seconds=1.0,
    warmup=0.3,
    mixes=tuple((workload, callers) for workload in WORKLOADS for callers in CALLERS),
    mixes_seconds_max=20 * 60,
    keys=100_000,
    bulk_keys=1_000_000,
    bulk_mixes=(("put", 256), ("get", 64), ("get", 1_000)),
    bulk_seconds=2.0,
    kills=5,
    rest=1.0,
)
SUSTAINED = replace(
    FULL,
    seconds=FLUSH_SECONDS,
    mixes=(("put", 64), ("put", 256), ("put", 1_000)),
    bulk_mixes=(("put", 256),),
    bulk_seconds=FLUSH_SECONDS,
    kills=0,
    pause=3.0,
)
QUICK = Scale(
    rounds=2,
    seconds=0.8,
    warmup=0.2,
    mixes=(
        *(("put", callers) for callers in (1, 64, 256, 1_000)),
        *(("get", callers) for callers in (64, 1_000)),
        *(("mixed", 64), ("ycsb-a", 64), ("scan", 64)),
    ),
    mixes_seconds_max=150,
    keys=100_000,
    bulk_keys=200_000,
    bulk_mixes=(("put", 256),),
    bulk_seconds=0.8,
    kills=2,
    rest=1.0,
)
SMOKE = Scale(
    rounds=1,
    seconds=0.3,
    warmup=0.1,
    mixes=tuple((workload, 16) for workload in WORKLOADS),
    mixes_seconds_max=60,
    keys=2_000,
    bulk_keys=4_000,
    bulk_mixes=(("get", 16),),
    bulk_seconds=0.3,
    kills=1,
    rest=0.2,
    tries=1,
)


class Turns:
    """One run over stores that are ready."""

    def __init__(self, run: Run, stores: list[Store], scale: Scale, *, save: Path, tell: Callable[[str], None]) -> None:
        """`save`: where the results are written to after each phase; `tell`: of progress, a line at a time."""
        self._run = run
        self._stores = stores
        self._scale = scale
        self._save = save
        self._tell = tell
        self._turn = 0

    async def everything(self) -> None:
        scale = self._scale
        await self._fill(scale.keys, existing=0, phase="")
        self._look_at_memory(f"{scale.keys:,} keys")
        deadline = time.monotonic() + scale.mixes_seconds_max
        for number in range(scale.rounds):
            await self._mixes(number, scale.mixes, scale.keys, deadline)
        for number in range(scale.rounds):
            await self._web(number)
        await self._fill(scale.bulk_keys, existing=scale.keys, phase=BULK)
        self._scale = replace(scale, seconds=scale.bulk_seconds)
        for number in range(scale.rounds):
            await self._mixes(number, scale.bulk_mixes, scale.bulk_keys, time.monotonic() + scale.mixes_seconds_max)
        self._look_at_memory("at the end of all loads")
        await self._failover()

    # -- phases

    async def _fill(self, total: int, *, existing: int, phase: str) -> None:
        for store in self._stores:
            cell = Cell(phase, "bulk", 0, total)
            await self._measure(store, cell, 0, lambda store=store: store.bulk(total=total, existing=existing))  # type: ignore[misc]
        self._write()

    async def _mixes(self, number: int, mixes: tuple[tuple[str, int], ...], keys: int, deadline: float) -> None:
        for workload, callers in mixes:
            if time.monotonic() > deadline:
                self._fail(f"round {number + 1} was cut off before {workload} with {callers} callers: out of time")
                break
            cell = Cell(MIXES, workload, callers, keys)
            self._tell(f"round {number + 1}: {workload}, {callers} callers, {keys:,} keys")
            spec = self._spec(workload, callers, keys)
            for store in self._stores:
                if workload in store.workloads:
                    await self._measure(store, cell, number, lambda store=store, spec=spec: store.load(spec))  # type: ignore[misc]
        self._write()

    async def _web(self, number: int) -> None:
        for workload in ("put", "get"):
            cell = Cell(WEB, workload, WEB_CALLERS, self._scale.keys)
            spec = self._spec(workload, WEB_CALLERS, self._scale.keys)
            for store in self._stores:
                if workload in store.workloads:
                    await self._measure(store, cell, number, lambda store=store, spec=spec: store.web(spec))  # type: ignore[misc]
        self._write()

    def _look_at_memory(self, when: str) -> None:
        for store in self._stores:
            told = [memory_of(pid) for pid in store.pids()]
            if not told:
                continue
            largest = max(told, key=lambda memory: memory.anonymous)
            self._run.memory.append(
                MemorySample(store=store.name, when=when, anonymous=largest.anonymous, resident=largest.resident)
            )

    async def _failover(self) -> None:
        for store in self._stores:
            if not store.fails_over:
                continue
            waits = self._run.failover.setdefault(store.name, [])
            for number in range(self._scale.kills):
                await asyncio.sleep(self._scale.rest)
                try:
                    waits.append(round(await store.failover(), 3))
                except FAILURES as error:
                    self._fail(f"{store.name}, kill {number + 1} of the leader: {_why(error)}")
                    break
                self._tell(f"{store.name}: {waits[-1]:.3f} s from kill -9 of the leader to the next write")
        self._write()

    # -- one turn

    def _spec(self, workload: str, callers: int, keys: int) -> Spec:
        self._turn += 1
        seconds, warmup = self._scale.seconds, self._scale.warmup
        return Spec(workload=workload, callers=callers, keys=keys, seconds=seconds, warmup=warmup, turn=self._turn)

    async def _measure(
        self, store: Store, cell: Cell, number: int, load: Callable[[], Awaitable[Outcome | None]]
    ) -> None:
        for _ in range(self._scale.tries if cell.phase in (MIXES, WEB) else 1):
            await asyncio.sleep(self._scale.pause)
            busy, own, began = _busy_seconds(), self._own_seconds(store), time.monotonic()
            try:
                outcome = await load()
            except FAILURES as error:
                self._fail(f"{store.name}, {cell.workload} with {cell.callers} callers: {_why(error)}")
                return
            foreign = (_busy_seconds() - busy) - (self._own_seconds(store) - own)
            others = max(foreign, 0.0) / (time.monotonic() - began)
            if others <= OTHERS_MAX:
                break
        if outcome is None or not cell.phase:
            return
        turn = results.turn_of(outcome, cell=cell, store=store.name, round=number, others=others)
        self._run.turns.append(turn)
        self._tell(
            f"  {store.name:14} {turn.rate:9,.0f} /s  p50 {turn.p50:7.2f}  p99 {turn.p99:7.2f} ms  "
            f"CPU {turn.server_cpu_each:.3f} + {turn.client_cpu_each:.3f} s/1,000  others {others:.1f}"
            + (f"  {turn.errors} ERRORS" if turn.errors else "")
        )

    def _own_seconds(self, store: Store) -> float:
        """CPU of this process, its generators and the store."""
        return time.process_time() + children_cpu() + usage_of(store.pids()).cpu

    def _fail(self, line: str) -> None:
        self._run.failures.append(line)
        self._tell(f"FAILED: {line}")

    def _write(self) -> None:
        results.write(self._run, self._save)


def _busy_seconds() -> float:
    """CPU of everything on this machine since it started, and what its host gave to others while it was wanted here.

    Source: proc(5), /proc/stat: user, nice, system, ..., steal.
    """
    fields = [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
    user, nice, system, _idle, _iowait, irq, softirq, steal = fields[:8]
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def _why(error: Exception) -> str:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return " ".join(f"{type(error).__name__}: {error}".split())

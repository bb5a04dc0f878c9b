"""Runs a program once per seed, and reports the first failure.

Invariant: every run ends: with a result, an exception, a deadlock report or an exceeded limit.
"""

import asyncio
import gc
import inspect
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from operator import index
from typing import Any

from jepsen.program.clients import ClientHost
from jepsen.program.cluster import SimulatedCluster
from jepsen.program.fast_forward import FastForward
from jepsen.program.loop import ProgramLoop, ProgramProcess, is_program_task
from jepsen.program.nemesis import Nemesis, fault_names
from jepsen.program.watchdog import Blocked, watchdog
from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import NumberedTask
from jepsen.sim.simulation import deferred_collection
from jepsen.sim.threads import virtual_waits
from jepsen.waits import waiting_frames

NODES_MAX = 9
POLL_SECONDS = 0.047  # not a multiple of the tick, so that some polls find the network empty
POLLS_PER_COLLECTION = 1_000
LINES_SHOWN_MAX = 20


class Stuck(Exception):
    """The program is deadlocked, or has exceeded `time_limit` or `block_limit`."""


class SimulationFailed(AssertionError):
    """A seed failed. `__cause__` is the program's exception, or Stuck."""

    seed: int
    faults: list[tuple[float, str]]


@dataclass(frozen=True)
class SimulationResult[T]:
    seed: int
    value: T  # what the program returned
    seconds: float  # virtual time
    skipped_seconds: float  # the part of it that was fast-forwarded
    faults: list[tuple[float, str]]  # seconds since the program began, and a description


def simulate[T](
    program: Callable[[SimulatedCluster], Awaitable[T]],
    seeds: int | Iterable[int] = 10,
    *,
    faults: bool | str | Iterable[str] | None = True,
    nodes: int = 3,
    time_limit: float = 1_800.0,
    block_limit: float | None = 30.0,
) -> list[SimulationResult[T]]:
    """Run `await program(cluster)` on a new simulated cluster for each seed. Raises SimulationFailed.

    `seeds` is a count, meaning 1 to that number, or the seeds themselves. `faults` is True for the default random
    faults, False for none, or names and groups from the fault catalogue. `time_limit` bounds a seed's virtual seconds,
    excluding skipped ones. `block_limit` bounds the real seconds for which the program may block the event loop.
    """
    if not callable(program):
        raise TypeError("program must be an async function that takes the cluster")
    if isinstance(seeds, bool | str | bytes) or not isinstance(seeds, int | Iterable):
        raise TypeError(f"seeds must be a count or an iterable of integers, not {seeds!r}")
    if not 1 <= index(nodes) <= NODES_MAX:
        raise ValueError(f"nodes must be between 1 and {NODES_MAX}")
    if not (time_limit > 0 and (block_limit is None or block_limit > 0)):
        raise ValueError("time_limit and block_limit must be positive")
    names = fault_names(faults)
    if nodes < 3 and names:
        raise ValueError("random faults need at least three nodes: pass faults=False")
    if _loop_is_running():
        raise RuntimeError("simulate() runs its own event loop: call it from a plain function, not an async one")
    results = []
    for seed in range(1, seeds + 1) if isinstance(seeds, int) else map(index, seeds):
        with deferred_collection(), _seeded_random(seed), _quiet_nodes(), virtual_waits():
            results.append(_Run(program, seed, names, nodes, time_limit).run(block_limit))
    if not results:
        raise ValueError("seeds is empty; pass a positive count, or a list such as [0]")
    return results


class _Run[T]:
    def __init__(
        self,
        program: Callable[[SimulatedCluster], Awaitable[T]],
        seed: int,
        faults: list[str],
        nodes: int,
        time_limit: float,
    ) -> None:
        self._program = program
        self._seed = seed
        self._time_limit = time_limit
        self._loop = loop = ProgramLoop()
        self._cluster = SimCluster(loop, _conditions(seed, nodes), random.Random(f"{seed} cluster"))
        self._cluster.consistency_check_seconds = 0
        self._nemesis = Nemesis(loop, self._cluster, faults)
        self._outcome: asyncio.Future[T] = loop.create_future()
        self._began = loop.time()

    def run(self, block_limit: float | None) -> SimulationResult[T]:
        loop = self._loop
        with watchdog(lambda: loop.iterations, block_limit):
            try:
                supervisor = loop.create_task(self._guard(self._supervise))
                value = loop.run_until_complete(self._outcome)
                supervisor.cancel()
                self._check()
                seconds = loop.time() - self._began
                return SimulationResult(self._seed, value, seconds, loop.skipped_seconds, self._faults())
            except Blocked as error:
                stuck = Stuck(str(error)).with_traceback(error.__traceback__)
                raise self._failure(stuck) from stuck
            except (Exception, asyncio.CancelledError) as error:
                raise self._failure(error) from error
            except BaseException as error:  # such as Ctrl-C, pytest.fail and pytest.skip, which must keep their type
                error.add_note(str(self._failure(error)))
                raise
            finally:
                self._outcome.cancel()
                with suppress(AssertionError, Blocked):  # the program may spin or block again when it is cancelled
                    loop.end()

    async def _supervise(self) -> None:
        loop, nemesis = self._loop, self._nemesis
        await self._cluster.begin()
        clients: dict[ClientHost, None] = {}
        cluster = SimulatedCluster(loop, self._cluster, clients, nemesis, self._fail)
        async with cluster.client() as kv, kv.watch():  # returns once the first shard has all its features
            self._began = loop.time()
        injector = loop.create_task(self._guard(lambda: nemesis.run(lambda: not cluster.degraded)))
        await asyncio.sleep(0)
        ProgramProcess(loop, "program").spawn(self._guard(lambda: self._main(cluster)), "program")
        fast_forward = FastForward(loop, self._cluster, clients, nemesis)
        polls = 0
        try:
            while (polls := polls + 1) * POLL_SECONDS <= self._time_limit:
                await asyncio.sleep(POLL_SECONDS)
                self._check()
                if not fast_forward.poll():
                    raise self._stuck("the program is stuck: every task waits, and no timer or TTL is left")
                if polls % POLLS_PER_COLLECTION == 0:
                    gc.collect(0)  # at fixed points, so that finalizers replay
            raise self._stuck(f"the program did not finish in {self._time_limit:g} unskipped seconds (time_limit)")
        finally:
            injector.cancel()

    async def _main(self, cluster: SimulatedCluster) -> None:
        work = self._program(cluster)
        if not inspect.isawaitable(work):
            raise TypeError("program must be an async function that takes the cluster")
        self._outcome.set_result(await work)

    async def _guard(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, SystemExit):  # a future that holds it does not stop the loop
            error = RuntimeError(f"the program called sys.exit({error.code!r})").with_traceback(error.__traceback__)
        if not self._outcome.done():
            self._outcome.set_exception(error)

    def _check(self) -> None:
        """Raise if a node exited unexpectedly, or a callback or task left an unhandled exception."""
        self._cluster.check()
        for complaint in self._loop.complaints:
            raise complaint.get("exception") or RuntimeError(complaint["message"])

    def _stuck(self, reason: str) -> Stuck:
        lines = [
            f"  {task.owner.name}: {' > '.join(_program_calls(task))}"
            for task in sorted(asyncio.all_tasks(self._loop), key=hash)
            if isinstance(task, NumberedTask) and task.owner and not task.owner.dead and is_program_task(task)
        ]
        return Stuck("\n".join([reason, *lines[:LINES_SHOWN_MAX]]))

    def _faults(self) -> list[tuple[float, str]]:
        return [(at - self._began, event) for at, event in self._nemesis.events]

    def _failure(self, error: BaseException) -> SimulationFailed:
        seconds, faults = self._loop.time() - self._began, self._faults()
        lines = [f"seed {self._seed} failed after {seconds:.3f} virtual seconds: {type(error).__name__}: {error}"]
        lines += [f"  {at:.3f} s: {event}" for at, event in faults[-LINES_SHOWN_MAX:]]
        failure = SimulationFailed("\n".join([*lines, f"Replay it with seeds=[{self._seed}] and the same options."]))
        failure.seed, failure.faults = self._seed, faults
        return failure


def _conditions(seed: int, nodes: int) -> swarm.Swarm:
    """The default timing, on a reliable network with fast disks. The margins in fast_forward.py rely on these."""
    return replace(
        swarm.draw(seed, ["register"], []),
        workloads=(),
        nodes=nodes,
        latency_seconds=(0.0002, 0.002),
        loss=0.0,
        disk_seconds=(0.0005, 0.003),
        skew_ms=0,
        tick_ms=50,
        heartbeat_ms=100,
        election_ms=1_000,
        read_mode="index",
    )


def _program_calls(task: asyncio.Task[Any]) -> Iterator[str]:
    """Where the task waits, without the simulator's own calls."""
    for frame in waiting_frames(task):
        if not (module := frame.f_globals.get("__name__", "")).startswith("jepsen.program."):
            yield f"{module}.{frame.f_code.co_name}:{frame.f_lineno}"


def _loop_is_running() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


@contextmanager
def _seeded_random(seed: int) -> Iterator[None]:
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)


@contextmanager
def _quiet_nodes() -> Iterator[None]:
    """Silence the nodes' logs, but not those of the program or its libraries."""
    store, *libraries = loggers = [logging.getLogger(f"kvstore{name}") for name in ("", ".workflows", ".recipes")]
    levels = [logger.level for logger in loggers]
    for logger in libraries:
        logger.setLevel(logger.getEffectiveLevel())
    store.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)

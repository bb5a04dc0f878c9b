"""One process's share of `kvctl bench`: the keys that it preloads, its callers and the keys that they insert.

Invariant: the shares of all processes add up to the setup, and no two processes insert the same key.
Invariant: `stop` returns only once no operation is in flight, so that no write follows the deletion of the keys.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from kvstore.cli.benchmark.load import Load, Tally
from kvstore.cli.benchmark.workloads import WORKLOADS, Kind, LoadPlan, key_of
from kvstore.cli.transfer.bulk import put_all

if TYPE_CHECKING:
    from kvstore.client import Client

TICK_SECONDS = 0.5  # the longest that a call waits, and so the interval of the live view
LOAD_CHUNK = 1_000
LOAD_FRAMES_MAX = 8  # in flight from all processes, but at least one from each


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The benchmark's parameters, included in the report. Times are in seconds."""

    workload: str
    distribution: str
    clients: int
    duration: float
    warmup: float
    value_size: int
    keys: int
    seed: int
    processes: int = 1


@contextlib.contextmanager
def first_error() -> Iterator[None]:
    """Raise the first exception of a group in place of the group."""
    try:
        yield
    except ExceptionGroup as group:
        first: Exception = group
        while isinstance(first, ExceptionGroup):
            first = first.exceptions[0]
        raise first from None


class Generator:
    """The share of the process `number`. Its work continues between calls."""

    def __init__(self, client: Client, setup: Setup, number: int = 0) -> None:
        self._client, self._setup, self._number = client, setup, number
        self._rng = random.Random(f"{setup.seed}/{number}" if number else setup.seed)
        self._work: asyncio.Task[None] | None = None  # the preloading, then the load
        self._load: Load | None = None
        self._stopped = False
        self._loaded = 0

    def _share(self, total: int) -> range:
        number, processes = self._number, self._setup.processes
        return range(total * number // processes, total * (number + 1) // processes)

    async def preload(self) -> int:
        """Start or continue writing the keys, and return how many are written."""
        self._work = self._work or asyncio.create_task(self._preload())
        await self._wait(TICK_SECONDS)
        return self._loaded

    async def _preload(self) -> None:
        setup, numbers = self._setup, self._share(self._setup.keys)
        value = self._rng.randbytes(setup.value_size)
        size = max(1, min(LOAD_CHUNK, 512 * 1024 // max(setup.value_size, 1)))
        chunks = (numbers[first : first + size] for first in range(0, len(numbers), size))

        async def put_chunks() -> None:
            while not self._stopped and (chunk := next(chunks, None)):
                await put_all(self._client, [(key_of(number), value) for number in chunk])
                self._loaded += len(chunk)

        async with asyncio.TaskGroup() as group:
            for _ in range(max(1, LOAD_FRAMES_MAX // setup.processes)):
                group.create_task(put_chunks())

    async def start(self) -> None:
        setup, rng = self._setup, self._rng
        plan = LoadPlan(WORKLOADS[setup.workload], setup.keys, setup.distribution, rng)
        if Kind.INSERT in dict(plan.workload.shares):
            plan.key_of = self._interleaved_key
        callers = len(self._share(setup.clients))
        self._load = Load(self._client, plan, clients=callers, value_size=setup.value_size, rng=rng)
        self._work = asyncio.create_task(self._load.run())

    def _interleaved_key(self, number: int) -> bytes:
        """The processes take turns at the numbers after the preloaded keys, and each reads only its own inserts."""
        inserted = number - self._setup.keys
        return key_of(number if inserted < 0 else self._setup.keys + inserted * self._setup.processes + self._number)

    async def observe(self, seconds: float) -> Tally:
        """Wait, then return the current interval so far."""
        assert self._load is not None
        await self._wait(seconds)
        return replace(self._load.tally, ended=time.perf_counter())

    async def begin_interval(self) -> Tally:
        """Start a new interval and return the previous one."""
        assert self._load is not None
        return self._load.begin_interval()

    async def stop(self) -> None:
        self._stopped = True
        if self._load is not None:
            self._load.stop()
        await self._wait(None)

    async def _wait(self, seconds: float | None) -> None:
        """Raises the work's error."""
        if self._work is not None and (await asyncio.wait([self._work], timeout=seconds))[0]:
            with first_error():
                self._work.result()

"""The load generator of `kvctl bench`: N callers on one event loop, each with one operation in flight.

The loop is closed, so a stall appears as a few high latencies and lower throughput, not as a growing queue.

Invariant: an operation counts in the interval in which it completes. Latency covers the whole client call and is
           recorded only on success.
Invariant: the callers of a process share one client, so their operations are batched as in a real service.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvstore.base.errors import KVError
from kvstore.cli.benchmark.histogram import Histogram
from kvstore.cli.benchmark.workloads import Kind, LoadPlan, Operation

if TYPE_CHECKING:
    from kvstore.client import Client

VALUES = 64  # different values in rotation: the store can't profit from equal ones
ERROR_PAUSE_SECONDS = 0.01  # a caller that is refused at once must not spin


@dataclass(slots=True)
class Tally:
    """The results of one interval. `begun` and `ended` are time.perf_counter values."""

    latencies: dict[Kind, Histogram] = field(default_factory=lambda: {kind: Histogram() for kind in Kind})
    errors: Counter[str] = field(default_factory=Counter)
    begun: float = 0.0
    ended: float = 0.0

    @classmethod
    def merged(cls, parts: Sequence[Tally]) -> Tally:
        """The sum of simultaneous intervals. It has their mean length, because processes need not share a clock."""
        whole = cls(ended=sum(part.seconds for part in parts) / len(parts))
        for part in parts:
            whole.errors += part.errors
            for kind, histogram in part.latencies.items():
                if histogram.count:
                    whole.latencies[kind].add(histogram)
        return whole

    @property
    def operations(self) -> int:
        return sum(histogram.count for histogram in self.latencies.values())

    @property
    def seconds(self) -> float:
        return max(self.ended - self.begun, 1e-9)

    def together(self) -> Histogram:
        """All kinds in one histogram."""
        whole = Histogram()
        for histogram in self.latencies.values():
            if histogram.count:
                whole.add(histogram)
        return whole


class Load:
    """Runs a plan with `clients` callers until `stop` is called."""

    def __init__(self, client: Client, plan: LoadPlan, *, clients: int, value_size: int, rng: random.Random) -> None:
        self._client = client
        self._operations = plan.operations()
        self._clients = clients
        self._values = [rng.randbytes(value_size) for _ in range(VALUES)]
        self._running = True
        self.tally = Tally()

    def begin_interval(self) -> Tally:
        """Start a new interval and return the previous one's results."""
        old, now = self.tally, time.perf_counter()
        old.ended = now
        self.tally = Tally(begun=now)
        return old

    def stop(self) -> None:
        self._running = False

    async def run(self) -> None:
        """Return once all callers have finished. Any exception other than KVError aborts the run."""
        async with asyncio.TaskGroup() as group:
            for number in range(self._clients):
                group.create_task(self._caller(number))

    async def _caller(self, number: int) -> None:
        clock, following, act = time.perf_counter_ns, self._operations.__next__, self._actions()
        while self._running:
            operation = following()
            kind = operation[0]
            begun = clock()
            try:
                await act[kind](operation)
            except KVError as error:
                self.tally.errors[error.code.name] += 1
                await asyncio.sleep(ERROR_PAUSE_SECONDS)
            else:
                self.tally.latencies[kind].record(clock() - begun)

    def _actions(self) -> tuple[Callable[[Operation], Awaitable[object]], ...]:
        """By kind, in the order of `Kind`."""
        client, values = self._client, self._values

        def read(operation: Operation) -> Awaitable[object]:
            return client.get(operation[1])

        def write(operation: Operation) -> Awaitable[object]:
            key = operation[1]
            return client.put(key, values[key[-1] % VALUES])

        async def scan(operation: Operation) -> None:
            async for _ in client.scan(start=operation[1], limit=operation[2], consistent=False):
                pass

        async def read_modify_write(operation: Operation) -> None:
            await client.get(operation[1])
            await write(operation)

        actions = {
            Kind.READ: read,
            Kind.UPDATE: write,
            Kind.INSERT: write,
            Kind.SCAN: scan,
            Kind.READ_MODIFY_WRITE: read_modify_write,
        }
        return tuple(actions[kind] for kind in Kind)

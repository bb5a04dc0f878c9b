"""Watch latency, fan-out and idle cost. Each measurement takes one sample of one store.

Invariant: a sample fails unless the number of events received is exactly the number expected.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import statistics
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from benchmarks.compare.daemon import memory_of, usage_of
from benchmarks.compare.workloads import SCATTER, key_of
from benchmarks.watch.sizes import Sizes
from benchmarks.watch.stores import TIMEOUT_SECONDS, Put, Store, Target

CONNECTIONS = 10
IDLE_CALLERS = 64
WARMUP_PUTS = 10  # per caller
SETTLE_SECONDS = 0.2  # for a server to finish opening or closing watches
ALL_KEYS = Target(b"key:", is_prefix=True)

Figures = dict[str, float]  # by row label


class Arrivals:
    """Counts events and records when the last expected one arrived."""

    def __init__(self) -> None:
        self.missing = 0
        self._complete = asyncio.Event()
        self._completed_at = 0.0

    def expect(self, events: int) -> None:
        self.missing += events
        self._complete.clear()

    def add(self, events: int) -> None:
        self.missing -= events
        if self.missing <= 0:
            if self.missing:
                raise RuntimeError("received more events than expected")
            self._completed_at = time.perf_counter()
            self._complete.set()

    async def wait(self) -> float:
        """Return the time of the last event."""
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await self._complete.wait()
        except TimeoutError:
            raise RuntimeError(f"{self.missing:,} events did not arrive") from None
        return self._completed_at


async def latency(store: Store, sizes: Sizes, _round: int) -> Figures:
    samples = []
    async with store.writer() as put, _watching(store, [ALL_KEYS]) as arrivals:
        for number in range(WARMUP_PUTS + sizes.latency_puts):
            arrivals.expect(1)
            began = time.perf_counter()
            await put(key_of(number))
            samples.append((await arrivals.wait() - began) * 1e3)
    percentiles = statistics.quantiles(samples[WARMUP_PUTS:], n=100, method="inclusive")
    return {f"Put to event, p{rank}, ms": percentiles[rank - 1] for rank in (50, 99)}


async def fanout(store: Store, sizes: Sizes, _round: int) -> Figures:
    figures = {}
    async with store.writer() as put, _watching(store, [ALL_KEYS] * sizes.watchers) as arrivals:
        for callers, puts in sizes.bursts:
            events = puts * sizes.watchers
            arrivals.expect(events)
            servers, client, began = usage_of(store.pids()), time.process_time(), time.perf_counter()
            await _put_all(put, map(key_of, range(puts)), callers)
            label = f"{sizes.watchers:,} watchers, {callers} caller{'s' if callers > 1 else ''}"
            figures[f"{label}: events/s"] = events / (await arrivals.wait() - began)
            figures[f"{label}: client CPU per event, µs"] = (time.process_time() - client) / events * 1e6
            figures[f"{label}: server CPU per event, µs"] = usage_of(store.pids()).since(servers).cpu / events * 1e6
    return figures


async def idle(store: Store, sizes: Sizes, round_number: int) -> Figures:
    # The watched keys lie between the written ones, so that no single bounds check excludes them all.
    targets = [Target(key_of(number) + b"/", is_prefix=number % 2 == 1) for number in range(sizes.idle_watches)]
    label = f"{sizes.idle_watches:,} idle watches"
    figures, rates = {}, {}
    async with store.writer() as put:
        for watched in (False, True) if round_number % 2 else (True, False):
            before = _memory(store)
            async with _watching(store, targets if watched else []):
                if watched and round_number == 0:  # later rounds reuse freed memory
                    figures[f"{label}: server memory, MB"] = (_memory(store) - before) / 1e6
                rates[watched] = await _put_rate(put, sizes)
    return figures | {
        "No watches: puts/s": rates[False],
        f"{label}: puts/s": rates[True],
        f"{label}: share of throughput kept": rates[True] / rates[False],
    }


@asynccontextmanager
async def _watching(store: Store, targets: Sequence[Target]) -> AsyncIterator[Arrivals]:
    arrivals = Arrivals()
    async with AsyncExitStack() as stack:
        for first in range(min(CONNECTIONS, len(targets))):
            await stack.enter_async_context(store.watches(targets[first::CONNECTIONS], arrivals.add))
        gc.collect()  # the garbage of one sample must not be charged to the next
        await asyncio.sleep(SETTLE_SECONDS)
        yield arrivals


async def _put_all(put: Put, keys: Iterator[bytes], callers: int) -> int:
    """Write the keys in a closed loop, and return their number."""
    count = 0

    async def call() -> None:
        nonlocal count
        for key in keys:
            await put(key)
            count += 1

    async with asyncio.TaskGroup() as group:
        for _ in range(callers):
            group.create_task(call())
    return count


async def _put_rate(put: Put, sizes: Sizes) -> float:
    keys = (key_of(number * SCATTER % sizes.idle_watches) for number in itertools.count())
    await _put_all(put, itertools.islice(keys, WARMUP_PUTS * IDLE_CALLERS), IDLE_CALLERS)
    began = time.perf_counter()
    timed = itertools.takewhile(lambda _: time.perf_counter() - began < sizes.idle_seconds, keys)
    return await _put_all(put, timed, IDLE_CALLERS) / (time.perf_counter() - began)


def _memory(store: Store) -> int:
    return sum(memory_of(pid).anonymous for pid in store.pids())

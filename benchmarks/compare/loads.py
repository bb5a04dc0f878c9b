"""One load of one store, from its generator's start to the Outcome: what is counted between which two moments.

Invariant: a Python generator is counted between the end of its warm-up and its end, both in the full closed loop; a
           native one from its start to its end, on servers that are warm from earlier loads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence

from benchmarks.compare.daemon import Usage, usage_of
from benchmarks.compare.native import Told, children_cpu, percentiles
from benchmarks.compare.store import Outcome
from benchmarks.compare.wire import BULK, Fleet, Wire
from benchmarks.compare.workloads import Spec
from kvstore.cli.benchmark.load import Tally
from kvstore.cli.benchmark.workloads import Operation

BULK_SECONDS_MAX = 600.0
BULK_CALLERS = 32  # enough to cover every wait of the store; more did not help any of them


class Incomplete(Exception):
    """A bulk load did not write everything."""


def outcome(tally: Tally, servers: Usage, client_cpu: float, generator: str) -> Outcome:
    p50, p99, p999 = percentiles(tally.together())
    return Outcome(
        operations=tally.operations,
        seconds=tally.seconds,
        errors=sum(tally.errors.values()),
        p50=p50,
        p99=p99,
        p999=p999,
        servers=servers,
        client_cpu=client_cpu,
        generator=generator,
    )


async def by_wire(
    spec: Spec, addresses: list[tuple[str, int]], wire: Callable[[], Wire], pids: Sequence[int], generator: str
) -> Outcome:
    """A closed loop over pipelined connections. Raises OSError, WireError, TimeoutError."""
    fleet = Fleet(spec.operations())
    try:
        await fleet.open(addresses, wire, callers=spec.callers)
        fleet.begin()
        await asyncio.sleep(spec.warmup)
        before, cpu = usage_of(pids), time.process_time()
        fleet.begin_interval()
        await asyncio.sleep(spec.seconds)
        tally = fleet.begin_interval()
        cpu, used = time.process_time() - cpu, usage_of(pids).since(before)
        await fleet.end()
    finally:
        fleet.close()
    return outcome(tally, used, cpu, generator)


async def by_native(told: Awaitable[Told], pids: Sequence[int], generator: str) -> Outcome:
    before, cpu = usage_of(pids), children_cpu()
    result = await told
    used = usage_of(pids).since(before)
    return Outcome(
        operations=result.operations,
        seconds=result.seconds,
        errors=result.errors,
        p50=result.p50,
        p99=result.p99,
        p999=result.p999,
        servers=used,
        client_cpu=children_cpu() - cpu,
        generator=generator,
    )


def bulk_operations(total: int, chunk: int) -> Iterator[Operation]:
    """`BULK` stands in the place of a kind; the key is the first place in the scattered order."""
    for first in range(0, total, chunk):
        yield BULK, b"%d" % first, min(chunk, total - first)  # type: ignore[misc]


async def bulk_by_wire(
    total: int,
    addresses: list[tuple[str, int]],
    wire: Callable[[], Wire],
    pids: Sequence[int],
    *,
    chunk: int,
    generator: str,
) -> Outcome:
    """Raises Incomplete, and what by_wire raises. The outcome counts keys; its latencies are those of a chunk."""
    fleet = Fleet(bulk_operations(total, chunk))
    try:
        await fleet.open(addresses, wire, callers=BULK_CALLERS)
        before, cpu = usage_of(pids), time.process_time()
        fleet.begin()
        async with asyncio.timeout(BULK_SECONDS_MAX):
            await fleet.drained.wait()
        tally = fleet.begin_interval()
        cpu, used = time.process_time() - cpu, usage_of(pids).since(before)
    finally:
        fleet.close()
    chunks = -(-total // chunk)
    if tally.operations != chunks:
        raise Incomplete(f"{chunks - tally.operations} of {chunks} chunks of a bulk load failed")
    return bulk_outcome(total, tally, used, cpu, generator)


def bulk_outcome(total: int, tally: Tally, servers: Usage, client_cpu: float, generator: str) -> Outcome:
    p50, p99, p999 = percentiles(tally.together())
    return Outcome(
        operations=total,
        seconds=tally.seconds,
        errors=0,
        p50=p50,
        p99=p99,
        p999=p999,
        servers=servers,
        client_cpu=client_cpu,
        generator=generator,
    )

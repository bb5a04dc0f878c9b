"""The time from a step's `emit` to its reader, beside a put, and the rate of small values."""

import asyncio
import time

from benchmarks import clusters
from benchmarks.load import percentile
from benchmarks.report import Table, middle, ratio
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.workflows import Worker, Workflows, emit, step, workflow

PAUSE_SECONDS = 0.005  # before each put or value, so that none waits for the one before it


async def measure(run: Run) -> list[Table]:
    """The worker and the reader have a connection each, and share this process for its clock."""
    count, burst, received = run.size(500, 20), run.size(100_000, 1_000), asyncio.Event()

    @step
    async def produce(paced: bool) -> None:
        for _ in range(count if paced else burst):
            if paced:
                await asyncio.sleep(PAUSE_SECONDS)
            await emit("times", time.perf_counter())
            if paced:
                await received.wait()
                received.clear()

    @workflow
    async def producer(paced: bool) -> None:
        await produce(paced)

    async def puts() -> list[float]:
        waits = []
        for _ in range(count):
            await asyncio.sleep(PAUSE_SECONDS)
            began = time.perf_counter()
            await writer.put("latency", "12345678")
            waits.append(time.perf_counter() - began)
        return waits

    async def values() -> list[float]:
        waits = []
        async for sent in runs.stream(await runs.start(producer, True), "times", type=float):
            waits.append(time.perf_counter() - sent)
            received.set()
        return waits

    async def rate() -> float:
        times = [sent async for sent in runs.stream(await runs.start(producer, False), "times", type=float)]
        return len(times) / (time.perf_counter() - times[0])

    async with (
        clusters.kvstore(run) as cluster,
        Client(cluster.endpoints) as writer,
        Client(cluster.endpoints) as reader,
        Worker(writer, [producer]),
    ):
        runs = Workflows(reader)
        waits = await run.alternate({"put": puts, "stream": values})
        rates = await run.alternate({"stream": rate})
    latency = Table(["Percentile", "Put, ms", "From emit to its reader, ms", "Ratio"])
    for rank in (50, 99):
        put, stream = ([1_000 * percentile(one, rank) for one in waits[name]] for name in ("put", "stream"))
        latency.add(f"p{rank}", middle(put), middle(stream), ratio(stream, put))
    throughput = Table(["Values in one step", "Values/s at the reader"])
    throughput.add(f"{burst:,}", middle(rates["stream"]))
    return [latency, throughput]

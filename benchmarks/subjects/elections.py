"""Elections that no fault caused, beside a release that waits for the whole election timeout."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

from benchmarks import clusters
from benchmarks.load import closed_loop, native_call, scattered_keys
from benchmarks.overload import Overload
from benchmarks.processes import on_one_core
from benchmarks.report import Table
from benchmarks.run import ROOT, Run
from benchmarks.subjects.integrity import RELEASE, RELEASE_COMMIT
from benchmarks.subjects.overload import FACTOR, mixed_frames
from kvstore import __version__
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster, bootstrap_flags

ROUND_TRIP_SECONDS = 0.4
CALLERS = 64


async def measure(run: Run) -> list[Table]:
    seconds = 6 * run.seconds(writes=True)
    table = Table([f"Elections in {seconds:g} s", __version__, RELEASE])
    checkouts = ROOT, await clusters.checkout(run, RELEASE_COMMIT)
    for label, count in ("Overload", _overloaded), (f"Round trips of {ROUND_TRIP_SECONDS * 1_000:g} ms", _distant):
        table.add(label, *[await count(run, checkout, seconds) for checkout in checkouts])
    return [table]


async def _overloaded(run: Run, checkout: Path, seconds: float) -> int:
    async with clusters.kvstore(run, checkout=checkout) as cluster, AsyncExitStack() as stack:
        await clusters.split(cluster, [b"m"])  # for transactions across shards
        await clusters.place_leaders(cluster, ["n1"])
        stack.enter_context(on_one_core(clusters.pids(cluster)))
        streams = Overload(cluster, "stream", lanes=CALLERS, frame=1, frames=mixed_frames(run.size(4_000, 200)))
        rates = {}
        for load in streams, Overload(cluster, "rest", lanes=run.size(1_000, CALLERS), frame=1):
            await stack.enter_context(closing(load)).open()
            rates[load] = await load.capacity(run.seconds(writes=False), CALLERS)
        before = await clusters.elections(cluster)
        await asyncio.gather(*(load.level(FACTOR, FACTOR * rate, seconds) for load, rate in rates.items()))
        return await clusters.elections(cluster) - before


async def _distant(run: Run, checkout: Path, seconds: float) -> int:
    """Writers are busy for half of the time. Idle shards hibernate during the other half."""
    async with _distant_cluster(run, checkout) as cluster, cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        put = native_call(kv, "put", scattered_keys(run.keys))
        await put()
        before = await clusters.elections(cluster)
        await closed_loop([put] * CALLERS, seconds / 2)
        await asyncio.sleep(seconds / 2)
        await put()
        return await clusters.elections(cluster) - before


@asynccontextmanager
async def _distant_cluster(run: Run, checkout: Path) -> AsyncIterator[ProcessCluster]:
    """Each node advertises a proxy that delays both directions."""
    cluster, advertised = ProcessCluster(run.new_folder()), {}
    async with AsyncExitStack() as stack:
        ports = {name: free_port() for name in cluster.nodes}
        for name, port in ports.items():
            proxy = await asyncio.start_server(partial(_relay, port), "127.0.0.1", free_port())
            stack.callback(proxy.close)
            advertised[name] = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        for name, port in ports.items():
            flags = [*bootstrap_flags(advertised), "--advertise", advertised[name]]
            cluster.nodes[name] = NodeProcess(name, cluster.folder, port=port, flags=flags)
            cluster[name].surroundings = clusters.importing(checkout)
        await stack.enter_async_context(cluster)
        await clusters.configure(cluster, **clusters.FIXED_SHARDS)
        yield cluster


async def _relay(port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, asyncio.CancelledError):  # asyncio would log a cancelled handler
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(_delay(reader, node_writer), _delay(node_reader, writer))


async def _delay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    loop, chunks = asyncio.get_running_loop(), asyncio.Queue[tuple[float, bytes]]()

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                chunks.put_nowait((loop.time() + ROUND_TRIP_SECONDS / 2, data))
        chunks.put_nowait((0, b""))

    async def send() -> None:
        with closing(writer):
            while (chunk := await chunks.get())[1]:
                await asyncio.sleep(chunk[0] - loop.time())
                if not writer.is_closing():
                    writer.write(chunk[1])

    await asyncio.gather(receive(), send())

"""Peak anonymous memory against the budget, while every front end is overloaded and clients do not read.

Invariant: every node's memory is sampled from its start to the end of the load. A backup that fails, or a node that
           exits, fails the subject.
"""

import asyncio
import itertools
import random
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress

import aiohttp

from benchmarks import clusters, etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import VALUE, key_of
from benchmarks.overload import KEYS, Frame, Overload
from benchmarks.processes import SecondProcess, kvctl, memory_mib
from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects.overload import FACTOR, LEASE_SECONDS, LEASES, hold_leases, mixed_frames
from kvstore import operations as ops
from kvstore.base.ids import DEFAULT_KEYSPACE
from kvstore.base.limits import MIB, STREAM_PROTOCOL
from kvstore.client import Client
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster
from kvstore.wire.stream import Gets, Hello, Request, Watch, encode

BUDGET_MIB = 512
TTL_SECONDS = 30 * 86_400
SAMPLE_SECONDS = 0.02
CALLERS = 64  # that reach a front end's capacity
LARGE_VALUE = random.Random(0).randbytes(MIB // 2)
LARGE_KEYS = [b"large/%02d" % number for number in range(32)]
LISTED_VALUE = bytes(1_000)
READERS = 8  # of each kind that join at once
READERS_SECONDS = 5.0  # between those, because a node disconnects them after a while
_UPGRADE = (
    b"GET /v1/stream HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


async def measure(run: Run) -> list[Table]:
    keys = {"full": 5_000_000, "quick": 100_000, "smoke": 1_000}[run.scale]
    table = Table(["Phase", "Leader, MiB", "Followers, MiB", "Budget, MiB"])
    effects = Table(["During the overload", "Count"])
    with SecondProcess() as second:
        async with clusters.kvstore(run, flags=[f"--memory={BUDGET_MIB}MiB"], etcd=["etcd"]) as cluster:
            await cluster.ask("n1", "PUT", "/v1/keyspaces/other", {})
            await clusters.split(cluster, [b"m"])  # for transactions across shards
            await clusters.place_leaders(cluster, ["n1"])
            with _peaks(cluster, table, f"Loading {keys:,} keys with a TTL"):
                await _fill(cluster, keys, listed=200 if run.scale == "smoke" else 40_000)
            async with cluster.client(keyspace="other", timeout=clusters.TIMEOUT_SECONDS) as other:
                holders = asyncio.create_task(second.call(hold_leases, cluster.endpoints))
                await clusters.wait_for(lambda: other.get("held"))
                before = await clusters.elections(cluster)
                with _peaks(cluster, table, "Overload, slow readers and a backup"):
                    done = await _overload(run, cluster)
                await other.put("stop", b"1")
                effects.add(f"Leases of {LEASE_SECONDS} s lost, of {2 * LEASES}", await holders)
            effects.add("Elections", await clusters.elections(cluster) - before)
            for name, count in done.items():
                effects.add(f"Writes acknowledged: {name}", count)
            for name, pool in (await cluster.ask("n1", "GET", "/v1/status"))["memory"]["pools"].items():
                effects.add(f"Refused by the leader's pool for {name}", pool["shed"])
    return [table, effects]


@contextmanager
def _peaks(cluster: ProcessCluster, table: Table, phase: str) -> Iterator[None]:
    """Samples in a thread, because the event loop is busy generating load."""
    pids, ended = clusters.pids(cluster), threading.Event()
    peaks = [0.0] * len(pids)

    def sample() -> None:
        with suppress(OSError):  # a node has exited, which the last sample reports
            while not ended.wait(SAMPLE_SECONDS):
                peaks[:] = map(max, peaks, [memory_mib([pid]) for pid in pids])

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield
    finally:
        ended.set()
        sampler.join()
    if clusters.pids(cluster) != pids:
        raise RuntimeError("a node has exited")
    table.add(phase, peaks[0], max(peaks[1:]), BUDGET_MIB)


async def _fill(cluster: ProcessCluster, keys: int, *, listed: int) -> None:
    firsts = iter(range(KEYS, KEYS + keys, 1_000))  # the overload's puts would remove the TTLs of lower keys

    async def filler(kv: Client) -> None:
        for first in firsts:
            pairs = [(key_of(number), VALUE) for number in range(first, first + 1_000)]
            await kv.put_many(pairs, ttl=TTL_SECONDS)

    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        await asyncio.gather(*(filler(kv) for _ in range(4)))
        for key in LARGE_KEYS:
            await kv.put(key, LARGE_VALUE)
    await etcd.fill(cluster.etcd_address(), listed, LISTED_VALUE)


async def _overload(run: Run, cluster: ProcessCluster) -> Counter[str]:
    """Return the acknowledged writes of each load."""
    seconds, done = 6 * run.seconds(writes=True), Counter[str]()
    large = [Frame.of([ops.Put(0, key, LARGE_VALUE)]) for key in LARGE_KEYS]
    loads = {
        "streams": Overload(cluster, "stream", lanes=CALLERS, frame=1, frames=mixed_frames(run.size(4_000, 200))),
        "streams, large values": Overload(cluster, "stream", lanes=CALLERS, frame=1, frames=itertools.cycle(large)),
        "REST": Overload(cluster, "rest", lanes=FACTOR * CALLERS if run.scale != "smoke" else CALLERS, frame=1),
    }
    async with AsyncExitStack() as stack:
        rates = {}
        for name, load in loads.items():
            await stack.enter_context(closing(load)).open()
            rates[name] = await load.capacity(run.seconds(writes=False), CALLERS)

        async def offer(name: str) -> None:
            done[name] = round((await loads[name].level(FACTOR, FACTOR * rates[name], seconds)).goodput * seconds)

        async with asyncio.TaskGroup() as group:
            endless = [
                group.create_task(one)
                for one in (_etcd_puts(cluster, done), _uploads(cluster, done), _slow_readers(cluster, stack))
            ]
            backup = group.create_task(kvctl(cluster.endpoints, "backup", run.new_folder() / "backup"))
            await asyncio.gather(*map(offer, loads))
            for task in endless:
                task.cancel()
            await backup
    return done


async def _repeat(write: Callable[[], Awaitable[object]], done: Counter[str], name: str) -> None:
    """A caller that does not back off."""
    while True:
        try:
            await write()
            done[name] += 1
        except GrpcError, aiohttp.ClientError:
            await asyncio.sleep(0.01)


async def _etcd_puts(cluster: ProcessCluster, done: Counter[str]) -> None:
    keys = map(key_of, itertools.cycle(range(KEYS, 2 * KEYS)))

    async def callers() -> None:
        async with connect(cluster.etcd_address()) as connection:
            await asyncio.gather(
                *(_repeat(lambda: etcd.put(connection, next(keys)), done, "etcd") for _ in range(CALLERS))
            )

    await asyncio.gather(*(callers() for _ in range(FACTOR)))


async def _uploads(cluster: ProcessCluster, done: Counter[str]) -> None:
    async with aiohttp.ClientSession(cluster.url("n1"), raise_for_status=True) as http:

        async def put() -> None:
            async with http.put(f"/v1/kv/default/{random.choice(LARGE_KEYS).decode()}", data=LARGE_VALUE):
                pass

        await asyncio.gather(*(_repeat(put, done, "REST, large values") for _ in range(CALLERS)))


async def _slow_readers(cluster: ProcessCluster, stack: AsyncExitStack) -> None:
    """Clients that ask for much through every front end, and read nothing."""

    async def connection(request: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, port = cluster["n1"].address.rsplit(":", 1)
        reader, writer = await asyncio.open_connection(host, int(port))
        stack.callback(writer.transport.abort)
        writer.write(request)
        return reader, writer

    async def stream(*frames: Request) -> None:
        reader, writer = await connection(_UPGRADE)
        await reader.readuntil(b"\r\n\r\n")
        payload = encode([Hello(STREAM_PROTOCOL, "slow"), *frames])
        writer.write(b"\x82\xff" + len(payload).to_bytes(8) + bytes(4) + payload)  # masked with zeros

    async def listing() -> None:
        grpc = await stack.enter_async_context(connect(cluster.etcd_address()))
        grpc.stop_reading()
        grpc.call(etcd.RANGE, pb.RangeRequest(key=key_of(0), range_end=key_of(KEYS)).SerializeToString()).cancel()

    while True:
        for _ in range(READERS):
            await asyncio.gather(
                listing(),
                stream(*(Gets(number, DEFAULT_KEYSPACE, LARGE_KEYS[:8]) for number in range(16))),
                stream(Watch(1, "default", b"", b"", credit=1 << 60)),
                connection(b"GET /v1/kv/default?prefix=large/ HTTP/1.1\r\nHost: x\r\n\r\n" * 16),
                connection(b"GET /v1/watch/default HTTP/1.1\r\nHost: x\r\n\r\n"),
            )
        await asyncio.sleep(READERS_SECONDS)

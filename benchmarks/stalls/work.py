"""What a mixed run asks of a cluster, everything at the same time, each with pauses of its own.

    callers      puts, gets, conditional puts of a few hundred bytes, at a rate that leaves the processors some room
    scans        pages of 1,000 keys, forward and in reverse
    bulk         loads of tens of thousands of keys as `kvctl import` does them, and the deletion of older ones; so
                 shards outgrow split_bytes and are split by the placement driver
    large        values of 1 MiB
    sessions     frames of thousands of clients that come once, and of one client that never tells what it has heard:
                 what shards remember fills up to its bound
    hostile      messages of 4 MiB made of the smallest operations
    reshapes     splits and merges of the callers' keys
    moves        a node is drained and taken back, so replicas come and go by snapshots
    status       metrics, shards, routes, operators and the dashboard's events

Flushes, compaction and elections come by themselves.

Invariant: what is refused or lost is counted by kind and code, and ends nothing; any other error ends the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import aiohttp

from benchmarks.stalls.raw import RawStream
from kvstore.base.errors import KVError, Unavailable
from kvstore.cli.transfer.bulk import CHUNK_LINES, FRAMES_MAX
from kvstore.client import Client
from kvstore.operations import Put
from kvstore.testing.process_cluster import ProcessCluster

KEYS = 200_000
CALLERS = 32
BULK_KEYS = 40_000
BULK_VALUE = b"b" * 500
BULKS_KEPT = 3
LARGE_VALUE = b"L" * (1 << 20)
LARGE_KEYS = 8
SESSIONS_AT_ONCE = 2_000
HOSTILE_OPERATIONS = 4_000  # a frame; so many frames as fit into a message
MESSAGE_BYTES = (4 << 20) - 65_536
ASK_SECONDS = 20.0


def key_of(number: int) -> bytes:
    return b"mix/%08x" % (number * 2_654_435_761 % (1 << 32))


class Work:
    """One run's jobs; `run` has them all at work for so long."""

    def __init__(self, cluster: ProcessCluster, client: Client, *, rate: float, seed: int) -> None:
        """`rate`: operations of the callers a second, in all."""
        self.done: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()  # by "kind CODE"
        self._cluster = cluster
        self._client = client
        self._pause = CALLERS / rate
        self._rng = random.Random(seed)
        self._http: aiohttp.ClientSession | None = None

    async def run(self, seconds: float, kinds: set[str]) -> None:
        jobs: dict[str, list[Callable[[], Coroutine[Any, Any, None]]]] = {
            "callers": [self._call] * CALLERS,
            "scans": [self._scan] * 2,
            "bulk": [self._bulk],
            "large": [self._large],
            "sessions": [self._sessions, self._deaf_session],
            "hostile": [self._hostile],
            "reshapes": [self._reshape],
            "moves": [self._move],
            "status": [self._status, self._events],
        }
        timeout = aiohttp.ClientTimeout(total=ASK_SECONDS)
        async with aiohttp.ClientSession(timeout=timeout) as self._http:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
                    for kind in kinds:
                        for job in jobs[kind]:
                            group.create_task(job())

    @contextlib.asynccontextmanager
    async def _counted(self, kind: str, times: int = 1) -> AsyncIterator[None]:
        try:
            yield
        except KVError as error:
            self.failed[f"{kind} {error.code.name}"] += 1
            await asyncio.sleep(0.05)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            if isinstance(error, TimeoutError) and (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            self.failed[f"{kind} {type(error).__name__}"] += 1
            await asyncio.sleep(0.5)
        else:
            self.done[kind] += times

    # -- data

    async def _call(self) -> None:
        rng, client = self._rng, self._client
        while True:
            await asyncio.sleep(self._pause * rng.uniform(0.0, 1.0))
            key, choice = key_of(rng.randrange(KEYS)), rng.random()
            async with self._counted("callers"):
                if choice < 0.5:
                    await client.put(key, b"v" * rng.randrange(10, 1_000))
                elif choice < 0.9:
                    await client.get(key)
                elif choice < 0.95:
                    record = await client.get_record(key)
                    await client.cas(key, b"c" * 100, revision=record.mod_revision if record is not None else 0)
                else:
                    await client.delete(key)

    async def _scan(self) -> None:
        rng = self._rng
        while True:
            await asyncio.sleep(0.2)
            start = key_of(rng.randrange(KEYS))
            async with self._counted("scans"):
                async for _ in self._client.scan(start=start, limit=3_000, reverse=rng.random() < 0.3):
                    pass

    async def _bulk(self) -> None:
        number = 0
        while True:
            prefix = b"bulk/%04d/" % number
            pairs = [(prefix + key_of(one), BULK_VALUE) for one in range(BULK_KEYS)]
            self._rng.shuffle(pairs)
            chunks = iter([pairs[at : at + CHUNK_LINES] for at in range(0, len(pairs), CHUNK_LINES)])

            async def feed(chunks: Any = chunks) -> None:
                for chunk in chunks:
                    async with self._counted("bulk", len(chunk)):
                        for result in await self._client.put_many(chunk):
                            if isinstance(result, KVError):
                                raise result

            await asyncio.gather(*(feed() for _ in range(FRAMES_MAX)))
            number += 1
            if number >= BULKS_KEPT:
                old = b"bulk/%04d/" % (number - BULKS_KEPT)
                async with self._counted("deletions"):
                    await self._client.delete_range(start=old, end=old + b"\xff")
            await asyncio.sleep(10.0)

    async def _large(self) -> None:
        number = 0
        while True:
            await asyncio.sleep(2.0)
            keys = [b"large/%d" % (number % LARGE_KEYS), b"large/%d" % ((number + 1) % LARGE_KEYS)]
            number += 2
            async with self._counted("large", 2 * len(keys)):
                await asyncio.gather(*(self._client.put(key, LARGE_VALUE) for key in keys))
                await asyncio.gather(*(self._client.get(key) for key in keys))

    # -- frames as no sane client makes them

    async def _sessions(self) -> None:
        """Clients that come once: each leaves a session behind."""
        rng = self._rng
        while True:
            await asyncio.sleep(1.0)
            async with self._counted("sessions", SESSIONS_AT_ONCE), RawStream.to(self._http, self._cluster) as stream:
                keys = stream.led(key_of(rng.randrange(KEYS)) for _ in range(2 * SESSIONS_AT_ONCE))[:SESSIONS_AT_ONCE]
                frames = [stream.mutation([Put(1, key, b"once")], session=rng.randbytes(16), low=1) for key in keys]
                await stream.ask(frames)

    async def _deaf_session(self) -> None:
        """A client whose first answer never came: `low` stays, and all its answers are kept."""
        rng, seq, session = self._rng, 1, self._rng.randbytes(16)
        while True:
            await asyncio.sleep(0.5)
            async with self._counted("deaf"), RawStream.to(self._http, self._cluster) as stream:
                key = stream.led(key_of(rng.randrange(KEYS)) for _ in range(100))[0]
                operations = [Put(seq + at, key, b"deaf") for at in range(1_000)]
                seq += len(operations)
                await stream.ask([stream.mutation(operations, session=session, low=1)])

    async def _hostile(self) -> None:
        rng = self._rng
        while True:
            await asyncio.sleep(7.0)
            async with self._counted("hostile"), RawStream.to(self._http, self._cluster) as stream:
                key = stream.led(key_of(rng.randrange(KEYS)) for _ in range(100))[0]
                operations = [Put(at + 1, key, b"") for at in range(HOSTILE_OPERATIONS)]
                frame = stream.mutation(operations, session=rng.randbytes(16), low=1)
                await stream.ask([frame] * (MESSAGE_BYTES // len(frame)))

    # -- shards

    async def _ask(self, method: str, path: str, body: Any = None) -> Any:
        assert self._http is not None
        url = f"http://{self._rng.choice(self._cluster.endpoints)}{path}"
        async with self._http.request(method, url, json=body) as response:
            if response.status >= 400:
                raise aiohttp.ClientResponseError(response.request_info, (), status=response.status)
            return await response.json() if response.content_type.endswith("json") else await response.read()

    async def _reshape(self) -> None:
        """Cut somewhere in the callers' keys, and heal the cut a while later."""
        while True:
            at = key_of(self._rng.randrange(KEYS)).decode()
            async with self._counted("splits"):
                await self._ask("POST", f"/v1/shards/{await self._shard_of(at.encode())}/split", {"at": at})
            await asyncio.sleep(4.0)
            async with self._counted("merges"):
                await self._ask("POST", f"/v1/shards/{await self._shard_of(at.encode())}/merge", {})
            await asyncio.sleep(2.0)

    async def _shard_of(self, key: bytes) -> int:
        for route in await self._client.routes():
            if route.start <= key and (not route.end or key < route.end):
                return route.id
        raise Unavailable("no route for the key yet")

    async def _move(self) -> None:
        names = list(self._cluster.nodes)
        while True:
            name = self._rng.choice(names)
            async with self._counted("drains"):
                await self._ask("POST", f"/v1/members/{name}/drain")
                until = time.monotonic() + 25.0
                while not (await self._ask("GET", f"/v1/members/{name}/drain"))["done"]:
                    if time.monotonic() > until:
                        break
                    await asyncio.sleep(1.0)
            async with self._counted("undrains"):
                await self._ask("DELETE", f"/v1/members/{name}/drain")
            await asyncio.sleep(10.0)

    # -- who looks

    async def _status(self) -> None:
        paths = ("/metrics", "/v1/shards", "/v1/routes", "/v1/status", "/v1/operators", "/v1/members")
        while True:
            for path in paths:
                await asyncio.sleep(0.5)
                async with self._counted("status"):
                    await self._ask("GET", path)

    async def _events(self) -> None:
        """Somebody has the dashboard open."""
        assert self._http is not None
        while True:
            async with self._counted("events"):
                url = f"http://{self._cluster.endpoints[0]}/v1/events"
                async with self._http.get(url, timeout=aiohttp.ClientTimeout(total=None)) as response:
                    async for _ in response.content.iter_any():
                        pass
            await asyncio.sleep(0.5)

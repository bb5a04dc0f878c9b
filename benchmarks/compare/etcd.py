"""Three etcd members, driven by gRPC at the leader. Puts and gets are measured by h2load and by our own wire, one after
the other, and the better of both counts; everything else is beyond h2load.

The leader is asked directly, which saves the hop that a follower would add. With h2load every put has the same key and
value; etcd stores each as a new revision, so what it writes is the same, and its index is smaller than with many keys.
"""

from __future__ import annotations

import asyncio
import base64
import re
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any, Self

import aiohttp

from benchmarks.compare import native, prober
from benchmarks.compare.daemon import Daemon
from benchmarks.compare.etcd_wire import PUT, RANGE, TXN_PUTS, EtcdWire, grpc_message, put_request, range_request
from benchmarks.compare.loads import bulk_by_wire, by_native, by_wire
from benchmarks.compare.store import Outcome
from benchmarks.compare.wire import connections_for
from benchmarks.compare.workloads import WORKLOADS, Spec, key_of, values
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import until

NODES = 3
START_SECONDS_MAX = 60.0
COMMITS, COMMIT_SECONDS = 3, 0.15  # etcd commits to its file every 0.1 s if there is anything to commit
LEASE_SECONDS = 7_200  # beyond the run: expiry would be a write
QUOTA_BYTES = 8 << 30  # its largest recommended; the default of 2 GiB is less than a full run writes


def version() -> str:
    told = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"Version: (\S+)", told)
    return found[1] if found else "unknown"


class Etcd:
    """See Store."""

    name = "etcd"
    workloads = frozenset(WORKLOADS)
    fails_over = True

    def __init__(self, folder: Path) -> None:
        self.version = version()
        self._folder = folder
        self._native = native.installed("h2load")
        self._http: aiohttp.ClientSession | None = None
        self._clients = [free_port() for _ in range(NODES)]
        peers = [free_port() for _ in range(NODES)]
        self._members = [self._member(number, peers) for number in range(NODES)]

    def _member(self, number: int, peers: list[int]) -> Daemon:
        client, peer = (f"http://127.0.0.1:{port}" for port in (self._clients[number], peers[number]))
        name = f"e{number}"
        command = (
            *(
                "etcd",
                "--name",
                name,
                "--data-dir",
                str(self._folder / name),
                "--logger",
                "zap",
                "--log-level",
                "error",
            ),
            *("--quota-backend-bytes", str(QUOTA_BYTES)),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", ",".join(f"e{at}=http://127.0.0.1:{port}" for at, port in enumerate(peers))),
        )
        return Daemon(name, command, log=self._folder / f"{name}.log")

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2))
        try:
            for member in self._members:
                await member.start()
            await self._wait_ready()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in self._members:
            await member.kill()
        if self._http is not None:
            await self._http.close()

    def pids(self) -> list[int]:
        return [member.pid for member in self._members if member.running]

    async def leader_address(self) -> tuple[str, int]:
        return "127.0.0.1", self._clients[await self._leader()]

    async def load(self, spec: Spec) -> Outcome:
        leader = await self._leader()
        await self.shrink_write_buffer()
        outcome = await by_wire(spec, [("127.0.0.1", self._clients[leader])], EtcdWire, self.pids(), "wire")
        if self._native and spec.workload in ("put", "get"):
            return max(outcome, await self.h2load(spec), key=lambda one: one.rate)
        return outcome

    async def h2load(self, spec: Spec) -> Outcome:
        leader = await self._leader()
        key = key_of(0)
        put = spec.workload == "put"
        message = grpc_message(put_request(key, values()[0]) if put else range_request(key))
        connections = connections_for(spec.callers)
        await self.shrink_write_buffer()
        before = await self._revision(leader)
        told = native.h2load(
            f"127.0.0.1:{self._clients[leader]}",
            (PUT if put else RANGE).decode(),
            message,
            connections=connections,
            streams=spec.callers // connections,
            seconds=spec.seconds,
            folder=self._folder,
        )
        outcome = await by_native(told, self.pids(), "h2load")
        if put and await self._revision(leader) - before < outcome.operations:
            raise native.GeneratorError("etcd acknowledged puts that it did not apply")
        return outcome

    async def shrink_write_buffer(self) -> None:
        """Up to 3.4 every read copies the buffer of writes that are not yet in the file, and after a burst of puts the
        buffer keeps its size until a commit finds it unused. A read after a burst costs five times as much then, and
        goes on doing so; a few commits that write no keys, before each load, spare etcd that."""
        leader = await self._leader()
        for _ in range(COMMITS):
            await self._ask(leader, "lease/grant", {"TTL": LEASE_SECONDS})
            await asyncio.sleep(COMMIT_SECONDS)

    async def bulk(self, *, total: int, existing: int) -> Outcome:
        address = [await self.leader_address()]
        wire = partial(EtcdWire, total)
        return await bulk_by_wire(total, address, wire, self.pids(), chunk=TXN_PUTS, generator="wire, txn of 128")

    async def web(self, spec: Spec) -> Outcome | None:
        """The JSON gateway."""
        leader = await self._leader()
        await self.shrink_write_buffer()
        value = base64.b64encode(values()[0]).decode()
        body = f'{{"key":"%s","value":"{value}"}}' if spec.workload == "put" else '{"key":"%s"}'
        method = "put" if spec.workload == "put" else "range"
        make = (
            f"return wrk.format('POST', '/v3/kv/{method}', {{['Content-Type']='application/json'}}, "
            f"string.format('{body}', base64(key)))"
        )
        address = f"127.0.0.1:{self._clients[leader]}"
        told = native.wrk(address, make, keys=spec.keys, seconds=spec.seconds, folder=self._folder)
        return await by_native(told, self.pids(), "wrk")

    async def failover(self) -> float:
        await self._wait_ready()
        leader = await self._leader()
        left = [("127.0.0.1", port) for at, port in enumerate(self._clients) if at != leader]
        waited = await prober.accepted_after_kill(self._members[leader].kill, left, EtcdWire)
        await self._members[leader].start()
        await self._wait_ready()
        return waited

    # -- asking

    async def _ask(self, number: int, path: str, body: dict[str, Any]) -> Any:
        """The gateway's answer, None where there is none."""
        assert self._http is not None
        url = f"http://127.0.0.1:{self._clients[number]}/v3/{path}"
        try:
            async with self._http.post(url, json=body) as response:
                return await response.json() if response.status == 200 else None
        except (aiohttp.ClientError, TimeoutError, OSError):
            return None

    async def _status(self, number: int) -> Any:
        return await self._ask(number, "maintenance/status", {})

    async def _leader(self) -> int:
        """Its number. Raises TimeoutError."""
        began = time.monotonic()
        while time.monotonic() - began < START_SECONDS_MAX:
            for number in range(NODES):
                status = await self._status(number)
                if status and status.get("leader", "0") == status["header"]["member_id"]:
                    return number
            await asyncio.sleep(0.05)
        raise TimeoutError("etcd has no leader")

    async def _revision(self, number: int) -> int:
        status = await self._status(number)
        return int(status["header"]["revision"]) if status else 0

    async def _wait_ready(self) -> None:
        """Until each member answers a linearizable read and has applied what the others have."""

        async def ready() -> bool:
            for member in self._members:
                assert member.running, f"{member.name} exited: {member.last_words()}"
            question = {"key": base64.b64encode(b"warm").decode()}
            return None not in [await self._ask(number, "kv/range", question) for number in range(NODES)]

        await until(ready, seconds=START_SECONDS_MAX)

"""One Redis that syncs its log before it answers: not replicated, here to show what one process and one disk can do."""

from __future__ import annotations

import contextlib
import re
import subprocess
from functools import partial
from pathlib import Path
from typing import Self

from benchmarks.compare import native
from benchmarks.compare.daemon import Daemon
from benchmarks.compare.loads import bulk_by_wire, by_native, by_wire
from benchmarks.compare.redis_wire import BULK_PUTS, RedisWire
from benchmarks.compare.store import Outcome
from benchmarks.compare.wire import Fleet, WireError, connections_for
from benchmarks.compare.workloads import VALUE_BYTES, WORKLOADS, Spec
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import until

START_SECONDS_MAX = 30.0
CALIBRATIONS_MAX = 3  # redis-benchmark is told requests, not seconds: too few are more the next time
GUESS_PER_SECOND = 2_000  # requests of the first redis-benchmark of its kind, per caller up to 50


class Redis:
    """See Store."""

    name = "redis"
    workloads = frozenset(WORKLOADS) - {"scan", "ycsb-e"}
    fails_over = False

    def __init__(self, folder: Path) -> None:
        told = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
        found = re.search(r"v=(\S+)", told)
        self.version = found[1] if found else "unknown"
        self._port = free_port()
        self._rates: dict[tuple[str, int], float] = {}  # seen, by workload and callers
        self._native = native.installed("redis-benchmark")
        folder.mkdir(exist_ok=True)
        command = (
            *("redis-server", "--port", str(self._port), "--bind", "127.0.0.1", "--dir", str(folder)),
            *("--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "no"),
            *("--save", "", "--auto-aof-rewrite-percentage", "0"),
        )
        self._server = Daemon("redis", command, log=folder / "redis.log")

    async def __aenter__(self) -> Self:
        await self._server.start()
        try:
            await until(self._answers, seconds=START_SECONDS_MAX)
        except BaseException:
            await self._server.kill()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.kill()

    async def _answers(self) -> bool:
        assert self._server.running, f"redis exited: {self._server.last_words()}"
        fleet = Fleet(iter(()))
        try:
            await fleet.open([("127.0.0.1", self._port)], RedisWire, callers=1)
        except (OSError, WireError):
            return False
        finally:
            fleet.close()
        return True

    def pids(self) -> list[int]:
        return [self._server.pid]

    async def load(self, spec: Spec) -> Outcome:
        """Puts and gets twice, by our own wire and by redis-benchmark: the better of both counts."""
        outcome = await by_wire(spec, [("127.0.0.1", self._port)], RedisWire, self.pids(), "wire")
        if self._native and spec.workload in ("put", "get"):
            # It aborts now and then, when its last client ends just before a report: our own figure stands then.
            with contextlib.suppress(native.GeneratorError):
                return max(outcome, await self._calibrated(spec), key=lambda one: one.rate)
        return outcome

    async def _calibrated(self, spec: Spec) -> Outcome:
        """redis-benchmark for about spec.seconds. Raises GeneratorError."""
        for _ in range(CALIBRATIONS_MAX):
            outcome = await self._benchmark(spec)
            if outcome.seconds >= spec.seconds / 2:
                break
        return outcome

    async def _benchmark(self, spec: Spec) -> Outcome:
        connections = connections_for(spec.callers)
        seen = (spec.workload, spec.callers)
        rate = self._rates.get(seen, GUESS_PER_SECOND * min(spec.callers, 50))
        told = native.redis_benchmark(
            self._port,
            "set" if spec.workload == "put" else "get",
            connections=connections,
            pipeline=spec.callers // connections,
            requests=spec.callers
            * max(1, round(rate * spec.seconds / spec.callers)),  # whole pipelines, or it gives up
            keys=spec.keys,
            value_bytes=VALUE_BYTES,
            seconds=spec.seconds,
        )
        outcome = await by_native(told, self.pids(), "redis-benchmark")
        self._rates[seen] = outcome.rate
        return outcome

    async def bulk(self, *, total: int, existing: int) -> Outcome:
        address = [("127.0.0.1", self._port)]
        wire = partial(RedisWire, total)
        return await bulk_by_wire(total, address, wire, self.pids(), chunk=BULK_PUTS, generator="wire, mset of 500")

    async def web(self, spec: Spec) -> Outcome | None:
        return None

    async def failover(self) -> float:
        raise AssertionError("a single Redis has no failover")

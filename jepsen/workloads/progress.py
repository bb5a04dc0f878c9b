"""Probes a cluster while a minority has permanent faults. progress_check.py states what is demanded of the answers.

Invariant: a probe changes no key, since the workloads run beside it. Its write is a compare-and-set that fails, which
           takes the same way through the log as one that succeeds.
Invariant: a REST probe goes to one node, and is retried only there.
Invariant: every renewal is sent to all healthy nodes, so no fault excuses a lease that is lost.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from operator import sub
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

from jepsen.checker.cover import Row, bound
from jepsen.checker.history import History
from jepsen.faults import permanent
from jepsen.workloads.base import Judgement, Workload, results
from jepsen.workloads.holder import ATTEMPT_SECONDS, Holder
from jepsen.workloads.progress_check import CLIENT, SERVE_SECONDS, SETTLE_SECONDS, Probes, Shard, flush_delay
from jepsen.workloads.recorder import Answer, Op, Recorder
from kvstore.base.errors import Conflict, KVError, LeaseNotFound, Timeout
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.client import Client
from kvstore.operations.leases import home_key
from kvstore.server.config.node import NodeConfig

JUDGED_SECONDS = 20.0
"""How long the probes continue after SETTLE_SECONDS, in addition to the `flush_delay`."""
START_SECONDS_MAX = 60.0
POLL_SECONDS = 1.0
POLL_SECONDS_MAX = 3.0  # a later answer to /readyz is no answer, as for a load balancer
SERVE_PAUSE_SECONDS = 1.5
RETRY_SECONDS = 0.25
LEASES = 3
FLUSH_MS = NodeConfig(name="default", data=Path()).flush_interval_ms
SYSTEM = "_system"
NEVER = "never-stored"
REQUESTS = {"PUT": (f"?expect={NEVER}", {"progress": 1}, "CONFLICT"), "GET": ("", None, "NOT_FOUND")}
"""The query, the body, and the code of the right answer."""


class Ask(Protocol):
    async def __call__(self, name: str, path: str, *, method: str, body: Any, seconds: float) -> tuple[int, Any]:
        """Send JSON to this node. Return (status, JSON), or (0, None) without a response."""


Inject = Callable[[int, str], Awaitable[object]]
"""Leaves the fault at this position on a node, and returns its details, or None if that was impossible."""


class Progress(Workload):
    name = "progress"
    promise = "served while a minority is sick"

    def __init__(self, rng: random.Random, beside: Iterable[Workload] = (), flush_ms: int = FLUSH_MS) -> None:
        super().__init__(rng)
        self._flush_ms = flush_ms  # the nodes' flush interval
        self._spared = {SYSTEM, *(name for one in beside for name in one.limited_keyspaces)}  # keyspaces
        self._healthy: Sequence[str] = ()
        self._rows: list[Row] = []  # the shards, as the healthy nodes last described them
        self._clients: dict[str, Client] = {}  # by keyspace
        self._over = False

    async def demand(
        self,
        recorders: Mapping[str, Recorder],
        nodes: Sequence[str],
        faults: Sequence[permanent.Permanent],
        ask: Ask,
        inject: Inject,
    ) -> None:
        """Inject the faults and record the probes. The caller runs the other workloads of `recorders` meanwhile, and
        heals the faults afterwards."""
        self._recorder, self._ask, self._healthy = recorders[self.name], ask, nodes
        await self._wait(self._knows_shards)
        minority = permanent.minority(self.rng, nodes, [row["leader"] for row in self._rows if row["leader"] in nodes])
        sick = [one.node(minority) for one in faults]
        self._healthy = [name for name in nodes if name not in sick]
        delay = flush_delay([one.fault for one in faults], self._flush_ms)
        holders = [Holder(DEFAULT_KEYSPACE_NAME, self._grant, self._renew, self.clock) for _ in range(LEASES)]

        async def have_leases() -> bool:
            return all(holder.leases for holder in holders)

        async def inject_all() -> Answer:
            began, injected = self.clock(), []
            for position, (one, name) in enumerate(zip(faults, sick, strict=True)):
                await asyncio.sleep(began + one.at - self.clock())
                if (what := await inject(position, name)) is not None:
                    injected.append([one.fault, name, what])
            return [self._healthy, injected]

        async def drain() -> Answer:
            now = self.clock()
            return [
                [self._shard_of(home_key(lease)), *row[1:]]
                for holder in holders
                for lease, row in zip(holder.ids, holder.report(now), strict=True)
            ]

        async with AsyncExitStack() as self.exits:
            for holder in holders:
                self.in_background(holder.run())
            await self._wait(have_leases)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._repeat(partial(self._record, Op("layout"), self._layout), POLL_SECONDS))
                for name in nodes:
                    group.create_task(self._repeat(partial(self._poll, name), POLL_SECONDS))
                for name in (*nodes, CLIENT):
                    group.create_task(self._repeat(partial(self._probe, name), SERVE_PAUSE_SECONDS))
                await self._record(Op("inject", None, delay), inject_all)
                await asyncio.sleep(SETTLE_SECONDS)
                await self._record(Op("work"), partial(self._count_work, recorders, JUDGED_SECONDS + delay))
                self._over = True
            await self._record(Op("drain"), drain)

    async def _count_work(self, recorders: Mapping[str, Recorder], seconds: float) -> Answer:
        def count(recorder: Recorder) -> tuple[int, int]:
            return recorder.changes(), recorder.changes(("fail", "info"))

        before = {name: count(one) for name, one in recorders.items() if name != self.name}
        await asyncio.sleep(seconds)
        return [[name, *map(sub, count(recorders[name]), counted)] for name, counted in before.items()]

    async def _wait(self, done: Callable[[], Awaitable[bool]]) -> None:
        """The checker reports what is still missing after the wait."""
        deadline = self.clock() + START_SECONDS_MAX
        while not await done() and self.clock() < deadline:  # noqa: ASYNC110 (it polls the cluster)
            await asyncio.sleep(RETRY_SECONDS)

    async def _repeat(self, probe: Callable[[], Awaitable[None]], pause: float) -> None:
        while not self._over:
            await probe()
            await asyncio.sleep(pause * self.rng.uniform(0.5, 1.5))

    async def _record(self, op: Op, call: Callable[[], Awaitable[Answer]]) -> None:
        await self._recorder.run(self._recorder.process(), op, lambda _: call())

    # -- shards

    async def _knows_shards(self) -> bool:
        await self._layout()
        return bool(self._rows) and all(row["leader"] for row in self._rows)

    async def _layout(self) -> Answer:
        answers = await asyncio.gather(*(self._get(name, "/v1/shards") for name in self._healthy))
        if all(status == 200 for status, _ in answers):
            rows = sorted((row for _, rows in answers for row in rows), key=_age)
            self._rows = list({row["id"]: row for row in rows if row["keyspace"]}.values())
            return [list(Shard(row["id"], self._has_majority(row), row["leader"])) for row in self._rows]
        return []

    def _has_majority(self, row: Row) -> bool:
        voters = [one["node"] for one in row["replicas"] if one["role"] == "voter" or row["joint"]]
        return 2 * sum(name in self._healthy for name in voters) > len(voters)

    def _shard_of(self, key: bytes) -> int:
        rows = [row for row in self._rows if row["keyspace"] == DEFAULT_KEYSPACE_NAME and bound(row, "start") <= key]
        return int(max(rows, key=lambda row: bound(row, "start"))["id"]) if rows else 0

    def _demanded(self) -> list[Row]:
        return [row for row in self._rows if row["keyspace"] not in self._spared and self._has_majority(row)]

    # -- probes; each returns None, or what went wrong

    async def _get(self, name: str, path: str) -> tuple[int, Any]:
        return await self._ask(name, path, method="GET", body=None, seconds=POLL_SECONDS_MAX)

    async def _poll(self, name: str) -> None:
        """While a shard has lost its majority, only `partial=true` can be demanded of a healthy node."""
        partly = name in self._healthy and not all(map(self._has_majority, self._rows))
        path = "/readyz?partial=true" if partly else "/readyz"

        async def ready() -> Answer:
            return _problem(*await self._get(name, path))

        if self._demanded():
            await self._record(Op("ready", name, path), ready)

    async def _probe(self, name: str) -> None:
        probes = [(Op("serve", name, row["id"]), partial(self._serve, name, row)) for row in self._demanded()]
        await asyncio.gather(*(self._record(*probe) for probe in probes))

    async def _serve(self, name: str, row: Row) -> str | None:
        """The key is absent. A node that does not know the keyspace says NOT_FOUND too, but fails the write."""
        keyspace, key = row["keyspace"], bound(row, "start") + b"\0"
        for method, what in (("PUT", "a write"), ("GET", "a read")):
            deadline, refusal = self.clock() + SERVE_SECONDS, None
            while (seconds := deadline - self.clock()) > 0:
                if (problem := await self._attempt(name, method, keyspace, key, seconds)) is None:
                    break
                refusal = refusal or problem
                await asyncio.sleep(RETRY_SECONDS)
            else:
                return f"{what} got {refusal}"
        return None

    async def _attempt(self, name: str, method: str, keyspace: str, key: bytes, seconds: float) -> str | None:
        if name != CLIENT:
            query, body, expected = REQUESTS[method]
            path = f"/v1/kv/{keyspace}/{quote(key, safe='')}{query}"
            status, answer = await self._ask(name, path, method=method, body=body, seconds=seconds)
            return None if status and answer.get("code") == expected else _problem(status, answer)
        try:
            if keyspace not in self._clients:
                self._clients[keyspace] = await self.exits.enter_async_context(self.connect(keyspace=keyspace))
            client = self._clients[keyspace]
            if method == "PUT":
                with suppress(Conflict):
                    await client.cas(key, b"0", expected=NEVER, timeout=seconds)
            else:
                await client.get(key, timeout=seconds)
        except KVError as error:
            return f"{error.code.name}: {error.message}"
        return None

    # -- leases

    async def _grant(self, ttl: int) -> int:
        status, answer = await self._post(self.rng.choice(self._healthy), f"?ttl={ttl}")
        if problem := _problem(status, answer):
            raise Timeout(problem)
        return int(answer["id"])

    async def _renew(self, lease: int) -> None:
        answers = await asyncio.gather(*(self._post(name, f"/{lease}/renew") for name in self._healthy))
        statuses = [status for status, _ in answers]
        if 200 not in statuses:
            raise LeaseNotFound("it has ended") if 404 in statuses else Timeout("no healthy node renewed it")

    async def _post(self, name: str, rest: str) -> tuple[int, Any]:
        path = f"/v1/leases/{DEFAULT_KEYSPACE_NAME}{rest}"
        return await self._ask(name, path, method="POST", body=None, seconds=ATTEMPT_SECONDS)

    def judge(self, history: History) -> Judgement:
        if not results(history, "drain"):
            return Judgement(None, ["the run ended before its progress was checked"])
        probes = Probes(history)
        return self.judgement_of(history, list(probes.complaints()), probes.numbers())


def _age(row: Row) -> tuple[int, int, int, bool]:
    return row["epoch"]["version"], row["epoch"]["conf"], row["term"], row["leader"] is not None


def _problem(status: int, answer: Any) -> str | None:
    if status in (200, 201):
        return None
    return f"{status} {answer.get('code')}: {answer.get('detail')}" if status else "no answer"

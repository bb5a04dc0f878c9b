"""Clients see a linearizable store during every administrative change.

No acknowledged write is lost, and every shard regains all its replicas. Five real nodes split, merge and move shards
and transfer leaders in a seeded order. One node joins and is removed, one is drained, one is lost, and the placement
driver dies during an operator. Each change must take place. The shards that a node has applied never overlap, and at
the end all nodes agree and leave no gap.

Each run prints a new seed. KVSTORE_TEST_SEED=N repeats its order.
"""

import asyncio
import os
import random
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import uvloop

from jepsen.checker import cover, formats
from jepsen.real.cluster import Cluster, until
from jepsen.real.machine import Machine
from jepsen.real.nemeses import NEMESES
from jepsen.real.nemeses.administration import keys_to_cut_at
from jepsen.real.nemeses.base import VOTERS, Attack, Nemesis
from jepsen.real.switch import Switch
from jepsen.workloads import WORKLOADS
from jepsen.workloads.base import Workload
from jepsen.workloads.recorder import Recorder

NODES = 5
FLAGS = ("--flush-interval-ms", "500")
"""Flush often, because removed data is deleted only after a few flushes."""
CLIENTS = 3
STEPS = ("split", "split", "merge", "merge", "move", "transfer", "membership", "drain", "lose-node", "kill-placement")
TRIES = 150
"""A crashed placement driver may leave learners behind, which block merges for their 30 s grace period."""
TRY_SECONDS = 0.25
FAULT_SECONDS = 1.0
STEP_SECONDS_MAX = 60.0
LOOK_SECONDS = 0.2
WHOLE_SECONDS_MAX = 60.0


class Changes:
    """One run."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = Cluster(folder, NODES, network=Switch(self.rng), flags=FLAGS)
        self.attack = Attack(self.cluster, Machine(self.cluster), self.rng)
        self.workloads = [WORKLOADS[name](self.rng) for name in ("register", "set")]
        self.histories = {one: folder / f"{one.name}.jsonl" for one in self.workloads}
        self.recorders = {one: Recorder(path, model=one.model) for one, path in self.histories.items()}
        self.done: list[tuple[str, object]] = []
        self.overlaps: list[str] = []
        self.looks = 0
        self.stopped = False

    async def run(self) -> None:
        steps = list(STEPS)
        self.rng.shuffle(steps)
        async with self.cluster, asyncio.TaskGroup() as group:
            await self.cut()
            for workload in self.workloads:
                for _ in range(CLIENTS):
                    group.create_task(self.client(workload))
            group.create_task(self.look())
            for step in steps:
                async with asyncio.timeout(STEP_SECONDS_MAX):
                    await self.step(step)
            self.stopped = True
            await until(self.is_whole, seconds=WHOLE_SECONDS_MAX, what="every shard has its replicas, and all agree")
            await self.last_reads()
        assert not self.cluster.errors()

    async def cut(self) -> None:
        """Create a few shards to start with."""
        for key in keys_to_cut_at(self.rng)[:3]:
            status, _ = await self.cluster.ask("n1", "/v1/shards/2/split", method="POST", body={"at": key})
            assert status in (200, 400), "400: the key is another shard's by now"

    async def client(self, workload: Workload) -> None:
        recorder = self.recorders[workload]
        process = recorder.process()
        async with self.cluster.client(timeout=5.0, rng=self.rng) as client:
            while not self.stopped:
                process = await recorder.run(process, workload.next(), lambda op: workload.apply(client, op))
                await asyncio.sleep(self.rng.uniform(0.0, 0.1))

    # -- actions

    async def step(self, kind: str) -> None:
        nemesis = NEMESES[kind](self.attack)
        if kind == "kill-placement":
            await self.kill_placement(nemesis)
            return
        what = await self.inject(nemesis)
        if kind == "drain":
            await self.drained(str(what))
        await asyncio.sleep(min(FAULT_SECONDS, nemesis.seconds[1]))
        await nemesis.heal()

    async def inject(self, nemesis: Nemesis) -> object:
        """Until it is certain that something was done: another change may be in progress just then."""
        for _ in range(TRIES):
            what = await nemesis.inject()
            if what is not None and not (isinstance(what, list) and what[-1] == 0):
                self.done.append((nemesis.name, what))
                return what
            await nemesis.heal()
            await asyncio.sleep(TRY_SECONDS)
        raise AssertionError(f"{nemesis.name} finds nothing to do")

    async def kill_placement(self, nemesis: Nemesis) -> None:
        """Kill the placement driver during a drain, which its successor must finish."""
        drain = NEMESES["drain"](self.attack)
        drained = str(await self.inject(drain))
        while not await self.works():
            if await self.is_empty(drained):  # a new node has no replicas to drain, and others may drain quickly
                await drain.heal()
                self.done.pop()
                drained = str(await self.inject(drain))
        await self.inject(nemesis)
        await asyncio.sleep(FAULT_SECONDS)
        await nemesis.heal()
        await self.drained(drained)
        await drain.heal()

    async def works(self) -> bool:
        status, rows = await self.cluster.ask(self.rng.choice(self.cluster.running), "/v1/operators")
        return status == 200 and any(row["state"] == "running" for row in rows)

    async def is_empty(self, name: str) -> bool:
        rows = await self.cluster.shards()
        return bool(rows) and all(name not in nodes_of(row) for row in rows)

    async def drained(self, name: str) -> None:
        await until(partial(self.is_empty, name), seconds=STEP_SECONDS_MAX, what=f"{name} has no replica any more")

    # -- checks

    async def look(self) -> None:
        """Poll the nodes for overlapping shards. Each response is one node's applied state at one instant."""
        while not self.stopped:
            for name in self.cluster.running:
                status, rows = await self.cluster.ask(name, "/v1/shards") if name in self.cluster.nodes else (0, None)
                if status == 200 and rows is not None:
                    self.looks += 1
                    self.overlaps += overlaps(name, rows)
            await asyncio.sleep(LOOK_SECONDS)

    async def is_whole(self) -> bool:
        """Whether every shard has the right number of voters, and nodes hold only the replicas that leaders list."""
        shards = await self.cluster.shards()
        running = self.cluster.running
        for row in shards:
            voters = [one["node"] for one in row["replicas"] if one["role"] == "voter" and one["node"] in running]
            wanted = VOTERS if row["keyspace"] != "_system" else min(NODES, len(running))
            if len(voters) != wanted or len(row["replicas"]) != wanted or row["joint"] or row["taken_in_by"]:
                return False
        for name in running:
            status, rows = await self.cluster.ask(name, "/v1/shards")
            expected = [shape(row) for row in shards if name in nodes_of(row)]
            if status != 200 or rows is None or overlaps(name, rows):
                return False
            # A learner that was removed while its node was down is collected only after five minutes (replica_gc).
            if [shape(row) for row in rows if not is_learner(name, row)] != expected:
                return False
        return bool(shards) and not list(cover.complaints(shards))

    async def last_reads(self) -> None:
        for workload, recorder in self.recorders.items():
            process = recorder.process()
            async with self.cluster.client(timeout=5.0) as client:
                apply = partial(workload.apply, client)
                for op in workload.final():
                    before = recorder.counts[op.f, "ok"]
                    process = await recorder.run(process, op, apply)
                    assert recorder.counts[op.f, "ok"] > before, "a whole cluster answers"


def nodes_of(row: dict[str, Any]) -> list[str]:
    return [one["node"] for one in row["replicas"]]


def is_learner(name, row):
    return any(one["node"] == name and one["role"] == "learner" for one in row["replicas"])


def shape(row: dict[str, Any]) -> tuple[object, ...]:
    return row["id"], row["epoch"], cover.bound(row, "start"), cover.bound(row, "end"), sorted(nodes_of(row))


def overlaps(name: str, rows: list[dict[str, Any]]) -> list[str]:
    users = sorted(
        (row for row in rows if row["keyspace"] == "default"), key=lambda row: (cover.bound(row, "start"), row["id"])
    )
    return [
        f"{name}: shard {left['id']} ends at {cover.bound(left, 'end')!r}, behind the beginning of {right['id']}"
        for left, right in pairwise(users)
        if cover.bound(left, "end") == b"" or cover.bound(left, "end") > cover.bound(right, "start")
    ]


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_everything_that_operators_do_under_load(tmp_path: Path) -> None:
    seed = int(os.environ.get("KVSTORE_TEST_SEED") or random.SystemRandom().randrange(1_000_000))
    print(f"KVSTORE_TEST_SEED={seed}")
    changes = Changes(tmp_path, seed)
    uvloop.run(changes.run())
    assert sorted(name for name, _ in changes.done if name in STEPS) == sorted([*STEPS, "drain"])
    assert not changes.overlaps
    assert changes.looks > 100
    for workload, path in changes.histories.items():
        changes.recorders[workload].close()
        judgement = workload.judge(formats.read(path, "jsonl"))
        assert judgement.valid is True, judgement.lines
        assert any(kind == "ok" and count > 100 for (_, kind), count in changes.recorders[workload].counts.items())

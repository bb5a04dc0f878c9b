"""Sets up three nodes and a caller in real time, freezes their clocks, and counts the loads in lockstep.

Invariant: no key is written before the freeze, so the stores hold the same data in the same places in every run.
Invariant: a row's count does not depend on the selection. The loads before it in its cluster run, but are not counted.
"""

import asyncio
import os
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from benchmarks import clusters
from benchmarks.cost import clock
from benchmarks.cost.budget import Counts
from benchmarks.cost.loads import LOADS, Load, keys_for
from benchmarks.cost.lockstep import Lockstep, MeterError, Process
from benchmarks.cost.probe import CHECKOUT_VARIABLE, SOCKET_VARIABLE
from benchmarks.load import key_of
from benchmarks.run import ROOT
from kvstore.system.child_process import environment, tie_to_parent
from kvstore.testing import ports
from kvstore.testing.process_cluster import ProcessCluster

LEADER = "n1"
FLAGS = ("--election-ms=60000", "--start-timeout-ms=120000")  # a starved node causes no election; no shard hibernates
PORTS = range(32_000, 32_768)  # above those of the tests, which may run meanwhile, and below the ephemeral ones
START_SECONDS_MAX = 120.0
REPLY_BYTES_MAX = 1 << 22
LOG_LINES = 12  # of each process, in an error


class _Cluster(ProcessCluster):
    async def wait_ready(self, *names: str, seconds: float = START_SECONDS_MAX) -> None:
        await super().wait_ready(*names, seconds=seconds)

    async def disconnect(self) -> None:
        """Close the idle HTTP connections now. They would otherwise expire in the middle of a count."""
        assert self._http is not None
        await self._http.close()


async def measure(checkout: Path, rows: Collection[str]) -> dict[str, Counts]:
    """Count these rows with the checkout's nodes and client. Raises MeterError."""
    results: dict[str, Counts] = {}
    for shards in sorted({load.shards for load in LOADS.values()}):
        loads = [load for load in LOADS.values() if load.shards == shards]
        while loads and not any(row in rows for row in loads[-1].rows):
            loads.pop()
        if loads:
            results |= await _measure_cluster(checkout, loads, rows)
    return {row: results[row] for row in rows}


async def _measure_cluster(checkout: Path, loads: Sequence[Load], rows: Collection[str]) -> dict[str, Counts]:
    results: dict[str, Counts] = {}
    with tempfile.TemporaryDirectory(prefix="kvstore-cost-") as name:
        folder, stage = Path(name), "the setup"
        try:
            async with _frozen_cluster(folder, checkout, loads[0].shards) as lockstep:
                await lockstep.perform("fill", keys_for(loads[0].shards))
                await lockstep.catch_up()
                await lockstep.flush()
                for load in loads:
                    stage = f"the load `{load.name}`"
                    results |= await _run(lockstep, load, is_counted=any(row in rows for row in load.rows))
        except Exception as error:  # whatever it is, the logs explain it, and they end with the folder
            raise MeterError(f"{stage} failed: {type(error).__name__}: {error}\n{_logs(folder)}") from error
    return results


async def _run(lockstep: Lockstep, load: Load, *, is_counted: bool) -> dict[str, Counts]:
    await lockstep.perform("prepare", load.name)
    for _ in range(load.warm_up_waves):
        await lockstep.perform("wave")
    await lockstep.catch_up()
    await lockstep.flush()
    await lockstep.count(is_counted)
    for _ in range(load.waves):
        await lockstep.perform("wave")
    await lockstep.catch_up()
    nodes, caller = await lockstep.count(is_counted and load.flush_row is not None)
    await lockstep.flush()
    flush, _ = await lockstep.count(False)
    await lockstep.perform("check")
    totals: list[tuple[str | None, Counter[str]]]
    totals = [(load.name, nodes), (load.flush_row, flush), (load.caller_row, caller)]
    return {row: {name: count / load.operations for name, count in counts.items()} for row, counts in totals if row}


@asynccontextmanager
async def _frozen_cluster(folder: Path, checkout: Path, shards: int) -> AsyncIterator[Lockstep]:
    probes: dict[int, Process] = {}
    variables = _variables(folder, checkout)
    ports.PORTS = PORTS
    cluster = _Cluster(folder, flags=FLAGS, etcd=["etcd"])
    for node in cluster.nodes.values():
        node.program, node.surroundings = ("-m", "benchmarks.cost.node"), variables

    async with AsyncExitStack() as stack:

        async def on_probe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            stack.callback(writer.close)
            if line := await reader.readline():
                probes[int(line)] = Process(int(line), reader, writer)

        server = await asyncio.start_unix_server(on_probe, variables[SOCKET_VARIABLE], limit=REPLY_BYTES_MAX)
        stack.callback(server.close)
        caller = await stack.enter_async_context(_caller(cluster, variables))
        await stack.enter_async_context(cluster)
        if not probes.keys() >= set(clusters.pids(cluster)):
            raise MeterError("a node has started without creating a MultiRaft: update benchmarks/cost/node.py")
        await _shape(cluster, shards)
        await cluster.disconnect()
        async with asyncio.timeout(START_SECONDS_MAX):
            while caller.pid not in probes:
                if caller.returncode is not None:
                    raise MeterError("the caller has exited")
                await asyncio.sleep(clusters.POLL_SECONDS)
            processes = [probes[pid] for pid in (caller.pid, *clusters.pids(cluster))]
            for process in processes:
                await process.ask("hold")
            second = clock.next_second()
            for process in processes:
                await process.ask("freeze", second)
        lockstep = Lockstep(processes[0], processes[1:])
        await lockstep.settle()
        yield lockstep


def _variables(folder: Path, checkout: Path) -> dict[str, str]:
    """The environment in which `benchmarks` is this checkout's, and the product is the measured one's."""
    (folder / "path").mkdir()
    (folder / "path" / "benchmarks").symlink_to(ROOT / "benchmarks")
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, [f"{folder}/path", str(checkout), os.environ.get("PYTHONPATH")])),
        "PYTHONSAFEPATH": "1",
        "PYTHONDONTWRITEBYTECODE": "",  # or each process would compile every module
        "PYTHONHASHSEED": "0",
        CHECKOUT_VARIABLE: str(checkout),
        SOCKET_VARIABLE: str(folder / "probes"),
    }


@asynccontextmanager
async def _caller(cluster: ProcessCluster, variables: dict[str, str]) -> AsyncIterator[asyncio.subprocess.Process]:
    with (cluster.folder / "caller.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.cost.caller"),
            *(",".join(cluster.endpoints), cluster.etcd_address(LEADER)),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=environment(os.environ) | variables,
            preexec_fn=tie_to_parent(),
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _shape(cluster: ProcessCluster, shards: int) -> None:
    """Return once LEADER leads every shard, and no log has grown for a tick, so that all shards are activated."""
    earlier: object = None

    async def is_at_rest() -> bool:
        nonlocal earlier
        statuses = [await cluster.ask(name, "GET", "/v1/status") for name in cluster.nodes]
        replicas = [row for status in statuses for row in status["shards"]]
        for shard in sorted({row["id"] for row in replicas if row["leader"] != LEADER}):
            with suppress(TimeoutError):
                await cluster.transfer(LEADER, shard, LEADER)
        state = [(row["id"], row["leader"], row["last_index"], row["applied"]) for row in replicas]
        is_unchanged, earlier = state == earlier, state
        copies = Counter(state)
        is_even = set(copies.values()) == {len(statuses)} and all(row["leader"] == LEADER for row in replicas)
        return is_unchanged and is_even and len(copies) == shards + 2  # with the meta shard and the etcd keyspace's

    await clusters.configure(cluster, **clusters.FIXED_SHARDS)
    await clusters.split(cluster, [key_of(keys_for(shards) * number // shards) for number in range(1, shards)])
    await clusters.wait_for(is_at_rest)


def _logs(folder: Path) -> str:
    tails = []
    for log in sorted(folder.glob("*.log")):
        lines = [line for line in log.read_text(errors="replace").splitlines() if " INFO " not in line]
        tails += [f"{log.stem}: {line}" for line in lines[-LOG_LINES:]]
    return "\n".join(tails)

"""Starts the clusters of a run and takes samples from them."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.compare import native
from benchmarks.compare.etcd import Etcd
from benchmarks.compare.workloads import Spec, batches, key_of
from benchmarks.deployments import generator
from benchmarks.deployments.generator import Job, Sample
from benchmarks.operations import UNTOUCHED
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

THIS_CHECKOUT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Side:
    """One side of a ratio: a cluster and its callers."""

    library: str
    shards: int = 1  # 0 means etcd
    processes: int = 1
    clients: int = 1  # per process
    callers: int = 1  # per client
    checkout: Path = THIS_CHECKOUT


class Stores(contextlib.AsyncExitStack):
    def __init__(self, folder: Path, keys: int) -> None:
        super().__init__()
        self._folder, self._keys = folder, keys
        self._clusters: dict[tuple[Path, int], ProcessCluster | Etcd] = {}

    async def start(self, checkout: Path, shards: int) -> None:
        """Start a cluster and write every key."""
        folder = self._folder / str(len(self._clusters))
        folder.mkdir()
        cluster = self._clusters[checkout, shards] = ProcessCluster(folder) if shards else Etcd(folder)
        if isinstance(cluster, Etcd):
            await self.enter_async_context(cluster)
            await cluster.bulk(total=self._keys, existing=0)
            return
        for node in cluster.nodes.values():
            node.surroundings = _environment(checkout)
        await self.enter_async_context(cluster)
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED | {"split_bytes": 4096 << 20})
        async with cluster.client() as client:
            (route,) = await client.routes()
            for number in range(shards - 1, 0, -1):
                at = key_of(self._keys * number // shards).decode()
                await cluster.ask("n1", "POST", f"/v1/shards/{route.id}/split", {"at": at})
            await until(lambda: _spread_leaders(cluster, client, shards))
            for batch in batches(self._keys, 1_000):
                await client.put_many(batch)

    async def sample(self, side: Side, workload: str, seconds: float) -> Sample:
        """Raises GeneratorError."""
        cluster = self._clusters[side.checkout, side.shards]
        if isinstance(cluster, ProcessCluster):
            endpoints, pids = cluster.endpoints, [node.pid for node in cluster.nodes.values()]
        elif side.library == "h2load":
            spec = Spec(workload=workload, callers=side.callers, keys=self._keys, seconds=seconds, warmup=0, turn=0)
            outcome = await cluster.h2load(spec)
            if outcome.errors or not outcome.operations:
                raise native.GeneratorError(f"h2load: {outcome.errors} calls failed, {outcome.operations} succeeded")
            return Sample(outcome.rate, outcome.servers.cpu / seconds, outcome.client_cpu / seconds)
        else:
            await cluster.shrink_write_buffer()
            host, port = await cluster.leader_address()
            endpoints, pids = [f"{host}:{port}"], cluster.pids()
        job = Job(
            library=side.library,
            endpoints=endpoints,
            server_pids=pids,
            workload=workload,
            keys=self._keys,
            seconds=seconds,
            processes=side.processes,
            clients=side.clients,
            callers=side.callers,
        )
        variables = (f"{name}={value}" for name, value in _environment(side.checkout).items())
        command = ["env", *variables, sys.executable, generator.__file__, json.dumps(asdict(job))]
        output = await native.run(command, seconds=2 * seconds + generator.START_SECONDS_MAX)
        return Sample(**json.loads(output.splitlines()[-1]))


def _environment(checkout: Path) -> dict[str, str]:
    """Make Python import the checkout's code, whatever the working directory."""
    paths = filter(None, [str(checkout), os.environ.get("PYTHONPATH")])
    return {"PYTHONPATH": os.pathsep.join(paths), "PYTHONSAFEPATH": "1"}


async def _spread_leaders(cluster: ProcessCluster, client: Client, shards: int) -> bool:
    """Request the transfers that make the nodes lead shards in turn. Returns whether they already do."""
    names = list(cluster.nodes)
    routes = sorted(await client.routes(), key=lambda route: route.start)
    wanted = [(route, names[at % len(names)]) for at, route in enumerate(routes)]
    moves = [(route.id, name) for route, name in wanted if route.leader != name]
    for shard, name in moves:
        with contextlib.suppress(TimeoutError):
            await cluster.transfer(names[0], shard, name)
    return len(routes) == shards and not moves

"""Clusters of earlier releases, and the steps and checks of a rolling upgrade."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from typing import Any

from kvstore import __version__
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.upgrade import workload
from tests.upgrade.programs import RELEASE_0_3, program_of

NodeRow = dict[str, Any]


async def replace_program(cluster: ProcessCluster, name: str, program: dict[str, str], *, kill=False) -> None:
    """Restart the node on another program version as an administrator would: stop, start, wait for /readyz."""
    if kill:
        await cluster.kill(name)
    else:
        assert await cluster[name].stop() == 0, cluster[name].output()[-5:]
    cluster[name].surroundings = program
    await cluster.start(name)
    await cluster.wait_ready(name)


async def status(cluster: ProcessCluster, name: str) -> NodeRow:
    found = await cluster.get(name, "/v1/status")
    assert found is not None, name
    return dict(found)


async def led_by(cluster: ProcessCluster, name: str, shard: int) -> None:
    async def moved() -> bool:
        if await cluster.leader(shard) != name:
            await cluster.transfer(name, shard, name)
        return await cluster.leader(shard) == name

    await until(moved)


async def risen(cluster: ProcessCluster, version=__version__) -> bool:
    """Whether every node reports `version` as the cluster version."""
    rows = [await cluster.get(name, "/v1/status") for name in cluster.nodes]
    return all(row is not None and row["cluster_version"] == version for row in rows)


async def check_protected(cluster: ProcessCluster, *names: str) -> None:
    """The nodes list their old records in the inventory, and a full scrub finds nothing wrong."""

    async def scrubbed() -> bool:
        disks = [(await cluster.get(name, "/v1/status") or {}).get("disk") for name in names or cluster.nodes]
        assert not any(disk and disk["findings"] for disk in disks), disks
        return all(disk and disk["scrub"]["protected"] and disk["scrub"]["finished_ms"] for disk in disks)

    await until(scrubbed, seconds=120)


NEWER = f"{__version__} or later"


def released_cluster(folder, nodes, release=RELEASE_0_3):
    cluster, old = ProcessCluster(folder, nodes), program_of(release)
    for node in cluster.nodes.values():
        node.surroundings = old
    return cluster, old


def kvctl(cluster, command, node="n1"):
    program = [sys.executable, "-c", "from kvstore.cli.main import kvctl; kvctl()"]
    arguments = ["--endpoints", cluster[node].address, *command.split()]
    return asyncio.to_thread(subprocess.run, [*program, *arguments], capture_output=True, text=True, timeout=60)


def directory_format(folder):
    return int((folder / "FORMAT").read_text().split()[2])


@asynccontextmanager
async def released_client(cluster, old, version="0.3.0"):
    """Runs workload.py on that release, and lets it check its results on exit."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, workload.__file__, *cluster.endpoints, env=os.environ | old, stdin=pipe, stdout=pipe
    )
    try:
        assert await process.stdout.readline() == f"{version}\n".encode()
        yield
        process.stdin.close()
        transfers, _ = await asyncio.wait_for(process.communicate(), 60)
        assert process.returncode == 0
        assert int(transfers) > 1
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()

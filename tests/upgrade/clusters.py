"""Clusters of earlier releases, and the steps and checks of a rolling upgrade."""

import asyncio
import os
import subprocess
import sys
from typing import Any

from kvstore import __version__
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster
from tests.backups.backup.programs import MAIN
from tests.upgrade import contents
from tests.upgrade.programs import VERSIONS, environment_of, program_of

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


def released_cluster(folder, nodes, release, **options):
    cluster, old = ProcessCluster(folder, nodes, **options), program_of(release)
    for node in cluster.nodes.values():
        node.surroundings = old
    return cluster, old


async def refused_start(node: NodeProcess, program: dict[str, str]) -> str:
    """Start a stopped node, which must fail. Returns what this start has logged."""
    before = node.log.read_text() if node.log.exists() else ""
    node.surroundings = program
    await node.start()
    assert await node.ended(60) != 0
    return node.log.read_text().removeprefix(before)


async def python(environment, *arguments) -> str:
    """Run Python to a successful end, and return its output."""
    options = {"env": environment, "capture_output": True, "text": True, "timeout": 120}
    done = await asyncio.to_thread(subprocess.run, [sys.executable, *map(str, arguments)], **options)
    assert done.returncode == 0, (arguments, done.stdout, done.stderr)
    return done.stdout


def kvctl_environment(cluster, program):
    files = {f"KVCTL_{name.upper()}": path for name, path in getattr(cluster, "credentials", {}).items() if path}
    return os.environ | program | files | {"KVCTL_ENDPOINTS": ",".join(cluster.endpoints)}


async def kvctl(cluster, program, *arguments) -> str:
    """Run the kvctl of `program` as root. An empty one means this release."""
    return await python(kvctl_environment(cluster, program), "-c", MAIN, *arguments)


async def fill(cluster, release, generation):
    """Write a generation of `contents` with that release's own library."""
    await python(environment_of(release), "-m", contents.__name__, generation, *cluster.endpoints)


async def settled(cluster, release):
    """Wait until the release's features are on. Before 0.3, none that the tests use had to wait."""
    if contents.since(VERSIONS[release], "0.3"):
        await until(lambda: risen(cluster, VERSIONS[release]))


def directory_format(folder):
    return int((folder / "FORMAT").read_text().split()[2])

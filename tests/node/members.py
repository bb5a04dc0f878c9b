"""Waits for changes of membership, and loses data directories."""

from pathlib import Path
from typing import Any

from kvstore.base.damage import LOG_FILE
from kvstore.node import Node
from kvstore.node.member_file import MemberFile
from kvstore.server.replica.replica import Replica
from kvstore.testing import LocalCluster
from tests.node.serving import FAST

QUICK: dict[str, Any] = {**FAST, "gossip_ms": 200}


def _replicas(cluster: LocalCluster, shard: int) -> set[str]:
    """Return the names of the nodes that hold a voter of the shard, according to its leader."""
    for node in cluster.nodes.values():
        if node.multiraft.leads(shard):
            (row,) = [row for row in node.admin.shards() if row["id"] == shard]
            if row["joint"]:
                return set()  # joint consensus: both configurations still apply
            return {place["node"] for place in row["replicas"] if place["role"] == "voter"}
    return set()


async def _all_known(cluster: LocalCluster) -> None:
    """Wait until every node has written its member record."""

    async def known() -> bool:
        rows = await cluster.nodes["n1"].admin.members()
        return {row["name"] for row in rows} >= set(cluster.nodes)

    await cluster.until(known)


def voters_of(replica: Replica | None) -> set[str]:
    """Node ids; empty during a change."""
    if replica is None or (conf := replica.raw.conf_state).voters_outgoing or conf.learners:
        return set()
    return {replica.node_of[one] for one in conf.voters}


def node_id(node: Node) -> str:
    return node.multiraft.environment.node


async def replicated(cluster: LocalCluster) -> None:
    """Wait until every running node is a voter of both shards, knows that, and has stored its peers."""

    async def everywhere() -> bool:
        nodes = {node_id(node) for node in cluster.nodes.values()}
        return all(
            all(voters_of(node.multiraft.core.replicas.get(shard)) == nodes for shard in (1, 2))
            and len(MemberFile(node.config.data, node.clock).load().peers) == len(nodes) - 1
            for node in cluster.nodes.values()
        )

    await cluster.until(everywhere, seconds=60)


async def lose(cluster: LocalCluster, name: str, file: str = LOG_FILE) -> Path:
    """Kill the node and destroy one file. The log's holds the node's identity."""
    await cluster.kill(name)
    path = cluster.folder / name / file
    path.write_bytes(bytes(path.stat().st_size))
    return cluster.folder / name

"""Compares the memory of three nodes with 100 idle etcd keyspaces to 100 times that of a three-member etcd cluster.

Anonymous memory is the fairer figure: etcd processes on one machine would share the pages of their executable.

    python -m benchmarks.etcd_api.idle
"""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import uvloop

from benchmarks.command import data_folder, make_parser, tell
from benchmarks.compare.daemon import memory_of
from benchmarks.compare.etcd import Etcd
from kvstore.base.limits import MIB
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import ProcessCluster

SIZES = {"full": (100, 30.0), "smoke": (3, 0.0)}  # keyspaces, idle seconds


async def run(folder: Path, keyspaces: int, seconds: float) -> None:
    cluster = ProcessCluster(folder)
    for node in cluster.nodes.values():  # so that the etcd API's libraries count too
        node.surroundings["KVSTORE_ETCD_LISTEN"] = f"127.0.0.1:{free_port()}=etcd0"
    async with cluster, Etcd(folder) as etcd:
        for number in range(keyspaces):
            await cluster.ask("n1", "PUT", f"/v1/keyspaces/etcd{number}", {"kind": "etcd"})
            await cluster.ask("n1", "PUT", f"/v1/kv/etcd{number}/key", "value")
        await asyncio.sleep(seconds)
        groups = [node.pid for node in cluster.nodes.values()], etcd.pids()
        for kind in ("anonymous", "resident"):
            ours, theirs = (sum(getattr(memory_of(pid), kind) for pid in pids) / MIB for pids in groups)
            tell(
                f"{kind}: {keyspaces} keyspaces {ours:.0f} MiB, one etcd {etcd.version} cluster {theirs:.0f} MiB; "
                f"{ours / (keyspaces * theirs):.1%} of {keyspaces} clusters"
            )
        leaders = Counter(row["leader"] for row in await cluster.ask("n1", "GET", "/v1/shards"))
        tell(f"leaders per node: {sorted(leaders.values())}")


def main() -> None:
    arguments = make_parser(__doc__, scale="full").parse_args()
    with data_folder(arguments.folder) as folder:
        uvloop.run(run(folder, *SIZES[arguments.scale]))


if __name__ == "__main__":
    main()

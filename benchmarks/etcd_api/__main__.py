"""Measure the etcd API beside etcd, on three nodes each. Prints a Markdown table.

python -m benchmarks.etcd_api                   under 2 minutes; needs h2load (Debian: nghttp2-client)
python -m benchmarks.etcd_api --parts put,get   selected parts
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

from benchmarks.compare.etcd import Etcd
from benchmarks.compare.native import installed
from benchmarks.compare.wire import WireError
from benchmarks.etcd_api import samples
from benchmarks.etcd_api.samples import Server, Sizes
from benchmarks.etcd_api.unary import connect
from benchmarks.operations import UNTOUCHED
from benchmarks.parts import Report, main
from kvstore.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

PARTS = {"get": samples.gets, "list": samples.listing, "put": samples.puts}  # puts leave background work behind
SIZES = {"full": Sizes(rounds=4, seconds=2, keys=100_000), "smoke": Sizes(rounds=1, seconds=1, keys=1_200)}
SAMPLE_SECONDS_MAX = 120.0


async def measure(parts: set[str], sizes: Sizes, folder: Path, report: Report) -> None:
    if parts != {"list"} and not installed("h2load"):
        sys.exit("h2load is not installed (Debian: nghttp2-client)")
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(ProcessCluster(folder, etcd=("etcd",)))
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
        pids = [node.pid for node in cluster.nodes.values()]
        servers = [("kvstore", Server(await leader_address(cluster), pids, folder))]
        if installed("etcd"):
            etcd = await stack.enter_async_context(Etcd(folder))
            host, port = await etcd.leader_address()
            servers.append(("etcd", Server(f"{host}:{port}", etcd.pids(), folder)))
        for part in (part for part in PARTS if part in parts):
            for _, server in servers if part == "list" else ():
                await asyncio.wait_for(samples.fill(server, sizes), SAMPLE_SECONDS_MAX)
            for number in range(sizes.rounds):
                for name, server in reversed(servers) if number % 2 else servers:
                    report.add(name, await asyncio.wait_for(PARTS[part](server, sizes), SAMPLE_SECONDS_MAX))


async def leader_address(cluster: ProcessCluster) -> str:
    async with asyncio.timeout(SAMPLE_SECONDS_MAX):
        while True:
            for address in map(cluster.etcd_address, cluster.nodes):
                with contextlib.suppress(WireError):  # the keyspace is still being created
                    async with connect(address) as client:
                        response = await client.call(b"/etcdserverpb.Maintenance/Status", pb.StatusRequest())
                    status = pb.StatusResponse.FromString(response)
                    if status.leader == status.header.member_id:
                        return address
            await asyncio.sleep(0.1)


if __name__ == "__main__":
    main(__doc__, PARTS, SIZES, measure)

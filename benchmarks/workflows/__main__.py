"""Measure three-step workflows beside Temporal and DBOS, or the cost of sleeping workflows. Prints Markdown.

python -m benchmarks.workflows                     kvstore alone
python -m benchmarks.workflows --sdk-python sdks/bin/python --temporal temporal --postgres /usr/lib/postgresql/15/bin
python -m benchmarks.workflows --sleepers 100000
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import sys
import time
from pathlib import Path

from benchmarks.command import data_folder, machine, make_parser
from benchmarks.workflows import comparison, processes, sleepers
from benchmarks.workflows.comparison import Server
from kvstore.testing import ProcessCluster


def program(name: str) -> Path:
    if found := shutil.which(name):
        return Path(found).absolute()
    raise argparse.ArgumentTypeError(f"{name} is not an executable")


async def measure(arguments: argparse.Namespace, folder: Path) -> str:
    smoke = arguments.scale == "smoke"
    async with ProcessCluster(folder) as cluster, contextlib.AsyncExitStack() as stack:
        if arguments.sleepers:
            return await sleepers.measure(cluster, arguments.sleepers, seconds=0.2 if smoke else 15)
        servers = {"kvstore": Server(",".join(cluster.endpoints), sys.executable)}
        (folder / "queued").mkdir()
        second = await stack.enter_async_context(ProcessCluster(folder / "queued"))  # so that workers share no runs
        servers["kvstore queued"] = Server(",".join(second.endpoints), sys.executable)
        if arguments.temporal:
            address = await stack.enter_async_context(processes.temporal(arguments.temporal, folder))
            servers["Temporal"] = Server(address, arguments.sdk_python)
        if arguments.postgres:
            address = await stack.enter_async_context(processes.postgres(arguments.postgres, folder))
            servers["DBOS"] = Server(address, arguments.sdk_python)
        return await comparison.measure(servers, folder, rounds=1 if smoke else 3, seconds=0.1 if smoke else 1.25)


def main() -> None:
    parser = make_parser(__doc__, scale="full")
    parser.add_argument("--temporal", type=program, help="the Temporal CLI; adds Temporal")
    parser.add_argument(
        "--postgres", type=lambda name: program(f"{name}/initdb").parent, help="PostgreSQL's bin directory; adds DBOS"
    )
    parser.add_argument("--sdk-python", type=program, default=sys.executable, help="a Python with temporalio and dbos")
    parser.add_argument("--sleepers", type=int, metavar="N", help="measure N sleeping workflows instead")
    arguments = parser.parse_args()
    if arguments.sleepers is not None and (arguments.sleepers < 1 or arguments.temporal or arguments.postgres):
        parser.error("--sleepers must be at least 1, and excludes --temporal and --postgres")
    with data_folder(arguments.folder) as folder:
        host, began = machine(folder), time.monotonic()
        print(asyncio.run(measure(arguments, folder)))  # uvloop cannot start PostgreSQL as another user
    print(
        f"\nMeasured {time.strftime('%Y-%m-%d')}, {arguments.scale} run of {time.monotonic() - began:.0f} s. "
        f"{host['cores']} cores, {host['file_system']}, Python {host['python']}. "
        f"Load average: {host['load_before']} before, {os.getloadavg()[0]:.1f} after."
    )


if __name__ == "__main__":
    main()

"""Runs the library of an earlier release in a process of its own, on the oldest Python that it supported."""

import asyncio
import json
import os
from contextlib import asynccontextmanager, suppress

import pytest

from kvstore.testing import LocalCluster
from tests.upgrade import workflow_program
from tests.upgrade.programs import VERSIONS, environment_of


def former_python():
    return os.environ.get("KVSTORE_FORMER_PYTHON") or pytest.skip("KVSTORE_FORMER_PYTHON does not name Python 3.11")


@asynccontextmanager
async def _released_library(endpoints, commit, program):
    modules = f"asyncio, {workflow_program.__name__} as base, {program.__name__} as program"
    code = f"import {modules}; asyncio.run(base.serve({endpoints!r}, program.WORKFLOWS))"
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        former_python(), "-c", code, env=environment_of(commit), stdin=pipe, stdout=pipe
    )

    async def perform(command, *batches):
        process.stdin.write(f"{command} {' '.join(batches)}\n".encode())
        return json.loads(await process.stdout.readline())

    try:
        assert await process.stdout.readline() == f"{VERSIONS[commit]}\n".encode()
        yield perform
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@asynccontextmanager
async def both_libraries(commit, program=workflow_program):
    """A client of a new cluster, and a `perform` for that commit and for this release."""
    async with (
        LocalCluster(1) as cluster,
        cluster.client() as kv,
        _released_library(cluster.endpoints, commit, program) as old,
    ):

        async def new(command, *batches):
            return await workflow_program.perform(kv, command, batches, program.WORKFLOWS)

        yield kv, old, new

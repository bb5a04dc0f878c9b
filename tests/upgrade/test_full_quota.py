"""The consumers and workers of earlier releases pass a full quota too."""

import asyncio
import os
import sys

import pytest

from kvstore.client import QuotaExceeded
from kvstore.recipes import Queue
from kvstore.testing import LocalCluster
from tests.upgrade import backlog_program
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, VERSIONS, program_of

pytestmark = pytest.mark.slow

START = """
import sys
from kvstore.client import SyncClient
from kvstore.workflows import Workflows
with SyncClient(sys.argv[1:]) as kv:
    Workflows(kv).start("parent", id="begun")
"""


@pytest.mark.parametrize("release", [RELEASE_0_3, RELEASE_0_4, RELEASE_0_5], ids=VERSIONS.get)
async def test_a_released_library_works_off_its_backlog(release):
    async with LocalCluster(1, flush_interval_ms=200) as cluster, cluster.client(timeout=4) as kv:

        async def run(*arguments):
            environment, pipe = os.environ | program_of(release), asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, *cluster.endpoints, env=environment, stdout=pipe
            )
            try:
                async with asyncio.timeout(90):
                    return (await process.communicate())[0].decode()
            finally:
                if process.returncode is None:
                    process.kill()
                    await process.wait()

        async def is_full():
            try:
                await kv.put("probe", "")
            except QuotaExceeded:
                return True
            return False

        await run("-c", START)
        await Queue(kv, "jobs").enqueue(bytes(20_000))
        await cluster.nodes["n1"].admin.tenants.update("default", {"quota_bytes": 1})
        await cluster.until(is_full)
        assert await run(backlog_program.__file__) == "20000 done\n"
        assert await is_full()

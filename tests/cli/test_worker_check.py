"""`kvstore worker --check`, as a process with a read grant."""

import asyncio
import json
import sys

import pytest
from click.testing import CliRunner

from kvstore.cli.main import kvctl
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows

ROOT_TOKEN = "r" * 40
SOURCE = """
import http

from kvstore.workflows import step, workflow

class Shop:
    @step
    def charge(self):
        open("charged", "w").close()

    @workflow(cron="* * * * * *")
    async def order(self, loops: bool = False):
        while loops:
            pass
        await self.charge()

shop = Shop()

@workflow
async def pair():
    return 1, http.HTTPMethod.GET
"""


@pytest.mark.slow
async def test_reports_problems_survives_a_loop_and_changes_nothing(tmp_path):
    (tmp_path / "shop.py").write_text(SOURCE)

    async def check(*flags):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", "from kvstore.cli.main import kvstore; kvstore()", "worker"),
            *("shop", "--check", "--lease-ttl", "1s", *flags),
            *("--endpoints", endpoints, "--token-file", "token"),
            cwd=tmp_path,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), 120)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        return process.returncode, output.decode()

    async with LocalCluster(1, root_tokens=(ROOT_TOKEN,)) as cluster, cluster.client() as kv:
        endpoints, runs = ",".join(cluster.endpoints), Workflows(kv)
        arguments = ["tokens", "create", "ci", "--grant", "default:read:workflows/", "-o", "json"]
        runner = CliRunner(env={"KVCTL_ENDPOINTS": endpoints, "KVCTL_TOKEN": ROOT_TOKEN})
        (tmp_path / "token").write_text(
            json.loads((await asyncio.to_thread(runner.invoke, kvctl, arguments)).stdout)["token"]
        )
        await runs.start("order", id="good")
        assert await check() == (0, "checked 1 unfinished run: no problems\n")
        await runs.start("order", "yes", id="malformed")
        await runs.start("order", True, id="looping")
        before = [item async for item in kv.scan(prefix="")]
        code, output = await check("-o", "json")
        assert code == 1
        problems = {problem["id"]: problem["kind"] for problem in json.loads(output)["problems"]}
        assert problems == {"malformed": "pause", "looping": "pause"}
        assert [item async for item in kv.scan(prefix="")] == before
        for run_id in ("malformed", "looping"):
            await runs.delete(run_id, force=True)
        await runs.start("pair", id="changing")
        breach = "the result of workflow 'pair' changes: HTTPMethod has no hint"
        code, output = await check("--no-strict")
        assert (code, f"changing (pair) goes on unchecked: {breach}" in output) == (0, True)
        assert output.endswith("no problems, but 1 would differ or pause as new, strict runs\n")
        assert [one["id"] for one in json.loads((await check("--no-strict", "-o", "json"))[1])["breaches"]] == [
            "changing"
        ]
        code, output = await check()
        assert (code, f"changing (pair) would pause: {breach}" in output) == (1, True)
    assert not (tmp_path / "charged").exists()

"""The Python samples of docs/workflows.md work as written."""

import asyncio
import re
from pathlib import Path

import jepsen
from kvstore.testing import ThreadedCluster
from kvstore.workflows import Worker, Workflows

GUIDE = Path(__file__).parents[2] / "docs" / "workflows.md"


def test_samples(capsys):
    code, names = "\n".join(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)), {}
    with ThreadedCluster(nodes=1) as node:
        exec(code.replace("127.0.0.1:7001", node.endpoints[0]), names)

    async def old_worker(cluster):
        async with cluster.client() as kv, Worker(kv, [names["welcome"]]):
            await asyncio.Event().wait()

    async def upgrade_during_the_sleep(cluster):
        async with cluster.client() as kv:
            runs, worker = Workflows(kv), cluster.spawn(old_worker, cluster)
            old = await runs.start("welcome", "Ada")
            await asyncio.sleep(3)
            await cluster.kill(worker)
            async with Worker(kv, [names["welcome_patched"], names["welcome_v2"]]):
                assert await runs.result(old) == "Hello, Ada!"
                assert await runs.result(await runs.start(names["welcome_patched"], "Bo")) == "Hello, Bo!"
                assert await runs.result(await runs.start("welcome", "Cy")) == "Hello, Cy"
            assert await kv.get("guests") == b"1"

    jepsen.simulate(upgrade_during_the_sleep, seeds=1, faults=False)
    assert capsys.readouterr().out == "greeting Ada\ngreeting Bo\ngreeting Cy\n"

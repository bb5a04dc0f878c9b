"""The versioning sample of docs/workflows.md upgrades a sleeping run. tests/manual runs every sample."""

import asyncio
import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

import jepsen
from kvstore.workflows import Worker, Workflows

GUIDE = Path(__file__).parents[2] / "docs" / "workflows.md"


@pytest.mark.slow
def test_versioning(capsys, monkeypatch):
    first, *others = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    hello, names = ModuleType("hello"), {}
    monkeypatch.setitem(sys.modules, "hello", hello)
    exec(first, vars(hello))
    exec(next(code for code in others if "def welcome_patched" in code), names)

    async def old_worker(cluster):
        async with cluster.client() as kv, Worker(kv, [hello.welcome]):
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

    jepsen.simulate(upgrade_during_the_sleep, seeds=1, faults=False)
    assert capsys.readouterr().out == "greeting Ada\ngreeting host\ngreeting Bo\ngreeting Cy\n"

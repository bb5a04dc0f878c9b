"""`kvstore worker`: loading modules, metrics and signals."""

import asyncio
import os
import re
import signal
import sys

import aiohttp
import pytest
from click.testing import CliRunner

from kvstore.cli.main import kvstore
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows

SOURCE = """
import sys, threading
from kvstore.workflows import step, workflow

@step
def double(number):
    if number is None:
        print("blocked", file=sys.stderr, flush=True)
        threading.Event().wait()
    return 2 * number

@workflow
async def doubling(number):
    return await double(number)
"""


@pytest.mark.parametrize(
    ("argument", "source", "code", "message"),
    [
        ("absent.module", "", 2, "no module named 'absent.module'"),
        ("absent.py", "", 2, "does not exist"),
        (".flows", "", 2, "neither a module name"),
        ("flows", "", 2, "has no @workflow"),
        ("flows", "import absent", 1, 'flows.py", line 1'),
        ("flows.py", "def", 1, "SyntaxError"),
        ("os.py", "", 2, "already in use"),
    ],
)
def test_unusable_modules_are_explained(tmp_path, monkeypatch, argument, source, code, message):
    for name in ("flows.py", "os.py"):
        (tmp_path / name).write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    result = CliRunner().invoke(kvstore, ["worker", argument])
    sys.modules.pop("flows", None)
    assert result.exit_code == code
    assert message in result.output
    assert "importlib" not in result.output


@pytest.mark.slow
@pytest.mark.parametrize("together", [False, True])
async def test_serves_a_file_and_exits_despite_a_blocked_step(tmp_path, together):
    (tmp_path / "shop").mkdir()
    for name, source in {"__init__": "", "flows": SOURCE, "app": "from .flows import doubling"}.items():
        (tmp_path / "shop" / f"{name}.py").write_text(source)
    async with LocalCluster(1) as cluster, cluster.client(timeout=60) as kv:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", "from kvstore.cli.main import kvstore; kvstore()", "worker"),
            *(tmp_path / "shop/app.py", "--metrics-listen=127.0.0.1:0", "--shutdown-timeout=1h", "--lease-ttl=1h"),
            env=os.environ | {"KVCTL_ENDPOINTS": cluster.endpoints[0]},
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            url = re.search(r"http://\S+", (await process.stderr.readuntil(b"is ready")).decode())[0]
            runs = Workflows(kv)
            assert await runs.result(await runs.start("doubling", 21), timeout=60) == 42
            async with aiohttp.ClientSession() as session, session.get(url) as response:
                assert (
                    'kvstore_worker_steps_total{keyspace="default",outcome="completed",step="double"} 1'
                    in await response.text()
                )
            await runs.start("doubling", None, id="blocked")
            await process.stderr.readuntil(b"blocked")
            if together:  # both signals arrive in one iteration of the worker's loop
                for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGINT, signal.SIGCONT):
                    process.send_signal(number)
            else:
                process.terminate()
                await process.stderr.readuntil(b"stopping")
                process.terminate()
            assert b"Traceback" not in (await process.communicate())[1]
            assert process.returncode == 0
            assert (await runs.describe("blocked")).status == "pending"
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

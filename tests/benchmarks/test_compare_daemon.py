"""Goal: servers end with the run, and what they used is told right. Method: small programs as servers."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from benchmarks.compare.daemon import Daemon, memory_of, usage_of
from benchmarks.compare.prober import accepted_after_kill
from benchmarks.compare.redis_wire import RedisWire
from tests.benchmarks.test_compare_wires import EchoRedis

BUSY = """
import os, sys
data = bytearray(32 << 20)
with open(sys.argv[1], "wb") as file:
    file.write(bytes(1 << 20))
    os.fsync(file.fileno())
while os.times().user < 0.1:
    pass
print("done", flush=True)
sys.stdin.readline()
import time
time.sleep(60)
"""


async def test_what_a_server_uses_is_told_and_it_can_be_killed_and_started_again(tmp_path: Path) -> None:
    daemon = Daemon("busy", (sys.executable, "-c", BUSY, str(tmp_path / "data")), log=tmp_path / "log")
    for life in (1, 2):
        await daemon.start()
        try:
            async with asyncio.timeout(10):
                while daemon.last_words().count("done") < life:  # noqa: ASYNC110 (another process writes it)
                    await asyncio.sleep(0.01)
            used = usage_of([daemon.pid])
            assert used.cpu >= 0.1
            assert used.since(used).cpu == 0
            memory = memory_of(daemon.pid)
            assert 32 << 20 <= memory.anonymous <= memory.resident
        finally:
            await daemon.kill()
        assert not daemon.running
        with pytest.raises(ProcessLookupError):
            os.kill(daemon.pid, 0)


async def test_a_put_begun_after_the_kill_is_what_counts() -> None:
    """The store that answers is there only some time after the fault: until then nobody listens at its port."""
    loop = asyncio.get_running_loop()
    first = await loop.create_server(EchoRedis, "127.0.0.1", 0)
    port = first.sockets[0].getsockname()[1]
    first.close()
    servers: list[asyncio.Server] = []

    async def kill() -> None:
        async def recover() -> None:
            servers.append(await loop.create_server(EchoRedis, "127.0.0.1", port))

        loop.call_later(0.05, lambda: tasks.append(loop.create_task(recover())))

    tasks: list[asyncio.Task[None]] = []
    began = loop.time()
    waited = await accepted_after_kill(kill, [("127.0.0.1", port)], RedisWire)
    assert 0.04 <= waited <= loop.time() - began
    servers[0].close()

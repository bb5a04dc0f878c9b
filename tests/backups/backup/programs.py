"""Runs kvctl as a subprocess that a test can wait for or kill."""

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import Any

import msgspec

MAIN = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"
SECONDS_MAX = 60.0


async def start(endpoints: Sequence[str], *arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", MAIN, *arguments,
        env={**os.environ, "KVCTL_ENDPOINTS": ",".join(endpoints) or "127.0.0.1:1"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip


async def end_of(process: asyncio.subprocess.Process) -> tuple[int, bytes, str]:
    """Wait for the process to exit and return (exit code, stdout, stderr)."""
    async with asyncio.timeout(SECONDS_MAX):
        out, err = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out, err.decode()


async def kvctl(endpoints: Sequence[str], *arguments: str) -> Any:
    """Run kvctl, assert that it succeeds and return its decoded JSON output."""
    code, out, err = await end_of(await start(endpoints, *arguments, "-o", "json"))
    assert code == 0, (arguments, err)
    return msgspec.json.decode(out)


async def kvctl_fails(endpoints: Sequence[str], *arguments: str) -> str:
    """Run kvctl, assert that it exits with code 1 and return its stderr."""
    code, _, err = await end_of(await start(endpoints, *arguments))
    assert code == 1, (arguments, code, err)
    return err


async def kill(process: asyncio.subprocess.Process) -> None:
    """Kill the process with SIGKILL and wait for it to exit."""
    process.kill()
    code, _, _ = await end_of(process)
    assert code == -9

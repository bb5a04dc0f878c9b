"""kvctl as a process of its own, to be waited for or killed."""

from __future__ import annotations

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
    """(exit code, stdout, stderr)"""
    async with asyncio.timeout(SECONDS_MAX):
        out, err = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out, err.decode()


async def kvctl(endpoints: Sequence[str], *arguments: str) -> Any:
    """The JSON that it answers; it must succeed."""
    code, out, err = await end_of(await start(endpoints, *arguments, "-o", "json"))
    assert code == 0, (arguments, err)
    return msgspec.json.decode(out)


async def kvctl_fails(endpoints: Sequence[str], *arguments: str) -> str:
    """What it says when it fails."""
    code, _, err = await end_of(await start(endpoints, *arguments))
    assert code == 1, (arguments, code, err)
    return err


async def kill(process: asyncio.subprocess.Process) -> None:
    """As by kill -9."""
    process.kill()
    code, _, _ = await end_of(process)
    assert code == -9

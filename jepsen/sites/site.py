"""One site's processes: its nodes, the one that archives or applies, and its operator's commands.

Invariant: no process outlives the run.
"""

import asyncio
import json
import os
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.system.child_process import environment, tie_to_parent
from kvstore.testing import ProcessCluster

KVCTL = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"
INTERVAL = "0.5"
POLL_SECONDS = 0.1


class Site:
    def __init__(self, folder: Path, archive: Path, nodes: int, program: Path | None) -> None:
        """`program` is a folder with another copy of the source."""
        folder.mkdir()
        self.name = folder.name
        self.cluster = ProcessCluster(folder, nodes)
        self._archive = archive
        self._surroundings = {"PYTHONPATH": str(program), "PYTHONSAFEPATH": "1"} if program else {}
        for node in self.cluster.nodes.values():
            node.surroundings = self._surroundings
        self._service: Process | None = None

    async def _spawn(self, *arguments: str) -> Process:
        variables = {
            **environment(os.environ),
            **self._surroundings,
            "KVCTL_ENDPOINTS": ",".join(self.cluster.endpoints),
        }
        with (self.cluster.folder / "kvctl.log").open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", KVCTL, *arguments, str(self._archive)),
                stdin=DEVNULL, stdout=PIPE, stderr=log, env=variables, preexec_fn=tie_to_parent(),
            )  # fmt: skip

    async def keep_service(self) -> None:
        """Start the follower and applier unless it runs, as a service manager would."""
        if self._service is None or self._service.returncode is not None:
            self._service = await self._spawn("standby", "follow", "--and-archive", "--interval", INTERVAL)

    async def kill_service(self) -> None:
        if self._service is not None:
            await _end(self._service)

    async def command(self, *arguments: str, kill_after: float | None = None) -> Any:
        """Run a command on the archive. Returns its JSON, or None if it failed or was killed."""
        process = await self._spawn(*arguments, "-o", "json")
        try:
            output, _ = await asyncio.wait_for(process.communicate(), kill_after)
        except TimeoutError:
            return None
        finally:
            await _end(process)
        return None if process.returncode else json.loads(output)

    async def succeed(self, *arguments: str) -> Any:
        """Repeat the command until it does."""
        while (answer := await self.command(*arguments)) is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        return answer

    async def status(self) -> dict[str, Any]:
        while True:
            for name in self.cluster.nodes:
                with suppress(AssertionError, aiohttp.ClientError, TimeoutError):
                    return dict(await self.cluster.ask(name, "GET", "/v1/standby"))
            await asyncio.sleep(POLL_SECONDS)

    async def await_role(self, role: str) -> None:
        """A standby must also be promotable."""
        while (status := await self.status())["role"] != role or (role == "standby" and not status["promotable"]):
            await self.keep_service()
            await asyncio.sleep(POLL_SECONDS)


async def _end(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.communicate()

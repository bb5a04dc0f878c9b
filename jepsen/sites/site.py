"""One site's processes: its nodes, its follower, and its operator's commands.

Invariant: no process outlives the run.
Invariant: the nodes have no first-start file. A snapshot of their machines would take that back too, so only the
           archive can show that a site was rolled back.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import aiohttp

from kvstore.system.child_process import environment, tie_to_parent
from kvstore.testing import ProcessCluster

KVCTL = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"
INTERVAL = "0.5"
FULL_DISK = ("--min-free-bytes", "1000000GiB")
LOW_RATE = ("--rate", "0.15")
POLL_SECONDS = 0.1


class Site:
    def __init__(self, folder: Path, nodes: int, program: Path | None, flags: Sequence[str] = ()) -> None:
        """The archive is beside `folder`. `program` is a folder with another copy of the source."""
        folder.mkdir()
        self.name = folder.name
        self.cluster = ProcessCluster(folder, nodes, flags=flags)
        self.archive = folder.with_name("archive")
        # Without bytecode, compiling takes most of each process's start.
        self._surroundings = {"PYTHONPYCACHEPREFIX": str(folder.with_name("bytecode")), "PYTHONDONTWRITEBYTECODE": ""}
        if program:
            self._surroundings |= {"PYTHONPATH": str(program), "PYTHONSAFEPATH": "1"}
        for node in self.cluster.nodes.values():
            node.surroundings = self._surroundings
        self._changing = asyncio.Lock()  # held while processes are started or signalled
        self._follower: Process | None = None
        self._is_up = True
        self.is_full = False  # takes effect as a node starts
        self.has_follower = False  # it runs whenever the site is up
        self.is_slow = False  # takes effect as the follower starts
        self.last_error = ""  # of a command

    async def compile(self) -> None:
        """Store the bytecode before the nodes' first start, which has a deadline."""
        program = "import kvstore.cli.server.serve, kvstore.node.node"
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", program, env=environment(os.environ) | self._surroundings, preexec_fn=tie_to_parent()
        )
        await process.wait()

    # -- the whole site

    async def kill(self) -> None:
        async with self._changing:
            self._is_up = False
            await self._end_follower()
            await self.cluster.kill(*self.cluster.nodes)

    async def start(self) -> None:
        """Whatever should run and does not, all at once, as when the power returns."""
        self._is_up = True
        await self._revive()

    async def _revive(self) -> None:
        async with self._changing:
            for node in self.cluster.nodes.values():
                if self._is_up and not node.running and await node.ended() == -signal.SIGKILL:
                    await node.start(*FULL_DISK if self.is_full else ())
            if self._is_up and self.has_follower and self._follower is None:
                options = "--and-archive", "--interval", INTERVAL, *(LOW_RATE if self.is_slow else ())
                with (self.cluster.folder / "follower.log").open("ab") as log:
                    self._follower = await self._spawn(("standby", "follow", *options), log)

    async def exited(self) -> list[str]:
        """The processes that have ended by themselves."""
        async with self._changing:
            nodes = self.cluster.nodes.values()
            names = [one.name for one in nodes if not one.running and await one.ended() != -signal.SIGKILL]
            return [*names, "the follower"] if self._follower and self._follower.returncode is not None else names

    async def copy(self) -> None:
        """Replace the copy of the data directories with one of this moment."""

        def copy_stopped(pids: list[int]) -> None:
            for pid in pids:
                os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            for node in nodes:
                _replace(node.data.with_suffix(".copy"), node.data)

        nodes = self.cluster.nodes.values()
        async with self._changing:
            for node in nodes:
                node.send(signal.SIGSTOP)
            await asyncio.to_thread(copy_stopped, [node.pid for node in nodes if node.running])
            for node in nodes:
                node.send(signal.SIGCONT)

    async def put_copy_back(self) -> None:
        """After `kill`."""
        for node in self.cluster.nodes.values():
            await asyncio.to_thread(_replace, node.data, node.data.with_suffix(".copy"))

    # -- single processes

    async def kill_node(self, name: str, seconds: float) -> None:
        """Returns once it is back."""
        async with self._changing:
            await self.cluster[name].kill()
        await asyncio.sleep(seconds)
        await self._revive()
        while await self.cluster.get(name, "/v1/standby") is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def pause_node(self, name: str, seconds: float) -> None:
        self.cluster[name].send(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        async with self._changing:
            self.cluster[name].send(signal.SIGCONT)

    async def set_follower(self, *, runs: bool) -> None:
        self.has_follower = runs
        await (self._revive() if runs else self.kill_follower())

    async def kill_follower(self) -> None:
        """It starts again if the site has one, as under a service manager."""
        async with self._changing:
            await self._end_follower()
        await self._revive()

    async def _end_follower(self) -> None:
        if self._follower is not None:
            await _end(self._follower)
            self._follower = None

    # -- the operator

    async def _spawn(self, arguments: Sequence[str], errors: IO[bytes] | int) -> Process:
        variables = {
            **environment(os.environ),
            **self._surroundings,
            "KVCTL_ENDPOINTS": ",".join(self.cluster.endpoints),
        }
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", KVCTL, *arguments, str(self.archive)),
            stdin=DEVNULL, stdout=PIPE, stderr=errors, env=variables, preexec_fn=tie_to_parent(),
        )  # fmt: skip

    async def command(self, *arguments: str, kill_after: float | None = None) -> Any:
        """Run `kvctl standby` on the archive. Returns its JSON, or None if it failed or was killed."""
        process = await self._spawn(("standby", *arguments, "-o", "json"), PIPE)
        try:
            output, errors = await asyncio.wait_for(process.communicate(), kill_after)
        except TimeoutError:
            output, errors = b"", b"killed"
        finally:
            await _end(process)
        self.last_error = " ".join(errors.decode(errors="replace").split())
        return json.loads(output) if output and not process.returncode else None

    async def get(self, path: str) -> Any:
        """From the first node that has an answer."""
        while True:
            for name in self.cluster.nodes:
                if (answer := await self.cluster.get(name, path)) is not None:
                    return answer
            await asyncio.sleep(POLL_SECONDS)

    async def role(self) -> str:
        return str((await self.get("/v1/standby"))["role"])

    async def split(self, keyspace: str, key: str, shards_max: int) -> bool:
        with suppress(AssertionError, aiohttp.ClientError, TimeoutError):  # refused, or down
            shards = (await self.cluster.ask("n1", "GET", f"/v1/routes?keyspace={keyspace}"))["shards"]
            for shard in shards if len(shards) < shards_max else ():
                if shard["start"] < key < (shard["end"] or "~"):
                    await self.cluster.ask("n1", "POST", f"/v1/shards/{shard['id']}/split", {"at": key})
                    return True
        return False


def _replace(folder: Path, source: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)
    subprocess.run(("cp", "-a", "--sparse=always", source, folder), check=True)  # most of a journal is zeros


async def _end(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.communicate()

"""Three `kvstore serve` processes under a supervisor that restarts them when they exit, as systemd would.

Invariant: the supervisor does nothing else. No member is removed, and no file is touched, to help a damaged node.
Invariant: every exit that was not asked for is in `exits`.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from jepsen.damage.outcomes import Outcome, RoundFailed
from kvstore.system.child_process import describe_exit, environment, tie_to_parent
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster

NAMES = ("n1", "n2", "n3")
FLAGS = (
    "--election-ms=500",
    "--flush-interval-ms=50",
    "--reserve-bytes=0",
    "--consistency-check-seconds=0",
    "--slow-request-ms=0",
)
SCRUB_FLAG = "--scrub-seconds"
FIRST_START_FLAG = "--first-start-file"
POLL_SECONDS = 0.1
REQUEST_SECONDS_MAX = 10.0
STOP_SECONDS_MAX = 20.0
REFUSED_EXIT_CODE = 2  # the systemd unit does not restart a node after it
EXITS_MAX = 2
"""Per round: a running node may crash on the damage, and once more while it finds out what is lost."""


@dataclass(frozen=True, slots=True)
class Program:
    """The kvstore under test: a checkout, or the one that this process has imported."""

    root: Path
    scrub_seconds: float
    remembers_first_start: bool = False

    @property
    def variables(self) -> dict[str, str]:
        return {"PYTHONPATH": str(self.root), "PYTHONSAFEPATH": "1"}

    def help(self) -> str:
        """That of `kvstore serve`, which shows the flags of its release. Raises CalledProcessError."""
        command = (sys.executable, "-m", "kvstore.cli", "serve", "--help")
        return subprocess.check_output(command, env=os.environ | self.variables, text=True)

    async def kvctl(self, *arguments: str, log: Path, seconds: float) -> str | None:
        """Return why the command did not succeed, or None."""
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", "from kvstore.cli.main import kvctl; kvctl()", *arguments),
                stdout=output,
                stderr=output,
                env=environment(os.environ) | self.variables,
                preexec_fn=tie_to_parent(),
            )
        try:
            code = await asyncio.wait_for(process.wait(), seconds)
            return f"{describe_exit(code)}: {_last_lines(log)}" if code else None
        except TimeoutError:
            return f"it did not end within {seconds:g} s"
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


def _last_lines(log: Path) -> str:
    return " ".join(log.read_text(errors="replace").splitlines()[-2:])


class SupervisedCluster(ProcessCluster):
    def __init__(
        self, folder: Path, program: Program, *, victim: str, patience_seconds: float, disk: Path | None = None
    ) -> None:
        """`victim` is the only node with a bad disk, mounted at `disk`. `patience_seconds` bounds each wait."""
        super().__init__(folder, len(NAMES), flags=FLAGS, disks={victim: disk or folder})
        self.program = program
        self.victim = victim
        self.patience_seconds = patience_seconds
        self.exits: list[str] = []  # of the victim, in this round
        self._supervised = dict(self.nodes)
        self._restarting = asyncio.Lock()

    async def start(self, *names: str) -> None:
        for name in names:
            self.nodes[name].surroundings = self.program.variables
            await self.nodes[name].start(*self.own_flags(name))

    def own_flags(self, name: str) -> Iterator[str]:
        """Only the victim scrubs often: the others would find nothing, and take processor time."""
        if name == self.victim and self.program.scrub_seconds:
            yield f"{SCRUB_FLAG}={self.program.scrub_seconds}"
        if self.program.remembers_first_start:
            yield f"{FIRST_START_FLAG}={self.first_start_file(name)}"

    def first_start_file(self, name: str) -> Path:
        return self.nodes[name].data.with_suffix(".started")

    async def supervise(self) -> None:
        """Restart nodes until cancelled. Raises RoundFailed."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            async with self._restarting:
                for node in [node for node in self._supervised.values() if not node.running]:
                    await self._note_exit(node)
                    await self.start(node.name)

    async def _note_exit(self, node: NodeProcess) -> None:
        code = await node.ended()
        how = f"{describe_exit(code)} ({''.join(node.output()[-1:])})"
        if node.name != self.victim:
            raise RoundFailed(Outcome.SPREAD, f"{node.name} ended: {how}")
        self.exits.append(how)
        if code == REFUSED_EXIT_CODE:
            raise RoundFailed(Outcome.NOT_REPAIRED, f"{node.name} refuses to start: {how}")
        if len(self.exits) > EXITS_MAX:
            raise RoundFailed(Outcome.CRASH_LOOP, f"{node.name} ended {len(self.exits)} times, last: {how}")

    async def bring_up(self, name: str) -> None:
        await self.start(name)
        self._supervised[name] = self.nodes[name]

    async def release(self, name: str) -> NodeProcess:
        """Stop supervising a node until `bring_up`."""
        async with self._restarting:
            return self._supervised.pop(name)

    async def take_down(self, name: str, how: signal.Signals) -> None:
        """End a node until `bring_up`. It is killed if it does not stop in time."""
        node = await self.release(name)
        if not node.running:
            await self._note_exit(node)
            return
        node.send(how)
        try:
            await node.ended(STOP_SECONDS_MAX)
        except TimeoutError:
            await node.kill()
            await self._note_exit(node)

    async def request(
        self, name: str, method: str, path: str, *, seconds: float = REQUEST_SECONDS_MAX, **options: Any
    ) -> tuple[int, Any]:
        """Return the status and the JSON or bytes of the response, or 0 and the reason why there is none."""
        assert self._http is not None
        timeout = aiohttp.ClientTimeout(total=seconds)
        try:
            async with self._http.request(method, self.url(name) + path, timeout=timeout, **options) as response:
                return response.status, await (response.json() if "json" in response.content_type else response.read())
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return 0, repr(error)

    @property
    def healthy(self) -> list[str]:
        return [name for name in NAMES if name != self.victim]

    async def administer(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> tuple[int, Any]:
        return await self.request(self.healthy[0], method, path, json=body)

    async def shards(self) -> list[dict[str, Any]]:
        """All shards, as a healthy node knows them. Raises RoundFailed: a check of no shards would always pass."""
        rows: list[dict[str, Any]] = []

        async def missing() -> str | None:
            status, answer = await self.administer("GET", "/v1/shards")
            if status == 200:
                rows.extend(answer)
            return None if rows else f"{self.healthy[0]} lists no shards: {status} {answer}"

        await self.wait(missing, Outcome.NO_ANSWER)
        return rows

    async def incomplete(self) -> str | None:
        """Describe a shard whose voters are not exactly the three nodes."""
        for row in await self.shards():
            voters = sorted(one["node"] for one in row["replicas"] if one["role"] == "voter")
            if row["joint"] or voters != list(NAMES) or len(row["replicas"]) != len(NAMES):
                return f"shard {row['id']} has the replicas {row['replicas']}"
        return None

    async def wait(self, missing: Callable[[], Awaitable[str | None]], otherwise: Outcome) -> None:
        """Poll until nothing is missing. Raises RoundFailed with what was missing last."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.patience_seconds
        while (why := await missing()) is not None:
            if loop.time() >= deadline:
                raise RoundFailed(otherwise, f"after {self.patience_seconds:g} s, {why}")
            await asyncio.sleep(POLL_SECONDS)

    async def insist(self, method: str, path: str, body: Mapping[str, Any] | None = None, *, done: int = 200) -> None:
        """Repeat a request until it succeeds, or gets the status `done`. Raises RoundFailed."""

        async def missing() -> str | None:
            status, answer = await self.administer(method, path, body)
            return None if status in (200, 201, done) else f"{method} {path} still gives {status} {answer}"

        await self.wait(missing, Outcome.NO_ANSWER)

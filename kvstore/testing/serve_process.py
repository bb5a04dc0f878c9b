"""A `kvstore serve` subprocess that can be signalled and restarted.

Invariant: on Linux, the kernel kills it if this process dies.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

from kvstore.system.child_process import environment, tie_to_parent


class ServeProcess:
    """A node process. The output of every run is appended to `log`."""

    program: tuple[str, ...] = ("-m", "kvstore.cli")
    """Interpreter arguments; benchmarks override them to add instrumentation."""

    def __init__(self, name: str, *, data: Path, log: Path) -> None:
        self.name = name
        self.data = data
        self.log = log
        self._process: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def launch(
        self,
        *flags: str,
        surroundings: Mapping[str, str] = MappingProxyType({}),
        before_exec: Callable[[], None] = lambda: None,
    ) -> None:
        """Start the process without waiting for readiness. `surroundings` adds environment variables.

        `before_exec` runs in the forked child and must not take locks.
        """
        assert not self.running, f"{self.name} is already running"
        tie = tie_to_parent()

        def in_child() -> None:
            tie()
            before_exec()

        command = (sys.executable, *self.program, "serve", "--name", self.name, "--data", str(self.data))
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                *flags,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**environment(os.environ), **surroundings},
                preexec_fn=in_child,
            )

    def send(self, number: signal.Signals) -> None:
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def exit_code(self, seconds_max: float) -> int:
        """Wait for the exit code, which is negative for a signal. Raises TimeoutError."""
        assert self._process is not None
        async with asyncio.timeout(seconds_max):
            return await self._process.wait()

    def output(self, since: int = 0) -> list[str]:
        """The lines of its log from byte `since` on."""
        return self.log.read_bytes()[since:].decode("utf-8", "replace").splitlines() if self.log.exists() else []

    @property
    def output_bytes(self) -> int:
        return self.log.stat().st_size if self.log.exists() else 0

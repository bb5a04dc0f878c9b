"""One server process of a store that is measured, and what it has used.

Invariant: it never outlives this process: it is killed at the end, and by the kernel should this process die before.
Source: proc(5), of stat, io, status.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.system.child_process import tie_to_parent

END_SECONDS_MAX = 15.0
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Daemon:
    """May be started again after its end; its output, over all its lives, is in `log`."""

    def __init__(self, name: str, command: Sequence[str], *, log: Path) -> None:
        self.name = name
        self.log = log
        self._command = list(command)
        self._process: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        """It is not ready yet."""
        assert not self.running, f"{self.name} is already running"
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=tie_to_parent(),
            )

    async def kill(self) -> None:
        """Raises TimeoutError, should the kernel not end it."""
        if self._process is None:
            return
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        async with asyncio.timeout(END_SECONDS_MAX):
            await self._process.wait()

    def last_words(self) -> str:
        """The end of its log, for an error's text."""
        return self.log.read_text(errors="replace")[-500:] if self.log.exists() else ""


@dataclass(frozen=True, slots=True)
class Usage:
    """Of several processes together, since their starts."""

    cpu: float  # seconds, user and system
    written: int  # bytes that went, or will go, to the disk

    def since(self, before: Usage) -> Usage:
        return Usage(self.cpu - before.cpu, self.written - before.written)


@dataclass(frozen=True, slots=True)
class Memory:
    """Bytes of one process. Mapped files count as `resident` only: the kernel takes them back when it likes."""

    anonymous: int
    resident: int


def usage_of(pids: Iterable[int]) -> Usage:
    cpu, written = 0.0, 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        cpu += (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND
        written += _fields(Path(f"/proc/{pid}/io"))["write_bytes"]
    return Usage(cpu, written)


def memory_of(pid: int) -> Memory:
    status = _fields(Path(f"/proc/{pid}/status"))
    return Memory(anonymous=status["RssAnon"] * 1024, resident=status["VmRSS"] * 1024)


def _fields(path: Path) -> dict[str, int]:
    """The numbers of lines such as `name: 12` or `name: 12 kB`."""
    found = {}
    for line in path.read_text().splitlines():
        name, _, rest = line.partition(":")
        words = rest.split()
        if words and words[0].isdigit():
            found[name] = int(words[0])
    return found

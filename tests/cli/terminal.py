"""Runs kvctl on a pseudo-terminal, to capture its output and send it key presses."""

import os
import pty
import select
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

ROOT = Path(__file__).parent.parent.parent
ROWS, COLUMNS = 40, 120
PATIENCE_SECONDS = 60.0
CTRL_C = b"\x03"
OWN = """import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"""
"""Ctrl-C sends SIGINT to a process only from its controlling terminal."""
KVCTL = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"


class Terminal:
    """A context manager that kills kvctl on exit if it is still running."""

    def __init__(self, endpoints: str, *arguments: str) -> None:
        self.text = ""  # all output so far, including escape sequences
        self._ours, self._its = pty.openpty()
        termios.tcsetwinsize(self._its, (ROWS, COLUMNS))
        self._modes = termios.tcgetattr(self._its)
        self._process = subprocess.Popen(
            [sys.executable, "-c", OWN, "-c", KVCTL, *arguments],
            stdin=self._its,
            stdout=self._its,
            stderr=self._its,
            start_new_session=True,
            cwd=ROOT,
            env=os.environ | {"KVCTL_ENDPOINTS": endpoints, "TERM": "xterm-256color"},
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._ours)
        os.close(self._its)

    @property
    def is_as_before(self) -> bool:
        """Whether the terminal modes (echo, canonical input and so on) have their original values."""
        return termios.tcgetattr(self._its) == self._modes

    def press(self, keys: bytes) -> None:
        os.write(self._ours, keys)

    def until(self, seen: Callable[[str], bool]) -> None:
        """Read output until `seen` returns true for it."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not seen(self.text):
            assert time.monotonic() < deadline, self.text
            self._read(0.1)

    def end(self) -> int:
        """Wait for kvctl to exit and return its exit code."""
        self.until(lambda _: self._process.poll() is not None)
        while self._read(0.0):
            pass
        return self._process.returncode

    def _read(self, seconds: float) -> bool:
        ready, _, _ = select.select([self._ours], [], [], seconds)
        if ready:
            self.text += os.read(self._ours, 65_536).decode(errors="replace")
        return bool(ready)

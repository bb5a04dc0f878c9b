"""`kvstore dev` as a process of its own."""

import os
import queue
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from kvstore.testing.ports import PORTS

WAIT_SECONDS = 60.0
PROGRAM = (sys.executable, "-m", "kvstore.cli")


class DevProcess:
    """A `kvstore dev` process whose output is read line by line in a background thread."""

    def __init__(self, *arguments: str, temporary: Path, port: int | None, program: Sequence[str] = PROGRAM) -> None:
        self.port = port or free_ports(3)
        self.process = subprocess.Popen(
            [*program, "dev", "--port", str(self.port), *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | {"TMPDIR": str(temporary)},
            cwd=None if program is PROGRAM else temporary,  # another program must not import from this checkout
        )
        self.seen: list[str] = []
        self._lines: queue.Queue[str | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def wait_for(self, pattern: str) -> re.Match[str]:
        """Wait for the next matching line, skipping the lines before it."""
        deadline = time.monotonic() + WAIT_SECONDS
        while (left := deadline - time.monotonic()) > 0:
            try:
                line = self._lines.get(timeout=left)
            except queue.Empty:
                break
            assert line is not None, f"it ended; no line matched {pattern!r} in {self.seen}"
            self.seen.append(line)
            if match := re.search(pattern, line):
                return match
        raise AssertionError(f"no line matched {pattern!r} in {self.seen}")

    def nodes(self) -> list[psutil.Process]:
        return list(psutil.Process(self.process.pid).children())

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        self._reader.join()
        assert self.process.stdout is not None
        self.process.stdout.close()


def free_ports(count: int) -> int:
    """Return the first of `count` consecutive free ports."""
    first = PORTS.start + os.getpid() % (len(PORTS) // 2)
    return next(port for port in range(first, PORTS.stop) if all_free(port, count))


def all_free(port: int, count: int) -> bool:
    """Whether the `count` consecutive ports starting at `port` are free."""
    with ExitStack() as probes:
        try:
            for place in range(count):
                probe = probes.enter_context(socket.socket())
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port + place))
        except OSError:
            return False
    return True


@contextmanager
def dev(
    *arguments: str, temporary: Path, port: int | None = None, program: Sequence[str] = PROGRAM
) -> Iterator[DevProcess]:
    """Run `kvstore dev`, on free ports if `port` is None."""
    run = DevProcess(*arguments, temporary=temporary, port=port, program=program)
    try:
        yield run
    finally:
        run.close()


def all_gone(processes: list[psutil.Process]) -> bool:
    _, alive = psutil.wait_procs(processes, timeout=WAIT_SECONDS)
    return not alive

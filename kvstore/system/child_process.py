"""Process setup for nodes started by `kvstore serve --processes`, `kvstore dev`, tests and benchmarks.

Invariant: a node from `start_child` ends with its parent. It exits when its standard input closes, and on Linux the
           kernel also kills it, even if it is paused.
"""

import asyncio
import contextlib
import ctypes
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

EXIT_WITH_STDIN = "_KVSTORE_EXIT_WITH_STDIN"  # the environment variable that makes a node watch its standard input
NO_FIRST_START_FILE = "_KVSTORE_NO_FIRST_START_FILE"  # set for a disposable node, which must leave nothing behind
_PR_SET_PDEATHSIG = 1


def tie_to_parent() -> Callable[[], None]:
    """Return a `preexec_fn` that has Linux kill the child when the thread that started it exits."""
    # Looked up before the fork: nothing may be loaded in the child. Only Linux has it.
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    parent = os.getpid()

    def in_child() -> None:
        if prctl is not None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the request took effect
            os._exit(1)

    return in_child


def environment(base: Mapping[str, str]) -> dict[str, str]:
    """The environment for a child node: `base` without the variables that would change the node's defaults.

    Only a supervisor's nodes outlast their parent's run, and it passes them a first-start file explicitly.
    """
    kept = {name: value for name, value in base.items() if not name.startswith("KVSTORE_") and name != "PYTHONOPTIMIZE"}
    return kept | {"PYTHONUNBUFFERED": "1", NO_FIRST_START_FILE: "1"}


async def start_child(
    command: Sequence[str],
    *,
    stdout: BinaryIO | int,
    stderr: BinaryIO | None = None,
    variables: Mapping[str, str] | None = None,
    blocked: Sequence[signal.Signals] = (),
) -> asyncio.subprocess.Process:
    """Start a node in a session of its own, which a terminal's signals do not reach. `blocked` signals stay pending
    until the node unblocks them."""
    tie = tie_to_parent()

    def in_child() -> None:
        tie()
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked)

    return await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=stdout,
        stderr=stderr,
        env={**environment(os.environ), EXIT_WITH_STDIN: "1", **(variables or {})},
        start_new_session=True,
        preexec_fn=in_child,
    )


def signal_child(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Signal a node that is still running. Only SIGKILL also goes to the helpers in its process group."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            (os.killpg if number == signal.SIGKILL else os.kill)(process.pid, number)


def activity(pid: int) -> tuple[bool, int]:
    """Whether one of its threads has or awaits a CPU, and a number that grows with its disk I/O. Only Linux tells."""

    def fields(folder: Path) -> list[bytes]:
        return (folder / "stat").read_bytes().rpartition(b")")[2].split()

    try:
        folder = Path(f"/proc/{pid}")
        runs, io = any(fields(thread)[0] == b"R" for thread in (folder / "task").iterdir()), int(fields(folder)[9])
    except OSError, IndexError:
        return False, 0
    with contextlib.suppress(OSError):  # not every kernel counts bytes, but all count the pages that were read in
        lines = (folder / "io").read_text().splitlines()
        io += sum(int(line.split()[1]) for line in lines if line.startswith(("read_bytes", "write_bytes")))
    return runs, io


def describe_exit(exit_code: int) -> str:
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        return f"killed by {signal.Signals(-exit_code).name}"
    except ValueError:
        return f"killed by signal {-exit_code}"

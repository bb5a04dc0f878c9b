"""`kvctl lock`: runs a command while holding a lock.

Invariant: the lock is released only after the command has exited.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote

import click

from kvstore.cli import failure
from kvstore.cli.data import KEY
from kvstore.cli.durations import parse_seconds, parse_ttl
from kvstore.cli.failure import CommandFailed
from kvstore.cli.target import Target, kvctl_command

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.recipes import Lock

FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
CANNOT_EXECUTE, COMMAND_NOT_FOUND, SIGNALLED = 126, 127, 128  # as in a shell


@click.command(
    epilog="Exit codes: that of COMMAND, or 128 + N if signal N ended it; 4 if --wait ran out; 5 if the lock was lost "
    "while COMMAND ran; 126 or 127 if it could not start.\n\n\b\nExamples:\n"
    "  kvctl lock jobs/migrate -- ./migrate.sh --all\n"
    "  kvctl lock jobs/report --wait 0 -- ./report.sh     fail if the lock is held"
)
@click.argument("name", type=KEY)
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
@click.option("--ttl", type=parse_ttl, default="10s", metavar="TIME", show_default=True, help="The lease's TTL.")
@click.option("--wait", type=parse_seconds, metavar="TIME", help="Wait at most this long.  [default: no limit]")
@click.option(
    "--kill-after",
    type=parse_seconds,
    default="2s",
    metavar="TIME",
    show_default=True,
    help="The time between SIGTERM and SIGKILL when the lock is lost.",
)
@kvctl_command
async def lock(
    target: Target, name: bytes, command: tuple[str, ...], ttl: float, wait: int | None, kill_after: int
) -> None:
    """Run a command while holding a lock.

    COMMAND gets the fencing token in KVSTORE_LOCK_TOKEN, and a value for --fence in KVSTORE_FENCE. Signals are passed
    on to it, and it is terminated if the lock is lost.
    """
    from kvstore.recipes import Lock

    async with target.client() as client:
        held = Lock(client, name, ttl, value=f"{socket.gethostname()} pid {os.getpid()}", timeout=wait)
        code = await _run(held, command, kill_after)
    if code:
        click.get_current_context().exit(code)


async def _run(held: Lock[Client], command: tuple[str, ...], kill_after: int) -> int:
    acquiring = asyncio.create_task(_acquire(held))
    child: Child | None = None
    interrupted = 0

    def on_signal(number: int) -> None:
        nonlocal interrupted
        if child is not None:
            child.forward(number)
        else:
            interrupted = number
            acquiring.cancel()

    with _signals(on_signal):
        try:
            with suppress(asyncio.CancelledError):
                await acquiring
            if interrupted:
                raise CommandFailed("INTERRUPTED", "stopped while waiting", exit_code=SIGNALLED + interrupted)
            fence = f"{held.token}:{quote(held.key)}"
            child = Child(command, {"KVSTORE_LOCK_TOKEN": str(held.token), "KVSTORE_FENCE": fence})
            lost = asyncio.create_task(held.wait_lost())
            await asyncio.wait((child.exited, lost), return_when=asyncio.FIRST_COMPLETED)
            if held.lost:
                await child.terminate(kill_after)
                raise CommandFailed("LOCK_LOST", "the lock was lost while the command ran", exit_code=failure.UNKNOWN)
            code = child.exited.result()
            return code if code >= 0 else SIGNALLED - code
        finally:
            await held.release()


async def _acquire(held: Lock[Client]) -> None:
    from kvstore.client import KVError
    from kvstore.recipes import LockLost, LockTimeout

    try:
        await held.acquire()
    except LockTimeout as error:
        raise CommandFailed("LOCK_TIMEOUT", f"the lock was {error.message}", exit_code=failure.CONFLICT) from None
    except LockLost as error:
        raise CommandFailed("LOCK_LOST", error.message, hint="The command did not run. Try again.") from None
    except KVError as error:
        raise failure.from_error(error, reading=True) from None  # the command certainly did not run


@contextmanager
def _signals(handle: Callable[[int], None]) -> Iterator[None]:
    """Handle signals on the event loop. One that is ignored, as under nohup, stays ignored."""
    loop = asyncio.get_running_loop()
    previous = {}
    with suppress(ValueError):  # not the main thread
        for number in (getattr(signal, name) for name in FORWARDED if hasattr(signal, name)):
            if signal.getsignal(number) != signal.SIG_IGN:
                previous[number] = signal.signal(number, lambda got, _: loop.call_soon_threadsafe(handle, got))
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


class Child:
    """The command. It has its own process group, so that signals reach its children too, unless standard input is a
    terminal: only the foreground group may read that."""

    def __init__(self, command: tuple[str, ...], variables: dict[str, str]) -> None:
        self._own_group = hasattr(os, "killpg") and not os.isatty(0)
        try:
            self._process = subprocess.Popen(command, env=os.environ | variables, start_new_session=self._own_group)
        except OSError as error:
            code = COMMAND_NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE
            raise CommandFailed("CANNOT_RUN", failure.describe_os_error(error), exit_code=code) from None
        self.exited = asyncio.get_running_loop().run_in_executor(None, self._process.wait)

    def forward(self, number: int) -> None:
        from_keyboard = os.isatty(0) and signal.Signals(number).name in ("SIGINT", "SIGQUIT")
        if not from_keyboard and not self.exited.done():  # the terminal signals the whole foreground group
            self._send(number)

    async def terminate(self, kill_after: float) -> None:
        self._send(signal.SIGTERM)
        await asyncio.wait((self.exited,), timeout=kill_after)
        self._send(getattr(signal, "SIGKILL", signal.SIGTERM))
        await self.exited

    def _send(self, number: int) -> None:
        with suppress(ProcessLookupError, PermissionError):
            if self._own_group:
                os.killpg(self._process.pid, number)
            else:
                self._process.send_signal(number)

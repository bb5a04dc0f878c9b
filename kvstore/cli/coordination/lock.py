"""`kvctl lock`: runs a command while holding a lock.

Invariant: the lock is released only after the command and all its descendants have exited.
"""

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote

import click

from kvstore.cli.durations import parse_seconds, parse_ttl
from kvstore.cli.keys.data import KEY
from kvstore.cli.target import Target, kvctl_command, stop
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

if TYPE_CHECKING:
    from kvstore.cli.coordination.job import GuardedJob, PlainJob
    from kvstore.client import Client
    from kvstore.recipes import Lock

    Job = GuardedJob | PlainJob

FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
CANNOT_EXECUTE, COMMAND_NOT_FOUND, SIGNALLED = 126, 127, 128  # as in a shell
NOTICE_MAX = 1 / 4  # of the TTL: an earlier SIGTERM would leave a slow renewal too little time
DEADLINES_PER_TTL = 20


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
@click.option(
    "--leave-children", is_flag=True, help="Release the lock when COMMAND exits, even if its children run on."
)
@kvctl_command
async def lock(
    target: Target,
    name: bytes,
    command: tuple[str, ...],
    ttl: float,
    wait: int | None,
    kill_after: int,
    leave_children: bool,
) -> None:
    """Run a command while holding a lock.

    The lock is held until COMMAND and all its descendants have exited. Signals are passed on to them, and they are
    terminated if the lock is lost, or if kvctl is killed or stays stopped.

    COMMAND gets the fencing token in KVSTORE_LOCK_TOKEN, and a value for --fence in KVSTORE_FENCE.
    """
    from kvstore.cli.coordination.job import GuardedJob, PlainJob
    from kvstore.recipes import Lock

    def start(variables: dict[str, str]) -> Job:
        if not hasattr(os, "fork"):
            return PlainJob(command, variables)
        return GuardedJob(command, variables, kill_after, min(kill_after, ttl * NOTICE_MAX), leave_children)

    received: set[int] = set()
    async with target.client() as client:
        held = Lock(client, name, ttl, value=f"{socket.gethostname()} pid {os.getpid()}", timeout=wait)
        code = await _run(held, start, min(ttl / DEADLINES_PER_TTL, 1), received)
    try:
        if code is None:
            code = -min(received)
            stop(target, CommandFailed("INTERRUPTED", "stopped while waiting", exit_code=SIGNALLED - code))
    finally:
        # A shell abandons its script after Ctrl-C only if the program that it waited for died of the signal.
        if code == -signal.SIGINT and signal.SIGINT in received and os.name == "posix":
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
    if code:
        click.get_current_context().exit(code if code > 0 else SIGNALLED - code)


async def _run(
    held: Lock[Client], start: Callable[[dict[str, str]], Job], interval: float, received: set[int]
) -> int | None:
    """Return the command's return code (-N for signal N), or None if a signal ended the wait. Fills `received`."""
    acquiring = asyncio.create_task(_acquire(held))
    job: Job | None = None

    def on_signal(number: int) -> None:
        received.add(number)
        if job is not None:
            job.forward(number)
        else:
            acquiring.cancel()

    with _signals(on_signal):
        try:
            with suppress(asyncio.CancelledError):
                await acquiring
            if received:
                return None
            job = start({"KVSTORE_LOCK_TOKEN": str(held.token), "KVSTORE_FENCE": f"{held.token}:{quote(held.key)}"})
            code = await _supervise(held, job, interval)
            await _verify(held)
            return code
        except OSError as error:
            code = COMMAND_NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE
            raise CommandFailed("CANNOT_RUN", failure.describe_os_error(error), exit_code=code) from None
        finally:
            await held.release()


async def _supervise(held: Lock[Client], job: Job, interval: float) -> int:
    from kvstore.cli.coordination.job_guard import now

    lost = asyncio.create_task(held.wait_lost())
    try:
        while not job.ended.done():
            moment, remaining = now(), held.remaining  # in this order, a pause can only shorten the deadline
            if not remaining:
                break
            job.allow(moment + remaining)
            await asyncio.wait((job.ended, lost), timeout=interval, return_when=asyncio.FIRST_COMPLETED)
    finally:
        lost.cancel()
        await job.stop()
    code = job.ended.result()
    if held.lost or job.stopped:
        raise _lost()
    if code is None:
        message = "the command was ended because a process that guards it died"
        raise CommandFailed("INTERRUPTED", message, exit_code=failure.UNKNOWN)
    return code


async def _verify(held: Lock[Client]) -> None:
    """Release the lock as the end of a block does, which finds a loss that no event has reported yet."""
    from kvstore.recipes import LockLost

    try:
        await held.__aexit__()
    except LockLost:
        raise _lost() from None


def _lost() -> CommandFailed:
    return CommandFailed("LOCK_LOST", "the lock was lost while the command ran", exit_code=failure.UNKNOWN)


async def _acquire(held: Lock[Client]) -> None:
    from kvstore.client import KVError
    from kvstore.recipes import JoinTimeout, LockLost, LockTimeout

    try:
        await held.acquire()
    except JoinTimeout as error:  # scripts take exit code 4 to mean that another holder runs the job
        raise CommandFailed("UNAVAILABLE", error.message, hint="The command did not run. Run kvctl doctor.") from None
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

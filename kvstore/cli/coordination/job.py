"""Starts and controls the command of `kvctl lock`. job_guard.py describes the processes involved."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path

import click

from kvstore.cli.coordination import job_guard
from kvstore.cli.coordination.job_guard import JobSpec, send

SIGNAL_DELAY_SECONDS = 0.05  # `timeout` and systemd signal kvctl first, and then the rest of the job


class GuardedJob:
    """A command and all its descendants. It starts at the first `allow`.

    When they have ended, `ended` has the command's return code, or None if the job was cut short. It raises OSError if
    the command could not be executed.
    """

    def __init__(
        self, command: tuple[str, ...], variables: dict[str, str], kill_after: int, notice: float, leave_children: bool
    ) -> None:
        self.stopped = False  # by the guard, for want of the lock
        self._name = command[0]
        self._signals: set[int] = set()
        self._loop = asyncio.get_running_loop()
        orders, self._orders = Pipe(duplex=False)
        self._reports, reports = Pipe(duplex=False)
        descriptors = (orders.fileno(), reports.fileno())

        def prepare() -> None:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            for descriptor in descriptors:
                os.set_inheritable(descriptor, True)

        with orders, reports:
            program = [sys.executable, "-I", "-S", job_guard.__file__, *map(str, descriptors)]
            self._relay = subprocess.Popen(program, close_fds=False, preexec_fn=prepare)
        environment = _inherited_environment() | {name.encode(): text.encode() for name, text in variables.items()}
        blocked = set(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ())))
        arguments = [os.fsencode(argument) for argument in command]
        send(self._orders, *JobSpec(arguments, environment, blocked, kill_after, notice, leave_children))
        self.ended = self._loop.run_in_executor(None, self._wait)

    def allow(self, deadline: float) -> None:
        """Let the job run until `deadline`, on the clock of `job_guard.now`."""
        send(self._orders, "deadline", deadline)

    def forward(self, number: int) -> None:
        def deliver() -> None:
            self._signals.remove(number)
            if not self._orders.closed:
                send(self._orders, "signal", number)

        if number not in self._signals:
            self._signals.add(number)
            self._loop.call_later(SIGNAL_DELAY_SECONDS, deliver)

    async def stop(self) -> None:
        """End the job if it still runs, and wait for that."""
        send(self._orders, "lost")
        await asyncio.wait((self.ended,))
        self._orders.close()

    def _wait(self) -> int | None:
        reports = {}
        with self._reports, suppress(EOFError):
            while True:
                kind, value = self._reports.recv()
                reports[kind] = value
                if kind == "lingering" and value and os.isatty(2):
                    note = (
                        f"kvctl: waiting for the command's background processes, such as {value[0]}; Ctrl-C ends them"
                    )
                    with suppress(OSError):
                        click.echo(note, err=True)
        relay_failed = self._relay.wait() != 0
        if "failed" in reports:
            raise OSError(reports["failed"], os.strerror(reports["failed"]), self._name)
        self.stopped = "stopped" in reports and not relay_failed
        return None if "stopped" in reports or "broken" in reports else reports.get("exited")


class PlainJob:
    """The same interface for Windows, where only the command itself is tracked."""

    stopped = False

    def __init__(self, command: tuple[str, ...], variables: dict[str, str]) -> None:
        self._process = subprocess.Popen(command, env=os.environ | variables)
        self.ended = asyncio.get_running_loop().run_in_executor(None, self._process.wait)

    def allow(self, deadline: float) -> None:
        """Nothing enforces the deadline but kvctl itself."""

    def forward(self, number: int) -> None:
        if number != signal.SIGINT:  # the console sends Ctrl-C to all its processes
            self._process.terminate()

    async def stop(self) -> None:
        self._process.terminate()
        await asyncio.wait((self.ended,))


def _inherited_environment() -> dict[bytes, bytes]:
    """The environment without the LC_CTYPE that Python sets when it starts in the C locale."""
    environment = dict(os.environb)
    with suppress(OSError):
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        environment.pop(b"LC_CTYPE", None)
        environment.update(entry.partition(b"=")[::2] for entry in original if entry.startswith(b"LC_CTYPE="))
    return environment

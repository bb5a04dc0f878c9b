"""Runs load generators in child processes, which take calls on standard input and answer on standard output.

Invariant: a child stops when its input ends, so none outlives a killed parent by more than one operation's timeout.
Invariant: credentials reach a child through its input and its environment, never through its arguments.
"""

import asyncio
import contextlib
import os
import pickle
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from typing import Any, cast

from kvstore.base.errors import KVError
from kvstore.cli.benchmark.generator import Generator, Setup, first_error
from kvstore.cli.benchmark.load import Tally
from kvstore.cli.target import OPERATION_SECONDS, Target, new_command_loop
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread

LENGTH_BYTES = 4
STOP_GRACE_SECONDS = 5.0  # beyond an operation's timeout; then a child is killed
# A terminal sends Ctrl-C to the children too, but the parent decides when they stop.
CHILD = f"import signal; signal.signal(signal.SIGINT, signal.SIG_IGN); import {__name__} as child; child.main()"


def _encode(message: object) -> bytes:
    data = pickle.dumps(message)
    return len(data).to_bytes(LENGTH_BYTES) + data


class ChildGenerator:
    """A `Generator` in another process. Every call raises CommandFailed if it fails there, or the process has ended."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def open(self, target: Target, setup: Setup, number: int) -> None:
        await self._call("open", target, setup, number)

    async def preload(self) -> int:
        return cast("int", await self._call("preload"))

    async def start(self) -> None:
        await self._call("start")

    async def observe(self, seconds: float) -> Tally:
        return cast("Tally", await self._call("observe", seconds))

    async def begin_interval(self) -> Tally:
        return cast("Tally", await self._call("begin_interval"))

    async def _call(self, *call: object) -> object:
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        if not process.stdin.is_closing():
            process.stdin.write(_encode(call))
        try:
            length = int.from_bytes(await process.stdout.readexactly(LENGTH_BYTES))
            result, failed = pickle.loads(await process.stdout.readexactly(length))
        except asyncio.IncompleteReadError:
            code = await process.wait()
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            message, hint = f"load process {process.pid} {how}", "Check this machine's memory, or lower --processes"
            raise CommandFailed("PROCESS_FAILED", message, hint=hint, exit_code=failure.UNKNOWN) from None
        if failed:
            raise CommandFailed(**failed)
        return result


@contextlib.asynccontextmanager
async def child_generators(target: Target, setup: Setup) -> AsyncIterator[list[ChildGenerator]]:
    """Yield once every child has its client. `target` must be `for_children`. All children have ended afterwards."""
    processes: list[Process] = []
    try:
        for _ in range(setup.processes):
            # -P keeps the working directory off the import path.
            process = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", CHILD, stdin=PIPE, stdout=PIPE)
            processes.append(process)
        children = [ChildGenerator(process) for process in processes]
        with first_error():
            async with asyncio.TaskGroup() as group:
                for number, child in enumerate(children):
                    group.create_task(child.open(target, setup, number))
        yield children
    finally:
        seconds = (target.timeout or OPERATION_SECONDS) + STOP_GRACE_SECONDS
        await asyncio.gather(*(_stop(process, seconds) for process in processes))


async def _stop(process: Process, seconds: float) -> None:
    assert process.stdin is not None
    process.stdin.close()
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.communicate(), seconds)  # discards the answer to an abandoned call
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


# -- in the child


def main() -> None:
    # A KVError here is that of a preload whose failure was already sent, or that nobody waits for.
    with contextlib.suppress(BrokenPipeError, KVError), asyncio.Runner(loop_factory=new_command_loop) as runner:
        runner.run(_serve())


async def _serve() -> None:
    async with contextlib.AsyncExitStack() as stack:
        while call := await in_daemon_thread(_receive):
            name, *arguments = call
            result = failed = None
            try:
                if name == "open":
                    target, setup, number = arguments
                    generator = Generator(await stack.enter_async_context(target.client()), setup, number)
                    stack.push_async_callback(generator.stop)
                else:
                    result = await getattr(generator, name)(*arguments)
            except KVError as error:
                failed = vars(failure.from_error(error))
            except CommandFailed as error:
                failed = vars(error)
            unsent = _encode((result, failed))
            while unsent:  # unbuffered: Python would report a failed flush at exit
                unsent = unsent[os.write(sys.stdout.fileno(), unsent) :]


def _receive() -> Any:
    """The next call, or None at the end of the input."""
    length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES))
    data = sys.stdin.buffer.read(length)
    return pickle.loads(data) if 0 < length == len(data) else None

"""Child processes, their memory and their CPU affinity."""

import asyncio
import multiprocessing
import os
import re
import sys
import threading
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import uvloop

from kvstore.system.child_process import tie_to_parent

KVCTL = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"


def memory_mib(pids: Iterable[int]) -> float:
    """Anonymous memory in total. Mapped files are left out: the kernel can reclaim them."""
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(map(int, re.findall(r"RssAnon:\s*(\d+)", statuses))) / 1024


def written_bytes(pids: Iterable[int]) -> int:
    """What the processes have caused to be written to disk so far."""
    counters = "".join(Path(f"/proc/{pid}/io").read_text() for pid in pids)
    return sum(map(int, re.findall(r"^write_bytes: (\d+)", counters, re.MULTILINE)))


async def output_of(*command: str | Path, variables: Mapping[str, str] | None = None) -> str:
    """Run a command to its end. Raises RuntimeError if it fails."""
    environment = {**os.environ, **(variables or {})}
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=environment, preexec_fn=tie_to_parent()
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise RuntimeError(f"{command} exited with {process.returncode}: {errors.decode(errors='replace')[-2000:]}")
    return output.decode()


async def kvctl(endpoints: Sequence[str], *arguments: str | Path, variables: Mapping[str, str] | None = None) -> str:
    variables = {**(variables or {}), "KVCTL_ENDPOINTS": ",".join(endpoints)}
    return await output_of(sys.executable, "-c", KVCTL, *arguments, variables=variables)


class SecondProcess(ProcessPoolExecutor):
    """Runs coroutine functions outside the process that measures."""

    def __init__(self) -> None:
        super().__init__(1, multiprocessing.get_context("spawn"), _end_with_parent)

    def __exit__(self, *_: object) -> None:
        for child in multiprocessing.active_children():  # a subject that failed leaves it working
            child.kill()
        self.shutdown()

    async def call[T](self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        return await asyncio.wrap_future(self.submit(_run, function, *arguments))


def _end_with_parent() -> None:
    def wait() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def _run[T](function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    return uvloop.run(function(*arguments))


@contextmanager
def on_one_core(pids: Iterable[int]) -> Iterator[None]:
    """Confine these processes to the last core, and this one to the others, as if it ran on another machine."""
    *others, last = cores = sorted(os.sched_getaffinity(0))
    for thread in [thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()]:
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), [last])
    os.sched_setaffinity(0, others or cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)

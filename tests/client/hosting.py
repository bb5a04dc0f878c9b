"""Runs client programs in other processes, and a fake cluster in another thread."""

import asyncio
import concurrent.futures
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import serve

PROGRAMS = str(Path(__file__).with_name("programs.py"))


def python(*arguments: str, cwd: Path | None = None) -> str:
    """The output of a program that must succeed and write nothing to stderr."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", *arguments]  # Python warns of a fork with threads
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True, process_group=0, cwd=cwd) as program:
        try:
            output, errors = program.communicate(timeout=60)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
    assert (program.returncode, errors) == (0, ""), output + errors
    return output


@contextmanager
def served_in_a_thread(cluster: Cluster) -> Iterator[list[str]]:
    ready: concurrent.futures.Future[list[str]] = concurrent.futures.Future()
    loop = asyncio.new_event_loop()
    stop = asyncio.Event()

    async def main() -> None:
        async with serve(cluster) as addresses:
            ready.set_result(addresses)
            await stop.wait()

    thread = threading.Thread(target=lambda: loop.run_until_complete(main()))
    thread.start()
    try:
        yield ready.result(10)
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()

"""`kvstore serve` as a process of its own."""

import contextlib
import os
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port

WAIT_SECONDS = 30.0
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}


def serve(*arguments: str, python: tuple[str, ...] = (), **variables: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, *python, "-m", "kvstore.cli", "serve", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=ENVIRONMENT | variables,
    )


@contextmanager
def running(*arguments: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start a node, wait until it is ready, and yield the process and its URL."""
    port = two_free_ports()  # for --processes 2
    process = serve("--listen", f"127.0.0.1:{port}", *arguments)
    try:
        url = f"http://127.0.0.1:{port}"
        _until_ready(process, url)
        yield process, url
    finally:
        process.kill()
        process.communicate()


def _until_ready(process: subprocess.Popen[str], url: str) -> None:
    def ready() -> bool:
        assert process.poll() is None, process.communicate()
        try:
            with urllib.request.urlopen(f"{url}/readyz", timeout=1) as answer:
                answer.read()
        except urllib.error.HTTPError as error:
            error.close()  # it holds the connection
            return False
        except OSError:
            return False
        return True

    eventually(ready, seconds=WAIT_SECONDS)


def two_free_ports():
    while True:
        port = free_port()
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port + 1)):
            return port


WITHOUT_LINUX = """
import ctypes, os, socket, sys, time
sys.modules["uvloop"] = None
del os.fdatasync, os.posix_fallocate, os.posix_fadvise, socket.TCP_USER_TIMEOUT, time.CLOCK_BOOTTIME
class Library(ctypes.CDLL):
    def __getitem__(self, name):
        if name == "prctl":
            raise AttributeError(name)
        return super().__getitem__(name)
ctypes.CDLL = Library
"""

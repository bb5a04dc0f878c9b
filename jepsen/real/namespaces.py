"""Namespaces of Linux for networks and mounts, none of which has a name.

A namespace that has no name lives as long as a process in it, or an open descriptor of it, and the kernel takes down
with it all that was made in there: links, addresses, rules, mounts, loop devices. So nothing is left of a run that
ended in whatever way, by SIGKILL, too, and nothing that was there before can be hit.

Invariant: nothing is made in the namespaces that this process was started in.
Source: unshare(2), setns(2), network_namespaces(7), mount_namespaces(7). `nsenter --net -t PID` looks inside.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Self, TypeVar

COMMAND_SECONDS_MAX = 30
TUN = "/dev/net/tun"
_CLONE_NEWNS = 0x0002_0000
_CLONE_NEWNET = 0x4000_0000
_MS_REC = 0x4000
_MS_PRIVATE = 1 << 18
_SELF = "/proc/thread-self/ns/net"
_libc = ctypes.CDLL(None, use_errno=True)

Made = TypeVar("Made")


def lacking() -> str | None:
    """Why network namespaces can't be had here."""
    if os.geteuid() != 0:
        return "a network namespace for each node needs root"
    if not os.path.exists(TUN):
        return f"there is no {TUN}"
    return None if shutil.which("ip") else "there is no ip (Debian: iproute2)"


def leave_mounts() -> None:
    """What this thread, and whatever it starts, mounts from now on is seen by nobody else, and ends with the last of
    them. Raises OSError: without the right to mount there is nothing to hide either."""
    _check(_libc.unshare(_CLONE_NEWNS), "unshare")
    _check(_libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None), "mount")


class NetworkNamespace:
    """Held open by a descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @classmethod
    def new(cls) -> Self:
        """One that nobody is in. Raises OSError."""
        return _in_a_thread(cls.leave)

    @classmethod
    def leave(cls) -> Self:
        """One that this thread is in from now on, and whatever it starts. Sockets stay where they were made."""
        _check(_libc.unshare(_CLONE_NEWNET), "unshare")
        return cls.here()

    @classmethod
    def here(cls) -> Self:
        return cls(os.open(_SELF, os.O_RDONLY | os.O_CLOEXEC))

    @property
    def path(self) -> str:
        """By which other processes find it while this one holds it."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def enter(self) -> None:
        """This thread is in it from now on. May be called between fork and exec."""
        _check(_libc.setns(self._descriptor, _CLONE_NEWNET), "setns")

    def run(self, work: Callable[[], Made]) -> Made:
        """What it gives when it is done inside; this thread stays where it is."""

        def inside() -> Made:
            self.enter()
            return work()

        return _in_a_thread(inside)

    def ip(self, *commands: str) -> None:
        """Commands for ip(8), until one of them fails. Raises OSError, which says what ip said."""
        text = "".join(f"{command}\n" for command in commands)
        done = self.run(
            lambda: subprocess.run(
                ("ip", "-batch", "-"), input=text, text=True, capture_output=True, timeout=COMMAND_SECONDS_MAX
            )
        )
        if done.returncode != 0:
            raise OSError(f"ip refused one of {commands}: {done.stderr.strip()}")

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _in_a_thread(work: Callable[[], Made]) -> Made:
    """In one that ends then: a thread that has changed its namespace serves nobody else."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()


def _check(result: int, call: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")

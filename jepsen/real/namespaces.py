"""Anonymous Linux network and mount namespaces.

An anonymous namespace lives as long as a process or descriptor refers to it. The kernel then removes its links,
addresses, rules, mounts and loop devices, so even a run ended by SIGKILL leaves nothing behind. Inspect one with
`nsenter --net -t PID`.

Invariant: nothing is created in the namespaces in which this process started.
Sources: unshare(2), setns(2), network_namespaces(7), mount_namespaces(7).
"""

import ctypes
import os
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Self

COMMAND_SECONDS_MAX = 30
TUN = "/dev/net/tun"
_CLONE_NEWNS = 0x0002_0000
_CLONE_NEWNET = 0x4000_0000
_MS_REC = 0x4000
_MS_PRIVATE = 1 << 18
_SELF = "/proc/thread-self/ns/net"
_libc = ctypes.CDLL(None, use_errno=True)


def lacking() -> str | None:
    """Return why this is unavailable on this machine, or None."""
    if os.geteuid() != 0:
        return "a network namespace for each node needs root"
    if not os.path.exists(TUN):
        return f"{TUN} does not exist"
    return None if shutil.which("ip") else "ip is not installed (Debian: iproute2)"


def leave_mounts() -> None:
    """Move this thread and its future children into a private mount namespace. Raises OSError without privileges."""
    _check(_libc.unshare(_CLONE_NEWNS), "unshare")
    _check(_libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None), "mount")


class NetworkNamespace:
    """A network namespace, kept alive by a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @classmethod
    def new(cls) -> Self:
        """Create an empty namespace. Raises OSError."""
        return _in_a_thread(cls.leave)

    @classmethod
    def leave(cls) -> Self:
        """Move this thread and its future children into a new namespace. Existing sockets do not move."""
        _check(_libc.unshare(_CLONE_NEWNET), "unshare")
        return cls.here()

    @classmethod
    def here(cls) -> Self:
        return cls(os.open(_SELF, os.O_RDONLY | os.O_CLOEXEC))

    @property
    def path(self) -> str:
        """The path through which other processes can open this namespace."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def enter(self) -> None:
        """Move the calling thread into this namespace. Safe to call between fork and exec."""
        _check(_libc.setns(self._descriptor, _CLONE_NEWNET), "setns")

    def run[Made](self, work: Callable[[], Made]) -> Made:
        """Call a function inside the namespace without moving this thread."""

        def inside() -> Made:
            self.enter()
            return work()

        return _in_a_thread(inside)

    def ip(self, *commands: str) -> None:
        """Run ip(8) commands. Raises OSError with the output of the first that fails."""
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


def _in_a_thread[Made](work: Callable[[], Made]) -> Made:
    """Use a throwaway thread, because one that has changed namespace cannot be reused."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()


def _check(result: int, call: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")

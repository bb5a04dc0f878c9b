"""Keeps a forked process away from its parent's sessions and connections.

Two processes that share a session use the same sequence numbers, and the store answers the second one's write with
the first one's result. Two that share a socket read each other's replies.

Invariant: after a fork, the child can neither read from nor write to a socket from `make_socket` or given to `track`.
"""

import os
import socket
from typing import Any, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    def on_fork(self) -> None:
        """Called in the child."""


_sockets: WeakSet[socket.socket] = WeakSet()
_owners: WeakSet[ForkAware] = WeakSet()
_inherited: list[ForkAware] = []  # kept alive: their finalizers would act on the parent's event loop
_depth = 0


def process_key() -> tuple[int, int]:
    """Differs from that of every ancestor, even if a pid is reused or a server forks without Python's hooks."""
    return os.getpid(), _depth


def register(owner: ForkAware) -> None:
    _owners.add(owner)


def make_socket(address_info: tuple[Any, ...]) -> socket.socket:
    """A socket for one result of getaddrinfo."""
    made = socket.socket(*address_info[:3])
    track(made)
    return made


def track(made: socket.socket) -> None:
    _sockets.add(made)


def _after_fork() -> None:
    global _depth
    _depth += 1
    owners, descriptors = list(_owners), [one.fileno() for one in _sockets if one.fileno() >= 0]
    _owners.clear()
    _sockets.clear()
    _inherited.extend(owners)
    for owner in owners:
        owner.on_fork()
    if descriptors:
        # Replaced, not closed: transports still hold the numbers, which must not be reused for other files.
        with socket.socket() as unconnected:
            for descriptor in descriptors:
                os.dup2(unconnected.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

"""The process's limit on open files, and how a node divides it.

Invariant: incoming connections never get the descriptors set aside for storage and outgoing connections.
"""

import logging
import sys
from typing import NamedTuple

from kvstore.base.errors import StartRefused
from kvstore.base.limits import CONNECTIONS_MAX

logger = logging.getLogger(__name__)

INTERNAL_MIN = 64
INTERNAL_MAX = 1_024
RESERVED_MIN = 8
RESERVED_MAX = 1_024
OPEN_FILES_NEEDED = CONNECTIONS_MAX + RESERVED_MAX + INTERNAL_MAX
OPEN_FILES_WANTED = 65_536
REMEDY = (
    f"raise the limit on open files to at least {OPEN_FILES_NEEDED} "
    "(ulimit -n, LimitNOFILE= in systemd, --ulimit nofile= in Docker)"
)


class Budget(NamedTuple):
    """How many incoming connections a node accepts."""

    clients: int
    reserved: int  # in addition, for peers and monitoring


def budget_for(open_files: int, connections_max: int = CONNECTIONS_MAX) -> Budget:
    internal = min(max(open_files // 4, INTERNAL_MIN), INTERNAL_MAX)
    reserved = min(max(open_files // 8, RESERVED_MIN), RESERVED_MAX)
    return Budget(clients=min(max(open_files - internal - reserved, 0), connections_max), reserved=reserved)


def remedy_for(budget: Budget) -> str:
    """What to do about refused connections."""
    if budget.clients >= CONNECTIONS_MAX:
        return "spread the clients over more nodes"
    return "raise --memory" if budget.clients < budget_for(open_files_limit()).clients else REMEDY


def open_files_limit() -> int:
    """The soft limit, or OPEN_FILES_WANTED if there is none."""
    if sys.platform == "win32":
        return OPEN_FILES_WANTED
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_WANTED if soft == resource.RLIM_INFINITY else soft


def prepare_open_files() -> None:
    """Raise the soft limit, and warn if it stays low. Raises StartRefused if it leaves no room for clients.

    The limit is process-wide, so an embedded node does not call this."""
    _raise_soft_limit()
    limit = open_files_limit()
    clients = budget_for(limit).clients
    if clients == 0:
        raise StartRefused(f"a limit of {limit} open files is too low to run a node: {REMEDY}")
    if clients < CONNECTIONS_MAX:
        logger.warning("%d open files allow %d client connections; for %d, %s", limit, clients, CONNECTIONS_MAX, REMEDY)


def _raise_soft_limit() -> None:
    if sys.platform == "win32":
        return
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_WANTED)
    while wanted > open_files_limit():
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:  # macOS reports no hard limit but enforces kern.maxfilesperproc
            wanted = wanted * 3 // 4
        else:
            return

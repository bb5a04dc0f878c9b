"""The memory budget of a host's nodes: as given, or else derived from the cgroup's limit and the machine.

Invariant: a derived budget leaves room for the page cache, which counts towards a cgroup's limit too.
"""

import os
from collections.abc import Callable
from pathlib import Path

from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.server.resources.memory import BUDGET_BYTES_DEFAULT, BUDGET_BYTES_MIN
from kvstore.system import cgroups

CGROUP_PART = 0.75
MACHINE_PART = 0.5  # other programs run there too


def node_budget(given: int | None, processes: int, warn: Callable[[str], None]) -> int:
    """Each node's part of the host's budget. Raises StartRefused if one that was `given` is too small."""
    each = (available_bytes() if given is None else given) // processes
    if each >= BUDGET_BYTES_MIN:
        return min(each, BUDGET_BYTES_DEFAULT) if given is None else each
    problem = f"leaves each node {each // MIB} MiB, but a node needs {BUDGET_BYTES_MIN // MIB} MiB"
    if given is not None:
        raise StartRefused(f"--memory {problem}")
    warn(f"the memory of this machine or container {problem}; under load it may run out of memory")
    return BUDGET_BYTES_MIN


def available_bytes(root: Path = cgroups.ROOT) -> int:
    return int(min(MACHINE_PART * cgroups.machine_bytes(), CGROUP_PART * cgroups.memory_limit(root)))


def anonymous_bytes() -> int | None:
    """What the budget bounds: this process's resident memory, without mapped files. None without /proc."""
    try:
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
    except OSError:
        return None
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")

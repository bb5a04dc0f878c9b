"""Keeps a crash from writing the process's memory, with its tokens and keys, to a file.

The process does this itself, because a Kubernetes pod has no setting for it. It stays dumpable in the kernel's sense
(PR_SET_DUMPABLE), or the supervisor could not read its nodes' files in /proc.
"""

from contextlib import suppress
from pathlib import Path


def disable_core_dumps() -> None:
    """Child processes inherit this, so do not call it in a process that runs the user's programs."""
    with suppress(ImportError):  # Windows
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    # Linux ignores the limit if it pipes dumps to a program. The filter then leaves the memory out.
    with suppress(OSError), Path("/proc/self/coredump_filter").open("r+b", buffering=0) as mappings:
        mappings.write(b"0")

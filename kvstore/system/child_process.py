"""Process setup for nodes started by `kvstore dev`, tests and benchmarks."""

import ctypes
import os
import signal
from collections.abc import Callable, Mapping

_PR_SET_PDEATHSIG = 1


def tie_to_parent() -> Callable[[], None]:
    """Return a `preexec_fn` that has Linux kill the child when the thread that started it exits."""
    # Looked up before the fork: nothing may be loaded in the child. Only Linux has it.
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    parent = os.getpid()

    def in_child() -> None:
        if prctl is not None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the request took effect
            os._exit(1)

    return in_child


def environment(base: Mapping[str, str]) -> dict[str, str]:
    """The environment for a child node: `base` without the variables that would change the node's defaults."""
    kept = {name: value for name, value in base.items() if not name.startswith("KVSTORE_") and name != "PYTHONOPTIMIZE"}
    return kept | {"PYTHONUNBUFFERED": "1"}

"""Keeps the garbage collector out of a command's start and end, where it finds almost nothing to free.

Invariant: while a command works, the collector runs as usual, so the memory of a long command stays bounded.
"""

import atexit
import functools
import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """Pause the collector. Imports create many objects that stay, and would make it scan them repeatedly."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@functools.cache
def skip_last_collection() -> None:
    """Leave the modules to the operating system at exit. Commands close their files and sockets themselves."""
    atexit.register(gc.freeze)

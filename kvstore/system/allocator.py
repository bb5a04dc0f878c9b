"""Gives back the memory that no pool counts any more, when a node nears its budget.

By default glibc keeps freed memory apart for each thread, and returns only the end of each heap. With large values,
that can amount to as much as the node uses. And a failed request can leave its data in a reference cycle, which would
wait for the next scheduled collection (collector.py).
"""

import asyncio
import ctypes
import gc
from collections.abc import Callable

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # from malloc.h
MAPPED_BYTES, MAPPED_BYTES_UNHURRIED = 128 << 10, 32 << 20  # glibc's first threshold, and the most that it raises it to
MAPPED_FROM_PART, MAPPED_UNTIL_PART = 0.7, 0.6  # of the budget; a burst can fill the heap between two checks
CHECK_SECONDS = 0.2
PRESSURE_PART = 0.8  # of the budget; below it, keeping freed memory saves page faults
GROWTH_PART = 1 / 16  # of the budget; garbage is collected again only after this much growth
PAUSE_FACTOR = 20  # times the duration of a release, which blocks the event loop


def _glibc() -> ctypes.CDLL | None:
    library = ctypes.CDLL(None)
    return library if hasattr(library, "gnu_get_libc_version") else None


def share_one_heap() -> None:
    """Call before starting threads. They seldom allocate at the same time, because of the interpreter's lock."""
    if (library := _glibc()) is not None:
        library.mallopt(_M_ARENA_MAX, 1)


async def release_under_pressure(
    used_bytes: Callable[[], int | None], budget: int, shed: Callable[[], None] = lambda: None
) -> None:
    """Runs until it is cancelled. `shed` is called at every check, to free what the node can do without."""
    library, now = _glibc(), asyncio.get_running_loop().time
    least = budget  # since the last collection
    maps = False  # large blocks bypass the heap, so that freeing one returns it at once
    while True:
        began, used = now(), used_bytes() or 0
        least = min(least, used)
        shed()
        if library is not None and maps != (used > (MAPPED_UNTIL_PART if maps else MAPPED_FROM_PART) * budget):
            maps = not maps
            library.mallopt(_M_MMAP_THRESHOLD, threshold := MAPPED_BYTES if maps else MAPPED_BYTES_UNHURRIED)
            library.mallopt(_M_TRIM_THRESHOLD, 2 * threshold)  # as glibc sets it
        if used > PRESSURE_PART * budget:
            if used > least + GROWTH_PART * budget:
                gc.collect()
                least = used
            if library is not None:
                library.malloc_trim(ctypes.c_size_t(0))
        await asyncio.sleep(max(CHECK_SECONDS, PAUSE_FACTOR * (now() - began)))

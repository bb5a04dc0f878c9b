"""Schedules Python's full garbage collections so that each pause is short.

A full collection blocks the event loop. By default it runs whenever the object count has grown by a quarter. Its cost
comes from long-lived objects that have left the CPU caches (about fifty per shard), and even more from freeing garbage.
So replicas and most connections avoid reference cycles, and a full collection runs every 20 seconds, which is still
cheap for an idle node. Near the memory budget, allocator.py runs further ones.

Objects that exist at startup are frozen. Numerous objects are built so that the collector does not track them: log
entries, messages, requests, session results, the memtable's runs and finished operators.

Invariant: scheduled full collections use at most FULL_PART of the time.
Invariant: there is one Collector per process, started by cli/server/serve. Embedded nodes keep Python's defaults.
"""

import asyncio
import gc
import time
from collections.abc import Callable

YOUNG = 2_000  # container allocations between generation 0 collections
MIDDLE = 10  # generation 0 collections between generation 1 collections
NEVER = 1_000_000_000
FULL_SECONDS = 20.0  # minimum interval between full collections
FULL_PART = 1 / 1_000


class Collector:
    def __init__(self, on_pause: Callable[[float], None]) -> None:
        self._on_pause = on_pause  # gets the seconds of each collection
        self._began = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def begin(self) -> Callable[[], None]:
        """Start on the running loop. Returns a function that stops it and restores the previous settings."""
        before = gc.get_threshold()
        gc.collect()
        gc.freeze()
        gc.set_threshold(YOUNG, MIDDLE, NEVER)
        gc.callbacks.append(self._on_gc)
        self._wait(FULL_SECONDS)

        def end() -> None:
            if self._handle is not None:
                self._handle.cancel()
            gc.callbacks.remove(self._on_gc)
            gc.set_threshold(*before)
            gc.unfreeze()

        return end

    def _wait(self, seconds: float) -> None:
        self._handle = asyncio.get_running_loop().call_later(seconds, self._look)

    def _look(self) -> None:
        began = time.thread_time()
        gc.collect()
        self._wait(max(FULL_SECONDS, (time.thread_time() - began) / FULL_PART))

    def _on_gc(self, phase: str, _info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.perf_counter()
        else:
            self._on_pause(time.perf_counter() - self._began)

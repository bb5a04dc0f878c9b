"""When Python looks for cyclic garbage among everything that a process holds: often, so that each look is short.

A full collection visits every container on the loop's thread, and frees what it finds; by default it comes whenever the
number of objects has grown by a quarter. What makes it long here is what has come since the start, some fifty objects
for each shard, long out of the processor's caches; and the garbage, to free which takes longer still. So replicas and
most connections are no garbage when they end (replica/part, transport/dial), and a collection comes every 20 seconds:
seldom enough for a node that is idle.

What is there after the start is frozen, and what a node holds by the ten thousand is made so that no collection looks
at it: log entries and messages (raft/types), what holds them (storage/log/group_log), requests (replica/requests), the
memory of clients (state/session), the order of the in-memory table (storage/state/memtable), the operators that were.

Invariant: full collections take FULL_PART of the time at most.
Invariant: one Collector a process; whoever embeds nodes in a process of their own keeps Python's ways.
Called by: kvstore/cli/serve.py.   Source: the gc module's documentation, of freeze, callbacks and thresholds.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable

from kvstore.base.metrics import Metrics

YOUNG = 2_000  # new containers between two looks at the youngest generation
MIDDLE = 10  # of these between two looks at the next one
NEVER = 1_000_000_000
FULL_SECONDS = 20.0  # at least between two full collections
FULL_PART = 1 / 1_000


class Collector:
    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._began = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def begin(self) -> Callable[[], None]:
        """From here on, on the running loop. The result ends it and gives the process back to Python's defaults."""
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
            self._metrics.gc_seconds.observe(time.perf_counter() - self._began)

"""The first keys of a range that is ordered by time or rank, kept current by watch events and refilled by scans.

Invariant: every key below `_boundary` is in memory, has been taken, or will arrive as an event. A key in memory may
           already be deleted, so whatever acts on it must be conditional.
Invariant: at most KEYS_MAX keys are in memory, however long the range is.
"""

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable
from typing import NamedTuple

from kvstore.client import Client
from kvstore.recipes.retrier import Retrier
from kvstore.runs.keys import parse_timed, prefix_end, priority_of

KEYS_MIN = 8
PAGE_KEYS = 64
KEYS_MAX = 128


class Due(NamedTuple):
    key: bytes
    time: int
    run_id: str
    value: bytes
    priority: int = 0


class Head:
    """Empty until the first `reset`, which must follow the opening of the watch. `on_low` must start `refill`."""

    def __init__(
        self,
        prefix: bytes,
        on_change: Callable[[Head], None],
        on_low: Callable[[Head], None] = lambda _: None,
        *,
        ranked: bool = False,
    ) -> None:
        self.ranked = ranked
        self.filled = False  # at least once
        self._failing = False
        self.entries: list[Due] = []  # in key order
        self.delay_ms = 0  # how long due keys are left to other workers
        self._prefix = self._boundary = prefix
        self._end = prefix_end(prefix)
        self._on_change = on_change
        self._on_low = on_low
        self._low = self._refilling = False
        self._pause = 0.0
        self._changed: set[bytes] | None = None  # during a scan, the keys for which it may be outdated

    @property
    def loading(self) -> bool:
        """Whether the range may have keys, none of which is known yet, and nothing suggests that it is unavailable."""
        return not self.entries and not self._failing and (self._boundary < self._end or self._changed is not None)

    def apply(self, key: bytes, value: bytes | None) -> None:
        """Record a put, or a delete if `value` is None."""
        if key >= self._boundary:
            return
        if self._changed is not None:
            self._changed.add(key)
        index = bisect_left(self.entries, (key,))
        if index < len(self.entries) and self.entries[index].key == key:
            del self.entries[index]
        elif value is None:
            return
        if value is not None:
            self._insert(key, value)
        self._settle()

    def set_delay(self, delay_ms: int) -> None:
        self.delay_ms = delay_ms
        self._on_change(self)

    def reset(self, pause: float = 0.0) -> None:
        """Read the range again after `pause` seconds, including the keys that were taken."""
        self._pause, self._failing = pause, pause > 0
        self._truncate(self._prefix)
        self._settle()

    def set_empty(self) -> None:
        """Instead of `reset`, if the range was empty after the watch had opened."""
        self.entries, self._boundary, self._failing = [], self._end, False
        self._settle()

    async def refill(self, kv: Client, retrier: Retrier) -> None:
        while self._low:
            if self._pause:
                await asyncio.sleep(self._pause)
                self._pause = 0.0
            await retrier.until_done("read due runs", lambda: self.fill(kv))
        self._refilling = False

    async def fill(self, kv: Client) -> None:
        start = reached = self._boundary
        if start == self._end:
            self._low = False
            return
        # The scan may miss a concurrent write, so accept all events until its extent is known.
        self._boundary, self._changed = self._end, set()
        try:
            page = await kv.scan_page(start=start, end=self._end, limit=PAGE_KEYS)
            for item in page.items:
                if item.key not in self._changed:
                    self._insert(item.key, item.value)
            reached, self.filled, self._failing = page.cursor or self._end, True, False
        finally:
            self._changed = None
            self._truncate(reached)
            self._low = False
            self._settle()

    def _insert(self, key: bytes, value: bytes) -> None:
        if parsed := parse_timed(key):
            insort(self.entries, Due(key, *parsed, value, priority_of(key) if self.ranked else 0))

    def _truncate(self, boundary: bytes) -> None:
        self._boundary = min(self._boundary, boundary)
        del self.entries[bisect_left(self.entries, (self._boundary,)) :]

    def _settle(self) -> None:
        if len(self.entries) > KEYS_MAX:
            self._truncate(self.entries[KEYS_MAX].key)
        if len(self.entries) < KEYS_MIN and self._boundary < self._end:
            self._low = True
            if not self._refilling:
                self._refilling = True
                self._on_low(self)
        self._on_change(self)

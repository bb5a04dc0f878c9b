"""Proves how old the log's entries are, so that TTLs go on counting while the process is down.

The log stores a *horizon*: a time on the machine's boot clock, and the promise that the log has received nothing after
it. The store moves it a little ahead whenever a write would break that promise, in the same journal record. The next
process in the same boot thus knows that every entry existed by then, however its predecessor ended.

Invariant: a horizon counts only for the same clock and cluster, and only if the previous start wrote it. A release
           that keeps no horizon, or a recovery, may have added entries since.
"""

from collections.abc import Callable

import msgspec

LEAD_MS = 500  # a timer is this much later after a restart, and a busy log writes a horizon this often


class Horizon(msgspec.Struct, array_like=True, frozen=True, gc=False):
    scope: str  # names the clock and the cluster
    start: int  # `NodeIdentity.boots` of the process that wrote it
    at_ms: int


class HorizonKeeper:
    def __init__(self, stored: Horizon | None, *, scope: str, start: int, boot_ms: Callable[[], int]) -> None:
        self._boot_ms = boot_ms
        self.inherited_ms: int | None = None  # what the log held at this start existed by then
        if stored is not None and (stored.scope, stored.start) == (scope, start - 1):
            self.inherited_ms = min(stored.at_ms, boot_ms() + 1)
        self.current = Horizon(scope, start, self.inherited_ms or 0)

    def advance(self) -> bool:
        """Call before the log receives entries. Returns whether `current` has moved, and must be stored with them."""
        now_ms = self._boot_ms()
        if now_ms < self.current.at_ms:
            return False
        self.current = msgspec.structs.replace(self.current, at_ms=now_ms + LEAD_MS)
        return True

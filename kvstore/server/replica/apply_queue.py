"""The committed entries that a replica has not applied yet: they are out of budget, or wait for a merge source.

The applier (apply.py) fills and drains the queue. Its replica only abandons it, when it stops or gets another state.

Invariant: the group is in `work.held` only while `held_at_ms` is set.
"""

from collections import deque

from kvstore.server.replica.environment import Environment
from kvstore.server.replica.loading import Loading
from raft import Entry


class ApplyQueue:
    __slots__ = ("_environment", "_group", "entries", "held_at_ms", "loading")

    def __init__(self, group: int, environment: Environment) -> None:
        self._group = group
        self._environment = environment
        self.entries: deque[Entry] = deque()
        self.loading: Loading | None = None  # of the first entry, if it is large
        self.held_at_ms = -1  # since when the first entry waits for a merge source; -1 = it does not

    def note_held(self, held: bool) -> None:
        if not held:
            if self.held_at_ms >= 0:
                self.held_at_ms = -1
                self._environment.work.held.pop(self._group, None)
        elif self.held_at_ms < 0:
            self.held_at_ms = self._environment.clock.boot_ms()
            self._environment.work.held[self._group] = None

    def abandon(self, *, keep_entries: bool = False) -> None:
        """Give up applying. A witness keeps the entries, for their membership changes."""
        self.loading = None
        self.note_held(False)
        if not keep_entries:
            self.entries.clear()

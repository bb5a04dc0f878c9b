"""Lets a busy leader batch the followers' work that no commit waits for.

The voters that the last commit did not need become *standbys*, which receive entries in batches. The other followers
receive each entry at once, but learn the commit index once per batch, so they usually only store and acknowledge, and
apply entries in runs. A batch is released when it is full, at each tick, and when something waits for a follower.

Invariant: deferral only delays entries and commit indexes, by at most one tick. It does not affect what is counted.
Invariant: it ends at a membership change, so an append that holds a change reports the previous one as committed.
Invariant: it ends after a tick without a commit, so progress does not depend on the driver ending it.
"""

from __future__ import annotations

from raft.log import RaftLog
from raft.progress import Progress, ProgressState

BATCH_ENTRIES = 16
BATCH_BYTES = 16 * 1024
"""Small enough that applying a batch does not hold up a follower's next acknowledgement for long."""

RACE_ENTRIES = 3
"""Entries sent to all followers between two deferrals, so that former standbys compete on equal terms."""

_REPLICATE = ProgressState.REPLICATE


class Deferral:
    __slots__ = ("_bytes", "_index", "_log", "_tick_commit", "commit", "standbys")

    def __init__(self, log: RaftLog, standbys: list[int]) -> None:
        self.standbys = standbys
        self._log = log
        self._tick_commit = 0  # the commit index at the last tick
        self.release()

    def release(self) -> None:
        """Let the next appends carry everything up to now."""
        self.commit = self._log.commit  # the commit index that appends carry
        self._index = self._log.last_index  # standbys are due the entries up to here
        self._bytes = 0

    @property
    def restart_index(self) -> int:
        """The commit index from which another deferral may start, if this one ends now."""
        return self._log.last_index + RACE_ENTRIES

    def on_proposed(self, size: int) -> None:
        self._bytes += size
        if self._bytes >= BATCH_BYTES or self._log.last_index - self._index >= BATCH_ENTRIES:
            self.release()

    def tick(self) -> bool:
        """Release the batch. Returns False if nothing was committed since the last tick."""
        self.release()
        before, self._tick_commit = self._tick_commit, self.commit
        return self.commit > before

    def can_wait(self, standby: Progress, news_index: int) -> bool:
        """Whether the standby is replicating and was sent everything that is due."""
        return (
            standby.next > self._index
            and standby.state is _REPLICATE
            and not standby.append_due
            and not standby.wants_commit(news_index)
        )

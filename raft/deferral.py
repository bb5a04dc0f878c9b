"""Lets a busy leader batch the followers' work that no commit waits for.

The voters that the last commit did not need are *deferred*: they receive entries in batches. The other followers
receive each entry at once, but learn the commit index once per batch, so they usually only store and acknowledge, and
apply entries in runs. A batch is released when it is full or BATCH_TICKS old, and when something waits for a follower.

Invariant: deferral only delays entries and commit indexes, by at most BATCH_TICKS. It does not affect what is counted.
Invariant: it ends at a membership change, so an append that holds a change reports the previous one as committed.
Invariant: it ends once an entry has waited a whole tick for its commit, so progress does not depend on the driver.
"""

from raft.log import RaftLog
from raft.progress import Progress, ProgressState

BATCH_ENTRIES = 16
BATCH_BYTES = 16 * 1024
"""Small enough that applying a batch does not hold up a follower's next acknowledgement for long."""
BATCH_TICKS = 4
"""On a node with many busy groups, each has only an entry or two per tick."""

TURN_ENTRIES = 64
"""Entries after which the deferred followers may be chosen again, so that races are a small part of the work."""

RACE_ENTRIES = 3
"""Entries sent to all followers between two deferrals, so that the deferred ones compete on equal terms."""

_REPLICATE = ProgressState.REPLICATE


class Deferral:
    __slots__ = ("_bytes", "_first", "_idle_ticks", "_index", "_log", "_tick_index", "_ticks", "commit", "deferred")

    def __init__(self, log: RaftLog, deferred: list[int]) -> None:
        self.deferred = deferred
        self._log = log
        self._first = log.last_index
        self._tick_index = 0  # the last index at the previous tick
        self._idle_ticks = 0  # in a row, without a proposal
        self.release()
        self._ticks = log.last_index % BATCH_TICKS  # groups that start together release at different ticks

    def release(self) -> None:
        """Let the next appends carry everything up to now."""
        self.commit = self._log.commit  # the commit index that appends carry
        self._index = self._log.last_index  # the deferred followers are due the entries up to here
        self._bytes = self._ticks = 0

    @property
    def restart_index(self) -> int:
        """The commit index from which another deferral may start, if this one ends now."""
        return self._log.last_index + RACE_ENTRIES

    def on_proposed(self, size: int) -> None:
        self._bytes += size
        self._idle_ticks = 0
        if self._bytes >= BATCH_BYTES or self._log.last_index - self._index >= BATCH_ENTRIES:
            self.release()

    def tick(self) -> bool:
        """Returns whether that released a batch."""
        self._tick_index = self._log.last_index
        self._ticks += 1
        self._idle_ticks += 1
        if due := self._ticks >= BATCH_TICKS:
            self.release()
        return due

    def is_over(self, *, may_race: bool) -> bool:
        """Whether the group is stalled or idle, or it is time to choose whom to defer again. Ask before `tick`."""
        log = self._log
        if log.commit < self._tick_index or self._idle_ticks >= BATCH_TICKS:
            return True
        return may_race and log.last_index - self._first >= TURN_ENTRIES

    def can_wait(self, follower: Progress, news_index: int) -> bool:
        """Whether a deferred follower is replicating and was sent everything that is due."""
        return (
            follower.next > self._index
            and follower.state is _REPLICATE
            and not follower.append_due
            and not follower.wants_commit(news_index)
        )

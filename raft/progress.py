"""The leader's replication progress and flow control for one peer.

    PROBE      `next` is a guess; send one append and wait for the response
    REPLICATE  the logs match; pipeline appends up to the in-flight limits
    SNAPSHOT   the peer needs compacted entries; pause until the snapshot is reported

Invariant: match < next. Entries up to `match` are durable on the peer, and [match + 1, next) is in flight.
Invariant: `match` never decreases within a term, unless the peer reports lost entries.

Paper: 5.3. Thesis: 10.2.1.
"""

from dataclasses import dataclass
from enum import IntEnum

from raft.inflights import Inflights


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


_PROBE, _REPLICATE, _SNAPSHOT = ProgressState  # globals are faster to read than enum members


@dataclass(slots=True)
class Progress:
    inflights: Inflights
    match: int = 0
    next: int = 1
    state: ProgressState = ProgressState.PROBE
    is_learner: bool = False
    recent_active: bool = False
    """The peer responded since the last quorum check."""
    active_before: bool = False
    """The peer responded between the last two quorum checks."""
    checked: bool = False
    """A quorum check has run since this leader was elected or the peer joined."""
    paused: bool = False
    """PROBE only: a probe is in flight. Cleared by a response to it or to a periodic heartbeat."""
    probe_empty: bool = False
    """PROBE only: the probe has no entries, so its response reports no progress."""
    append_due: bool = False
    """Send an append even if empty, so that the peer reports what it lacks after message loss."""
    beat_due: bool = False
    """A periodic heartbeat is in flight; its response may resume appends. Read rounds are too frequent for that."""
    beat_match: int = 0
    beat_next: int = 0
    """`match` and `next` when the last periodic heartbeat was sent or skipped."""
    unsent_beats: int = 0
    """Heartbeat intervals since entries were last sent."""
    unheard_beats: int = 0
    """Heartbeat intervals since the peer last acknowledged entries."""
    stalled: bool = False
    """At the last heartbeat, nothing in flight at the previous one had been acknowledged."""
    lost_seen: int = 0
    """The nonce of the latest log loss that the peer reported in this term."""
    pending_snapshot: int = 0
    """SNAPSHOT only: the index of the pending snapshot."""
    sent_commit: int = 0
    """The highest commit index sent to the peer for which it has, or was sent, the entries."""
    acked_round: int = 0
    """The newest heartbeat round that the peer answered in this term."""
    promised_round: int = 0
    """The newest one that it answered with a lease promise."""
    support: int = 0
    """The support epoch that the peer reported in this term (support.py); 0 = unknown."""

    @property
    def is_active(self) -> bool:
        """Whether the peer responded recently. Includes the previous interval, since a quorum check resets the flag."""
        return self.recent_active or self.active_before

    @property
    def is_silent(self) -> bool:
        """Whether the peer had time to respond and did not. A new leader has heard from only some voters."""
        return self.checked and not self.is_active

    def on_quorum_checked(self) -> None:
        self.checked = True
        self.active_before = self.recent_active
        self.recent_active = False

    def on_beat(self) -> None:
        """Record that a periodic heartbeat was sent."""
        self.stalled = self.match == self.beat_match and self.match + 1 < self.beat_next
        self._note_beat()
        self.beat_due = True

    def flows(self, covered: int) -> bool:
        """Whether entries were both sent and acknowledged in the last `covered` heartbeat intervals.

        If so, a heartbeat is redundant: the peer hears its leader, is active and is not stalled.
        """
        return self.unsent_beats < covered and self.unheard_beats < covered and self.state is _REPLICATE

    def on_beat_spared(self) -> None:
        """Record that a periodic heartbeat was skipped."""
        self.stalled = False
        self._note_beat()

    def _note_beat(self) -> None:
        self.beat_match = self.match
        self.beat_next = self.next
        self.unsent_beats += 1
        self.unheard_beats += 1

    def on_beat_answered(self, *, last_index: int) -> None:
        """Handle a heartbeat response. If appends seem lost, schedule one to find out."""
        self.beat_due = False
        self.paused = False
        if self.match < last_index and (
            self.state == ProgressState.PROBE or (self.stalled and self.match == self.beat_match)
        ):
            self.append_due = True

    def become_probe(self) -> None:
        # A peer that installed the snapshot has reached its index, even if `match` is older.
        if self.state == ProgressState.SNAPSHOT:
            next_index = max(self.match + 1, self.pending_snapshot + 1)
        else:
            next_index = self.match + 1
        self._reset(ProgressState.PROBE, next_index)

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE, self.match + 1)

    def become_snapshot(self, index: int) -> None:
        self._reset(ProgressState.SNAPSHOT, index + 1)
        self.pending_snapshot = index

    def _reset(self, state: ProgressState, next_index: int) -> None:
        self.state = state
        self.paused = False
        self.probe_empty = False
        self.pending_snapshot = 0
        self.inflights.reset()
        self.next = next_index
        self.sent_commit = min(self.sent_commit, next_index - 1)
        assert self.match < self.next

    def on_sent(self, *, last_index: int, count: int, size: int, commit: int) -> None:
        """An append with `count` entries up to `last_index` and `size` payload bytes went out."""
        assert self.state is not _SNAPSHOT
        self.append_due = False
        if commit > self.sent_commit:
            self.sent_commit = max(self.sent_commit, min(commit, last_index))
        if self.state is _PROBE:
            # Pause after an empty probe too: a second one would reveal nothing more.
            self.paused = True
            self.probe_empty = count == 0
        elif count:
            self.next = last_index + 1
            self.unsent_beats = 0
            self.inflights.add(last_index=last_index, size=size)

    def maybe_update(self, index: int) -> bool:
        """Record that the peer has `index`. Returns False for a stale or duplicate response."""
        if index <= self.match:
            return False
        self.match = index
        self.unheard_beats = 0
        if self.next <= index:
            self.next = index + 1
        self.paused = False
        return True

    def maybe_decrease(self, *, rejected: int, hint: int) -> bool:
        """The peer refused an append after `rejected`; try after `hint`. False when the refusal is out of date."""
        if self.state == ProgressState.SNAPSHOT:
            return False
        if self.state == ProgressState.REPLICATE:
            if rejected <= self.match or rejected >= self.next:
                return False
            # An earlier append was lost. Resume from `match`, which is certain.
            self.inflights.shrink()
            self.become_probe()
            return True
        if rejected != self.next - 1:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = False
        return True

    def on_lost(self, *, nonce: int, durable_index: int) -> None:
        """Discard the peer's earlier acknowledgements because it lost log records.

        Acts once per peer start: many messages report the loss, and each would otherwise restart replication.
        """
        if nonce in (0, self.lost_seen):
            return
        self.lost_seen = nonce
        if durable_index < self.match:
            self.match = 0
            self._reset(ProgressState.PROBE, durable_index + 1)
            self.append_due = True

    def wants_commit(self, commit: int) -> bool:
        """Whether the peer has entries that it does not yet know are committed."""
        return self.sent_commit < commit and self.sent_commit < self.match

    def has_work(self, *, last_index: int, commit: int) -> bool:
        """Whether there is anything to send, subject to flow control."""
        return self.next <= last_index or self.append_due or self.wants_commit(commit)

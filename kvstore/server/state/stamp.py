"""The leader's clock for entries: wall time, limited to between half and twice the rate of real time.

Timestamps are replicated, so replicas never read a clock while applying. They must not jump when the wall clock or the
leader changes, or in-flight mutations would be rejected and expiry would be mistimed. Real time is CLOCK_BOOTTIME. All
times are arguments, in milliseconds.

The upper bound needs a *trusted* timestamp, whose creation time is known. Local ones qualify. Another leader's may be
applied long after creation, as during replay, and would then hold the clock far back. It is trusted only if it and an
earlier one arrived as far apart as they were created, or if the wall clock says that it is new.

Invariant: `next` is never below an applied timestamp, or one that it issued and that may still be applied.
Invariant: a timestamp exceeds an earlier trusted one by at most twice the real time between them, unless the
           store's time was corrected meanwhile.
"""

from collections import deque

import msgspec

PROOF_MS = 2_000  # two remote timestamps this far apart, at a plausible rate, show a live leader rather than replay
SLACK_MS = 500  # arrival jitter tolerated by that check
JUMP_MS = 1_000  # a wall clock this far outside the bounds counts as a jump


class _Anchor(msgspec.Struct, frozen=True, gc=False):
    """A timestamp and when it was seen. Uses half milliseconds so that half-speed steps are not rounded away."""

    stamp: int  # halves // 2
    halves: int
    boot_ms: int


class StampClock:
    """The timestamp source of one running replica."""

    __slots__ = ("_applied", "_corrected", "_given", "_jumping", "_probe", "_trusted", "jumps", "last")

    def __init__(self, stamp: int, boot_ms: int) -> None:
        """`stamp` is the loaded state's timestamp, of unknown age, or 0 if it has none."""
        self.last = stamp  # ms; highest timestamp applied, or issued and not known to be lost
        self.jumps = 0  # times the wall clock was seen to leave the bounds; for a metric
        self._jumping = False
        self._corrected = 0  # see `on_applied`
        self._applied = _Anchor(stamp, 2 * stamp, boot_ms)  # last remote timestamp and when it was applied
        self._trusted: _Anchor | None = None  # last timestamp with a known creation time
        self._probe: _Anchor | None = None  # remote timestamp awaiting a second one to confirm it
        self._given: deque[_Anchor] = deque()  # issued here but not yet applied, ascending

    def fork(self) -> StampClock:
        """Copy the clock and its bounds for a split child, without timestamps issued but not yet applied."""
        child = StampClock(self._applied.stamp, self._applied.boot_ms)
        child._applied, child._trusted, child._probe = self._applied, self._trusted, self._probe
        child._corrected = self._corrected
        child.last = max(self._applied.stamp, self._trusted.stamp if self._trusted else 0)
        return child

    @property
    def is_bounded(self) -> bool:
        """Whether the next stamp is bounded from above, whatever the wall clock says."""
        return self._trusted is not None or bool(self._given)

    def next(self, wall_ms: int, boot_ms: int) -> int:
        """Issue the timestamp for a new proposal."""
        halves = self._halves(wall_ms, boot_ms)
        far = abs(2 * wall_ms - halves) > 2 * JUMP_MS
        if far and not self._jumping:
            self.jumps += 1
        self._jumping = far
        stamp = halves // 2
        if self._given and self._given[-1].stamp == stamp:
            self._given.pop()  # one anchor per timestamp, so at most one per ms
        self._given.append(_Anchor(stamp, halves, boot_ms))
        assert stamp >= self.last
        self.last = stamp
        return stamp

    def on_applied(self, stamp: int, boot_ms: int, corrected: int = 0) -> None:
        """Record the timestamp of an applied entry from any leader, and that of the shard's last CorrectTime."""
        if corrected != self._corrected:  # the shard has skipped, so earlier timestamps no longer bound the next
            self._corrected, self._trusted, self._probe = corrected, None, None
        given = self._given
        while given and given[0].stamp < stamp:
            given.popleft()
        if given and given[0].stamp == stamp:
            self._trusted = self._probe = given[0]
        else:
            # Another leader's entry. Our earlier unapplied entries were overwritten, so discard their timestamps, which
            # may come from a wrong clock. If one is applied anyway, the state's timestamp keeps it and never decreases.
            given.clear()
            trusted, probe, last = self._trusted, self._probe, self._applied.stamp
            if trusted is not None and trusted.stamp > last:
                last = trusted.stamp
            self.last = stamp if stamp > last else last
            self._applied = _Anchor(stamp, 2 * stamp, boot_ms)
            if probe is None or boot_ms - probe.boot_ms >= PROOF_MS:
                self._prove(self._applied)

    def confirm(self, wall_ms: int, boot_ms: int) -> None:
        """Trust the last applied timestamp if the clock agrees with it. An idle shard brings no second one as proof,
        and its next leader would follow any later jump of the clocks."""
        stamp = self._applied.stamp
        if abs(wall_ms - stamp) <= JUMP_MS:
            self._trusted = _Anchor(stamp, 2 * stamp, boot_ms - max(0, wall_ms - stamp))

    def on_replayed(self) -> None:
        """The last applied entry predates this process. The rest of the log follows an election later, and that pause
        must not pass for the pace of a live leader: the clock would then be behind by the whole outage."""
        self._probe = None

    def peek(self, wall_ms: int, boot_ms: int) -> int:
        """The value `next` would return now. A client without a timestamp can base issued_at on it."""
        return self._halves(wall_ms, boot_ms) // 2

    def earliest(self, boot_ms: int) -> int:
        """The lowest value that `next` could return now, whatever the wall clock says."""
        return self.peek(0, boot_ms)

    def _halves(self, wall_ms: int, boot_ms: int) -> int:
        """The wall clock clamped to the current bounds, in half milliseconds."""
        made = self._given[-1] if self._given else self._trusted
        halves, applied = 2 * wall_ms, self._applied
        if made is not None:
            passed = boot_ms - made.boot_ms
            if halves > (high := made.halves + 4 * passed):
                halves = high
            if halves < (low := made.halves + passed):
                halves = low
        if halves < (low := applied.halves + boot_ms - applied.boot_ms):
            halves = low
        return low if halves < (low := 2 * self.last) else halves

    def _prove(self, seen: _Anchor) -> None:
        """Trust a remote timestamp if it and the probe arrived as far apart as they were created."""
        probe, self._probe = self._probe, seen
        if probe is not None:
            made_ms, passed_ms = seen.stamp - probe.stamp, seen.boot_ms - probe.boot_ms
            if passed_ms // 2 - SLACK_MS <= made_ms <= 2 * passed_ms + SLACK_MS:
                self._trusted = seen

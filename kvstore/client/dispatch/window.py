"""Limits the bulk writes that a keyspace's client has in flight to one node, so that they back off together.

Without it, each of hundreds of batches would be sent, shed and sent again on its own schedule. The window halves and
pauses when the node sheds a frame, and grows with each answer.

Invariant: operations wait here only while the link is open, and has frames in flight, is pausing or is about to flush.
Invariant: a waiting operation has no attempt with an unknown outcome, so giving up on it is a definite failure.
"""

import math
import random
from collections import deque
from collections.abc import Iterable

from kvstore.base.errors import KVError, Overloaded
from kvstore.base.limits import ENTRY_OPERATIONS_MAX
from kvstore.client.dispatch.pending import Pending, is_transact
from kvstore.client.retry import BACKOFF_SECONDS_MAX, backoff_seconds

WINDOW_MIN = ENTRY_OPERATIONS_MAX  # in the unit of `traits.cost`
WINDOW_MAX = 16 * ENTRY_OPERATIONS_MAX  # about 200 commits across shards, which leaves frames for other calls
GROWTH = 1 / 8  # per round trip
MARGIN_ROUND_TRIPS = 4
MARGIN_SECONDS_MIN = 0.25
DECAY_PER_SECOND = 0.5  # of the slowest round trip


class Window:
    """Times are loop times."""

    def __init__(self, rng: random.Random) -> None:
        self.limit: float = WINDOW_MAX
        self.used = 0  # the cost of the frames in flight
        self.waiting: deque[Pending] = deque()
        self.commits = 0  # of `transact` calls, among those waiting
        self.paused = False
        self._rng = rng
        self._refusal: KVError | None = None  # the latest since a frame was answered
        self._strikes = 0  # pauses since then
        self._shrunk_at = -math.inf
        self._slowest = 0.0  # of the recent round trips
        self._answered_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether a frame may be sent. It may overshoot the limit."""
        return self.used < self.limit and not self.paused

    @property
    def error(self) -> KVError:
        """For an operation whose time runs out here."""
        return self._refusal or Overloaded("not sent: this client's earlier writes to the node used up the timeout")

    def must_wait(self, pendings: list[Pending]) -> bool:
        """Operations that have waited or were shed before always pass through the queue, and so `is_too_late`."""
        return bool(self.waiting) or not self.is_open or pendings[0].queued_at < math.inf

    def add(self, pendings: list[Pending], now: float) -> None:
        """Retries go first, because they have the least time left."""
        for pending in pendings:
            pending.queued_at = min(pending.queued_at, now)
        self.commits += sum(map(is_transact, pendings))
        if pendings[0].attempts:
            self.waiting.extendleft(reversed(pendings))
        else:
            self.waiting.extend(pendings)

    def replace(self, pendings: Iterable[Pending] = ()) -> list[Pending]:
        """Return the waiting operations, and keep `pendings` in their place."""
        taken, self.waiting = list(self.waiting), deque(pendings)
        self.commits = sum(map(is_transact, self.waiting))
        return taken

    def take_frame(self) -> list[Pending]:
        """Remove the first operation, and as many more as fit into one frame and into the window."""
        taken = [self.waiting.popleft()]
        room = min(ENTRY_OPERATIONS_MAX, self.limit - self.used) - taken[0].cost
        while self.waiting and (room := room - self.waiting[0].cost) >= 0:
            taken.append(self.waiting.popleft())
        self.commits -= sum(map(is_transact, taken))
        return taken

    def is_too_late(self, pending: Pending, now: float) -> bool:
        """Whether it would probably be in flight at its deadline, and so end with an unknown outcome.

        An operation that has waited for less than half of its time is always sent.
        """
        margin = max(MARGIN_SECONDS_MIN, MARGIN_ROUND_TRIPS * self._slowest)
        return pending.deadline - now < min(margin, now - pending.queued_at)

    def reset(self) -> list[Pending]:
        """Forget the frames in flight, and return the waiting operations."""
        self.used = 0
        return self.replace()

    def on_sent(self, cost: int) -> None:
        self.used += cost

    def on_back(self, cost: int) -> None:
        """A frame has ended, with or without an answer."""
        self.used -= cost

    def end_pause(self) -> None:
        self.paused = False

    def on_answered(self, cost: int, sent_at: float, now: float) -> None:
        self.limit = min(WINDOW_MAX, self.limit + cost * GROWTH)
        self._slowest = max(now - sent_at, self._slowest * DECAY_PER_SECOND ** (now - self._answered_at))
        self._answered_at = now
        self._refusal, self._strikes = None, 0

    def on_shed(self, pendings: list[Pending], error: KVError, sent_at: float, now: float) -> float:
        """Return the seconds of the pause that begins, or 0. Frames that were in flight together count once."""
        self._refusal = error
        for pending in pendings:
            pending.queued_at = min(pending.queued_at, sent_at)
        if self.paused or sent_at <= self._shrunk_at:
            return 0.0
        self.limit = max(WINDOW_MIN, min(self.limit, self.used) / 2)
        self._shrunk_at = now
        self._strikes += 1
        self.paused = True
        return backoff_seconds(self._strikes, min(error.retry_after_ms, int(BACKOFF_SECONDS_MAX * 1000)), self._rng)

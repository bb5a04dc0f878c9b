"""A few of the keys that a shard was lately asked for: by them it is cut when it has become too busy.

One operation in so many is taken. How many that is follows the shard's load (`set_pace`), so that the sample is of
about the last half minute, and costs next to nothing, however busy the shard is.

Invariant: an operation is as likely to be taken among many as alone.
Invariant: at most KEYS are kept, and none of a shard that is at rest.
Called by: splits, reading (is_due, take); placement/reports (set_pace); placement/execution/shard_split (keys).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain

from kvstore.base.operations import Mutation, ReadOperation, first_key

KEYS = 256
KEYS_A_SECOND = 10
GOLDEN = 0.618034  # multiples of it, modulo 1, are spread evenly and never repeat
_NEVER = 1 << 62


class KeySample:
    """Of one replica. It begins empty whenever this one becomes the leader."""

    __slots__ = ("_keys", "_left", "_phase", "_step")

    def __init__(self) -> None:
        self._keys: deque[bytes] = deque(maxlen=KEYS)
        self._left = _NEVER  # operations that pass before the next one is taken
        self._step = 0  # one in so many is taken
        self._phase = 0.0

    @property
    def keys(self) -> list[bytes]:
        """The user's, oldest first."""
        return list(self._keys)

    def set_pace(self, operations_a_second: int) -> None:
        """How busy the shard is now."""
        if operations_a_second < KEYS_A_SECOND:
            self._keys.clear()
            self._left = _NEVER
            return
        self._step = operations_a_second // KEYS_A_SECOND
        self._left = min(self._left, self._step)

    def is_due(self, count: int) -> bool:
        """So many operations are carried out, as an entry or in a round of reads; if one of them is to be taken, `take`
        is called with them."""
        self._left -= count
        return self._left < 0

    def take(self, frames: Iterable[Sequence[Mutation | ReadOperation]]) -> None:
        """Those just counted, frame by frame; what was answered meanwhile may be missing."""
        operations = list(chain.from_iterable(frames))
        while self._left < 0:
            if -self._left <= len(operations):
                self._keys.append(first_key(operations[self._left]))
            # The gaps vary around the step: requests that come in a rhythm would otherwise be met at the same beat.
            self._phase = (self._phase + GOLDEN) % 1.0
            self._left += 1 + round(2 * (self._step - 1) * self._phase)

"""What a replica remembers about splits: where to split next, and where the last child is.

A busy shard is split by a sample of its recently accessed keys. The sampling rate follows the load (`set_pace`), so the
sample covers about half a minute at a constant cost.

Invariant: an operation's chance of being sampled does not depend on the size of its batch.
Invariant: at most KEYS keys are kept, and none for an idle shard.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain

from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.base.shards import Route, ShardDescriptor
from kvstore.operations import Mutation, ReadOperation, first_key
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.routes import route_of
from kvstore.server.state.shard_meta import CHILD_FIRST_TERM

KEYS = 256
KEYS_A_SECOND = 10
GOLDEN = 0.618034  # multiples of it, modulo 1, are spread evenly and never repeat
_NEVER = 1 << 62


class KeySample:
    """One replica's sample. It starts empty when the replica becomes leader."""

    __slots__ = ("_keys", "_left", "_phase", "_step")

    def __init__(self) -> None:
        self._keys: deque[bytes] = deque(maxlen=KEYS)
        self._left = _NEVER  # operations to skip before the next sample
        self._step = 0  # mean distance between samples
        self._phase = 0.0

    @property
    def keys(self) -> list[bytes]:
        """User keys, oldest first."""
        return list(self._keys)

    def set_pace(self, operations_a_second: int) -> None:
        """Adapt the sampling rate to the current load."""
        if operations_a_second < KEYS_A_SECOND:
            self._keys.clear()
            self._left = _NEVER
            return
        self._step = operations_a_second // KEYS_A_SECOND
        self._left = min(self._left, self._step)

    def is_due(self, count: int) -> bool:
        """Count executed operations. If this returns True, pass them to `take`."""
        self._left -= count
        return self._left < 0

    def take(self, frames: Iterable[Sequence[Mutation | ReadOperation]]) -> None:
        """Sample the operations just counted. Those of frames that were already answered may be missing."""
        operations = list(chain.from_iterable(frames))
        while self._left < 0:
            if -self._left <= len(operations):
                self._keys.append(first_key(operations[self._left])[:KEY_BYTES_MAX])
            # Vary the gaps, or a periodic workload would always be sampled at the same position.
            self._phase = (self._phase + GOLDEN) % 1.0
            self._left += 1 + round(2 * (self._step - 1) * self._phase)


class SplitHints:
    def __init__(self) -> None:
        self.key_sample = KeySample()
        self.indivisible_version = 0  # shard version at which no split point was found; 0 = none
        self._child: ShardDescriptor | None = None  # as the last split created it
        self._leads_child = False

    def note_search(self, version: int, *, found: bool) -> None:
        """Record the result of a split point search at this shard version."""
        self.indivisible_version = 0 if found else version

    def note_child(self, child: ShardDescriptor, *, leads: bool) -> None:
        self._child, self._leads_child = child, leads

    def child_route(self, version: int, environment: Environment) -> Route | None:
        """The last child's route, if the parent is still at that split's version. Requests refused by the split need
        it before MultiRaft has created the child's replica."""
        if self._child is None or self._child.version != version:
            return None
        leader = environment.address_of(environment.node) if self._leads_child else None
        return route_of(self._child, leader, CHILD_FIRST_TERM, environment)

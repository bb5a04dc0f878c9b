"""The cost of a shard's queued writes, and the rule that admits another frame.

A frame is admitted while the shard's window (admission.py) and its keyspace's share of the node's pool have room.
Otherwise it may use the allowance of its lane. One heavy operation, such as a transaction that reads 25,000 keys, stops
the event loop of every replica by itself. After a slow one, the shard admits no other for REST_FACTOR times as long.

Invariant: the totals are exactly the sums over staged and proposed requests. A leak would refuse writes forever.
Invariant: only a leader's backlog counts towards the node's, so a shard without a quorum takes no room from others.
Invariant: a frame may overshoot a bound, so a maximal operation is admitted whenever a small one would be.
"""

import math

from kvstore.base.limits import ENTRY_OPERATIONS_MAX, SMALL_BYTES, STAGED_BYTES_MAX
from kvstore.operations.traits import Priority, Traits
from kvstore.server.replica.admission import WINDOW_MAX, Admission
from kvstore.server.resources.pool import BULK, FINISHING, INTERNAL, RENEWAL, SMALL, Pool

SMALL_COST = 8
HEAVY_COST = ENTRY_OPERATIONS_MAX  # of the keys that a frame's ranges find
SLOW_APPLY_MS = 50
REST_FACTOR = 2
NODE_WINDOW = WINDOW_MAX  # the cost that fills the node's pool, whatever its size in bytes

ALLOWANCES = (0, 0, 64, 512, 16_384, math.inf)
"""The cost that each lane may queue when the windows are full. Locks and their limits bound the finishing steps.

INTERNAL is for what only nodes send: the Prepares of admitted commits, and the sweeps of ended leases. Refusing one
wastes the work that other shards have done for it.
"""
_LANES = {Priority.RENEWAL: RENEWAL, Priority.FINISHING: FINISHING}


def lane_of(traits: Traits, cost: int, size: int) -> int:
    """`traits` are those of the frame's least urgent operation."""
    if traits.priority:
        return _LANES[traits.priority]
    if traits.access is None:
        return INTERNAL
    return SMALL if cost <= SMALL_COST and size <= SMALL_BYTES else BULK


class Backlog:
    __slots__ = ("_lanes", "_node", "_rest_until_ms", "_unit", "admission", "bytes", "cost", "keyspace")

    def __init__(self, node: Pool) -> None:
        self._node = node
        self._unit = node.total // NODE_WINDOW  # bytes charged for each unit of cost
        self._lanes = [0] * len(ALLOWANCES)
        self._rest_until_ms = 0
        self.admission = Admission()
        self.cost = 0
        self.bytes = 0
        self.keyspace = -1  # the keyspace that it counts towards; -1 = none

    @property
    def charge(self) -> int:
        """What a leader holds of the node's pool."""
        return self.bytes + self.cost * self._unit

    def count_towards(self, keyspace: int) -> None:
        if self.keyspace >= 0:
            self._node.add(self.keyspace, -self.charge)
        self.keyspace = keyspace
        if keyspace >= 0:
            self._node.add(keyspace, self.charge)

    def admits(self, lane: int) -> bool:
        if self.admission.admits(self.cost) and self.bytes < STAGED_BYTES_MAX and self._node.allows(self.keyspace):
            return True
        return self._lanes[lane] < ALLOWANCES[lane]

    def on_heavy_applied(self, took_ms: int, now_ms: int) -> None:
        if took_ms >= SLOW_APPLY_MS:
            self._rest_until_ms = max(self._rest_until_ms + took_ms, now_ms) + REST_FACTOR * took_ms

    def admits_heavy(self, now_ms: int) -> bool:
        return now_ms >= self._rest_until_ms

    def count_refusal(self) -> None:
        """The pool counts it only if it is the cause."""
        self._node.admit(self.keyspace)

    def add(self, lane: int, cost: int, size: int) -> None:
        """Negative amounts remove a request."""
        self._lanes[lane] += cost
        self.cost += cost
        self.bytes += size
        if self.keyspace >= 0:
            self._node.add(self.keyspace, size + cost * self._unit)

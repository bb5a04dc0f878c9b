"""Support epochs, which confirm the leadership of many groups with one message per node.

A linearizable read must know that no quorum has moved to a higher term. Checking each group costs a heartbeat round per
group. Instead, a node keeps one epoch per peer node, and increments it when a replica leaves a term in which it
followed a leader there. Heartbeat responses carry the epoch; afterwards the leader only needs to confirm that it is
unchanged. CockroachDB's store liveness uses similar epochs, but these end on events rather than by a clock.

Invariant: while an epoch lasts, every replica that reported it is still in the term in which it did so.
Invariant: each process starts at a random epoch, so epochs are not reused.
"""

from random import Random

EPOCH_BITS = 62


class Support:
    """This process's support epoch for the leaders on one peer node."""

    __slots__ = ("epoch",)

    def __init__(self, rng: Random) -> None:
        self.epoch = rng.getrandbits(EPOCH_BITS) | 1  # 0 on the wire: none

    def withdraw(self) -> None:
        """Advance the epoch because a supporting replica left its term."""
        self.epoch += 1

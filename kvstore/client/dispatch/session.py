"""The client session, which makes retried mutations take effect exactly once.

A mutation gets its sequence number when first framed. Numbers are allocated in one block per frame, so completing a
frame costs one subtraction. `low` is the acknowledgement watermark: shards may discard results below it.

The session also tracks each shard's clock for timestamping, because shards absorb wall clock jumps independently.

Invariant: a sequence number is never reused.
Invariant: `low()` never passes a pending mutation. It may lag by up to a block, which only delays cleanup.
"""

import random
from collections import deque
from collections.abc import Container

import msgspec

from kvstore.base.limits import SESSION_BYTES


class SeqBlock(msgspec.Struct, eq=False, gc=False):
    """The numbers of one frame's mutations."""

    first: int
    remaining: int  # of them not settled yet


class Session:
    """One per client object, for its whole life."""

    def __init__(self, rng: random.Random) -> None:
        self.id = rng.getrandbits(8 * SESSION_BYTES).to_bytes(SESSION_BYTES, "big")
        self._next = 1  # 0 means "no sequence" on the wire
        self._blocks: deque[SeqBlock] = deque()
        self._stamps: dict[int, tuple[int, float]] = {}  # by shard: (ms, loop time when received)

    def begin(self, count: int) -> SeqBlock:
        """A block of `count` new numbers, from `first` up."""
        assert count > 0
        block = SeqBlock(self._next, count)
        self._next += count
        self._blocks.append(block)
        return block

    def low(self) -> int:
        """The lowest sequence number that may be pending, or the next unused one."""
        blocks = self._blocks
        while blocks and blocks[0].remaining == 0:
            blocks.popleft()
        if not blocks:
            return self._next
        assert blocks[0].remaining > 0
        return blocks[0].first

    def heard(self, shard: int, stamp: int, now: float) -> None:
        """Record the shard's reported time, in ms."""
        self._stamps[shard] = (stamp, now)

    def stamp_ms(self, shard: int, now: float, default: int = 0) -> int:
        """Estimate the shard's clock, or return `default` if it has not reported one."""
        heard = self._stamps.get(shard)
        if heard is None:
            return default
        stamp, heard_at = heard
        return stamp + int((now - heard_at) * 1000)

    def forget_stamps(self, shards: Container[int]) -> None:
        """Drop the timestamps of all shards except `shards`."""
        for shard in [shard for shard in self._stamps if shard not in shards]:
            del self._stamps[shard]

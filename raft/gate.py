"""Lets a driver bound the entries that all its groups have in flight, or have handed out and not yet applied.

The limits of `Config` hold per group and always let one entry pass, so they add up on a node with many groups.

Invariant: the gate only delays batches, so it cannot affect safety. Heartbeats and empty appends always pass.
"""

from collections.abc import Callable

Admit = Callable[[int, int], bool]
"""(destination, payload bytes) -> whether the batch may go now. The state machine is the destination NO_REPLICA."""


class BatchGate:
    __slots__ = ("_admit", "free_bytes", "held")

    def __init__(self, admit: Admit = lambda _to, _size: True, free_bytes: int = 1 << 62) -> None:
        self._admit = admit
        self.free_bytes = free_bytes  # this much may be pending for a destination without asking
        self.held: tuple[int, ...] = ()  # the refused destinations, whose entries are not read again meanwhile

    def passes(self, to_id: int, *, pending: int, size: int) -> bool:
        if pending + size <= self.free_bytes or self._admit(to_id, size):
            return True
        self.held += (to_id,)
        return False

    def release(self, to_id: int) -> None:
        self.held = tuple([one for one in self.held if one != to_id])

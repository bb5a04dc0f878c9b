"""Divides a node's limited resource, such as watches or buffer memory, among keyspaces.

Invariant: a keyspace gets more only while it holds less than remains free, so a busy one leaves room for the others.
"""

from __future__ import annotations


class Shares:
    """With a `ratio`, a keyspace may hold that many times what remains free: a ratio of 9 allows one keyspace 90%."""

    __slots__ = ("_held", "_ratio", "_total", "used")

    def __init__(self, total: int, *, ratio: int = 1) -> None:
        self.used = 0
        self._total = total
        self._ratio = ratio
        self._held: dict[int | str, int] = {}  # by keyspace number or name; never 0

    def allows(self, keyspace: int | str, amount: int = 1) -> bool:
        free = self._total - self.used
        return amount <= free and self._held.get(keyspace, 0) < free * self._ratio

    def add(self, keyspace: int | str, amount: int) -> None:
        """Record use, whether or not it is allowed. A negative amount releases it."""
        self.used += amount
        held = self._held.pop(keyspace, 0) + amount
        assert held >= 0, "more was released than taken"
        if held:
            self._held[keyspace] = held

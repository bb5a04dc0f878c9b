"""Which keyspaces there are, as this node knows: from its replica of the meta group, and from what it was told.

Keyspaces are only added, so whoever knows more knows better, and a node that knows as many as another knows the same.

Invariant: a name that is known here has that number for ever. That one is not known says nothing before `certain`: a
           node that has just started may have an old state. Later it may be missing for the moment that it takes to
           tell of a new one.
Called by: shard_map (holds it), router, admin and its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.base.errors import DamagedRecord
from kvstore.base.ids import META_SHARD, SYSTEM_KEYSPACE
from kvstore.meta.keyspaces import numbers_of, read_keyspaces
from kvstore.replica.replica import Replica
from kvstore.state.shard import ShardState

SYSTEM_NAME = "_system"


class Keyspaces:
    """See the module."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the host's, by group."""
        self.on_change: Callable[[], None] = lambda: None  # there is one more
        self._replicas = replicas
        self._numbers = numbers_of(())
        self.certain = False  # the leader of the meta group has told since the start, or is here
        self._seen: tuple[ShardState | None, int] = (None, -1)  # the meta group's state as last read, its revision

    def numbers(self) -> dict[str, int]:
        """By name. Not to be changed."""
        meta = self._replicas.get(META_SHARD)
        state = None if meta is None else meta.state
        if state is not None and self._seen != (state, state.revision):
            try:
                self.learn(numbers_of(read_keyspaces(state)))
            except DamagedRecord:
                return self._numbers  # whoever reads it next for more than names deals with that
            self._seen = (state, state.revision)
        if meta is not None and meta.leads is not None:
            self.certain = True
        return self._numbers

    def learn(self, told: Mapping[str, int], *, certain: bool = False) -> None:
        """`certain`: it is all that the meta group's leader knows, or what this node did not know of that."""
        self.certain = self.certain or certain
        more = {name: number for name, number in told.items() if name not in self._numbers}
        if more:
            self._numbers = self._numbers | more
            self.on_change()

    def name(self, number: int) -> str:
        """For people; the number itself where the name is not known here."""
        if number == SYSTEM_KEYSPACE:
            return SYSTEM_NAME
        return next((name for name, one in self.numbers().items() if one == number), str(number))

"""What a replica remembers about splits: where to split next, and where the last child is."""

from __future__ import annotations

from kvstore.base.shards import Route, ShardDescriptor
from kvstore.replica.environment import Environment
from kvstore.replica.key_sample import KeySample
from kvstore.replica.routes import route_of
from kvstore.state.shard_meta import CHILD_FIRST_TERM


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
        it before the host has created the child's replica."""
        if self._child is None or self._child.version != version:
            return None
        leader = environment.address_of(environment.node) if self._leads_child else None
        return route_of(self._child, leader, CHILD_FIRST_TERM, environment)

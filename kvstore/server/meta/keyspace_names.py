"""This node's cache of keyspace names, filled from its meta replica, from the meta leader, or else from other nodes.

Invariant: a name's number only rises, when it is created again, and a deleted number never returns.
Invariant: a missing name proves nothing until `certain` is set, because a restarted or partitioned node may have stale
           state. While it is set, a new keyspace is missing only until its name has propagated.
Called by: router (which owns the instance), admin.
"""

from collections.abc import Callable, Mapping, Set
from typing import NamedTuple

from kvstore.base.errors import DamagedRecord, KVError, NotFound, Unavailable
from kvstore.base.ids import META_SHARD, SYSTEM_KEYSPACE
from kvstore.server.meta.keyspace_tombstones import read_deleted
from kvstore.server.meta.keyspaces import numbers_of, read_keyspaces
from kvstore.server.meta.policy import policy_version
from kvstore.server.replica.replica import Replica
from kvstore.server.state.shard import ShardState

SYSTEM_NAME = "_system"


class Matching(NamedTuple):
    """Which keyspaces a worker's pattern may select, by number."""

    settled: frozenset[int] = frozenset()  # those that existed before this node last fetched the policy
    unmatched: frozenset[int] | None = None  # those that the policy excludes; None until every member supports that


class Keyspaces:
    """Maps keyspace names to numbers."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the host's replicas by group id."""
        self.on_change: Callable[[], None] = lambda: None  # called when a keyspace is added, or `matching` changes
        self.on_delete: Callable[[], None] = lambda: None  # called when `deleted` grows
        self.deleted: set[int] = set()
        self.matching = Matching()
        self._policy_version = 0  # at which the local meta replica's deletions were last read
        self._replicas = replicas
        self._numbers = numbers_of(())
        self.certain = False  # synchronized with the meta leader since startup and since the last failed attempt
        self._seen: tuple[ShardState | None, int] = (None, -1)  # meta state and revision last read
        self._damaged: ShardState | None = None  # a meta state that could not be read

    def numbers(self) -> dict[str, int]:
        """Return the numbers by name. Callers must not modify the result."""
        meta = self._replicas.get(META_SHARD)
        state = None if meta is None else meta.state
        if state is not None and state is self._damaged:
            return self._numbers
        if meta is not None and state is not None and self._seen != (state, state.revision):
            try:
                if (version := policy_version(state)) > self._policy_version:
                    self.forget(read_deleted(state))
                    self._policy_version = version
                self.learn(numbers_of(read_keyspaces(state)))
            except DamagedRecord as error:
                self._damaged, self.certain = state, False
                meta.report_damage(error)
                return self._numbers
            self._seen, self._damaged = (state, state.revision), None
        if not self.certain and meta is not None and meta.leads is not None:
            self.certain = True
        return self._numbers

    def learn(self, numbers: Mapping[str, int], *, certain: bool = False) -> None:
        """Add names. `certain`: with these, this node knows every keyspace that the meta leader knows."""
        self.certain = self.certain or certain
        more = {
            name: number
            for name, number in numbers.items()
            if number > self._numbers.get(name, 0) and number not in self.deleted
        }
        if more:
            self._numbers = self._numbers | more
            self.on_change()

    def settle(self, matching: Matching) -> None:
        """Take what a fetch of the policy has shown. Fetches may overlap, so what is settled stays so."""
        matching = matching._replace(settled=(matching.settled | self.matching.settled) - self.deleted)
        if matching != self.matching:
            self.matching = matching
            self.on_change()

    def absent(self, text: str) -> KVError:
        """The error for a keyspace, shard or member that this node does not know."""
        if self.certain:
            return NotFound(text)
        return Unavailable(f"{text}, but this node may be behind the meta group; try again")

    def forget(self, numbers: Set[int]) -> None:
        """Record deleted keyspaces."""
        if not numbers <= self.deleted:
            self.deleted |= numbers
            self._numbers = {name: number for name, number in self._numbers.items() if number not in numbers}
            self.on_delete()

    def count(self) -> int:
        """Count the known keyspaces, deleted ones included. A node with the meta leader's count is missing no name."""
        return len(self.numbers()) + len(self.deleted)

    def name(self, number: int) -> str:
        """Return the name for display, or the number as text if the name is unknown."""
        if number == SYSTEM_KEYSPACE:
            return SYSTEM_NAME
        return next((name for name, one in self.numbers().items() if one == number), str(number))

"""The nodes that share a group with this one, and therefore need a connection.

The number of connections depends on the node's replicas, not on the size of the cluster.

Invariant: `nodes` includes every node in a local descriptor, learners too, and keeps it for `linger_ms` afterwards. A
           removed replica must learn of its removal, and its vote may still be needed (`core.removal_linger_ms`).
"""

from collections import Counter
from collections.abc import Collection
from typing import Protocol

from kvstore.base.shards import ShardDescriptor


class Described(Protocol):
    """The part of ShardState that PeerSet reads."""

    @property
    def descriptor(self) -> ShardDescriptor: ...


class PeerSet:
    def __init__(self, node: str, *, linger_ms: int) -> None:
        """`node` is the local node's id, which is never in the set."""
        self.grew = False  # a node was added since the last call of `nodes`
        self._own = node
        self._linger_ms = linger_ms
        self._seen: dict[int, ShardDescriptor] = {}  # by group
        self._groups: Counter[str] = Counter()  # node -> number of shared groups, if positive
        self._former: dict[str, int] = {}  # node -> when it stopped sharing a group, boot clock

    @property
    def current(self) -> Collection[str]:
        """The nodes that share a group now."""
        return self._groups.keys()

    def settle(self, group: int, state: Described | None, now_ms: int) -> None:
        """Update the set from the group's current descriptor."""
        descriptor = None if state is None else state.descriptor
        before = self._seen.get(group)
        if descriptor is before:
            return
        if descriptor is None:
            self.drop(group, now_ms)
            return
        self._seen[group] = descriptor
        for place in descriptor.replicas:  # add first, so that a remaining node's count never reaches 0
            self._add(place.node)
        if before is not None:
            self._leave(before, now_ms)

    def drop(self, group: int, now_ms: int) -> None:
        """Forget a group that no longer has a local replica."""
        before = self._seen.pop(group, None)
        if before is not None:
            self._leave(before, now_ms)

    def nodes(self, now_ms: int) -> list[str]:
        """Return the sorted node ids and reset `grew`."""
        self.grew = False
        self._former = {node: at for node, at in self._former.items() if now_ms - at < self._linger_ms}
        return sorted({**self._groups, **self._former})

    def _add(self, node: str) -> None:
        if node == self._own:
            return
        self._groups[node] += 1
        if self._groups[node] == 1 and self._former.pop(node, None) is None:
            self.grew = True

    def _leave(self, descriptor: ShardDescriptor, now_ms: int) -> None:
        for place in descriptor.replicas:
            if place.node == self._own:
                continue
            self._groups[place.node] -= 1
            if not self._groups[place.node]:
                del self._groups[place.node]
                self._former[place.node] = now_ms

"""Checks shard ranges against the newest descriptors that any node has applied."""

from collections.abc import Iterable
from itertools import pairwise

from kvstore.base.shards import ShardDescriptor, keyspace_range


class Broken(Exception):
    """An invariant was violated."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant


class Ranges:
    def __init__(self) -> None:
        self._newest: dict[int, ShardDescriptor] = {}
        self._by_epoch: dict[tuple[int, int, int], tuple[ShardDescriptor, str]] = {}
        self._frozen: dict[int, tuple[int, int | None]] = {}  # shard -> (log index, merge target)
        self._over: dict[int, None] = {}  # shards that no longer exist

    def see(self, name: str, descriptor: ShardDescriptor, index: int) -> bool:
        """Record a descriptor and return whether a range changed. Raises Broken."""
        epoch = descriptor.id, descriptor.version, descriptor.conf
        known, other = self._by_epoch.setdefault(epoch, (descriptor, name))
        if known is not descriptor and (known.start, known.end) != (descriptor.start, descriptor.end):
            text = f"shard {descriptor.id} in epoch {epoch[1:]} is {known} on {other} and {descriptor} on {name}"
            raise Broken("ranges", f"{text} at {index}")
        before = self._newest.get(descriptor.id)
        if before is not None and (before.version, before.conf) >= (descriptor.version, descriptor.conf):
            return False
        self._newest[descriptor.id] = descriptor
        return before is None or before.version != descriptor.version

    def freeze(self, shard: int, index: int, target: int | None) -> None:
        """Record whether the shard is frozen for a merge at this log index."""
        if index > self._frozen.get(shard, (0, None))[0]:
            self._frozen[shard] = index, target

    def check(self) -> None:
        """Raises Broken."""
        for shard, (_, target) in self._frozen.items():
            source, whole = self._newest[shard], None if target is None else self._newest.get(target)
            if whole is not None and whole.version > source.version and whole.covers(source.start):
                self._over[shard] = None
        keyspaces: dict[int, list[ShardDescriptor]] = {}
        for shard, descriptor in self._newest.items():
            if shard not in self._over:
                keyspaces.setdefault(descriptor.keyspace, []).append(descriptor)
        for keyspace, descriptors in keyspaces.items():
            reached, end = keyspace_range(keyspace)
            for one in sorted(descriptors, key=lambda one: one.start):
                if one.start != reached:
                    what = "a gap" if one.start > reached else "an overlap"
                    raise Broken("ranges", f"{what} of keyspace {keyspace} before shard {one.id}: {_all(descriptors)}")
                reached = one.end
            if reached != end:
                raise Broken("ranges", f"keyspace {keyspace} is not covered to its end: {_all(descriptors)}")

    def check_node(self, name: str, descriptors: Iterable[ShardDescriptor]) -> None:
        """Raises Broken."""
        ordered = sorted(descriptors, key=lambda one: one.start)
        for one, other in pairwise(ordered):
            if one.end > other.start:
                raise Broken("ranges", f"shards {one.id} and {other.id} overlap on {name}: {_all(ordered)}")

    @property
    def newest(self) -> dict[int, ShardDescriptor]:
        return {shard: one for shard, one in self._newest.items() if shard not in self._over}


def _all(descriptors: Iterable[ShardDescriptor]) -> str:
    return ", ".join(
        f"{one.id} v{one.version} [{one.start!r}, {one.end!r})"
        for one in sorted(descriptors, key=lambda one: one.start)
    )

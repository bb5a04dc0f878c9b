"""One keyspace as the plan leaves it, and the repairs and findings that accumulate for it."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.base.key_ranges import overlap
from kvstore.operations import Mutation
from kvstore.operations.two_phase import Branch, KeyRange, Resolve
from kvstore.server.recovery.findings import Finding
from kvstore.server.recovery.references import PartSeen, References, Written


@dataclass(eq=False)
class Shard:
    id: int
    range: KeyRange
    recovered: bool  # False: it has its majority, and so has lost nothing
    seen: References
    known: bool = True  # False: it may hold more than `seen`
    repairs: list[list[Mutation]] = field(default_factory=list)  # log entries to append
    committing: list[Written] = field(default_factory=list)  # the writes of its parts that will be committed
    resolved: set[bytes] = field(default_factory=set)  # the attempts whose locks `repairs` release
    doubts: set[int] = field(default_factory=set)  # shards that it may disagree with in ways that cannot be named

    @property
    def writable(self) -> bool:
        """Only the log of a sole voter can be extended offline."""
        return self.recovered and self.known and not self.seen.frozen

    def resolve(self, part: PartSeen, branch: Branch | None) -> None:
        """End the part now if possible, so that its locks cannot block the repair of a lease."""
        if self.writable:
            self.repairs.append([Resolve(0, *part.range, part.attempt, branch)])
            self.resolved.add(part.attempt.id)


class Keyspace:
    def __init__(self, name: str, shards: Iterable[Shard]) -> None:
        """The shards must cover the keyspace without overlap."""
        self.name = name
        self.shards = sorted(shards, key=lambda one: one.range[0])
        self.recovered = [one for one in self.shards if one.recovered]
        self.findings: list[Finding] = []

    def _position(self, key: bytes) -> int:
        return bisect_right(self.shards, key, key=lambda one: one.range[0]) - 1

    def shard_of(self, key: bytes) -> Shard:
        return self.shards[self._position(key)]

    def pieces(self, bounds: KeyRange) -> Iterable[tuple[Shard, KeyRange]]:
        for at in range(self._position(bounds[0]), len(self.shards)):
            if (piece := overlap(*bounds, *self.shards[at].range)) is None:
                return
            yield self.shards[at], piece

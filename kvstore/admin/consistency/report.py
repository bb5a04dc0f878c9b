"""The result of a consistency check, and the rule that decides which replicas are rebuilt. Pure.

Invariant: only hashes taken at the same log index are compared.
Invariant: no replica is rebuilt unless more than half of all voters, reachable or not, have the same hash.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace


class ReplicaResult(msgspec.Struct, frozen=True, kw_only=True):
    node: str  # name
    replica_id: int
    voter: bool
    index: int = 0
    hash: str | None = None
    corrupt: bool = False  # a stored record failed its checksum
    forked: bool = False  # it has applied an entry that is not in the leader's log
    error: str | None = None  # why the replica was not compared
    rebuild: bool = False


class Report(msgspec.Struct, frozen=True, kw_only=True):
    shard: int
    index: int
    status: Literal["consistent", "inconsistent", "incomplete"]
    majority_hash: str | None
    replicas: list[ReplicaResult]

    @property
    def diverged(self) -> bool:
        return len({one.hash for one in self.replicas if one.hash}) > 1 or any(one.forked for one in self.replicas)


def compare(shard: int, results: Sequence[ReplicaResult], *, may_rebuild: bool) -> Report:
    """`results` has one element for every replica of the shard."""
    indexes = Counter(one.index for one in results if one.hash or one.corrupt)
    index = max(indexes, key=indexes.__getitem__, default=0)
    replicas = [
        replace(one, hash=None, error=f"hashed at index {one.index}") if one.hash and one.index != index else one
        for one in results
    ]
    votes = Counter(one.hash for one in replicas if one.voter)
    majority = next((digest for digest, count in votes.items() if 2 * count > votes.total()), None)
    if majority is not None and may_rebuild:
        replicas = [
            replace(one, rebuild=one.corrupt or one.forked or one.hash not in (None, majority)) for one in replicas
        ]
    report = Report(shard=shard, index=index, status="consistent", majority_hash=majority, replicas=replicas)
    if report.diverged or any(one.corrupt for one in replicas):
        return replace(report, status="inconsistent")
    return report if all(one.hash for one in replicas) else replace(report, status="incomplete")

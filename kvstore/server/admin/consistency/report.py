"""Compares the replicas' hashes, and decides which replicas are rebuilt. Pure.

Invariant: only hashes taken at the same log index are compared.
Invariant: no replica is rebuilt unless more than half of all voters, reachable or not, have the same hash.
"""

from collections import Counter
from collections.abc import Sequence

from kvstore.base.documents import ConsistencyReport, ReplicaHash


def has_diverged(replicas: Sequence[ReplicaHash]) -> bool:
    return len({one["hash"] for one in replicas if one["hash"]}) > 1 or any(one["forked"] for one in replicas)


def compare(shard: int, results: Sequence[ReplicaHash], *, may_rebuild: bool) -> ConsistencyReport:
    """`results` has one element for every replica of the shard."""
    indexes = Counter(one["index"] for one in results if one["hash"] or one["corrupt"])
    index = max(indexes, key=indexes.__getitem__, default=0)
    replicas = [one.copy() for one in results]
    for one in replicas:
        if one["hash"] and one["index"] != index:
            one["hash"], one["error"] = None, f"hashed at index {one['index']}"
    votes = Counter(one["hash"] for one in replicas if one["voter"])
    majority = next((digest for digest, count in votes.items() if 2 * count > votes.total()), None)
    if majority is not None and may_rebuild:
        for one in replicas:
            one["rebuild"] = one["corrupt"] or one["forked"] or one["hash"] not in (None, majority)
    if has_diverged(replicas) or any(one["corrupt"] for one in replicas):
        status = "inconsistent"
    else:
        status = "consistent" if all(one["hash"] for one in replicas) else "incomplete"
    return {"shard": shard, "index": index, "status": status, "majority_hash": majority, "replicas": replicas}

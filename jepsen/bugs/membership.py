"""Bugs in adding and removing replicas."""

from __future__ import annotations

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_LONG = {"nodes": 5, "fault_seconds": 20.0, "rate": 15.0}
_HASTY = {"flush_ms": 300, "tick_ms": 20, "heartbeat_ms": 40, "election_ms": 300}
"""Destroys removed replicas quickly, while a partitioned peer still considers them members."""

BUGS = (
    Bug(
        name="removed-replica-rises",
        says="A message recreates a removed replica with empty state, because its tombstone is ignored.",
        seen="TiKV #1262, #10533",
        patches=(
            Edit(
                "kvstore.host.core:HostCore._on_stranger",
                "self.tombstones.get(envelope.group, 0) >= envelope.message.to_id",
                "False",
            ),
            Edit(
                "kvstore.host.lifecycle:Lifecycle.admit",
                "self.core.tombstones.get(group, 0) >= replica_id",
                "False",
            ),
        ),
        world=Store("register", ("move", "partition-one", "flapping"), {**_LONG, **_HASTY}),
    ),
)

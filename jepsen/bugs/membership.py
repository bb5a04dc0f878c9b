"""Replicas that come and go."""

from __future__ import annotations

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_LONG = {"nodes": 5, "fault_seconds": 20.0, "rate": 15.0}
_HASTY = {"flush_ms": 300, "tick_ms": 20, "heartbeat_ms": 40, "election_ms": 300}
"""A removed replica is destroyed after a second or two, when one that was cut off still knows it."""

BUGS = (
    Bug(
        name="removed-replica-rises",
        says="The tombstone of a removed replica is not looked at: a message makes it again, without its memory.",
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

"""Bugs in adding and removing replicas."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_HASTY = {"flush_ms": 300, "tick_ms": 20, "heartbeat_ms": 40, "election_ms": 300}
"""Destroys removed replicas quickly."""
_LATE_DUPLICATES = (
    Edit(
        "kvstore.server.multiraft.driver:MultiRaft.on_messages",
        "core = self.core",
        "core = self.core\n"
        "    if type(messages) is list:\n"
        "        self._loop.call_later(4.0, self.on_messages, node, tuple(messages))\n"
        "    else:\n"
        "        messages = [one for one in messages if one.group not in core.replicas]",
    ),
)
"""Delivers each message again after a delay, if its replica is gone by then."""

BUGS = (
    Bug(
        name="removed-replica-rises",
        says="A message recreates a removed replica with empty state, because its tombstone is ignored.",
        seen="TiKV #1262, #10533",
        patches=(
            Edit(
                "kvstore.server.multiraft.core:MultiRaftCore._on_stranger",
                "self.tombstones.get(envelope.group, 0) >= envelope.message.to_id",
                "False",
            ),
            Edit(
                "kvstore.server.multiraft.lifecycle:Lifecycle.admit",
                "self.core.tombstones.get(group, 0) >= replica_id",
                "False",
            ),
        ),
        world=Store("register", ("move",), {**_HASTY, "nodes": 5, "rate": 15.0}, _LATE_DUPLICATES),
    ),
)

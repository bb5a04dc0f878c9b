"""Bugs that make a retried write apply twice."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit
from jepsen.bugs.storage import SMALL_LOG

_LOST_ANSWERS = ("lossy", "partition-clients", "partition-leader", "pause", "kill")

RESETS = (
    Edit(
        "jepsen.sim.wire:_Served._work",
        "self._stream.send_down(message)",
        'self.answers = getattr(self, "answers", 0) + 1\n'
        "        if self.answers % 7 == 0:\n"
        "            self._over = True\n"
        "            session.lost()\n"
        "            self._stream.end_by_server()\n"
        "            break\n"
        "        self._stream.send_down(message)",
    ),
)
"""Resets the connection on every seventh message to a client, to force retries."""

BUGS = (
    Bug(
        name="retry-done-again",
        says="The session table is ignored, so a retried write is applied twice.",
        seen="jetcd 0.8.2 (Jepsen 2024)",
        patches=(
            Edit(
                "kvstore.server.state.sessions:Sessions.enter",
                "session = self.table.get(session_id)",
                'session_id += b"%d" % len(self.table)\n    session = self.table.get(session_id)',
            ),
        ),
        world=Store("append", _LOST_ANSWERS),
    ),
    Bug(
        name="retry-with-a-new-number",
        says="The client assigns a new sequence number to a retry.",
        seen="jetcd 0.8.2 (Jepsen 2024); etcd #18424",
        patches=(
            Edit(
                "kvstore.client.dispatch.dispatcher:Dispatcher._doubt",
                "pending.attempts += 1",
                "pending.attempts += 1\n"
                "        if pending.block is not None:\n"
                "            pending.block.remaining -= 1\n"
                "            pending.block, pending.issued_at = None, UNSTAMPED",
            ),
        ),
        world=Store("append", _LOST_ANSWERS),
    ),
    Bug(
        name="sessions-not-flushed",
        says="A flush omits the session table.",
        seen="classic (Raft thesis, 6.3)",
        patches=(
            Edit(
                "kvstore.storage.state.flush_job:FlushJob._write",
                "_write_sessions(txn, group, change.sessions, checkpoint)",
                "pass",
            ),
        ),
        world=Store("append", ("kill-all", "lossy", "partition-clients", "kill-often"), {"flush_ms": 300}),
    ),
    Bug(
        name="sessions-not-in-snapshots",
        says="A snapshot omits the session table.",
        seen="classic (Raft thesis, 6.3)",
        patches=(
            Edit(
                "kvstore.storage.state.snapshot_reader:LmdbSnapshot.__init__",
                "ranges if sessions else ranges[:1]",
                "ranges[:-1] if sessions else ranges[:1]",
            ),
        ),
        world=Store(
            "append", ("kill", "partition-one", "partition-leader", "lossy", "transfer"), {"flush_ms": 300}, SMALL_LOG
        ),
    ),
    Bug(
        name="sessions-lost-in-a-split",
        says="The right-hand shard of a split starts with an empty session table.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.state.shard:ShardState.apply_split",
                "child._sessions = self._sessions.fork()",
                "pass",
            ),
        ),
        world=Store(
            "watch",
            ("split",),
            {
                "clients": 12,
                "rate": 120.0,
                "latency_seconds": (0.0075, 0.03),
                "pause_seconds": (0.3, 1.0),
                "fault_seconds": 4.0,
                "shards": 1,
            },
            RESETS,
        ),
    ),
)

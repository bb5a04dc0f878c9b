"""Bugs that make an archived cut differ from the keyspace."""

from __future__ import annotations

from dataclasses import replace

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit

_BUSY = Store(
    "archive", (), {"nodes": 3, "shards": 3, "fault_seconds": 4.0, "latency_seconds": (0.005, 0.02), "loss": 0.0}
)

BUGS = (
    Bug(
        name="cut-inside-a-transaction",
        says="A cut notes each shard's revision without locking, so it can hold half of a transaction.",
        seen="classic (a backup of each shard at its own moment)",
        patches=(
            Edit("kvstore.state.recorder:Recorder.change_pin", "UNSETTLED", "self._executor.revision"),
            Edit(
                "kvstore.service.snapshots:_Range.take",
                "await self._lock_together(deadline)",
                "Position(sorted(pinned.items()), self._end)",
            ),
        ),
        world=replace(_BUSY, ground=(Constant("jepsen.workloads.archive:SHARES", {"transfer": 1}),)),
    ),
    Bug(
        name="missed-tombstone",
        says="An increment leaves out deleted keys, so a restore revives them.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.host.increment_source:IncrementSource._add",
                "if record is None or record.mod_revision:",
                "if record is None:\n                continue\n            if record.mod_revision:",
            ),
        ),
        world=_BUSY,
    ),
    Bug(
        name="missed-ttl-removal",
        says="Removing a TTL leaves no history, so the restored key expires.",
        seen="classic (a backup that replays change events)",
        patches=(
            Edit(
                "kvstore.state.apply:Executor._set_ttl",
                "if log is None or not log.takes_notes:",
                "if log is None or not log.takes_notes or not operation.ttl_ms:",
            ),
        ),
        world=_BUSY,
    ),
)

"""Bugs that make an archived cut differ from the keyspace, or an archive seem better than it is."""

from dataclasses import replace

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit

_IMPATIENT = Constant("jepsen.workloads.archive:PATIENCE_SECONDS", 8.0)  # enough for a cluster without faults
_BUSY = Store(
    "archive",
    (),
    {"nodes": 3, "shards": 3, "fault_seconds": 4.0, "latency_seconds": (0.005, 0.02), "loss": 0.0},
    (_IMPATIENT,),
)


def _with_only(fault: str) -> Store:
    """Puts and one kind of fault. No chain is merged, because a merge notices lost files too."""
    ground = (
        _IMPATIENT,
        Constant("jepsen.workloads.archive:SHARES", {"put": 5, fault: 1}),
        Constant("jepsen.workloads.archive_followers:DAMAGED_FILES_MAX", (4,)),
        Constant("jepsen.workloads.archive_followers:INCREMENTS_MAX", (3_000,)),
        Constant("jepsen.workloads.archive_followers:RETAIN_SECONDS", (3_600.0,)),
    )
    return Store("archive", (), {"nodes": 3, "shards": 1, "fault_seconds": 2.0, "loss": 0.0}, ground)


BUGS = (
    Bug(
        name="cut-inside-a-transaction",
        says="A cut notes each shard's revision without locking, so it can hold half of a transaction.",
        seen="classic (a backup of each shard at its own moment)",
        patches=(
            Edit("kvstore.server.state.recorder:Recorder.change_pin", "UNSETTLED", "self._executor.revision"),
            Edit(
                "kvstore.server.service.shard_range:ShardRange.take",
                "await self.lock_together(deadline)",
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
                "kvstore.server.multiraft.backup.increment_source:IncrementSource._add",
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
                "kvstore.server.state.apply:Executor._set_ttl",
                "if log is None or not (",
                "if log is None or not operation.ttl_ms or not (",
            ),
        ),
        world=_BUSY,
    ),
    Bug(
        name="any-cluster-is-related",
        says="The follower of an unrelated cluster continues an archive, and so hides its cuts.",
        seen="kvstore 0.4.0",
        patches=(
            Edit("kvstore.backups.archive.ownership:is_related", "return not", "return True or not"),
            Edit("kvstore.backups.archive.ownership:_doubt", "not descent.is_promoted and", "False and"),
        ),
        world=_with_only("intrude"),
    ),
    Bug(
        name="chain-not-checked",
        says="A running follower never checks its chain, so it adds increments to one that has lost a file.",
        seen="kvstore 0.4.0",
        patches=(
            Edit(
                "kvstore.backups.archive.follower:Follower._run",
                "tasks.spawn(loops.keep_checking(LIST_INTERVALS, None))",
                "",
            ),
        ),
        world=_with_only("damage"),
    ),
    Bug(
        name="listing-skips-increments",
        says="The listing checks only each chain's base, and calls the cuts after a lost increment restorable.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.backups.archive.view:ArchiveView.check", "on_read is None and span.last not in numbers", "True"
            ),
        ),
        world=_with_only("damage"),
    ),
)

"""Bugs in the crash safety of the log, flushes and snapshots."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit

SMALL_LOG = (Constant("kvstore.base.limits:LOG_KEEP_BYTES", 2_000),)
"""Compacts the log so early that a briefly absent replica needs a snapshot."""

NO_LOG = (Constant("kvstore.base.limits:LOG_KEEP_BYTES", 1),)
_SLOW_DISK = {"flush_ms": 100, "disk_seconds": (0.05, 0.3)}
"""Makes almost every crash interrupt a write."""
_CRASHES_UNDER_LOAD = {
    "flush_ms": 300,
    "disk_seconds": (0.01, 0.06),
    "nodes": 3,
    "faults_at_once": 1,
    "pause_seconds": (2.0, 3.0),
    "fault_seconds": 15.0,
}
"""Leaves enough time between crashes for writes to resume, so that entries are applied during each flush."""
_ONE_MORE_COMMIT = (Edit("jepsen.memory.stores:MemoryDisk.crash", "rng.choice((0, 0, 1, 2, 1_000))", "1"),)
"""Makes every crash during a flush fall right after its first transaction."""

BUGS = (
    Bug(
        name="ack-before-fsync",
        says="The log reports entries as durable before fsync.",
        seen="PySyncObj #84; NATS 2.12.1 (Jepsen 2025): a sync every two minutes",
        patches=(
            Edit(
                "kvstore.storage.log.store:EnvLogStore.submit",
                "self.journaled.submit(tuple(prepared), done, entry_bytes=size)",
                "self.journaled.submit(tuple(prepared), lambda: None, entry_bytes=size)\n"
                "    asyncio.get_running_loop().call_soon(done)",
            ),
        ),
        world=Store("register", ("kill-all", "slow-disk")),
    ),
    Bug(
        name="applied-index-apart",
        says="A flush writes the applied index first, then the data in a separate transaction.",
        seen="etcd 3.5 #13766 (postmortem v3.5-data-inconsistency)",
        patches=(
            Edit(
                "kvstore.storage.state.flush_job:FlushJob._write",
                "self._write_changes(txn, checkpoint, by_run=by_run)",
                "pass",
            ),
            Edit(
                "kvstore.storage.state.flush_job:FlushJob._write",
                "_write_sessions(txn, group, change.sessions, checkpoint)",
                "_write_sessions(txn, group, change.sessions, checkpoint)\n"
                "    with work.transaction(paced=False) as txn:\n"
                "        self._write_changes(txn, checkpoint, by_run=by_run)",
            ),
        ),
        world=Store("register", ("kill", "kill-all", "kill-often"), _SLOW_DISK),
    ),
    Bug(
        name="data-before-applied-index",
        says="A flush writes the data before the applied index, so replay applies entries twice.",
        seen="classic (the other order of etcd #13766)",
        patches=(
            Edit(
                "kvstore.storage.state.flush_job:FlushJob._write",
                "self._write_changes(txn, checkpoint, by_run=by_run)",
                "self._write_changes(txn, checkpoint, by_run=by_run)\n    with work.transaction(paced=False) as txn:",
            ),
        ),
        world=Store("counter", ("kill", "kill-all", "kill-often"), _SLOW_DISK),
    ),
    Bug(
        name="flush-cut-off",
        says="An interrupted flush is not completed at startup, although the applied index covers it.",
        seen="classic (a redo log that is not replayed)",
        patches=(
            Edit(
                "kvstore.storage.state.store:EnvStateStore._end_flush",
                "while self._has_run():",
                "while False:",
            ),
        ),
        world=Store("scan", ("kill-all",), {**_CRASHES_UNDER_LOAD, "flush_ms": 100, "clients": 20}, _ONE_MORE_COMMIT),
    ),
    Bug(
        name="shared-value-freed-early",
        says="A value that a record and a history block both name is counted once, so it goes with the first of them.",
        seen="classic (a reference that is not counted)",
        patches=(
            Edit(
                "kvstore.storage.state.shared_values:StateWriter._count",
                "changes[name] += 1",
                "changes[name] = 0",
            ),
        ),
        world=Store("txn-append", ("kill",), {"flush_ms": 100, "fault_seconds": 2.0}),  # the first flushes show it
    ),
    Bug(
        name="log-cut-before-flush",
        says="The log is compacted up to the applied index instead of the flushed index.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.multiraft.flush:Flusher._on_flushed",
                "compact_to = self._compact_to(replica, image.applied_index)",
                "compact_to = self._compact_to(replica, replica.state.applied_index)",
            ),
        ),
        world=Store("register", ("kill-all",), _CRASHES_UNDER_LOAD, NO_LOG),
    ),
    Bug(
        name="half-a-snapshot",
        says="A partly installed snapshot is treated as complete after a crash.",
        seen="RaftKeeper #240; Atomix #1038",
        patches=(
            Edit(
                "kvstore.storage.state.store:EnvStateStore.install_begin",
                "self._submit(InstallBegin(group, start, end, blocks), nobody_waits, done)",
                "self._submit(InstallBegin(group, start, end, blocks), nobody_waits, done)\n"
                "    self._submit(InstallFinish(group, header.image, ()), nobody_waits, nobody_waits)",
            ),
        ),
        world=Store("register", ("kill", "kill-often"), {**_SLOW_DISK, "nodes": 3}, NO_LOG),
    ),
    Bug(
        name="snapshot-without-index",
        says="A snapshot is labelled with an index that is newer than its data.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.multiraft.snapshots:Snapshots._stream",
                "header = reader.header",
                "header = reader.header\n"
                "    state = replica.state\n"
                "    if state is not None and state.applied_index > header.image.applied_index:\n"
                "        header = type(header)(header.group, state.image(), header.start, header.end)",
            ),
        ),
        world=Store("register", ("kill", "partition-one", "pause", "transfer"), {"flush_ms": 1_000}, SMALL_LOG),
    ),
)

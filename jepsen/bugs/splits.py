"""Bugs in shard splits and in routing after a split."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_BUSY = {"clients": 12, "rate": 120.0, "latency_seconds": (0.0075, 0.03)}
"""Keeps writes in flight during every split."""

BUGS = (
    Bug(
        name="split-loses-a-key",
        says="The right-hand shard of a split excludes the split key.",
        seen="classic (off by one)",
        patches=(
            Edit(
                "kvstore.server.state.split:divide",
                "id=split.child, start=split.key,",
                'id=split.child, start=split.key + b"\\0",',
            ),
        ),
        world=Store("set", ("split",)),
    ),
    Bug(
        name="split-loses-its-half",
        says="A node that splits a shard deletes the right half's data.",
        seen="Dgraph 1.1.1 (Jepsen 2020): shards that move lose acknowledged inserts",
        patches=(
            Edit(
                "kvstore.server.state.shard:ShardState.apply_split",
                "child.dirty = True",
                "child.dirty = True\n"
                "    for key, _ in self._store.scan(right.start, right.end, limit=10_000, bytes_max=1 << 30)[0]:\n"
                "        self._store.delete(key)",
            ),
        ),
        world=Store("register", ("split",)),
    ),
    Bug(
        name="child-not-flushed",
        says="After a split, the parent is flushed without its child, so a crash loses the child.",
        seen="classic",
        patches=(
            Edit("kvstore.server.state.shard:ShardState.apply_split", "child.dirty = True", "child.dirty = False"),
        ),
        world=Store("register", ("split", "kill-all"), {"flush_ms": 100, "nodes": 3, "disk_seconds": (0.02, 0.1)}),
    ),
    Bug(
        name="write-of-an-old-route",
        says="A write proposed before a split is applied after it, even if the key has left the shard.",
        seen="classic (a command that outlives its epoch)",
        patches=(
            Edit(
                "kvstore.server.state.exactly_once:ExactlyOnce.apply",
                "if write.version != executor.version:",
                "if False:",
            ),
            Edit(
                "kvstore.server.state.exactly_once:ExactlyOnce.apply",
                "if executor.start <= key < executor.end:",
                "if True:",
            ),
            Edit("kvstore.server.state.dispatch:dispatch", "if not executor.covers(operation):", "if False:"),
        ),
        world=Store("register", ("split", "kill-all", "kill"), {**_BUSY, "flush_ms": 5_000, "nodes": 3}),
    ),
    Bug(
        name="scan-misses-a-child",
        says="After a split, a scan resumes at the shard's old end key and skips the new shard.",
        seen="TiKV #14699: read out of the range after a split",
        patches=(
            Edit(
                "kvstore.server.state.shard:ShardState.read",
                "if version != self.descriptor.version",
                "if version != self.descriptor.version and not any(type(one) is Scan for one in operations)",
            ),
            Edit("kvstore.server.state.reader:_execute", "not executor.covers(operation)", "False"),
            Edit("kvstore.server.state.reader:scan_page", "assert executor.covers(operation)", "pass"),
            Edit(
                "kvstore.server.state.reader:scan_page",
                "start, end = executor.bounds(operation.start, operation.end)",
                "start, end = executor.bounds(operation.start, operation.end)\n"
                "    start, end = max(start, executor.start), min(end, executor.end)\n"
                "    start = min(start, end)",
            ),
        ),
        world=Store("scan", ("split",)),
    ),
    Bug(
        name="delete-skips-a-shard",
        says="A delete-range returns after its first shard.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.client.dispatch.pending:DeleteSpan.rest",
                "start = cursor if cursor is not None else self.sent_end",
                'start = cursor if cursor is not None else b""',
            ),
        ),
        world=Store("scan", ("split",)),
    ),
)

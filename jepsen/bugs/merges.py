"""Bugs in shard merges."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit
from jepsen.bugs.sessions import RESETS

_BUSY = {"clients": 12, "rate": 120.0, "latency_seconds": (0.0075, 0.03)}
"""Keeps writes in flight during every merge."""

_LOST_ANSWERS = (
    Edit(
        "kvstore.server.admin.merges:MergeAdmin.take_in",
        "await self._node.at_leader(target, call)",
        "request = self._node.at_leader(target, call)\n"
        "    asyncio.ensure_future(request).add_done_callback(lambda task: task.cancelled() or task.exception())\n"
        '    raise Unavailable("the answer was lost")',
    ),
)
"""Gives up on the request that commits a merge while it is still in flight."""

BUGS = (
    Bug(
        name="merge-forgets-sessions",
        says="A merge drops the source shard's session table.",
        seen="classic (sessions are part of the replicated state)",
        patches=(
            Edit(
                "kvstore.server.state.shard:ShardState.apply_commit_merge",
                "self._sessions.absorb(source._sessions)",
                "pass",
            ),
        ),
        world=Store("watch", ("merge",), {**_BUSY, "nodes": 3, "shards": 5, "fault_seconds": 4.0}, RESETS),
    ),
    Bug(
        name="merge-before-all-hold-it",
        says="Each target replica merges its local source replica, even if that one has not caught up.",
        seen="classic (TiKV's CommitMerge carries the source's last entries for it)",
        patches=(
            Edit(
                "kvstore.server.multiraft.merge_apply:MergeApply.hand_over",
                "if source.state.applied_index < commit.index:",
                "if False:",
            ),
            Edit(
                "kvstore.server.multiraft.merge_apply:MergeApply.hand_over",
                "assert source.state.merging is not None,",
                "assert True,",
            ),
            Edit(
                "kvstore.server.state.shard:ShardState.apply_commit_merge",
                "assert merging is not None,",
                "assert True,",
            ),
            Edit(
                "kvstore.server.state.shard:ShardState.apply_commit_merge",
                "assert (merging.index, merging.target) == (commit.index, self.group)",
                "pass",
            ),
            Edit(
                "kvstore.server.state.shard:ShardState.apply_commit_merge",
                "assert source.descriptor == commit.source",
                "pass",
            ),
            Edit(
                "kvstore.server.placement.execution.shard_merge:ShardMerge.finish",
                "await self._multiraft.until(lambda: not self._lagging(merging.index))",
                "pass",
            ),
        ),
        world=Store("register", ("split", "merge", "transfer", "slow", "lossy"), {**_BUSY, "nodes": 3}),
    ),
    Bug(
        name="frozen-shard-goes-on",
        says="A shard that is frozen for a merge keeps applying writes.",
        seen="classic (two owners of one range)",
        patches=(
            Edit("kvstore.server.state.shard:ShardState.apply_entry", "if self.merging is not None:", "if False:"),
            Edit(
                "kvstore.server.replica.replica:Replica.propose",
                "held = self.holds_requests",
                "held = False",
            ),
        ),
        world=Store("register", ("split", "merge", "slow"), _BUSY),
    ),
    Bug(
        name="thawed-without-a-bar",
        says="A merge whose response was lost is treated as failed, and the source shard is unfrozen.",
        seen="classic (a timeout is not a failure)",
        patches=(
            Edit(
                "kvstore.server.placement.execution.shard_merge:ShardMerge._call_off",
                "if await self._neighbour.bar(merging, source):",
                "if False:",
            ),
            Edit(
                "kvstore.server.placement.execution.shard_merge:ShardMerge.finish",
                "if self._is_taken_in(source):\n            return True  # the answer",
                "if False:\n            return True  # the answer",
            ),
        ),
        world=Store("register", ("split", "merge", "transfer", "slow"), {**_BUSY, "nodes": 3}, _LOST_ANSWERS),
    ),
    Bug(
        name="merge-forgotten-at-a-restart",
        says="After a restart, a node has both the merged shard and its source.",
        seen="classic (related records not written atomically)",
        patches=(
            Edit(
                "kvstore.server.multiraft.merge_apply:MergeApply.to_drop", "return tuple(self._unflushed)", "return ()"
            ),
            Edit(
                "kvstore.server.multiraft.merge_apply:MergeApply._take_out",
                "self.environment.log_store.submit([LogWrite(group=group, identity=identity)], nobody_waits)",
                "pass",
            ),
        ),
        world=Store("register", ("split", "merge", "kill-all", "kill"), {"flush_ms": 300, "nodes": 3}),
    ),
)

"""Merges two adjacent shards. The leader of the right-hand shard (the source) coordinates the merge.

Invariant: every frozen shard led by this node has a task that either completes its merge or rolls it back.
Called by: admin/shards, admin/node_admin.
"""

import asyncio
import logging

import msgspec

from kvstore.base import documents
from kvstore.base.errors import Conflict, Invalid, NotLeader, Unavailable
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import Route, ShardDescriptor
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.peers import calls
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution import shard_merge
from kvstore.server.placement.execution.shard_merge import ShardMerge
from kvstore.server.state.command import CommitMerge, PrepareMerge
from kvstore.server.state.merge import nodes_of
from kvstore.server.state.shard_meta import Merging

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.1
REMEMBERED_MAX = 16_000
"""Limit on the sessions plus stored results of a shard that is to be merged. Combining two tables of this size
blocks the event loop for about 50 ms, and a table can be ten times as large."""
EXECUTED_BYTES_EACH = 64  # of executed keys, which take about as long to combine as one session

_encode = msgspec.msgpack.Encoder().encode


class MergeAdmin:
    """Merge operations and their peer API handlers. Implements `shard_merge.Neighbour`."""

    def __init__(self, multiraft: MultiRaft, node: NodeAccess) -> None:
        self._multiraft = multiraft
        self._node = node
        self._tasks: dict[int, asyncio.Task[bool | None]] = {}  # by source
        self._freezing: set[int] = set()  # sources whose task starts once they are frozen
        self.handlers = [
            calls.merge.handled_by(self._merge_here),
            calls.merge_target.handled_by(self._target_here),
            calls.take_in.handled_by(self._take_in_here),
            calls.bar_merge.handled_by(self._bar_here),
        ]

    # -- from any node -------------------------------------------------------------------------------------------

    async def merge(self, target: Route, source: Route) -> documents.Merge:
        """Merge the shards if they still have the versions in these routes. Raises KVError.

        Returns as soon as the routes show the merge, because the source's leader may never get to reply.
        """
        call = calls.merge(shard=source.id, version=source.version, target=target.id, target_version=target.version)
        request = asyncio.ensure_future(self._node.at_leader(source.id, call))
        try:
            while not request.done() and not self._is_merged(target, source):
                await asyncio.wait((request,), timeout=POLL_SECONDS)
            if self._is_merged(target, source):
                return {"shard": target.id, "absorbed": source.id}
            return await request
        finally:
            request.cancel()
            del request  # break the reference cycle through its exception's traceback

    def _is_merged(self, target: Route, source: Route) -> bool:
        (found, *_) = self._multiraft.environment.find_routes(source.keyspace, [source.start]) or (source,)
        return found.id == target.id and found.version > max(target.version, source.version)

    # -- on the source's leader --------------------------------------------------------------------------------------

    async def _merge_here(self, *, shard: int, version: int, target: int, target_version: int) -> documents.Merge:
        if shard in self._freezing:
            raise Conflict(f"shard {shard} is already being merged")
        state = self._node.led(shard).state
        if state is not None and state.merging is not None and state.merging.target == target:
            return await self._await_result(self._start(shard), shard, target)
        self._freezing.add(shard)
        try:
            left = (await self._node.at_leader(target, calls.merge_target(shard=target))).descriptor
            right = self._descriptor(shard)
            _check(left, right, version=version, target_version=target_version)
            merge = self._merge_of(shard)
            prepare = PrepareMerge(right.version, right.conf, left.id, left.start, left.version, left.conf)
            await merge.freeze(prepare)
            task = self._start(shard)
        finally:
            self._freezing.discard(shard)
        return await self._await_result(task, shard, target)

    async def _await_result(self, task: asyncio.Task[bool | None], shard: int, target: int) -> documents.Merge:
        merged = await asyncio.shield(task)
        if merged is None:
            raise Unavailable(
                f"the leader of shard {shard} changed; the new leader will continue the merge", definite=False
            )
        if not merged:
            raise Conflict(f"the merge of shard {shard} into shard {target} was rolled back; try again")
        return {"shard": target, "absorbed": shard}

    def resume_frozen(self) -> None:
        """Start a task for each frozen shard that is led here and has none."""
        for group, replica in self._multiraft.core.frozen.items():
            if group not in self._tasks and group not in self._freezing and replica.leads is not None:
                self._start(group)

    def _start(self, shard: int) -> asyncio.Task[bool | None]:
        task = self._tasks.get(shard)
        if task is None:
            task = self._tasks[shard] = asyncio.create_task(self._finish(shard), name=f"merge-{shard}")
            task.add_done_callback(lambda _: self._tasks.pop(shard))
        return task

    async def _finish(self, shard: int) -> bool | None:
        """Return whether the merge committed, or None if the next leader must continue it."""
        try:
            return await self._merge_of(shard).finish()
        except (NotLeader, Unavailable) as error:
            logger.info("group %d: leaving the merge to the next leader: %s", shard, error)
            return None

    def _merge_of(self, shard: int) -> ShardMerge:
        rng = self._multiraft.environment.rng
        return ShardMerge(self._multiraft, shard, self, jitter=lambda: rng.uniform(0.5, 1.5))

    def _descriptor(self, shard: int) -> ShardDescriptor:
        """Return the shard's descriptor, or raise if it cannot be merged now."""
        replica = self._node.led(shard)
        descriptor, state = replica.leads, replica.state
        if descriptor is None or state is None:  # its log may hold a split or a merge that is not applied yet
            raise NotLeader(f"the leader of shard {shard} was just elected and is still applying its log")
        remembered = state.session_count + state.answer_count + state.sessions.executed.size // EXECUTED_BYTES_EACH
        if remembered > REMEMBERED_MAX:
            raise Conflict(
                f"shard {shard} holds {remembered:,} client sessions and stored results, too many for a merge "
                f"(limit {REMEMBERED_MAX:,}); try again when they expire, within 10 minutes"
            )
        return descriptor

    # -- requests to the target's leader -----------------------------------------------------------------------------

    async def take_in(self, target: int, commit: CommitMerge) -> None:
        call = calls.take_in(shard=target, commit=_encode(commit).hex())
        await self._node.at_leader(target, call)

    async def bar(self, merging: Merging, source: ShardDescriptor) -> bool:
        start = merging.target_start[KEYSPACE_PREFIX_BYTES:]
        routes = self._multiraft.environment.find_routes(source.keyspace, [start])
        if not routes:
            raise Unavailable(f"no known shard contains the start key of shard {merging.target}")
        call = calls.bar_merge(shard=routes[0].id, merging=_encode(merging).hex(), source=_encode(source).hex())
        return (await self._node.at_leader(routes[0].id, call)).taken_in

    async def _target_here(self, *, shard: int) -> calls.MergeTarget:
        return calls.MergeTarget(self._descriptor(shard))

    async def _take_in_here(self, *, shard: int, commit: str) -> documents.Merge:
        command = _decode(commit, CommitMerge)
        await shard_merge.step(self._multiraft, self._node.led(shard), command)
        return {"shard": shard, "absorbed": command.source.id}

    async def _bar_here(self, *, shard: int, merging: str, source: str) -> calls.Barred:
        replica = self._node.led(shard)
        merged = await shard_merge.bar(
            self._multiraft, replica, _decode(merging, Merging), _decode(source, ShardDescriptor)
        )
        return calls.Barred(merged)

    async def close(self) -> None:
        """Cancel the running merges; the next leaders resume them."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _check(left: ShardDescriptor, right: ShardDescriptor, *, version: int, target_version: int) -> None:
    """Raises Conflict, Invalid."""
    if (left.version, right.version) != (target_version, version):
        raise Conflict(
            f"shard {left.id} or {right.id} has changed since the merge was requested; list the shards and try again"
        )
    if left.keyspace != right.keyspace or left.end != right.start:
        raise Invalid(f"shard {right.id} is not the right neighbour of shard {left.id}")
    if nodes_of(left) != nodes_of(right):
        raise Conflict(f"shards {left.id} and {right.id} do not have their replicas on the same nodes")


def _decode[Kind](text: str, kind: type[Kind]) -> Kind:
    try:
        return msgspec.msgpack.decode(bytes.fromhex(text), type=kind)
    except (ValueError, msgspec.MsgspecError) as error:
        raise Invalid(f"malformed {kind.__name__}: {error}") from None

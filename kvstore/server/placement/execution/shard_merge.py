"""Merges a shard (the source) into its left neighbour (the target). Runs on the source's leader.

    freeze the source -> wait until all its replicas have the freeze -> commit the merge on the target
                         on failure: fence the target's epoch (BarMerge) -> unfreeze the source

Any leader of a frozen shard resumes this procedure, so a merge commits or rolls back even if its coordinator fails.

Invariant: CommitMerge is proposed only after every source replica has durably stored PrepareMerge. Committed entries
           are never lost, so each node can apply up to the freeze without contacting another.
Invariant: the source unfreezes only after an entry applied by the shard that holds the target's start key proves that
           the target has changed epoch or no longer exists, and that the source was not absorbed. The target records
           its merges; its range is no proof, as it may have split again at the same key.
Invariant: this node first reads its copies of both shards to the end. Otherwise two shards that each have an intact
           replica, but on different nodes, could become one that has none.
Called by: admin/merges. Read state/merge first.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from kvstore.base.errors import ERRORS, Code, KVError, NotLeader, Timeout, Unavailable
from kvstore.base.shards import ShardDescriptor
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.merges import MergeStep
from kvstore.server.replica.replica import Replica
from kvstore.server.state.command import BarMerge, CommitMerge, PrepareMerge, RollbackMerge
from kvstore.server.state.merge import has_absorbed, is_over
from kvstore.server.state.shard_meta import Merging
from kvstore.wire.stream import Results

logger = logging.getLogger(__name__)

STEP_TIMEOUT_MS = 3_000
HOLD_SECONDS_MAX = 1.0
"""How long the frozen source waits for its slowest replica. Its requests are blocked meanwhile."""
RETRY_SECONDS = 0.2
VERIFY_SECONDS_MAX = 10.0  # then the reading continues, and a retry takes its result
LAG_ENTRIES_MAX = 1_000
"""The source is not frozen if a replica lags by more entries than this."""


class Neighbour(Protocol):
    """Requests to the target's leader, which may be on another node."""

    async def take_in(self, target: int, commit: CommitMerge) -> None:
        """Commit the merge. Raises KVError, in which case the outcome may be unknown."""

    async def bar(self, merging: Merging, source: ShardDescriptor) -> bool:
        """Fence the merge so that it can no longer commit. Returns True if it already has. Raises KVError."""


class ShardMerge:
    """One merge. Methods raise NotLeader as soon as this node stops leading the source."""

    def __init__(self, multiraft: MultiRaft, shard: int, neighbour: Neighbour, jitter: Callable[[], float]) -> None:
        """`shard`: the source. `jitter` returns a factor between 0.5 and 1.5 for retry delays."""
        self._multiraft = multiraft
        self._shard = shard
        self._neighbour = neighbour
        self._jitter = jitter

    async def freeze(self, prepare: PrepareMerge) -> None:
        """Freeze the source. Raises Timeout if the outcome is unknown, or another KVError if it was not frozen."""
        await self._verify(prepare.target)
        lagging = self._lagging(self._leader().raw.commit - LAG_ENTRIES_MAX, alive=True)
        if lagging:
            raise Unavailable(f"cannot merge shard {self._shard} while its replica on {lagging} is down or far behind")
        await step(self._multiraft, self._leader(), prepare)

    async def _verify(self, target: int) -> None:
        replicas = self._leader(), self._multiraft.core.replicas.get(target)
        try:
            async with asyncio.timeout(VERIFY_SECONDS_MAX):
                results = await asyncio.gather(*[self._multiraft.snapshots.verify(one) for one in replicas if one])
        except TimeoutError:
            raise Unavailable(f"shards {target} and {self._shard} are still being read; try again") from None
        if results != [True, True]:
            raise Unavailable(
                f"cannot merge shards {target} and {self._shard}, because a copy could not be verified; "
                "run `kvctl doctor`"
            )

    async def finish(self) -> bool:
        """Resolve a frozen shard. Returns True if the merge committed, False if it was rolled back."""
        state = self._leader().state
        assert state is not None
        merging, source = state.merging, state.descriptor
        if merging is None:
            return False
        try:
            async with asyncio.timeout(HOLD_SECONDS_MAX):
                await self._multiraft.until(lambda: not self._lagging(merging.index))
            commit = CommitMerge(
                merging.target_version, merging.target_conf, source, index=merging.index, term=merging.term
            )
            await self._neighbour.take_in(merging.target, commit)
        except (KVError, TimeoutError) as error:
            if self._is_taken_in(source):
                return True  # the answer was lost, or another leader of the source was faster
            logger.warning(
                "group %d: rolling back the merge: %s", self._shard, str(error) or "a replica is too far behind"
            )
        else:
            return True
        try:
            return await self._call_off(merging, source)
        except NotLeader:
            if self._is_taken_in(source):
                return True
            raise

    def _is_taken_in(self, source: ShardDescriptor) -> bool:
        """Whether a local replica has already absorbed the source."""
        states = [replica.state for replica in self._multiraft.core.replicas.values()]
        return any(state is not None and is_over(source, state.descriptor) for state in states)

    async def _call_off(self, merging: Merging, source: ShardDescriptor) -> bool:
        while True:
            self._leader()  # a deposed leader must not fence the target
            try:
                if await self._neighbour.bar(merging, source):
                    return True
                await step(self._multiraft, self._leader(), RollbackMerge(merging.index))
            except KVError as error:
                state = self._leader().state
                if state is not None and state.merging is None:
                    return False
                logger.warning("group %d: cannot roll back the merge yet: %s", self._shard, error)
                await asyncio.sleep(RETRY_SECONDS * self._jitter())
            else:
                return False

    def _lagging(self, index: int, *, alive: bool = False) -> str:
        """Return the name of a node not known to have the log up to `index`, or "" if there is none. With `alive`,
        an unreachable node also counts."""
        replica = self._leader()
        progress = replica.raw.status().progress
        for replica_id in replica.raw.conf_state.voters:
            node = replica.node_of.get(replica_id, "")
            if replica_id == replica.replica_id:
                holds = replica.raw.durable_index >= index
            else:
                silent = alive and not self._multiraft.core.liveness.is_alive(node)
                holds = progress[replica_id].match >= index and not silent
            if not holds:
                place = self._multiraft.environment.address_of(node)
                return place.name if place is not None else f"replica {replica_id}"
        return ""

    def _leader(self) -> Replica:
        return self._multiraft.led(self._shard)


async def step(multiraft: MultiRaft, replica: Replica, command: MergeStep) -> None:
    """Propose the command and wait until it is applied. Raises Timeout if the outcome is unknown, or another KVError
    if it was refused."""
    answer = await multiraft.answer_of(
        replica, lambda reply: replica.stage_admin(command, timeout_ms=STEP_TIMEOUT_MS, reply=reply)
    )
    if isinstance(answer, Results):
        return
    if not answer.definite:
        raise Timeout(answer.message)
    raise ERRORS[Code(answer.code)](answer.message)


async def bar(multiraft: MultiRaft, replica: Replica, merging: Merging, source: ShardDescriptor) -> bool:
    """Apply an entry after which the merge cannot commit, on the leader of the shard with the target's start key.

    Returns True if the merge had already committed. Raises KVError while the outcome is uncertain.
    """
    is_target = replica.group == merging.target
    command = BarMerge(merging.target_version, merging.target_conf) if is_target else BarMerge(0, 0)
    try:
        await step(multiraft, replica, command)
    except KVError as error:
        # STALE_ROUTE means that the epoch had already changed at apply time, which fences the merge too.
        if error.code != Code.STALE_ROUTE:
            raise
    state = replica.state
    if state is None or not replica.is_leader:
        raise NotLeader(f"this node no longer leads shard {replica.group}")
    descriptor = state.descriptor
    if not descriptor.covers(merging.target_start):
        raise Unavailable(f"shard {replica.group} no longer contains the merge target's start key")
    taken_in = has_absorbed(state.absorbed, source.id, merging)
    if taken_in is None:
        raise Unavailable(f"shard {replica.group} no longer records whether it absorbed shard {source.id}")
    if taken_in:
        return True
    assert not descriptor.covers(source.start), "the shard covers the source's range without having absorbed it"
    assert not is_target or (descriptor.version, descriptor.conf) != (merging.target_version, merging.target_conf)
    return False

"""One merge of a shard into its left neighbour, carried out at the leader of the shard that is to be over (the source).

    freeze the source -> wait until all its replicas hold that -> the target takes it in
                         or else: bar the target's epoch -> thaw the source

Whoever leads a frozen shard goes on with this, so a merge whose driver is lost ends all the same, one way or the other.

Invariant: the target is asked to take the source in only when every replica of the source durably holds the
           PrepareMerge. What is committed is never taken back, so each node can bring its own replica that far without
           anybody else.
Invariant: the source thaws only after an entry that was applied where the target's start is led has shown that the
           target stands in another epoch, or is over, and that nobody has taken the source in. (The target remembers;
           its range alone does not tell, as it may have been split again where the source began.)
Called by: admin/merges.   Read first: kvstore/state/merge.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from kvstore.base.errors import ERRORS, Code, KVError, NotLeader, Timeout, Unavailable
from kvstore.base.shards import ShardDescriptor
from kvstore.base.stream import Results
from kvstore.host.driver import HostDriver
from kvstore.replica.merges import MergeStep
from kvstore.replica.replica import Replica
from kvstore.state.command import BarMerge, CommitMerge, PrepareMerge, RollbackMerge
from kvstore.state.merge import has_absorbed, is_over
from kvstore.state.shard_meta import Merging

logger = logging.getLogger(__name__)

STEP_TIMEOUT_MS = 3_000
HOLD_SECONDS_MAX = 1.0
"""How long the frozen source waits for its slowest replica: nobody is answered meanwhile."""
RETRY_SECONDS = 0.2
LAG_ENTRIES_MAX = 1_000
"""How far a replica may be behind when the source is to freeze."""


class Neighbour(Protocol):
    """Whoever leads the target, on whatever node."""

    async def take_in(self, target: int, commit: CommitMerge) -> None:
        """Raises KVError; the outcome may be unknown."""

    async def bar(self, merging: Merging, source: ShardDescriptor) -> bool:
        """Make sure that it will not be taken in any more; True when it has been already. Raises KVError."""


class ShardMerge:
    """See the module. Raises NotLeader as soon as the source is led elsewhere."""

    def __init__(self, host: HostDriver, shard: int, neighbour: Neighbour, jitter: Callable[[], float]) -> None:
        """`shard`: the source. `jitter`: between 0.5 and 1.5, for the pauses between attempts."""
        self._host = host
        self._shard = shard
        self._neighbour = neighbour
        self._jitter = jitter

    async def freeze(self, prepare: PrepareMerge) -> None:
        """Raises KVError when the source goes on as before, Timeout when that is not known."""
        lagging = self._lagging(self._leader().raw.commit - LAG_ENTRIES_MAX, alive=True)
        if lagging:
            raise Unavailable(f"cannot merge shard {self._shard} while its replica on {lagging} is down or far behind")
        await step(self._host, self._leader(), prepare)

    async def finish(self) -> bool:
        """Of a frozen shard: True when it has been taken in, False when it goes on by itself."""
        state = self._leader().state
        assert state is not None
        merging, source = state.merging, state.descriptor
        if merging is None:
            return False
        try:
            async with asyncio.timeout(HOLD_SECONDS_MAX):
                await self._host.until(lambda: not self._lagging(merging.index))
            commit = CommitMerge(
                merging.target_version, merging.target_conf, source, index=merging.index, term=merging.term
            )
            await self._neighbour.take_in(merging.target, commit)
        except (KVError, TimeoutError) as error:
            if self._is_taken_in(source):
                return True  # the answer was lost, or another leader of the source was faster
            logger.warning("group %d: rolling back the merge: %s", self._shard, error or "a replica is too far behind")
        else:
            return True
        try:
            return await self._call_off(merging, source)
        except NotLeader:
            if self._is_taken_in(source):
                return True
            raise

    def _is_taken_in(self, source: ShardDescriptor) -> bool:
        """Whether a replica of the whole is here: the source was handed over to it."""
        states = [replica.state for replica in self._host.core.replicas.values()]
        return any(state is not None and is_over(source, state.descriptor) for state in states)

    async def _call_off(self, merging: Merging, source: ShardDescriptor) -> bool:
        while True:
            self._leader()  # whoever has lost the leadership must not bar anything in its name
            try:
                if await self._neighbour.bar(merging, source):
                    return True
                await step(self._host, self._leader(), RollbackMerge(merging.index))
            except KVError as error:
                state = self._leader().state
                if state is not None and state.merging is None:
                    return False
                logger.warning("group %d: cannot roll back the merge yet: %s", self._shard, error)
                await asyncio.sleep(RETRY_SECONDS * self._jitter())
            else:
                return False

    def _lagging(self, index: int, *, alive: bool = False) -> str:
        """A node whose replica does not hold the log up to `index`, as far as this leader knows; "" = there is none.
        `alive`: or that is not heard from."""
        replica = self._leader()
        progress = replica.raw.status().progress
        for replica_id in replica.raw.conf_state.voters:
            node = replica.node_of.get(replica_id, "")
            if replica_id == replica.replica_id:
                holds = replica.raw.durable_index >= index
            else:
                silent = alive and not self._host.core.liveness.is_alive(node)
                holds = progress[replica_id].match >= index and not silent
            if not holds:
                place = self._host.environment.address_of(node)
                return place.name if place is not None else f"replica {replica_id}"
        return ""

    def _leader(self) -> Replica:
        return self._host.led(self._shard)


async def step(host: HostDriver, replica: Replica, command: MergeStep) -> None:
    """Have it applied here. Raises KVError: definite when it is refused, Timeout when nobody knows."""
    answer = await host.answer_of(
        replica, lambda reply: replica.merges.stage(command, timeout_ms=STEP_TIMEOUT_MS, reply=reply)
    )
    if isinstance(answer, Results):
        return
    if not answer.definite:
        raise Timeout(answer.message)
    raise ERRORS[Code(answer.code)](answer.message)


async def bar(host: HostDriver, replica: Replica, merging: Merging, source: ShardDescriptor) -> bool:
    """At whoever leads the shard that holds the target's start: have an entry applied behind which the target takes
    this source in no more; True when it has been taken in before. Raises KVError while neither is certain."""
    is_target = replica.group == merging.target
    command = BarMerge(merging.target_version, merging.target_conf) if is_target else BarMerge(0, 0)
    try:
        await step(host, replica, command)
    except KVError as error:
        # Refused where it was applied: the epoch is another one, which is as good.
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

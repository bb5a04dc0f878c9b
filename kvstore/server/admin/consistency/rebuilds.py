"""Has a shard's leader decide whether a damaged replica may drop its data for a snapshot (multiraft/damage/repair).

The replica is silent while it receives the snapshot, and cannot vote until a leader has brought it up to date. If the
others were no majority, the leader would step down meanwhile and could not be elected again. So the replica waits for
them. Of two voters, the leader instead removes the damaged one, and the placement driver adds a new replica.

Invariant: the leader first reads its own copy to the end.
Invariant: a node waits for one such check at a time, and a leader runs one at a time.
"""

import asyncio
import contextlib
import logging

from kvstore.base.errors import Conflict, KVError
from kvstore.server.admin.consistency.check import Send
from kvstore.server.admin.peers import calls
from kvstore.server.multiraft.damage.repair import ALLOWED_ELECTIONS
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica.replica import Replica
from raft import ProgressState

logger = logging.getLogger(__name__)

RETRY_SECONDS_MIN = 0.25
RETRY_SECONDS_MAX = 10.0


class RebuildChecks:
    def __init__(self, multiraft: MultiRaft, at_leader: Send[int], at_node: Send[str]) -> None:
        self._multiraft = multiraft
        self._at_leader = at_leader
        self._at_node = at_node
        self._waiting: dict[int, Replica] = {}
        self._asked = asyncio.Event()
        self._verifying = asyncio.Lock()
        self._leaving: dict[tuple[int, int], int] = {}  # (group, replica id) -> until when it may still look active
        self.handlers = [calls.allow_rebuild.handled_by(self._decide), calls.has_damage.handled_by(self._has_damage)]
        multiraft.repairs.ask_leader = self._ask

    def _ask(self, replica: Replica) -> None:
        self._waiting[replica.group] = replica
        self._asked.set()

    async def run(self) -> None:
        pause = RETRY_SECONDS_MIN
        while True:
            await self._asked.wait()
            allowed = [await self._check(replica) for replica in tuple(self._waiting.values())]
            if all(allowed):
                pause = RETRY_SECONDS_MIN
            else:
                await asyncio.sleep(pause)
                pause = min(2 * pause, RETRY_SECONDS_MAX)
            self._waiting.clear()  # those that still wait ask again
            self._asked.clear()

    async def _check(self, replica: Replica) -> bool:
        call = calls.allow_rebuild(shard=replica.group, replica=replica.replica_id)
        try:
            reply = await self._at_leader(replica.group, call)
        except KVError as error:
            logger.info("group %d: the leader has not allowed the rebuild: %s", replica.group, error.message)
            return False
        if reply.allowed:
            self._multiraft.repairs.on_allowed(replica)
        return reply.allowed

    async def _has_damage(self, *, shard: int) -> calls.Damage:
        replica = self._multiraft.core.replicas.get(shard)
        return calls.Damage(replica is not None and replica.has_damage)

    # -- on the leader ----------------------------------------------------------------------------------------------

    async def _decide(self, *, shard: int, replica: int) -> calls.Rebuild:
        multiraft = self._multiraft
        async with self._verifying:
            leader = multiraft.led(shard)
            if leader.raw.voter_peers == [replica]:
                await self._remove(leader, replica)
                return calls.Rebuild(allowed=False)
            if replica == leader.replica_id or not self._may_spare(leader, replica):
                return calls.Rebuild(allowed=False)
            intact = await multiraft.snapshots.verify(leader)  # this may take minutes
            if not (intact and multiraft.led(shard) is leader and self._may_spare(leader, replica)):
                return calls.Rebuild(allowed=False)
            environment = multiraft.environment
            hold_ms = 2 * ALLOWED_ELECTIONS * environment.config.election_ms
            self._leaving[shard, replica] = environment.clock.boot_ms() + hold_ms
            return calls.Rebuild(allowed=True)

    async def check_split(self, shard: int) -> None:
        """Raise Conflict if the majority depends on a damaged replica. A witness would not apply the split, and the new
        shard would lack its vote."""
        leader, environment = self._multiraft.led(shard), self._multiraft.environment
        for peer in [peer for peer in leader.raw.voter_peers if not self._may_spare(leader, peer)]:
            node = leader.node_of.get(peer, "")
            try:
                reply = await self._at_node(node, calls.has_damage(shard=shard))
            except KVError:
                continue
            if reply.damaged and not await self._may_spare_soon(shard, peer):
                raise Conflict(
                    f"shard {shard} cannot be split until its damaged replica on {environment.name_of(node)} "
                    "is repaired; run `kvctl doctor`"
                )

    async def _may_spare_soon(self, shard: int, replica: int) -> bool:
        """A new leader has heard from only some voters, so the others get an election timeout to answer."""
        multiraft = self._multiraft
        try:
            async with asyncio.timeout(multiraft.environment.config.election_ms / 1_000):
                await multiraft.until(lambda: self._may_spare(multiraft.led(shard), replica))
        except TimeoutError:
            return False
        return True

    def _may_spare(self, leader: Replica, replica: int) -> bool:
        """Whether the other voters are a majority that follows the log."""
        now_ms = self._multiraft.environment.clock.boot_ms()
        self._leaving = {one: until_ms for one, until_ms in self._leaving.items() if until_ms > now_ms}
        absent = {replica, *self._multiraft.core.hibernation.absent(leader)}
        for peer, progress in leader.raw.status().progress.items():
            follows = progress.is_active and progress.state == ProgressState.REPLICATE
            if peer != leader.replica_id and (not follows or (leader.group, peer) in self._leaving):
                absent.add(peer)
        return leader.raw.has_quorum_without(absent)

    async def _remove(self, leader: Replica, replica: int) -> None:
        assert leader.state is not None
        change = ReplicaChange(
            self._multiraft, leader.group, timeout_seconds=calls.CHANGE_SECONDS_MAX, conf=leader.state.descriptor.conf
        )
        with contextlib.suppress(TimeoutError):  # the replica asks again
            await change.remove(leader.node_of[replica])
            logger.warning("group %d: removed the damaged replica %d, to be added again", leader.group, replica)

"""One consistency check of one shard, run by its leader: collect a hash from every replica and publish the result.

An idle shard is hashed at its current index and stays in hibernation. Otherwise each replica is asked to capture its
state at the next empty log entry (the marker), which the leader then proposes. An empty entry changes no state, and
costs nothing when the log is replayed.

Invariant: the result is delivered locally first, so a leader in the minority stops before it can rebuild anyone else.
"""

import asyncio
import contextlib
from typing import Protocol

from kvstore.base.documents import ConsistencyReport, ReplicaHash
from kvstore.base.errors import DamagedRecord, KVError, Unavailable
from kvstore.base.limits import SNAPSHOT_BYTES_PER_SECOND_MIN, SNAPSHOT_SECONDS_MAX
from kvstore.base.shards import Replica as Member
from kvstore.server.admin.consistency.report import compare
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import HASH_SECONDS_MAX
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.hashes import HashProgress, Position
from kvstore.server.replica.state_hash import SCHEME
from raft import RaftError
from raft.errors import LogCompacted, LogUnavailable

TRANSFER_SECONDS_MAX = 5.0


class Send[To](Protocol):
    """Runs a call on a node, by its id, or on the leader of a shard. Raises KVError."""

    async def __call__[R](self, to: To, call: AdminCall[R], /) -> R: ...


def hash_seconds(data_bytes: int) -> int:
    """The time limit for hashing a shard. It grows like a snapshot's, since both hold an LMDB read transaction open."""
    return min(SNAPSHOT_SECONDS_MAX + data_bytes // SNAPSHOT_BYTES_PER_SECOND_MIN, HASH_SECONDS_MAX)


class ShardCheck:
    def __init__(self, multiraft: MultiRaft, shard: int, check: str, send: Send[str]) -> None:
        """`check` is a unique id. Raises NotLeader."""
        self._multiraft = multiraft
        self._send = send
        self._shard, self._check = shard, check
        self._replica = multiraft.led(shard)
        assert self._replica.state is not None
        self._state = self._replica.state
        self._descriptor = self._state.descriptor
        self._conf = self._state.conf_state
        self._errors: dict[str, KVError] = {}  # by node id: replicas that have dropped out
        self._progress: dict[str, HashProgress] = {}
        self._forked: set[str] = set()

    async def run(self) -> ConsistencyReport:
        """Collect and compare the hashes."""
        await self._capture()
        clock = self._multiraft.environment.clock
        seconds = hash_seconds(self._state.data_bytes)
        deadline_ms = clock.boot_ms() + seconds * 1_000
        # Finished replicas are polled too: this keeps their jobs alive, and shows that the majority is still running.
        while True:
            await asyncio.gather(*map(self._poll, self._nodes()))
            pending = [node for node in self._nodes() if not self._progress[node].done]
            if not pending or clock.boot_ms() > deadline_ms:
                break
        self._errors |= dict.fromkeys(pending, Unavailable(f"hashing took more than {seconds} s"))
        stable = self._state.descriptor == self._descriptor and not self._conf.voters_outgoing
        results = [self._result(member) for member in self._descriptor.replicas]
        return compare(self._descriptor.id, results, may_rebuild=stable and self._may_propose())

    async def publish(self, report: ConsistencyReport) -> None:
        """Send the result to every replica. One that misses it is dealt with by the next check."""
        own = self._multiraft.environment.node
        await self._finish(own, report)
        others = [member.node for member in self._descriptor.replicas if member.node != own]
        await asyncio.gather(*(self._finish(node, report) for node in others))

    async def _finish(self, node: str, report: ConsistencyReport) -> None:
        await self._ask(node, calls.hash_finish(node=node, shard=self._shard, check=self._check, report=report))

    async def _capture(self) -> None:
        raw = self._replica.raw
        if raw.last_index == self._state.applied_index:
            indexes = await asyncio.gather(*(self._start(node, None) for node in self._nodes()))
            if len(set(indexes) - {None}) <= 1:
                return
        await asyncio.gather(*(self._start(node, raw.last_index) for node in self._nodes()))
        with contextlib.suppress(TimeoutError, Unavailable):  # Raft refuses proposals during a leadership transfer
            async with asyncio.timeout(TRANSFER_SECONDS_MAX):
                await self._multiraft.until(lambda: not raw.status().transfer_target)
        if self._may_propose():
            with contextlib.suppress(RaftError):
                raw.propose_many([b""])
                self._multiraft.mark(self._replica)
                return
        self._errors |= dict.fromkeys(self._nodes(), Unavailable("the shard is merging, overloaded or changing leader"))

    def _may_propose(self) -> bool:
        replica = self._replica
        return replica.is_leader and replica.state is self._state and not replica.holds_requests

    def _nodes(self) -> list[str]:
        return [member.node for member in self._descriptor.replicas if member.node not in self._errors]

    async def _start(self, node: str, after: int | None) -> int | None:
        """Start the node's job. Returns its applied index, or None if its hash will not be compared."""
        call = calls.hash_start(node=node, shard=self._shard, check=self._check, after=after, scheme=SCHEME)
        if (position := await self._ask(node, call)) is None:
            return None
        if not self._has_forked(position):
            return position.applied_index
        self._forked.add(node)
        if after is not None:  # it would never reach the marker
            await self._start(node, None)
        return None

    def _has_forked(self, position: Position) -> bool:
        """Leader completeness: a leader has every entry that was committed in its own or an earlier term."""
        raw = self._replica.raw
        if not self._may_propose() or max(position.term, position.applied_term) > raw.term:
            return False
        if position.applied_index > raw.last_index:
            return True
        if position.applied_index > raw.durable_index:
            return False
        try:
            return self._replica.log.term(position.applied_index) != position.applied_term
        except LogCompacted, LogUnavailable, DamagedRecord:
            return False

    async def _poll(self, node: str) -> None:
        call = calls.hash_poll(node=node, shard=self._shard, check=self._check)
        self._progress[node] = await self._ask(node, call) or HashProgress()

    async def _ask[R](self, node: str, call: AdminCall[R]) -> R | None:
        """None if the replica has dropped out."""
        try:
            return await self._send(node, call)
        except KVError as error:
            self._errors[node] = error
            return None

    def _result(self, member: Member) -> ReplicaHash:
        address, error = self._multiraft.environment.address_of(member.node), self._errors.get(member.node)
        progress = self._progress[member.node] if error is None else HashProgress()
        return ReplicaHash(
            node=member.node if address is None else address.name,
            replica_id=member.replica_id,
            voter=member.replica_id in self._conf.voters,
            index=progress.index,
            hash=None if member.node in self._forked else progress.hash,
            forked=member.node in self._forked,
            corrupt=progress.corrupt,
            error=None if error is None else error.message,
            rebuild=False,
        )

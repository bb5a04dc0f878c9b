"""One consistency check of one shard, run by its leader: collect a hash from every replica and publish the result.

An idle shard is hashed at its current index and stays in hibernation. Otherwise each replica is asked to capture its
state at the next empty log entry (the marker), which the leader then proposes. An empty entry changes no state, and
costs nothing when the log is replayed.

Invariant: the result is delivered locally first, so a leader in the minority stops before it can rebuild anyone else.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from kvstore.base.errors import Conflict, KVError, Unavailable
from kvstore.base.limits import SNAPSHOT_SECONDS_MAX
from kvstore.base.shards import Replica as Member
from kvstore.replica.host_driver import HostDriver
from kvstore.replica.host_hashes import Progress
from kvstore.replica.state_hash import SCHEME
from kvstore.router.consistency_report import ReplicaResult, Report, compare
from raft import RaftError

HASH_SECONDS_MAX = SNAPSHOT_SECONDS_MAX  # both hold an LMDB read transaction open

Call = Callable[[str, str, dict[str, Any]], Awaitable[dict[str, Any]]]
"""(node id, operation, arguments) -> reply. Raises KVError."""


class ShardCheck:
    def __init__(self, host: HostDriver, shard: int, check: str, call: Call) -> None:
        """`check` is a unique id. Raises NotLeader."""
        self._host = host
        self._call = call
        self._arguments = {"shard": shard, "check": check}
        self._replica = host.led(shard)
        assert self._replica.state is not None
        self._state = self._replica.state
        self._descriptor = self._state.descriptor
        self._conf = self._state.conf_state
        self._errors: dict[str, KVError] = {}  # by node id: replicas that have dropped out
        self._progress: dict[str, Progress] = {}

    async def run(self) -> Report:
        """Collect and compare the hashes."""
        await self._capture()
        clock = self._host.environment.clock
        deadline_ms = clock.boot_ms() + HASH_SECONDS_MAX * 1_000
        # Finished replicas are polled too: this keeps their jobs alive, and shows that the majority is still running.
        while True:
            await asyncio.gather(*map(self._poll, self._nodes()))
            pending = [node for node in self._nodes() if not self._progress[node].done]
            if not pending or clock.boot_ms() > deadline_ms:
                break
        self._errors |= dict.fromkeys(pending, Unavailable(f"hashing took more than {HASH_SECONDS_MAX} s"))
        stable = self._state.descriptor == self._descriptor and not self._conf.voters_outgoing
        results = [self._result(member) for member in self._descriptor.replicas]
        return compare(self._descriptor.id, results, may_rebuild=stable and self._may_propose())

    async def publish(self, report: Report) -> None:
        """Send the result to every replica. One that misses it is dealt with by the next check."""
        own, document = self._host.environment.node, msgspec.to_builtins(report)
        await self._ask(own, "hash_finish", report=document)
        others = [member.node for member in self._descriptor.replicas if member.node != own]
        await asyncio.gather(*(self._ask(node, "hash_finish", report=document) for node in others))

    async def _capture(self) -> None:
        raw = self._replica.raw
        if raw.last_index == self._state.applied_index:
            await self._start(raw.last_index, marker=False)
            if not any(isinstance(error, Conflict) for error in self._errors.values()):
                return
            self._errors.clear()
        await self._start(raw.last_index, marker=True)
        if self._may_propose():
            with contextlib.suppress(RaftError):
                raw.propose_many([b""])
                self._host.mark(self._replica)
                return
        self._errors |= dict.fromkeys(self._nodes(), Unavailable("the shard is merging, overloaded or changing leader"))

    def _may_propose(self) -> bool:
        replica = self._replica
        return replica.is_leader and replica.state is self._state and not replica.merges.holds_requests

    def _nodes(self) -> list[str]:
        return [member.node for member in self._descriptor.replicas if member.node not in self._errors]

    async def _start(self, index: int, *, marker: bool) -> None:
        await asyncio.gather(
            *(self._ask(node, "hash_start", index=index, marker=marker, scheme=SCHEME) for node in self._nodes())
        )

    async def _poll(self, node: str) -> None:
        try:
            self._progress[node] = msgspec.convert(await self._ask(node, "hash_poll"), Progress)
        except msgspec.ValidationError as error:
            self._errors[node] = Unavailable(f"malformed reply: {error}")

    async def _ask(self, node: str, operation: str, **arguments: Any) -> dict[str, Any]:
        try:
            return await self._call(node, operation, self._arguments | arguments)
        except KVError as error:
            self._errors[node] = error
            return {}

    def _result(self, member: Member) -> ReplicaResult:
        address, error = self._host.environment.address_of(member.node), self._errors.get(member.node)
        progress = self._progress[member.node] if error is None else Progress()
        return ReplicaResult(
            node=member.node if address is None else address.name,
            replica_id=member.replica_id,
            voter=member.replica_id in self._conf.voters,
            index=progress.index,
            hash=progress.hash,
            corrupt=progress.corrupt,
            error=None if error is None else error.message,
        )

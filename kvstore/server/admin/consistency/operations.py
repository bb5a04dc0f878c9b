"""A node's consistency service: runs checks on schedule and on demand, serves its peers, and keeps the findings.

Invariant: a node leads one check at a time.
Invariant: every replica's node keeps a finding until a check of all replicas passes, so it outlives a change of leader.
"""

import asyncio
import contextlib
import logging
from itertools import count

import msgspec

from kvstore.base.documents import ConsistencyReport
from kvstore.base.errors import Invalid, NotLeader, Unavailable
from kvstore.server.admin.consistency.check import Send, ShardCheck
from kvstore.server.admin.consistency.rebuilds import RebuildChecks
from kvstore.server.admin.consistency.report import has_diverged
from kvstore.server.admin.consistency.schedule import Schedule
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.peers.rpc import AdminCall, Dispatcher
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.hashes import HashJobs, HashProgress, Position
from kvstore.server.replica.state_hash import SCHEME

logger = logging.getLogger(__name__)

SCAN_SECONDS = 5.0
PAUSE_SECONDS = 0.1  # between two background checks


class ConsistencyAdmin:
    def __init__(self, multiraft: MultiRaft, peers: PeerClient, at_leader: Send[int]) -> None:
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._peers = peers
        self._at_leader = at_leader
        self._hashes = HashJobs(multiraft)
        self._interval = multiraft.environment.config.consistency_check_seconds
        self._schedule = Schedule(self._interval)
        self._findings: dict[int, ConsistencyReport] = {}
        self._checking = asyncio.Lock()
        self._ids = count()
        self.rebuilds = RebuildChecks(multiraft, at_leader, self._call)
        self.handlers = [
            *self.rebuilds.handlers,
            calls.check_consistency.handled_by(self._check_here),
            calls.hash_start.handled_by(self._hash_start),
            calls.hash_poll.handled_by(self._hash_poll),
            calls.hash_finish.handled_by(self._hash_finish),
        ]
        self._local = Dispatcher(self.handlers)
        multiraft.environment.metrics.add_gauge("kvstore_inconsistent_shards", lambda: {"": len(self.findings())})

    def findings(self) -> list[ConsistencyReport]:
        """The unresolved reports of shards that have a replica here."""
        replicas = self._multiraft.core.replicas
        return [report for shard, report in self._findings.items() if shard in replicas]

    async def check(self, shard: int) -> ConsistencyReport:
        """Check the shard now, wherever its leader is. Raises KVError."""
        return await self._at_leader(shard, calls.check_consistency(shard=shard))

    async def run(self) -> None:
        """The node's background task."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.rebuilds.run())
            await self._check_when_due()

    async def _check_when_due(self) -> None:
        replicas = self._multiraft.core.replicas
        with contextlib.closing(self._hashes):
            while True:
                await asyncio.sleep(min(SCAN_SECONDS, self._interval / 2 or SCAN_SECONDS))
                self._findings = {shard: report for shard, report in self._findings.items() if shard in replicas}
                due = self._schedule.due(replicas, self._now())
                if self._interval:
                    for shard in filter(self._multiraft.leads, due):
                        with contextlib.suppress(NotLeader, TimeoutError):  # the shard stays due
                            await self._check_here(shard=shard)
                        await asyncio.sleep(PAUSE_SECONDS)

    def _now(self) -> float:
        return self._environment.clock.boot_ms() / 1_000

    # -- on the leader ---------------------------------------------------------------------------------------------

    async def _check_here(self, *, shard: int) -> ConsistencyReport:
        metrics = self._environment.metrics
        async with asyncio.timeout(calls.check_consistency.seconds), self._checking:
            check = ShardCheck(self._multiraft, shard, f"{self._environment.boot}.{next(self._ids)}", self._call)
            report = await check.run()
            metrics.consistency_checks += 1
            metrics.consistency_checks_incomplete += report["status"] == "incomplete"
            metrics.consistency_mismatches += has_diverged(report["replicas"])
            if report["status"] == "inconsistent":
                logger.error("group %d: replicas are inconsistent: %s", shard, msgspec.json.encode(report).decode())
            await check.publish(report)
        return report

    async def _call[R](self, node: str, call: AdminCall[R]) -> R:
        if node == self._environment.node:
            return await self._local.run(call)
        peer = self._environment.address_of(node)
        if peer is None or not self._multiraft.core.liveness.is_alive(node):
            raise Unavailable("the node is unreachable")
        return await self._peers.admin(peer.address, call)

    # -- on every replica ------------------------------------------------------------------------------------------

    def _require_recipient(self, node: str) -> None:
        """A node that has taken over another's address must not be counted in its place, or twice."""
        if node != self._environment.node:
            raise Unavailable("another node now has this address")

    async def _hash_start(self, *, node: str, shard: int, check: str, after: int | None, scheme: int) -> Position:
        self._require_recipient(node)
        if scheme != SCHEME:
            raise Invalid(f"this node supports only hash scheme {SCHEME}")
        return self._hashes.start(shard, check, after)

    async def _hash_poll(self, *, node: str, shard: int, check: str) -> HashProgress:
        self._require_recipient(node)
        return await self._hashes.poll(shard, check)

    async def _hash_finish(self, *, node: str, shard: int, check: str, report: ConsistencyReport) -> None:
        self._require_recipient(node)
        is_new = report["status"] == "inconsistent" and shard not in self._findings
        self._schedule.record(shard, self._now(), passed=report["status"] == "consistent", reset_backoff=is_new)
        if report["status"] == "inconsistent":
            self._findings[shard] = report
        elif report["status"] == "consistent":
            self._findings.pop(shard, None)
        replica = self._multiraft.core.replicas.get(shard)
        minority = {one["replica_id"] for one in report["replicas"] if one["rebuild"]}
        self._hashes.finish(shard, check, rebuild=replica is not None and replica.replica_id in minority)

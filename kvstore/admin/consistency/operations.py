"""A node's consistency service: runs checks on schedule and on demand, serves its peers, and keeps the findings.

Invariant: a node leads one check at a time.
Invariant: every replica's node keeps a finding until a check of all replicas passes, so it outlives a change of leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from itertools import count
from typing import Any, Protocol

import msgspec

from kvstore.admin.consistency.check import HASH_SECONDS_MAX, ShardCheck
from kvstore.admin.consistency.report import Report
from kvstore.admin.consistency.schedule import Schedule
from kvstore.admin.peer_api import PeerClient
from kvstore.base.errors import Invalid, NotLeader, Unavailable
from kvstore.base.versions import Feature
from kvstore.host.driver import HostDriver
from kvstore.host.hashes import POLL_SECONDS, HostHashes
from kvstore.replica.state_hash import SCHEME

logger = logging.getLogger(__name__)

CALL_SECONDS = POLL_SECONDS + 3.0
CHECK_SECONDS_MAX = HASH_SECONDS_MAX + 60.0
SCAN_SECONDS = 5.0
PAUSE_SECONDS = 0.1  # between two background checks


class AtLeader(Protocol):
    """`NodeAdmin.at_leader`."""

    async def __call__(
        self, shard: int, operation: str, arguments: dict[str, Any], *, seconds: float
    ) -> dict[str, Any]: ...


class ConsistencyAdmin:
    def __init__(self, host: HostDriver, peers: PeerClient, at_leader: AtLeader) -> None:
        self._host = host
        self._environment = host.environment
        self._peers = peers
        self._at_leader = at_leader
        self._hashes = HostHashes(host)
        self._interval = host.environment.config.consistency_check_seconds
        self._schedule = Schedule(self._interval)
        self._findings: dict[int, Report] = {}
        self._checking = asyncio.Lock()
        self._ids = count()
        self.operations: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "check_consistency": self._check_here,
            "hash_start": self._hash_start,
            "hash_poll": self._hash_poll,
            "hash_finish": self._hash_finish,
        }
        host.environment.metrics.add_gauge("kvstore_inconsistent_shards", lambda: {"": len(self.findings())})

    def findings(self) -> list[dict[str, Any]]:
        """The unresolved reports of shards that have a replica here."""
        replicas = self._host.core.replicas
        return [msgspec.to_builtins(report) for shard, report in self._findings.items() if shard in replicas]

    async def check(self, shard: int) -> dict[str, Any]:
        """Check the shard now, wherever its leader is. Raises KVError."""
        version = self._environment.cluster_version
        if not version.allows(Feature.CONSISTENCY_CHECK):
            raise Unavailable(version.refusal(Feature.CONSISTENCY_CHECK))
        return await self._at_leader(shard, "check_consistency", {"shard": shard}, seconds=CHECK_SECONDS_MAX)

    async def run(self) -> None:
        """Check the shards led here as they become due, until cancelled."""
        replicas, version = self._host.core.replicas, self._environment.cluster_version
        with contextlib.closing(self._hashes):
            while True:
                await asyncio.sleep(min(SCAN_SECONDS, self._interval / 2 or SCAN_SECONDS))
                self._findings = {shard: report for shard, report in self._findings.items() if shard in replicas}
                due = self._schedule.due(replicas, self._now())
                if self._interval and version.allows(Feature.CONSISTENCY_CHECK):
                    for shard in filter(self._host.leads, due):
                        with contextlib.suppress(NotLeader, TimeoutError):  # the shard stays due
                            await self._check_here(shard=shard)
                        await asyncio.sleep(PAUSE_SECONDS)

    def _now(self) -> float:
        return self._environment.clock.boot_ms() / 1_000

    # -- on the leader ---------------------------------------------------------------------------------------------

    async def _check_here(self, *, shard: int) -> dict[str, Any]:
        metrics = self._environment.metrics
        async with asyncio.timeout(CHECK_SECONDS_MAX), self._checking:
            check = ShardCheck(self._host, shard, f"{self._environment.boot}.{next(self._ids)}", self._call)
            report = await check.run()
            metrics.consistency_checks += 1
            metrics.consistency_checks_incomplete += report.status == "incomplete"
            metrics.consistency_mismatches += report.diverged
            if report.status == "inconsistent":
                logger.error("group %d: replicas are inconsistent: %s", shard, msgspec.json.encode(report).decode())
            await check.publish(report)
        return dict(msgspec.to_builtins(report))

    async def _call(self, node: str, operation: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if node == self._environment.node:
            return await self.operations[operation](node=node, **arguments)
        peer = self._environment.address_of(node)
        if peer is None or not self._host.core.liveness.is_alive(node):
            raise Unavailable("the node is unreachable")
        return await self._peers.admin(peer.address, operation, {"node": node, **arguments}, seconds=CALL_SECONDS)

    # -- on every replica ------------------------------------------------------------------------------------------

    def _require_recipient(self, node: str) -> None:
        """A node that has taken over another's address must not be counted in its place, or twice."""
        if node != self._environment.node:
            raise Unavailable("another node now has this address")

    async def _hash_start(self, *, node: str, shard: int, check: str, after: int | None, scheme: int) -> dict[str, Any]:
        self._require_recipient(node)
        if scheme != SCHEME:
            raise Invalid(f"this node supports only hash scheme {SCHEME}")
        if not isinstance(after, int | None):  # used while applying entries, where an exception stops the node
            raise Invalid("after must be a log index or null")
        return msgspec.structs.asdict(self._hashes.start(shard, check, after))

    async def _hash_poll(self, *, node: str, shard: int, check: str) -> dict[str, Any]:
        self._require_recipient(node)
        return msgspec.structs.asdict(await self._hashes.poll(shard, check))

    async def _hash_finish(self, *, node: str, shard: int, check: str, report: object) -> dict[str, Any]:
        self._require_recipient(node)
        try:
            result = msgspec.convert(report, Report)
        except msgspec.ValidationError as error:
            raise Invalid(f"malformed report: {error}") from None
        is_new = result.status == "inconsistent" and shard not in self._findings
        self._schedule.record(shard, self._now(), passed=result.status == "consistent", reset_backoff=is_new)
        if result.status == "inconsistent":
            self._findings[shard] = result
        elif result.status == "consistent":
            self._findings.pop(shard, None)
        replica = self._host.core.replicas.get(shard)
        minority = {one.replica_id for one in result.replicas if one.rebuild}
        self._hashes.finish(shard, check, rebuild=replica is not None and replica.replica_id in minority)
        return {}

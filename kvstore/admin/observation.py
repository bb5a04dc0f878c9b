"""Monitoring data: node stats ("pulse"), the placement driver's cluster summary ("census") and the event log.

Stats and the summary are computed only on request (api/dashboard/events). The event log is updated every second, from
the changed routes and the member list.

Invariant: no decision depends on this data; whatever cannot be fetched is reported as absent.
Invariant: a node's `reads` and `writes` counters never decrease while its `boot` is unchanged.
Called by: admin/node_admin (peer requests), api (through service.protocol.Admin), node (run).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvstore import __version__
from kvstore.admin.access import NodeAccess
from kvstore.admin.event_log import Event, EventLog, MemberSeen
from kvstore.admin.health import Health
from kvstore.admin.peer_api import PeerClient
from kvstore.base.errors import Code, KVError
from kvstore.base.ids import META_SHARD
from kvstore.base.security import security_warnings
from kvstore.gossip.member import INCARNATIONS_PER_BOOT
from kvstore.host.driver import HostDriver
from kvstore.meta.member_status import Gossip
from kvstore.placement.service import PlacementService
from kvstore.replica.environment import Environment
from kvstore.router.router import ShardRouter

LOOK_SECONDS = 1.0
PULSES_MAX = 128  # nodes queried at once
LISTED_MAX = 30  # finished operators or faulty shards per reply; GET /v1/operators lists more
REPLY_SECONDS_MAX = 0.5  # how long to wait for a peer


class Tally:
    """Cumulative reads and writes served by this node as a leader, derived from per-shard counters."""

    def __init__(self) -> None:
        self.reads = 0
        self.writes = 0
        self._seen: dict[int, tuple[int, int, int]] = {}  # shard -> (term, operations read, writes)

    def look(self, host: HostDriver) -> tuple[int, int]:
        """Update the totals. Returns the numbers of leaders and of replicas on this node."""
        before, self._seen = self._seen, {}
        replicas = host.core.replicas
        for group, replica in replicas.items():
            state = replica.state
            if state is None or not replica.is_leader:
                continue
            now = replica.raw.term, replica.operations_read, state.writes
            self._seen[group] = now
            known = before.get(group)
            if known is not None and known[0] == now[0]:
                self.reads += max(0, now[1] - known[1])
                self.writes += max(0, now[2] - known[2])
        return len(self._seen), len(replicas)


class Observation:
    """Implements `service.protocol.Observation`."""

    def __init__(
        self,
        host: HostDriver,
        environment: Environment,
        router: ShardRouter,
        peers: PeerClient,
        *,
        gossip: Gossip,
        node: NodeAccess,
        placement_service: Callable[[], PlacementService],
        started_ms: int,
    ) -> None:
        """`started_ms`: on the boot clock."""
        self._host = host
        self._environment = environment
        self._router = router
        self._peers = peers
        self._gossip = gossip
        self._node = node
        self._placement_service = placement_service
        self._started_ms = started_ms
        self.health = Health(environment.metrics, environment.clock)
        self._tally = Tally()
        self._event_log = EventLog()
        self._version = 0  # routes version of the last sample
        self.operations: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "pulse": self._pulse_here,
            "census": self._census_here,
        }

    async def run(self) -> None:
        """Update the event log and the health counts until cancelled."""
        while True:
            self.look()
            self.health.sample()
            await asyncio.sleep(LOOK_SECONDS)

    def look(self) -> None:
        routing = self._router.routing(self._version)
        self._version = routing.version
        if routing.whole:
            self._event_log.forget_keyspaces(self._router.keyspaces.deleted)
        members = [
            MemberSeen(
                view.member.node,
                view.member.name,
                view.member.state.name.lower(),
                view.member.incarnation // INCARNATIONS_PER_BOOT,
            )
            for view in self._gossip.members()
        ]
        self._event_log.look(self._environment.clock.wall_ms(), routing.routes, members)

    # -- on any node -------------------------------------------------------------------------------------------------

    def events(self, after: int) -> list[Event]:
        return self._event_log.since(after)

    async def census(self) -> dict[str, Any]:
        return await self._node.at_leader(META_SHARD, "census", {}, seconds=REPLY_SECONDS_MAX)

    async def pulses(self) -> dict[str, dict[str, Any] | None]:
        own = self._environment.node
        others = [
            view.member for view in self._gossip.members() if not view.member.is_gone and view.member.node != own
        ][:PULSES_MAX]
        answers = await asyncio.gather(*(self._fetch_stats(member.address) for member in others))
        return {own: await self._pulse_here()} | {
            member.node: answer for member, answer in zip(others, answers, strict=True)
        }

    async def _fetch_stats(self, address: str) -> dict[str, Any] | None:
        clock = self._environment.clock
        began_ms = clock.wall_ms()
        try:
            pulse = await self._peers.admin(address, "pulse", {}, seconds=REPLY_SECONDS_MAX)
        except KVError as error:
            # Any other error shows that the node is alive: older versions do not know this operation.
            return None if error.code == Code.UNAVAILABLE else {}
        # Assume that the peer read its clock halfway through the round trip.
        return pulse | {"clock_ms": pulse["wall_ms"] - (began_ms + clock.wall_ms()) // 2}

    # -- peer API handlers -------------------------------------------------------------------------------------------

    async def _pulse_here(self) -> dict[str, Any]:
        environment, metrics = self._environment, self._environment.metrics
        leaders, replicas = self._tally.look(self._host)
        now_ms = environment.clock.boot_ms()
        return {
            "boot": environment.boot,
            "at_ms": now_ms,
            "wall_ms": environment.clock.wall_ms(),
            "clock_ms": 0,  # how far this clock is ahead of the requester's, which fills it in
            "uptime_ms": now_ms - self._started_ms,
            "version": __version__,
            "security_warnings": security_warnings(environment.config),
            "reads": self._tally.reads,
            "writes": self._tally.writes,
            "loads": self._placement_service().loads(),
            "leaders": leaders,
            "replicas": replicas,
            "commit": list(metrics.commit_seconds.counts),
            "fsync": list(metrics.fsync_seconds.counts),
            "stall": list(metrics.loop_stall_seconds.counts),
            "bounds": list(metrics.commit_seconds.bounds),
            "failed": [one.group for one in self._host.core.replicas.values() if one.failed][:LISTED_MAX],
            "damaged": [one.group for one in self._host.core.replicas.values() if one.healing.damaged][:LISTED_MAX],
            "disk_full": environment.disk_full,
            "disk_slow": environment.disk_slow,
        }

    async def _census_here(self) -> dict[str, Any]:
        """Raises NotLeader unless the placement driver runs on this node."""
        driver = self._placement_service().driver
        view = driver.view
        shards = list(view.shards.values())
        operators = driver.describe(ended_max=LISTED_MAX)
        running = [one for one in operators if one["state"] == "running"]
        ended = [one for one in operators if one["state"] != "running"]
        return {
            "driver": self._environment.config.name,
            "ready": driver.ready,
            "nodes": {
                node.id: {
                    "draining": node.draining,
                    "disk_full": node.disk_full,
                    "capacity_bytes": node.capacity_bytes,
                    "used_bytes": node.used_bytes,
                }
                for node in view.nodes.values()
            },
            "shards": {
                "id": [shard.id for shard in shards],
                "data_bytes": [shard.data_bytes for shard in shards],
                "reads": [shard.reads for shard in shards],
                "writes": [shard.writes for shard in shards],
            },
            "operators": running + ended,
        }

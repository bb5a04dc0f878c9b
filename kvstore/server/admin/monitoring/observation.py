"""Monitoring data: node stats ("pulse"), the placement driver's cluster summary ("census") and the event log.

Stats and the summary are computed only on request (api/dashboard/events). The event log is updated every second, from
the changed routes, the member list and this node's disk findings. Other nodes' findings arrive with their stats, so
whenever somebody reads the log.

Invariant: whatever cannot be fetched is reported as absent. Only `can_stop` (admin/placement) decides by this data.
Invariant: a slow node is not absent. Its last answer stands in until it refuses, or the request times out.
Invariant: a node's `reads` and `writes` counters never decrease while its `boot` is unchanged.
Called by: admin/node_admin (peer requests), api (through service.protocol.Admin), node (run).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvstore import __version__
from kvstore.base import documents
from kvstore.base.errors import Code, KVError, NotLeader, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.monitoring.disk_report import DiskReport
from kvstore.server.admin.monitoring.event_log import EventLog, MemberSeen
from kvstore.server.admin.monitoring.health import Health, state_of
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.security import security_warnings
from kvstore.server.gossip.member import INCARNATIONS_PER_BOOT
from kvstore.server.meta.member_status import Gossip
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.service import PlacementService
from kvstore.server.replica.environment import Environment
from kvstore.server.router.router import ShardRouter

LOOK_SECONDS = 1.0
PULSES_MAX = 128  # nodes queried at once
LISTED_MAX = 30  # finished operators or faulty shards per reply; GET /v1/operators lists more
REPLY_SECONDS_MAX = 0.5  # how long an update waits for a peer; the request itself waits longer
LEADER_SECONDS_MAX = 0.2  # spent following a change of the meta leader
KEPT_SECONDS = 3.0  # an outcome that nobody asked for within this time is out of date


class Poll[Answer]:
    """A repeated request whose caller waits only briefly, while the request itself may take longer.

    Invariant: at most one request is in flight, so a slow node gets no more work for being slow.
    Invariant: only a failed request counts as a failure; one that is still waiting does not.
    """

    def __init__(self) -> None:
        self.answer: Answer | None = None  # the latest outcome: this, or `error`, or neither
        self.error: KVError | None = None
        self._task: asyncio.Task[None] | None = None
        self._ended_at = 0.0

    @property
    def age_seconds(self) -> float:
        """Of the latest outcome."""
        return asyncio.get_running_loop().time() - self._ended_at

    async def refresh(self, fetch: Callable[[], Awaitable[Answer]], *, seconds: float) -> bool:
        """Start `fetch`, which must end by itself, unless one is running. Returns whether it ended within `seconds`."""
        loop = asyncio.get_running_loop()
        if self._task is None or self._task.done():
            if self.age_seconds > KEPT_SECONDS:
                self.answer = self.error = None
            self._task = loop.create_task(self._run(fetch), name="poll")
        task = self._task
        await asyncio.wait([task], timeout=seconds)
        if task.done() and not task.cancelled():
            task.result()  # raises our own bugs
        return task.done()

    async def _run(self, fetch: Callable[[], Awaitable[Answer]]) -> None:
        try:
            self.answer, self.error = await fetch(), None
        except KVError as error:
            self.answer, self.error = None, error
        self._ended_at = asyncio.get_running_loop().time()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()


class Tally:
    """Cumulative reads and writes served by this node as a leader, derived from per-shard counters."""

    def __init__(self) -> None:
        self.reads = 0
        self.writes = 0
        self._seen: dict[int, tuple[int, int, int]] = {}  # shard -> (term, operations read, writes)

    def look(self, multiraft: MultiRaft) -> tuple[int, int]:
        """Update the totals. Returns the numbers of leaders and of replicas on this node."""
        before, self._seen = self._seen, {}
        replicas = multiraft.core.replicas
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
        multiraft: MultiRaft,
        environment: Environment,
        router: ShardRouter,
        peers: PeerClient,
        *,
        gossip: Gossip,
        node: NodeAccess,
        placement_service: Callable[[], PlacementService],
        is_defragmenting: Callable[[], bool],
        replacing: Callable[[], list[str]],
        started_ms: int,
    ) -> None:
        """`replacing`: the ids of the members that are asking to be replaced. `started_ms`: on the boot clock."""
        self._multiraft = multiraft
        self._environment = environment
        self._router = router
        self._peers = peers
        self._gossip = gossip
        self._node = node
        self._placement_service = placement_service
        self._is_defragmenting = is_defragmenting
        self._replacing = replacing
        self._started_ms = started_ms
        self.health = Health(environment.metrics, environment.clock)
        self.disk = DiskReport(environment, started_ms)
        self._census: Poll[documents.Census] = Poll()
        self._pulses: dict[str, Poll[documents.Pulse]] = {}  # by node id
        self._tally = Tally()
        self._event_log = EventLog()
        self._version = 0  # routes version of the last sample
        self.handlers = [
            calls.pulse.handled_by(self._pulse_here),
            calls.census.handled_by(self._census_here),
        ]

    async def run(self) -> None:
        """Update the event log, the health counts and who follows, until cancelled."""
        try:
            while True:
                self.look()
                self.health.sample()
                self._multiraft.lag.look()
                await asyncio.sleep(LOOK_SECONDS)
        finally:
            self._census.cancel()
            for poll in self._pulses.values():
                poll.cancel()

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
        self._event_log.look_at_disk(self._environment.config.name, self.disk.current_findings())

    # -- on any node -------------------------------------------------------------------------------------------------

    def events(self, after: int) -> list[documents.Event]:
        return self._event_log.since(after)

    async def census(self) -> documents.Census:
        await self._census.refresh(self._fetch_census, seconds=REPLY_SECONDS_MAX)
        if self._census.answer is None:
            raise Unavailable("timed out" if self._census.error is None else self._census.error.message)
        return self._census.answer

    async def _fetch_census(self) -> documents.Census:
        """Waits long for a slow leader, but not for the election of a missing one."""
        if not self._multiraft.leads(META_SHARD) and (address := self._node.leader_address(META_SHARD)):
            with suppress(NotLeader):
                return await self._peers.admin(address, calls.census())
        return await self._node.at_leader(META_SHARD, calls.census(), seconds=LEADER_SECONDS_MAX)

    async def pulses(self) -> dict[str, documents.Pulse | None]:
        own = self._environment.node
        others = [
            view.member for view in self._gossip.members() if not view.member.is_gone and view.member.node != own
        ][:PULSES_MAX]
        before = self._pulses
        self._pulses = {one.node: before.pop(one.node) if one.node in before else Poll() for one in others}
        for poll in before.values():
            poll.cancel()
        answers = await asyncio.gather(*(self._pulse_of(self._pulses[one.node], one.address) for one in others))
        for member, answer in zip(others, answers, strict=True):
            # A member of our own name is this node's predecessor.
            if answer and "disk" in answer and member.name != self._environment.config.name:
                self._event_log.look_at_disk(member.name, answer["disk"]["findings"])
        return {own: await self._pulse_here()} | {
            member.node: answer for member, answer in zip(others, answers, strict=True)
        }

    async def _pulse_of(self, poll: Poll[documents.Pulse], address: str) -> documents.Pulse | None:
        prompt = await poll.refresh(partial(self._fetch_stats, address), seconds=REPLY_SECONDS_MAX)
        if poll.error is not None:
            # Any other error shows that the node is alive.
            return None if poll.error.code == Code.UNAVAILABLE else {}
        return poll.answer if prompt else (poll.answer or documents.Pulse()) | {"slow": True}

    async def _fetch_stats(self, address: str) -> documents.Pulse:
        clock = self._environment.clock
        began_ms = clock.wall_ms()
        pulse = await self._peers.admin(address, calls.pulse())
        ended_ms = clock.wall_ms()
        if ended_ms - began_ms > REPLY_SECONDS_MAX * 1_000:  # the delay would pass for a clock offset
            return pulse | {"clock_ms": None, "slow": True}
        # Assume that the peer read its clock halfway through the round trip.
        return pulse | {"clock_ms": pulse["wall_ms"] - (began_ms + ended_ms) // 2}

    # -- peer API handlers -------------------------------------------------------------------------------------------

    async def _pulse_here(self) -> documents.Pulse:
        environment, metrics = self._environment, self._environment.metrics
        leaders, replicas = self._tally.look(self._multiraft)
        now_ms = environment.clock.boot_ms()
        return {
            "boot": environment.boot,
            "at_ms": now_ms,
            "wall_ms": environment.clock.wall_ms(),
            "clock_ms": 0,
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
            "failed": [one.group for one in self._multiraft.core.replicas.values() if one.failed][:LISTED_MAX],
            "damaged": [one.group for one in self._multiraft.core.replicas.values() if one.healing.damaged][
                :LISTED_MAX
            ],
            "not_following": self._multiraft.lag.shards_not_following(),
            "disk_full": environment.disk_full,
            "space": environment.disk_space.describe(),
            "disk_slow": environment.health.record.is_stalled,
            "health": state_of(environment.health.record),
            "unheard": self._multiraft.core.unheard_peers()[:PULSES_MAX],
            "stopping": self._multiraft.health.is_stopping,
            "defragmenting": self._is_defragmenting(),
            "replacing": self._replacing(),
            "disk": self.disk.summary(),
        }

    async def _census_here(self) -> documents.Census:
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

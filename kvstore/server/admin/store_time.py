"""Shows and corrects the store's time after most clocks were wrong (base/time_corrections.py).

A correction takes its offset from the earliest time that a node gives to clients, and its stamp from the shard that is
furthest ahead. It reaches the nodes with the policy, and each shard through its log (state/maintenance.py).
The meta group is not measured: nothing reads its stamps, and recording a correction may take it ahead of all shards.

Invariant: a correction is made only if all live members' clocks agree, and every shard has been measured.
Invariant: success means that every shard and live member has the correction, and that all shards were measured again.
"""

import asyncio
import logging
from dataclasses import dataclass, field

from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.errors import Conflict, KVError, Timeout, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.time_corrections import CORRECTIONS_MAX, Correction, Corrections
from kvstore.base.times import format_ms
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.policy import Policy
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.cluster_time import LAG_MS_MAX
from kvstore.server.router.router import ShardRouter
from kvstore.server.state.stamp import JUMP_MS

RIGHT_MS = 2 * JUMP_MS  # clocks that agree can be this far apart, so a smaller difference is not corrected
SETTLE_SECONDS = 10.0  # for elections, merges and thousands of hibernating shards
POLL_SECONDS = 0.25

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Survey:
    corrections: Corrections
    errors_ms: dict[int, int] = field(default_factory=dict)  # by shard: its next stamp minus the right one
    reports: list[calls.TimeReport] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)

    @property
    def ahead_ms(self) -> int:
        return max([0, *self.errors_ms.values()])

    @property
    def behind_ms(self) -> int:
        return -min([0, *self.errors_ms.values()])

    @property
    def is_right(self) -> bool:
        return not self.obstacles and max(self.ahead_ms, self.behind_ms) <= RIGHT_MS


class StoreTimeAdmin:
    """Implements `service.protocol.StoreTime`."""

    def __init__(
        self,
        multiraft: MultiRaft,
        node: NodeAccess,
        router: ShardRouter,
        peers: PeerClient,
        gossip: Gossip,
        policy: PolicyAdmin,
    ) -> None:
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._time = multiraft.environment.cluster_time
        self._node = node
        self._router = router
        self._peers = peers
        self._gossip = gossip
        self._policy = policy
        self.handlers = [
            calls.time_report.handled_by(self._report_here),
            calls.correct_time.handled_by(self._correct_here),
        ]
        policy.cache.listeners.append(self._publish)
        self._publish()

    def _publish(self) -> None:
        self._time.corrections = (self._policy.cache.current or Policy()).corrections

    # -- on any node -------------------------------------------------------------------------------------------------

    async def show(self) -> documents.StoreTime:
        return self._describe(await self._survey())

    async def correct(self, offset_ms: int | None = None) -> documents.StoreTime:
        """Does nothing if the time is right, so it can be repeated. Raises KVError.

        `offset_ms`: that of the cluster whose data was restored here, since times are stored in that data.
        """
        await self._policy.refresh(calls.META_SECONDS_MAX)
        survey = await self._settled()
        if survey.obstacles:
            raise Unavailable(f"the store's time was not corrected: {'; '.join(survey.obstacles)}")
        last, furthest_ms = survey.corrections.last, max(one.furthest_offset_ms for one in survey.reports)
        if survey.is_right and (offset_ms is None or abs(offset_ms - last.offset_ms) <= RIGHT_MS):
            return self._describe(survey) | {"corrected": False}
        wall_ms = self._time.clock.wall_ms()
        if offset_ms is None:
            # A node without a replica of the furthest shard may lag by hours. Its time would make all timers that late.
            lowest_ms = furthest_ms - last.lead_at(wall_ms) - LAG_MS_MAX
            offset_ms = max(lowest_ms, min(one.clients_offset_ms for one in survey.reports))
        stamp = max(wall_ms + max(offset_ms, furthest_ms), last.stamp + 1)
        lead_ms = stamp - wall_ms - offset_ms
        call = calls.correct_time(after=last.stamp, stamp=stamp, offset_ms=offset_ms, lead_ms=lead_ms)
        await self._node.at_leader(META_SHARD, call)
        survey = await self._settled(stamp)
        if not survey.is_right:
            why = "; ".join(survey.obstacles) or "the shards' times still differ from the clocks"
            raise Timeout(f"the correction is recorded, but not verified: {why}; repeat it")
        return self._describe(survey) | {"corrected": True}

    async def _settled(self, corrected: int = 0) -> _Survey:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SETTLE_SECONDS
        while True:
            survey = await self._survey(corrected)
            if not survey.obstacles or loop.time() > deadline:
                return survey
            await asyncio.sleep(POLL_SECONDS)

    async def _survey(self, corrected: int = 0) -> _Survey:
        """Nodes and shards must have the last correction that this node knows, or the one with the given stamp."""
        survey, environment = _Survey(self._time.corrections), self._environment
        corrected = max(corrected, survey.corrections.last.stamp)
        members = [view.member for view in self._gossip.members()]
        others = [one for one in members if not one.is_gone and one.node != environment.node]
        lagging: list[str] = []

        async def ask(name: str, address: str | None) -> None:
            began_ms = environment.clock.wall_ms()
            try:
                report = await (self._peers.admin(address, calls.time_report()) if address else self._report_here())
            except KVError:
                survey.obstacles.append(f"{name} does not answer")
                return
            ended_ms = environment.clock.wall_ms()
            if not all(began_ms - JUMP_MS <= one <= ended_ms + JUMP_MS for one in report.clocks_ms):
                survey.obstacles.append(f"the clock of {name} disagrees with another node's")
            if report.corrected != corrected:
                survey.obstacles.append(f"{name} and another node know different corrections")
            if abs(report.clients_offset_ms - survey.corrections.last.offset_ms) > RIGHT_MS:
                lagging.append(f"{name} still gives its clients another time")
            survey.errors_ms |= {shard: error_ms for shard, error_ms, stamp in report.shards if stamp >= corrected}
            survey.reports.append(report)

        await asyncio.gather(ask(environment.config.name, None), *(ask(one.name, one.address) for one in others))
        routing = self._router.routing()
        if missing := sorted({route.id for route in routing.routes} - {META_SHARD} - survey.errors_ms.keys()):
            survey.obstacles.append(f"no up-to-date leader answers for {len(missing)} shards, such as {missing[0]}")
        if not (routing.routes and routing.all_known):
            survey.obstacles.append(f"{environment.config.name} does not know all shards yet")
        elif unrouted := self._router.unrouted_keyspaces():
            survey.obstacles.append(f"some keys of keyspace {unrouted[0]} have no known shard")
        if survey.is_right:  # otherwise that is to be expected
            survey.obstacles += lagging
        survey.obstacles.sort()
        return survey

    def _describe(self, survey: _Survey) -> documents.StoreTime:
        return {
            "time": format_ms(self._time.clock.wall_ms()),
            "right": survey.is_right,
            "ahead_ms": survey.ahead_ms,
            "behind_ms": survey.behind_ms,
            "obstacles": survey.obstacles,
            "corrections": [
                {"time": format_ms(one.time_ms), "offset_ms": one.offset_ms} for one in survey.corrections.made
            ],
        }

    # -- peer API handlers -------------------------------------------------------------------------------------------

    async def _report_here(self) -> calls.TimeReport:
        time, last = self._time, self._time.corrections.last
        led = [
            one for one in self._multiraft.core.replicas.values() if one.leads is not None and one.group != META_SHARD
        ]
        shards = [
            (one.group, one.stamp_now() - last.stamp_at(time.clock.wall_ms()), state.corrected.corrections.last.stamp)
            for one in led
            if (state := one.state) is not None
        ]
        clocks_ms = [self._environment.clock.wall_ms(), time.clock.wall_ms(), time.for_first_stamp()]
        wall_ms, boot_ms = time.clock.wall_ms(), time.clock.boot_ms()
        furthest = max([one.stamps.earliest(boot_ms) for one in led], default=0)
        return calls.TimeReport(
            clocks_ms, last.stamp, self._router.clients_time_ms() - wall_ms, furthest - wall_ms, shards
        )

    async def _correct_here(self, *, after: int, stamp: int, offset_ms: int, lead_ms: int) -> None:
        new = Correction(stamp, offset_ms, lead_ms)

        def edit(policy: Policy) -> Policy:
            old = policy.corrections
            if old.last == new:  # an earlier attempt
                return policy
            if old.last.stamp != after:
                raise Conflict("another request has just corrected the store's time")
            if len(old.made) >= CORRECTIONS_MAX:
                raise Conflict(f"a cluster's time can be corrected {CORRECTIONS_MAX} times; restore into a new cluster")
            return replace(policy, corrections=Corrections((*old.made, new)))

        await self._policy.change(edit)
        logger.warning("corrected the store's time: its offset from the clocks is now %+.3f s", offset_ms / 1_000)

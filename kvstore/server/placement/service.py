"""Sends this node's reports to the placement driver, and runs the driver while this node is the meta leader.

Invariant: a driver lasts for one term, and is closed before anything else happens in the next. Two drivers may overlap
           briefly; that is safe because each request goes through Raft and names the expected membership.
Invariant: a lost or rejected report is followed by a full one.
Called by: coordinator (round), node (report), admin/placement (driver, on_report).
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from kvstore import __version__
from kvstore.base.errors import KVError, NotLeader
from kvstore.base.ids import DEFAULT_KEYSPACE, META_SHARD, SYSTEM_KEYSPACE
from kvstore.operations import Cas
from kvstore.server.meta.cluster_version import Upgrades, read_version
from kvstore.server.meta.desired_state import DesiredState, DesiredStateReader
from kvstore.server.meta.keyspaces import KeyspaceRecord, read_keyspaces
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.members import Records
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.driver import Actions, PlacementDriver
from kvstore.server.placement.history import History
from kvstore.server.placement.replica_gc import ReplicaCollector
from kvstore.server.placement.reports import Answer, NodeReport, Reporter, pack
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.environment import Environment
from kvstore.server.state.shard import ShardState

logger = logging.getLogger(__name__)

REPORT_SECONDS = 1.0
UNHEARD_SECONDS = 30.0  # interval between warnings while no report is delivered
PAUSE_SECONDS = 0.1  # minimum interval between reports
IDS_PER_TERM = 1_000_000  # keeps operator ids increasing across drivers


class PlacementService:
    """One node's reporter and, on the meta leader, its placement driver."""

    def __init__(
        self,
        multiraft: MultiRaft,
        environment: Environment,
        actions: Actions,
        *,
        gossip: Gossip,
        space: Callable[[], tuple[int, int]],
        send: Callable[[str], Awaitable[Answer]],
        set_snapshot_rate: Callable[[int], None] = lambda bytes_per_second: None,
        reserved_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """`space` returns the disk's (free, total) bytes. `send` delivers a packed report to a remote meta leader,
        or raises KVError. `set_snapshot_rate` applies the cluster setting to this node."""
        self._multiraft = multiraft
        self._environment = environment
        self._actions = actions
        self._gossip = gossip
        self._send = send
        self._set_snapshot_rate = set_snapshot_rate
        self._reporter = Reporter(
            environment.node,
            multiraft.core.replicas,
            space,
            health=lambda: environment.health.record,
            reusable_bytes=lambda: environment.state_store.sizes()["reclaimable_bytes"],
            reserved_bytes=reserved_bytes,
            measured=lambda: environment.disk_space,
        )
        self._replica_gc = ReplicaCollector(multiraft.core.replicas)
        self._changed = asyncio.Event()
        self._desired = DesiredStateReader()
        self._records: list[KeyspaceRecord] = []  # cached for the state and revision in `_read`
        self._read: tuple[object, int] = (None, -1)
        self._driver: PlacementDriver | None = None
        self._term = 0  # the meta group term of the current driver
        self._upgrades = Upgrades()
        self._upgrading: asyncio.Task[None] | None = None

    # -- on the meta leader ------------------------------------------------------------------------------------------

    @property
    def driver(self) -> PlacementDriver:
        """Raises NotLeader unless the driver is running on this node."""
        if self._driver is None or not self._multiraft.leads(META_SHARD):
            raise NotLeader("the placement driver is not on this node")
        self._driver.forget_keyspaces(self._environment.deleted_keyspaces)
        return self._driver

    def counts(self) -> dict[str, float]:
        """Operator counts by state, for metrics; empty unless the driver runs here."""
        return dict(self._driver.counts()) if self._driver is not None else {}

    def shard_counts(self) -> dict[str, float]:
        """Shard counts by health, for metrics; empty unless the driver runs here."""
        return dict(self._driver.shard_counts()) if self._driver is not None else {}

    def desired(self) -> DesiredState:
        """Return the desired state. Raises NotLeader unless this node is the meta leader, or ReplicaStopped."""
        replica = self._multiraft.core.replicas.get(META_SHARD)
        if replica is None or replica.state is None or not replica.is_leader:
            raise NotLeader("the placement driver is not on this node")
        with reading(replica):
            return self._desired.read(replica.state)

    def keyspace_numbers(self) -> list[int]:
        """Of every keyspace that should have shards, in order."""
        numbers = {SYSTEM_KEYSPACE, DEFAULT_KEYSPACE, *(record.number for record in self._keyspaces())}
        return sorted(numbers.difference(self._environment.deleted_keyspaces))

    def _keyspaces(self) -> list[KeyspaceRecord]:
        replica = self._multiraft.core.replicas.get(META_SHARD)
        if replica is None or replica.state is None:
            return []
        if self._read != (replica.state, replica.state.revision):
            with reading(replica):
                self._records = read_keyspaces(replica.state)
            self._read = (replica.state, replica.state.revision)
        return self._records

    def on_report(self, report: NodeReport) -> Answer:
        """Raises NotLeader."""
        driver = self.driver
        self._upgrades.hear(report.node, report.version)
        # The driver also decides between rounds, so it must know a new keyspace's factor before it hears of the shard.
        desired = self.desired()
        driver.view.set_rules(desired.thresholds, desired.factors, desired.automatic)
        rate = desired.thresholds.snapshot_bytes_per_second
        return Answer(driver.hear(report), driver.gone(report), self._environment.cluster_version.text, rate)

    async def round(self, records: Records | None) -> None:
        """Start or stop the driver to match the meta leadership, then run one round."""
        replica = self._multiraft.core.replicas.get(META_SHARD)
        term = replica.raw.term if replica is not None and replica.leads is not None else 0
        if term != self._term:
            await self.close()
            if term:
                assert replica is not None
                assert replica.state is not None
                with reading(replica):
                    history = History.read(replica.state, self._environment.clock.wall_ms)
                self._driver = PlacementDriver(
                    self._actions,
                    now=self._now(),
                    keyspaces=self.keyspace_numbers(),
                    first_id=term * IDS_PER_TERM + 1,
                    history=history,
                    clock=self._now,
                )
                self._upgrades = Upgrades()
                self._reporter.forget()
                logger.info("this node is the placement driver, in term %d", term)
            self._term = term  # set last, because reading the meta state can raise ReplicaStopped
        if self._driver is None or records is None or not records.members:
            return  # no node has registered yet; the first registration records all founders
        assert replica is not None
        assert replica.state is not None
        with reading(replica):
            self._upgrade(records, replica.state)
        downtimes = {view.member.node: self._gossip.now() - view.since for view in self._gossip.members()}
        self._driver.forget_keyspaces(self._environment.deleted_keyspaces)
        self._driver.round(
            self._now(),
            members=[member.record for member in records.members],
            removed=records.removed,
            desired=self.desired(),
            keyspaces=self._keyspaces(),
            down=lambda node: None if self._gossip.alive(node) else downtimes.get(node, 0.0),
            dropped_out=self._multiraft.health.has_seen_drop_out,
        )

    def down_now(self) -> list[str]:
        """The nodes that gossip reports as down. The driver's view follows only at its next round."""
        return [node for node in self.driver.view.nodes if not self._gossip.alive(node)]

    def _upgrade(self, records: Records, meta: ShardState) -> None:
        """Store any changes to the member versions and the cluster version."""
        self._learn(read_version(meta))
        writes = self._upgrades.writes(records, meta)
        if writes and (self._upgrading is None or self._upgrading.done()):
            self._upgrading = asyncio.get_running_loop().create_task(self._write(writes), name="versions")

    async def _write(self, writes: Sequence[Cas]) -> None:
        try:
            await self._actions.remember(writes)
        except KVError as error:
            logger.debug("cannot record member versions: %s", error.message)  # the next round retries
        else:
            self.wake()

    async def close(self) -> None:
        """Stop the driver, if there is one."""
        driver, self._driver, self._term = self._driver, None, 0
        upgrading, self._upgrading = self._upgrading, None
        if upgrading is not None:
            upgrading.cancel()
            await asyncio.gather(upgrading, return_exceptions=True)
        if driver is not None:
            await driver.close()

    def _now(self) -> float:
        return self._environment.clock.boot_ms() / 1_000

    # -- on every node -----------------------------------------------------------------------------------------------

    def load(self, shard: int) -> tuple[int, int]:
        """Return (reads, writes) per second, or (0, 0) if this node does not lead the shard."""
        return self._reporter.load(shard)

    def loads(self) -> list[tuple[int, int, int]]:
        """Return (shard, reads, writes) per second for the busy shards that this node leads."""
        return self._reporter.loads()

    def wake(self) -> None:
        """Send the next report early, after a change of leader, membership or health."""
        self._changed.set()

    async def report(self) -> None:
        """Send reports until cancelled."""
        rng = self._environment.rng
        delivered_at = self._now()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPORT_SECONDS * rng.uniform(0.8, 1.2)):
                    await self._changed.wait()
            self._changed.clear()
            try:
                now = self._now()
                report = self._reporter.collect(now)
                await self._deliver(replace(report, orphans=self._replica_gc.look(now), version=__version__))
                delivered_at = now
            except KVError as error:
                logger.debug("cannot send the node report: %s", error.message)
                self._reporter.forget()
                if now - delivered_at >= UNHEARD_SECONDS:
                    delivered_at = now
                    logger.warning("this node's reports are not reaching the placement driver: %s", error.message)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _deliver(self, report: NodeReport) -> None:
        answer = self.on_report(report) if self._multiraft.leads(META_SHARD) else await self._send(pack(report))
        for shard, replica_id in answer.gone:
            self._multiraft.on_removed("the placement driver", shard, replica_id)
        self._learn(answer.version)
        if answer.snapshot_bytes_per_second > 0:
            self._set_snapshot_rate(answer.snapshot_bytes_per_second)
        if answer.full:
            self._reporter.forget()
            self.wake()

    def _learn(self, version: str) -> None:
        """Adopt a newer cluster version."""
        if self._environment.cluster_version.learn(version):
            logger.info("every member of the cluster runs version %s or later", version)

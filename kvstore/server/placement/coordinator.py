"""Every node's background loop: registers the node, tracks peer addresses and runs the placement service.

Only the meta leader runs the placement driver and announces removed nodes to gossip.

Invariant: all state here can be rebuilt from the member records and gossip.
Invariant: a node connects only to nodes that share a Raft group with it (multiraft/peer_set).
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from kvstore import __version__
from kvstore.base import documents
from kvstore.base.errors import DamagedRecord, DuplicateName, KVError, NodeRemoved, StartRefused
from kvstore.base.ids import META_SHARD
from kvstore.server.gossip.member import MemberState
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.members import RecordReader, Records
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.service import PlacementService
from kvstore.server.replica.environment import Environment, NodeAddress
from kvstore.server.replica.replica import Replica

logger = logging.getLogger(__name__)

ROUND_SECONDS = 0.5
ANNOUNCE_SECONDS = 60.0
"""Interval between registrations with the meta leader. A node also registers after refuting a report of its failure."""


class Actions(Protocol):
    """The part of `NodeAdmin` that the coordinator uses."""

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> documents.Joined: ...


class Coordinator:
    """The background work of one node."""

    def __init__(
        self,
        multiraft: MultiRaft,
        environment: Environment,
        actions: Actions,
        *,
        gossip: Gossip,
        placement_service: PlacementService,
        set_peers: Callable[[dict[str, str]], None],
        on_refused: Callable[[BaseException], None],
    ) -> None:
        """`set_peers` receives the peers to connect to, as HOST:PORT by node id. `on_refused` is called if the
        cluster rejects this node, which must then exit."""
        self._multiraft = multiraft
        self._environment = environment
        self._actions = actions
        self._gossip = gossip
        self._placement_service = placement_service
        self._set_peers = set_peers
        self._on_refused = on_refused
        self._reader = RecordReader()
        self._records: Records | None = None  # as of the last round
        self._peers: dict[str, str] | None = None  # as last set
        self._registered = (-1, "")  # the gossip incarnation and the cluster version at the last registration
        self._register_at = 0.0

    async def run(self) -> None:
        """Run until cancelled, or until the cluster rejects this node."""
        while True:
            try:
                self._load_records()
                self.connect()
                if self._multiraft.leads(META_SHARD):
                    self._gossip_removals()
                await self._placement_service.round(self._records)
                await self._register()
                self._check_version()
            except StartRefused as error:
                self._on_refused(error)
                return
            except DuplicateName as error:
                self._on_refused(NodeRemoved(f"DUPLICATE_NAME: {error.message}"))
                return
            except KVError as error:
                logger.debug("coordinator round failed: %s", error)
            await asyncio.sleep(ROUND_SECONDS * self._environment.rng.uniform(0.8, 1.2))

    # -- membership --------------------------------------------------------------------------------------------------

    def records(self, *, stale: bool = False) -> Records | None:
        """Return the local copy of the records. None if there is no local meta replica. Without `stale`, also if it
        knows no leader and so may be out of date or removed."""
        meta = self._multiraft.core.replicas.get(META_SHARD)
        return None if meta is None or not (stale or meta.raw.leader_id) else self._read(meta)

    def _read(self, meta: Replica) -> Records | None:
        """Return None if the replica has no state or is corrupt."""
        if meta.state is None or meta.failed:
            return None
        try:
            return self._reader.read(meta.state)
        except DamagedRecord as error:
            meta.report_damage(error)
            return None

    def _load_records(self) -> None:
        """Reload the records, and use their addresses for nodes that gossip does not know yet."""
        meta = self._multiraft.core.replicas.get(META_SHARD)
        self._records = None if meta is None else self._read(meta)
        for member in self._records.members if self._records else ():
            record = member.record
            if self._gossip.member(record.node) is None:
                self._environment.addresses[record.node] = NodeAddress(record.name, record.address)

    def connect(self) -> None:
        """Connect to every node that shares a group with this one and has a known address."""
        addresses = self._environment.addresses
        nodes = self._multiraft.core.peer_set.nodes(self._environment.clock.boot_ms())
        peers = {node: addresses[node].address for node in nodes if node in addresses}
        if peers != self._peers:
            self._peers = peers
            self._set_peers(peers)

    async def _register(self) -> None:
        """Register with the meta leader, periodically and whenever the incarnation or the cluster version changes.

        A new incarnation means that this node refuted a report of its failure or departure, so it may have been
        removed. If it was, this raises DuplicateName. A new version may allow more fields in the record.
        """
        loop = asyncio.get_running_loop()
        environment = self._environment
        own = self._gossip.member(environment.node)
        current = -1 if own is None else own.incarnation, environment.cluster_version.text
        if self._registered == current and loop.time() < self._register_at:
            return
        config = environment.config
        await self._actions.join(
            name=config.name,
            node_id=environment.node,
            address=config.advertise_address,
            labels=dict(config.labels),
        )
        self._registered = current
        self._register_at = loop.time() + ANNOUNCE_SECONDS * environment.rng.uniform(0.8, 1.2)

    def _check_version(self) -> None:
        """Raise StartRefused if this program is older than the cluster version."""
        version = self._environment.cluster_version
        if version.is_beyond:
            text = (
                f"every member of this cluster runs version {version.text} or later, but this is version {__version__}"
            )
            raise StartRefused(f"{text}: downgrades are not supported, install {version.text}")

    def _gossip_removals(self) -> None:
        """Stop gossip from probing removed nodes. One that is still running finds out through `_register`."""
        for node in self._records.removed if self._records else ():
            member = self._gossip.member(node)
            if member is not None and member.state != MemberState.LEFT:
                self._gossip.declare_left(node)

"""A node's durable identity: its id, boot count, cluster and cluster version.

Invariant: a directory that has belonged to a member never founds a cluster or joins as if it were empty.
"""

import asyncio
import logging
import random
from functools import partial

import msgspec

from kvstore import __version__
from kvstore.base.damage import LOG_FILE, NO_SHARD, DiskHealth, Repair
from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.base.ids import random_id
from kvstore.node.components import MemberStore, NodeStores
from kvstore.node.own_membership import OwnMembership
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import NodeConfig
from kvstore.server.config.security import required_by
from kvstore.server.meta.bootstrap import Founding, founding_shards
from kvstore.server.meta.first_start import founding_obstacle, refuse_older_copy, remember_identity, remember_start
from kvstore.server.meta.replacement import Membership, request_replacement
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.storage.directory import FORMAT, FORMAT_VERSION, MEMBER
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.protocol import NodeIdentity

logger = logging.getLogger(__name__)


class StoredIdentity:
    current: NodeIdentity

    def __init__(self, config: NodeConfig, stores: NodeStores, members: MemberStore, rng: random.Random) -> None:
        """Load or create the identity, and count this boot. Raises StartRefused, DirectoryLost."""
        self._config = config
        self._log = stores.log
        self._members = members
        self._founding: Founding | None = None
        self._own: OwnMembership | None = None  # from `record_membership` on
        self._format_damage = stores.format_damage
        self._damage = ""  # of the MEMBER file
        try:
            self._saved = saved = members.load()
        except DamagedRecord as error:
            self._saved = saved = None
            self._damage = str(error)
        except OSError as error:
            raise StartRefused(f"can't read {config.data / MEMBER}: {error}") from error
        identity = stores.log.node_identity()
        if identity is None or not identity.cluster:
            if (saved is not None and saved.replaces is None) or (identity is None and stores.state.shards()):
                raise DirectoryLost(f"{config.data / LOG_FILE} has lost the node's identity", file=LOG_FILE)
            if self._damage:
                raise StartRefused(
                    f"{self._damage}, so this node cannot tell which member it is replacing: run `kvctl node remove "
                    f"{config.name}`, delete that file and start with --join"
                )
        if identity is None:
            node, name = (saved.node, saved.name) if saved else (random_id(rng), config.name)
            identity = NodeIdentity(format_version=FORMAT_VERSION, node=node, name=name)
        if identity.name != config.name:
            raise StartRefused(f"{config.data} belongs to node {identity.name}, not {config.name}: check --data")
        if identity.cluster:
            refuse_older_copy(config, identity)
        self._store(msgspec.structs.replace(identity, boots=identity.boots + 1))

    async def bootstrap_or_join(self, multiraft: MultiRaft, peers: PeerClient, rng: random.Random) -> None:
        """Bootstrap or join the cluster, and write the initial state of this node's first shards."""
        if self._saved is None:
            self._founding = Founding(self._config, self.current, peers, rng)
            identity = await self._founding.run()
        else:
            identity = await self._replace_former(self._saved, peers)
        loop = asyncio.get_running_loop()
        for descriptor, conf_state in founding_shards(identity.founders) if identity.founders else []:
            if descriptor.replica_on(identity.node) is None:
                continue
            written: asyncio.Future[None] = loop.create_future()
            multiraft.lifecycle.found(descriptor, conf_state, done=partial(_wake, written))
            await written
        remember_identity(self._config.first_start_file, identity)
        self._store(identity)
        logger.info("member of cluster %s", identity.cluster)

    def is_waiting(self) -> bool:
        """Whether the node has no cluster yet because other nodes do not answer."""
        return self._founding is not None and self._founding.is_waiting

    async def _replace_former(self, own: Membership, peers: PeerClient) -> NodeIdentity:
        try:
            await request_replacement(self._config, peers, own, dry_run=False)
        except StartRefused as obstacle:
            raise type(obstacle)(
                f"this node has set its damaged files aside in {self._config.data} (lost-*), but cannot replace its "
                f"former member, because {obstacle}. It tries again at its next start; to give that up, move the "
                "directory away"
            ) from None
        return msgspec.structs.replace(self.current, node=own.node, cluster=own.cluster)

    def membership(self) -> Membership | None:
        """The member that the directory holds or is replacing, as far as it knows. None if it is new."""
        identity, saved = self.current, self._saved
        if not identity.cluster or (saved and (saved.cluster, saved.node) == (identity.cluster, identity.node)):
            return saved
        # The file is missing, `kvctl recover` has changed the cluster, or an operator has put other files in place.
        founders = tuple(address for _, node, address in identity.founders if node != identity.node)
        found = Membership(identity.cluster, identity.node, identity.name, founders)
        return msgspec.structs.replace(found, is_copy=saved.is_copy, required=saved.required) if saved else found

    def record_membership(self, health: DiskHealth) -> OwnMembership:
        """Copy the identity to the MEMBER file, which ends a replacement. Call before any group runs.

        Raises StartRefused.
        """
        known = self.membership()
        assert known is not None
        address, required = self._config.advertise_address, required_by(self._config)
        own = msgspec.structs.replace(known, replaces=None, diverged="", address=address, required=required)
        former = known.replaces
        if former is not None and not (known.diverged or health.replacements()):
            health.add(former.file, NO_SHARD, former.reason, Repair.REBUILDING)  # see node/replacement
        if self._format_damage:
            logger.warning("%s; it was written again", self._format_damage)
            health.add(FORMAT, NO_SHARD, self._format_damage, Repair.REWRITTEN)
        try:
            if own != self._saved:
                self._members.save(own)
        except OSError as error:
            if self._saved is not None and (former or known != self._saved):  # it describes another member
                raise StartRefused(f"can't write {self._config.data / MEMBER}: {error}") from error
            logger.warning("can't write %s: %s", self._config.data / MEMBER, error)
        else:
            if self._damage:
                health.add(MEMBER, NO_SHARD, self._damage, Repair.REWRITTEN)
        if self._config.new_cluster and self._founding is None:
            logger.warning("this node has data: remove --new-cluster, or a missing volume will go unnoticed")
        remember_start(self._config.first_start_file, self.current)
        self._own = OwnMembership(own, self._members)
        return self._own

    def founding_state(self) -> dict[str, object]:
        """The response to other founding members."""
        identity = self.current
        return {
            "name": identity.name,
            "node": identity.node,
            "cluster": identity.cluster,
            "founders": [list(founder) for founder in identity.founders],
            "version": identity.cluster_version if identity.cluster else __version__,
            "obstacle": "" if identity.cluster else founding_obstacle(self._config),
            "required": self._own.required if self._own else required_by(self._config),
        }

    def set_cluster_version(self, version: str) -> None:
        """Does not wait for the disk once the node is a member: a stalled one must not stop the event loop."""
        if self.current.cluster_version == version:
            return
        identity = msgspec.structs.replace(self.current, cluster_version=version)
        if identity.cluster:
            self._log.submit_node_identity(identity)
            self.current = identity
        else:  # a late write could undo the one that ends `bootstrap_or_join`
            self._store(identity)

    def _store(self, identity: NodeIdentity) -> None:
        self._log.set_node_identity(identity)
        self.current = identity


def _wake(waiter: asyncio.Future[None]) -> None:
    """The waiter may have been cancelled."""
    if not waiter.done():
        waiter.set_result(None)

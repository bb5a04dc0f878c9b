"""A node's durable identity: its id, boot count, cluster and cluster version."""

from __future__ import annotations

import asyncio
import logging
import random
from functools import partial

import msgspec

from kvstore import __version__
from kvstore.admin.peer_api import PeerClient
from kvstore.base.config import NodeConfig
from kvstore.base.errors import StartRefused
from kvstore.base.ids import random_id
from kvstore.host.driver import HostDriver
from kvstore.meta.bootstrap import Founding, founding_shards
from kvstore.node.components import NodeStores
from kvstore.storage.directory import FORMAT_VERSION
from kvstore.storage.protocol import NodeIdentity

logger = logging.getLogger(__name__)


class StoredIdentity:
    current: NodeIdentity

    def __init__(self, config: NodeConfig, stores: NodeStores, rng: random.Random) -> None:
        """Load or create the identity, and count this boot. Raises StartRefused."""
        self._config = config
        self._log = stores.log
        identity = stores.log.node_identity()
        if identity is None:
            if stores.state.shards():
                raise StartRefused(
                    f"{config.data} holds data but has lost the node's identity and log: move it aside and start "
                    "with an empty directory, as a new node"
                )
            identity = NodeIdentity(format_version=FORMAT_VERSION, node=random_id(rng), name=config.name)
        if identity.name != config.name:
            raise StartRefused(f"{config.data} belongs to node {identity.name}, not {config.name}: check --data")
        self._store(msgspec.structs.replace(identity, boots=identity.boots + 1))

    async def bootstrap_or_join(self, host: HostDriver, peers: PeerClient, rng: random.Random) -> None:
        """Bootstrap or join the cluster, and write the initial state of this node's first shards."""
        identity = await Founding(self._config, self.current, peers, rng).run()
        loop = asyncio.get_running_loop()
        for descriptor, conf_state in founding_shards(identity.founders) if identity.founders else []:
            if descriptor.replica_on(identity.node) is None:
                continue
            written: asyncio.Future[None] = loop.create_future()
            host.lifecycle.found(descriptor, conf_state, done=partial(_wake, written))
            await written
        self._store(identity)
        logger.info("member of cluster %s", identity.cluster)

    def founding_state(self) -> dict[str, object]:
        """The response to other founding members."""
        identity = self.current
        return {
            "name": identity.name,
            "node": identity.node,
            "cluster": identity.cluster,
            "founders": [list(founder) for founder in identity.founders],
            "version": identity.cluster_version if identity.cluster else __version__,
        }

    def set_cluster_version(self, version: str) -> None:
        identity = self._log.node_identity()
        assert identity is not None
        if identity.cluster_version != version:
            self._store(msgspec.structs.replace(identity, cluster_version=version))

    def _store(self, identity: NodeIdentity) -> None:
        self._log.set_node_identity(identity)
        self.current = identity


def _wake(waiter: asyncio.Future[None]) -> None:
    """The waiter may have been cancelled."""
    if not waiter.done():
        waiter.set_result(None)

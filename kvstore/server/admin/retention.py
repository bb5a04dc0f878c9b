"""Gives shard leaders what decides how much history they keep: the keyspaces' settings, and which disks are full."""

import asyncio
import contextlib

from kvstore.base.errors import KVError
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.meta.policy import Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import KeyspaceSettings

REPORT_SECONDS = 3.0


class Retention:
    def __init__(self, multiraft: MultiRaft, peers: PeerClient, cache: PolicyCache) -> None:
        self._multiraft = multiraft
        self._peers = peers
        self._cache = cache
        self.handlers = [calls.disk_full.handled_by(self._on_disk_full)]
        cache.listeners.append(self._publish)
        self._publish()

    def _publish(self) -> None:
        policy = self._cache.current or Policy()
        default = Tenant().shard_settings(policy.version)
        known = {
            number: None if one.deleted else one.shard_settings(policy.version)
            for number, one in policy.tenants.items()
        }
        known[SYSTEM_KEYSPACE] = None
        self._multiraft.environment.keyspace_settings = KeyspaceSettings(known, default)

    async def run(self) -> None:
        """Report a full disk to the leaders of the local replicas. A full node gives up its own leaderships."""
        environment = self._multiraft.environment
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            if environment.disk_full:
                leaders = {one.leader_node: None for one in self._multiraft.core.replicas.values() if not one.is_leader}
                await asyncio.gather(*map(self._report, leaders))

    async def _report(self, leader: str | None) -> None:
        environment = self._multiraft.environment
        if (place := environment.address_of(leader)) is not None:
            with contextlib.suppress(KVError):
                await self._peers.admin(place.address, calls.disk_full(node=environment.node))

    async def _on_disk_full(self, *, node: str) -> None:
        if node in self._multiraft.environment.addresses:
            self._multiraft.core.upkeep.on_peer_full(node)

"""Deletes keyspaces, applies deletions on this node, and asks other nodes for what it may have missed.

One policy change commits a deletion. Every node learns of it with the policy and purges its own replicas
(multiraft/keyspace_purge), so no shard needs a leader or a majority.

Invariant: a request resolves the name once and then names the number, so a retry never deletes a newer keyspace.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator

from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.documents.fields import warned
from kvstore.base.errors import Invalid, KVError, NotFound, Timeout, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME, META_SHARD
from kvstore.base.keyspace_patterns import is_pattern, matches
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.operations import Delete
from kvstore.server.admin.access import NodeAccess, catch_up_meta
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import META_SECONDS_MAX
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta.desired_state import setting_key
from kvstore.server.meta.keyspace_tombstones import deleted_in, read_deleted
from kvstore.server.meta.keyspaces import keyspace_key, read_keyspaces
from kvstore.server.meta.policy import Policy, Tenant
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.replica_gc import NAMED_MAX, is_leaderless
from kvstore.server.recovery.findings import listing
from kvstore.server.router.router import ShardRouter
from kvstore.server.state.shard import ShardState

logger = logging.getLogger(__name__)

QUERY_SECONDS = 2.0
STARTUP_SECONDS = 0.5
QUERIED_NODES_MAX = 8  # per round


def _effects_on_grants(policy: Policy, name: str) -> Iterator[str]:
    granted = [(key, grant.keyspace) for key, one in policy.credentials.items() for grant in one.grants]
    if holders := sorted({key for key, keyspace in granted if keyspace == name}):
        yield f"the grants of {listing(holders)} on {name} are deleted too, even if the keyspace is created again"
    if holders := sorted({key for key, keyspace in granted if is_pattern(keyspace) and matches(keyspace, name)}):
        yield f"the patterns granted to {listing(holders)} stay, and cover {name} if it is created again"


class KeyspaceDeletion:
    def __init__(
        self, multiraft: MultiRaft, node: NodeAccess, router: ShardRouter, peers: PeerClient, policy: PolicyAdmin
    ) -> None:
        self._multiraft = multiraft
        self._node = node
        self._router = router
        self._peers = peers
        self._policy = policy
        self.handlers = [
            calls.resolve_keyspace.handled_by(self._resolve_here),
            calls.delete_keyspace.handled_by(self._delete_here),
            calls.deletions.handled_by(self._deletions_here),
        ]
        policy.cache.listeners.append(self._on_policy)
        self._on_policy()

    # -- on any node -------------------------------------------------------------------------------------------------

    async def delete(self, name: str) -> documents.KeyspaceDeleted:
        """Return the name and number of the deleted keyspace. Raises KVError."""
        if name == DEFAULT_KEYSPACE_NAME:
            raise Invalid("the default keyspace cannot be deleted; to empty it, run kvctl delete-range --all")
        policy = await self._policy.refresh(META_SECONDS_MAX)  # refuses until every member supports deletion
        keyspace = await self._node.at_leader(META_SHARD, calls.resolve_keyspace(name=name))
        try:
            await self._node.at_leader(META_SHARD, calls.delete_keyspace(name=name, number=keyspace.number))
        except Unavailable as error:  # also stands for a lost response
            raise Timeout(f"{error.message}; the keyspace may have been deleted") from None
        self._apply({keyspace.number})
        return {"name": name, "number": keyspace.number, **warned(_effects_on_grants(policy, name))}

    def _on_policy(self) -> None:
        if self._policy.cache.current is not None:
            self._apply(deleted_in(self._policy.cache.current))

    def _apply(self, numbers: set[int]) -> None:
        self._router.keyspaces.forget(numbers)
        self._multiraft.purge.add_keyspaces(numbers)

    async def run(self) -> None:
        """Ask other nodes about empty, leaderless replicas, which do not know their keyspace without a snapshot.

        Also ask while the meta leader has not confirmed this node's names. They are not stored outside the meta group,
        so a node that restarts while that has no majority could otherwise serve no named keyspace.
        """
        environment = self._multiraft.environment
        while True:
            await asyncio.sleep(QUERY_SECONDS)
            replicas = self._multiraft.core.replicas.values() if environment.deleted_keyspaces else ()
            empty = [one.group for one in replicas if one.state is None and is_leaderless(one)]
            if empty or self._lacks_names():
                await self._query_peers(empty[:NAMED_MAX])

    def _lacks_names(self) -> bool:
        return not self._router.keyspaces.certain and META_SHARD not in self._multiraft.core.replicas

    async def catch_up(self) -> None:
        """Before serving, ask other nodes for missed deletions. A shard whose majority was down would otherwise serve
        requests until the policy arrives. This is best effort, since a node must be able to start alone."""
        states = [one.state for one in self._multiraft.core.replicas.values() if one.state is not None]
        if any(state.descriptor.keyspace > DEFAULT_KEYSPACE for state in states):
            await self._query_peers([], STARTUP_SECONDS)

    async def _query_peers(self, groups: list[int], seconds: float | None = None) -> None:
        environment = self._multiraft.environment

        async def query(address: str) -> None:
            with contextlib.suppress(KVError):
                response = await self._peers.admin(address, calls.deletions(groups=groups), seconds=seconds)
                if response.cluster == self._policy.cache.cluster:  # another cluster may have taken the address
                    self._apply(set(response.keyspaces))
                    self._multiraft.purge.add_groups(response.groups)
                    self._router.keyspaces.learn(response.names)

        known = {*environment.config.join, *(place.address for place in environment.addresses.values())}
        others = sorted(known - {environment.config.advertise_address})
        await asyncio.gather(*map(query, environment.rng.sample(others, min(len(others), QUERIED_NODES_MAX))))

    async def _deletions_here(self, *, groups: list[int]) -> calls.Deletions:
        purged = list(filter(self._multiraft.purge.is_purged, groups))
        names = self._router.keyspaces.numbers()
        return calls.Deletions(self._policy.cache.cluster, sorted(self._router.keyspaces.deleted), purged, names)

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _current_meta(self) -> ShardState:
        await catch_up_meta(self._router, self._node.led(META_SHARD))
        state = self._node.led(META_SHARD).state
        assert state is not None
        return state

    async def _resolve_here(self, *, name: str) -> calls.Keyspace:
        for record in read_keyspaces(await self._current_meta()):
            if record.name == name:
                return calls.Keyspace(name, record.number)
        raise NotFound(f"there is no keyspace {name!r}")

    async def _delete_here(self, *, name: str, number: int) -> None:
        meta = await self._current_meta()
        if number in read_deleted(meta):
            await self._policy.change(lambda policy: policy)  # the first attempt may not have notified the nodes
            return
        if not any((record.name, record.number) == (name, number) for record in read_keyspaces(meta)):
            raise NotFound(f"there is no keyspace {name!r} with number {number}")

        def edit(policy: Policy) -> Policy:
            # The record keeps this number until the tenant is marked, and the batch is conditional on this policy.
            if number in deleted_in(policy):
                raise Unavailable(f"keyspace {name} was deleted concurrently")
            credentials = {
                key: replace(one, grants=tuple(grant for grant in one.grants if grant.keyspace != name))
                for key, one in policy.credentials.items()
            }
            return replace(policy, credentials=credentials, tenants=policy.tenants | {number: Tenant(deleted=True)})

        keys = (keyspace_key(name), setting_key(f"{FACTOR_PREFIX}{number}"))
        await self._policy.change(edit, [Delete(0, key) for key in keys])
        logger.info("deleted keyspace %s (number %d)", name, number)

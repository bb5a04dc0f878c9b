"""Changes the policy on the meta leader, and keeps every node's copy current.

The leader notifies all live members before it acknowledges a change. Nodes also poll, in case they missed that.
The same polls keep a paired site open (meta/site_door.py).

Invariant: a node takes a policy only from a meta leader that has applied all earlier terms, never from a local replica
           that may still be replaying revoked credentials.
Invariant: a node calls a credential unknown only within CONFIRMED_MS of asking the leader. A leader that cannot notify
           a live member waits that long, so a node behind a fresh partition never denies an acknowledged credential.
"""

import asyncio
import base64
import contextlib
from collections.abc import Callable, Sequence

import msgspec

from kvstore import __version__
from kvstore.base.errors import KVError, NotLeader, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.versions import Feature, order
from kvstore.operations import Cas, Delete, Put
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.meta.keyspace_names import Keyspaces, Matching
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.policy import Policy, policy_change, policy_version, read_policy, read_site
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.replica.environment import Environment
from kvstore.server.state.shard import ShardState

POLL_SECONDS = 0.75
NOTIFY_SECONDS = 1.0  # for the leader itself, whose disk may hang like any other
CONFIRMED_MS = 3_000


class PolicyAdmin:
    def __init__(
        self,
        environment: Environment,
        node: NodeAccess,
        peers: PeerClient,
        gossip: Gossip,
        cache: PolicyCache,
        keyspaces: Keyspaces,
    ) -> None:
        self.cache = cache
        self._environment = environment
        self._node = node
        self._peers = peers
        self._gossip = gossip
        self._keyspaces = keyspaces
        self._changing = asyncio.Lock()
        self._unsaved = asyncio.Event()
        self.has_answer = False  # of a meta leader, since this node's start
        self.after_poll: list[Callable[[], None]] = []
        self.handlers = [
            calls.policy.handled_by(self._policy_here),
            calls.policy_changed.handled_by(self._on_changed),
            calls.open_site.handled_by(self._open_here),
        ]

    async def keep_saved(self) -> None:
        """Runs apart from the polls, so that a node whose disk hangs still learns of revocations."""
        try:
            while True:
                await self._unsaved.wait()
                self._unsaved.clear()
                await self.cache.save()
        finally:
            await self.cache.save()

    async def run(self) -> None:
        while True:
            try:
                await self.refresh()
            except KVError:
                self.cache.behind = self.cache.current is not None
            for listener in self.after_poll:
                listener()
            await asyncio.sleep(POLL_SECONDS)

    async def refresh(self, seconds: float | None = None) -> Policy:
        """Fetch the policy from the meta leader if it has changed, and return it. Raises KVError."""
        return await self._fetch(seconds)

    async def catch_up(self, version: int) -> None:
        """Make sure that this node has at least that version of the policy. Raises KVError."""
        cached = self.cache.current
        if (cached is None or cached.version < version) and (await self._fetch()).version < version:
            raise Unavailable("the meta leader returned an outdated policy")

    async def change(self, edit: Callable[[Policy], Policy], also: Sequence[Put | Delete | Cas] = ()) -> Policy:
        """On the meta leader: commit `edit(policy)`, atomically with `also`. Raises KVError, which `edit` may too."""
        async with self._changing:
            old = read_policy(self._leader_state())
            batch = policy_change(old, new := edit(old))
            batch.operations += also
            await self._node.write_meta(batch)
        confirmed_until_ms = self._confirmed_until_ms()
        if not await self._notify_all() and new.credentials != old.credentials:
            await asyncio.sleep((confirmed_until_ms - self._environment.clock.boot_ms()) / 1_000)
        return new

    def _confirmed_until_ms(self) -> float:
        return self._environment.clock.boot_ms() + CONFIRMED_MS * self._environment.config.timeout_scale

    def _leader_state(self) -> ShardState:
        replica = self._node.led(META_SHARD)
        if replica.leads is None or replica.state is None:
            raise NotLeader("the meta leader is still catching up")
        return replica.state

    def _live_addresses(self) -> list[str]:
        members = [view.member for view in self._gossip.members()]
        return [one.address for one in members if not one.is_gone and one.node != self._environment.node]

    async def _notify_all(self) -> bool:
        return all(await asyncio.gather(*map(self._notify, self._live_addresses()), self._notify(None)))

    async def _notify(self, address: str | None) -> bool:
        """Return whether the node has fetched the policy. None stands for this node."""
        with contextlib.suppress(KVError, TimeoutError):
            if address is None:
                async with asyncio.timeout(NOTIFY_SECONDS):
                    await self._on_changed()
            else:
                await self._peers.admin(address, calls.policy_changed())
            return True
        return False

    async def _on_changed(self) -> None:
        await self._fetch()
        await self.cache.save()

    async def _fetch(self, seconds: float | None = None) -> Policy:
        known = -1 if self.cache.current is None else self.cache.current.version
        confirmed_until_ms, asked_ms = self._confirmed_until_ms(), self._environment.clock.boot_ms()
        existing = frozenset(self._keyspaces.numbers().values())  # a keyspace is committed with its first settings
        response = await self._node.at_leader(META_SHARD, calls.policy(known=known), seconds=seconds)
        if response.cluster not in (None, self.cache.cluster):  # its deletions would destroy data
            raise Unavailable("a node of another cluster has taken the meta leader's address")
        if not response.ticket:  # before the policy, which may pair the site
            self.cache.door.extend(asked_ms)
        if response.policy is not None:
            # Before the policy admits a caller, because the version decides whether its stream hides shard bounds.
            self._environment.cluster_version.learn(min(__version__, response.cluster_version, key=order))
            with contextlib.suppress(ValueError, msgspec.DecodeError):
                self.cache.learn(msgspec.msgpack.decode(base64.b64decode(response.policy), type=Policy), save=False)
                self._unsaved.set()
        if self.cache.current is None:
            raise Unavailable("the meta leader returned no valid policy")
        self.cache.behind, self.cache.confirmed_until_ms = False, confirmed_until_ms
        self._keyspaces.settle(Matching(existing, self._unmatched(self.cache.current)))
        if response.ticket and self.cache.door.is_open:  # the leader has restarted, while the site kept running
            with contextlib.suppress(KVError):
                await self._node.at_leader(META_SHARD, calls.open_site(ticket=response.ticket), seconds=seconds)
        self.has_answer = True
        return self.cache.current

    def _unmatched(self, policy: Policy) -> frozenset[int] | None:
        if not self._environment.cluster_version.allows(Feature.RESTORED_COPIES):
            return None
        return frozenset(number for number, tenant in policy.tenants.items() if not tenant.matches_patterns)

    async def _policy_here(self, *, known: int) -> calls.NewerPolicy:
        state, door = self._leader_state(), self.cache.door
        self._node.require_quorum(META_SHARD)
        ticket = "" if door.is_open or not read_site(state).archive else door.ticket()
        if policy_version(state) <= known:
            return calls.NewerPolicy(ticket=ticket)
        encoded = base64.b64encode(msgspec.msgpack.encode(read_policy(state))).decode()
        return calls.NewerPolicy(self.cache.cluster, encoded, self._environment.cluster_version.text, ticket)

    async def _open_here(self, *, ticket: str) -> None:
        self._leader_state()
        if not self.cache.door.is_open:
            self.cache.door.open(ticket)
            await self._notify_all()

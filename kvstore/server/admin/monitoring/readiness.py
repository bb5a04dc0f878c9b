"""Decides whether this node is ready for requests (`/readyz`).

Invariant: a leader counts only if its node has just answered a linearizable read. A route keeps naming a dead leader
           until another is elected, which may be never.
Called by: admin/node_admin.
"""

import asyncio
from contextlib import suppress

import msgspec

from kvstore import operations as ops
from kvstore.base import documents
from kvstore.base.errors import KVError, Unavailable
from kvstore.base.shards import ReplicaRole, Route
from kvstore.server.admin.members.catch_up import CatchUp
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.router.router import ShardRouter
from kvstore.wire.stream import LINEARIZABLE, Read

READY_TIMEOUT_MS = 1_000
ROUTES_POLL_SECONDS = 0.1
USEFUL_ATTEMPTS, USEFUL_TIMEOUT_MS = 3, 800  # together within a probe's 3 s


class Readiness:
    def __init__(self, multiraft: MultiRaft, router: ShardRouter, catch_up: CatchUp) -> None:
        self._core = multiraft.core
        self._environment = multiraft.environment
        self._router = router
        self._catch_up = catch_up
        self._has_caught_up = False

    async def ready(self) -> documents.Ready:
        """Check that the disk works, and that every key has a leader that answers. Raises Unavailable."""
        if self._environment.disk_full:
            raise Unavailable("the disk is nearly full: this node rejects writes")
        self._check_disk()
        if not self._router.routes()[2]:
            raise Unavailable("this node does not know any shard yet")
        await self._check_all_routed()
        routes = self._router.routes()[2]
        timeout_ms = int(READY_TIMEOUT_MS * self._environment.config.timeout_scale)
        reads = [self._read(route, timeout_ms) for route in self._samples(routes)]
        for outcome in await asyncio.gather(*reads, self._check_caught_up(), return_exceptions=True):
            if outcome is not None:
                raise outcome
        self._has_caught_up = True
        return {"ready": True, "shards": len(routes)}

    async def useful(self) -> documents.Ready:
        """Check that a linearizable read succeeds in some shard. Raises Unavailable.

        Invariant: one tenant's unavailable shard, or disks that fill together, never take every node out of service.
        """
        self._check_disk()
        routes = self._router.routes()[2]
        led = [route for route in routes if route.leader is not None]
        for route in self._environment.rng.sample(led, min(len(led), USEFUL_ATTEMPTS)):
            with suppress(Unavailable):
                await self._read(route, USEFUL_TIMEOUT_MS)
                return {"ready": True, "shards": len(routes)}
        raise Unavailable("this node cannot read from any shard")

    async def _check_all_routed(self) -> None:
        """Waits briefly, since a new keyspace's name arrives before its route, and a transfer leaves a short gap."""
        loop = asyncio.get_running_loop()
        until = loop.time() + READY_TIMEOUT_MS / 1_000
        while gap := self._routing_gap():
            if loop.time() >= until:
                raise Unavailable(gap)
            await asyncio.sleep(ROUTES_POLL_SECONDS)

    def _routing_gap(self) -> str:
        if unrouted := self._router.unrouted_keyspaces():
            return f"some keys of keyspace {unrouted[0]} have no shard known to this node"
        leaderless = [route.id for route in self._router.routes()[2] if route.leader is None]
        return f"shard {leaderless[0]} has no leader known to this node" if leaderless else ""

    async def _check_caught_up(self) -> None:
        """A rolling restart stops the next node once this one is ready. Later lag leaves it in service, since it
        forwards requests. A replica that has stopped does not catch up by waiting."""
        if self._has_caught_up:
            return
        lagging, _ = await self._catch_up.lagging()
        for shard in sorted(lagging.get(self._environment.node, ())):
            if (replica := self._core.replicas.get(shard)) is None or not replica.failed:
                raise Unavailable(f"this node is still catching up in shard {shard}")
        if applying := await self._catch_up.still_applying(self._core.unapplied()):
            raise Unavailable(f"this node is still catching up in shard {min(applying)}")

    def _check_disk(self) -> None:
        if stall := self._environment.health.own_stall():
            raise Unavailable(stall)

    def _samples(self, routes: list[Route]) -> list[Route]:
        """One shard for each leading node, and one for each set of voters that seems to lack a majority.

        A leader that has lost its quorum announces nothing, while it may still answer for its other shards.
        """
        alive = dict(self._router.routing().nodes).keys() - map(self._environment.name_of, self._core.unheard_peers())
        chosen: dict[object, Route] = {}
        for route in routes:
            voters = frozenset(name for name, _, role in route.replicas if role == ReplicaRole.VOTER)
            chosen.setdefault(route.leader if 2 * len(voters & alive) > len(voters) else voters, route)
        return list(chosen.values())

    async def _read(self, route: Route, timeout_ms: int) -> None:
        get = ops.Get(0, route.start or b"\0")
        frame = Read(0, 0, 0, timeout_ms, LINEARIZABLE, msgspec.Raw(ops.encode([get])))
        try:
            await self._router.send(route.keyspace, get, frame)
        except KVError as error:
            raise Unavailable(f"cannot read from shard {route.id}: {error.message}") from None

"""Nodes are restored from disk snapshots of different moments, which can lose writes and fork a shard's history.

The snapshots are taken in the fault phase, but restored only after the final reads, so the workloads' histories are
judged as usual. Markers, which are written once and never deleted, show which history a node holds.

Invariant: a replica that has applied a marker still has it at the end, or the cluster has, or its node has set its
    files aside, or it was removed before any leader compared its log.
Invariant: every marker that was acknowledged before the first snapshot is still stored, whatever else is excused.
Invariant: each shard serves again and converges, unless the final state shows what its replicas lack (sim/outages).
    The verdict must then name what is wrong. Routes from an abandoned history may need one restart of all nodes.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import msgspec

from jepsen.sim.cluster import POLL_SECONDS, SimCluster, SimulationError
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, Floors, missing, too_much
from jepsen.sim.faults.administration import Merge, Split, Transfer
from jepsen.sim.faults.base import Attack, Fault
from jepsen.sim.images import Image
from jepsen.sim.invariants import SCAN_BYTES, SCAN_KEYS, InvariantChecker, contents
from jepsen.sim.outages import abandoned_route, unapplied, without_majority, without_membership, without_repair
from jepsen.sim.ranges import Broken
from jepsen.sim.verdicts import alarm, check_named
from kvstore.base.errors import DamagedRecord, KVError
from kvstore.base.ids import DEFAULT_KEYSPACE
from kvstore.base.key_ranges import overlap
from kvstore.base.shards import ShardDescriptor, keyspace_prefix, user_bounds
from kvstore.server.replica.replica import Replica

PREFIXES = (b"!marker/", b"~marker/")  # before and after the workloads' keys, so usually in two shards
MARKER_SECONDS = 0.1
WRITE_SECONDS_MAX = 1.0
GAPS_SECONDS = (0.0, 0.3, 1.0, 3.0)  # between two snapshots
DELAYS_SECONDS = (0.0, 0.5, 3.0, 8.0)  # between two starts
CHANGES = (Transfer, Transfer, Split, Merge)
CHANGES_MAX = 3
LOOK_SECONDS = 0.25
LOOKS_PER_RESTART = 100
CONVERGE_SECONDS_MAX = 60.0
SETTLE_SECONDS_MAX = 5.0  # for the shards without an excuse, which may be applying an entry
SERVE_SECONDS_MAX = 20.0


class Holder(NamedTuple):
    name: str  # of the node
    set_aside: int  # the directories that it had set aside
    shard: int
    replica_id: int


class Rollback(Fault):
    seconds = (0.0, 0.0)

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        super().__init__(attack, rng)
        self._images: dict[str, Image] = {}  # oldest first
        self._markers = 0
        self._acknowledged: set[bytes] = set()
        self._safe: set[bytes] = set()  # acknowledged before the first snapshot
        self._started: list[str] = []
        self._held: dict[Holder, set[bytes]] = {}
        self._diverged: set[Holder] = set()

    def count(self, nodes: int) -> int:
        """How many are restored."""
        raise NotImplementedError

    async def inject(self) -> object:
        if self.attack.aftermath is not None:
            return None
        self.attack.aftermath = self._restore
        cluster = self.cluster
        self.repeat(self._mark)
        await asyncio.sleep(self.rng.uniform(3 * MARKER_SECONDS, cluster.swarm.fault_seconds / 2))
        self._safe = set(self._acknowledged)
        for name in self.rng.sample(cluster.names, self.count(len(cluster.names))):
            if self._images:
                await self._make_history(self.rng.choice(GAPS_SECONDS))
            self._images[name] = cluster.machines[name].image()
        await asyncio.sleep(self.rng.choice(GAPS_SECONDS))
        self.stop_repeating()
        return list(self._images)

    async def _make_history(self, seconds: float) -> None:
        """Elections raise the term, so that the newest snapshot has the highest, or one that the others use again."""
        for _ in range(self.rng.randint(0, CHANGES_MAX) if seconds else 0):
            await self.rng.choice(CHANGES)(self.attack, self.rng).inject()
        await asyncio.sleep(seconds)

    async def _mark(self) -> None:
        self._markers += 1
        key = PREFIXES[self._markers % 2] + b"%d" % self._markers
        with contextlib.suppress(KVError):
            await self._put(key, WRITE_SECONDS_MAX)
            self._acknowledged.add(key)
        await asyncio.sleep(MARKER_SECONDS)

    async def _put(self, key: bytes, seconds: float) -> None:
        """A new client each time: a rollback takes sessions and shards back too."""
        rng = random.Random(f"{self.cluster.swarm.seed} {key!r} {self.cluster.loop.time()}")
        async with self.cluster.client(rng, timeout=seconds) as client:
            await client.put(key, b"1")

    # -- after the final reads

    async def _restore(self, invariants: InvariantChecker) -> str | None:
        cluster = self.cluster
        invariants.suspend()
        down = self._put_back()
        looking = asyncio.create_task(self._supervise())
        try:
            await self._start_in_turn(down)
            why = await self._converge()
            if route := abandoned_route(cluster):  # the runbook's remedy: routes are kept only in memory
                cluster.kill(*cluster.names)
                cluster.start(*cluster.names)
                why = await self._converge()
            invariants.check()
            if why is not None:
                self._check_verdict()
                why = await self._excuses()
            await self._demand_service()
        finally:
            looking.cancel()
        self._check_markers()
        if why is None and route is None:
            invariants.resume()
        return why or route

    def _put_back(self) -> list[str]:
        """Return the nodes that are down, in the order of their starts."""
        cluster = self.cluster
        restored = [name for name in self._images if name in cluster.names]
        down = restored + [name for name in cluster.names if name not in restored and self.rng.random() < 0.7]
        cluster.kill(*down)
        for name in restored:
            cluster.machines[name].restore(self._images[name])
        for machine in cluster.machines.values():
            machine.damaged = machine.may_be_refused = True
        if self.rng.random() < 0.7:  # by default, the next check is hours away
            cluster.consistency_check_seconds = 0
        return down if self.rng.random() < 0.6 else self.rng.sample(down, len(down))

    async def _start_in_turn(self, names: list[str]) -> None:
        self.repeat(self._mark)
        for name in names:
            self._started.append(name)
            self.cluster.start(name)
            has_majority = len(self.cluster.running) > len(self.cluster.names) // 2
            seconds = self.rng.choice(DELAYS_SECONDS)
            await asyncio.sleep(seconds / 2)
            await (self._make_history if has_majority else asyncio.sleep)(seconds / 2)
        self.stop_repeating()

    async def _supervise(self) -> None:
        """Note the markers that each node has applied, and restart the nodes that the cluster has refused."""
        for look in itertools.count():
            markers = {name: self._markers_on(name) for name in self.cluster.serving}
            for holder, replica in self._holders().items():
                if replica.state is not None and (shard := replica.state.descriptor).keyspace == DEFAULT_KEYSPACE:
                    own = (key for key in markers[holder.name] if shard.covers(keyspace_prefix(shard.keyspace) + key))
                    self._held.setdefault(holder, set()).update(own)
                if replica.raw.diverged:
                    self._diverged.add(holder)
            if look % LOOKS_PER_RESTART == 0:
                self.cluster.start(*self._started)
            await asyncio.sleep(POLL_SECONDS)

    def _holders(self) -> dict[Holder, Replica]:
        machines = self.cluster.machines
        return {
            Holder(name, machines[name].set_aside, one.group, one.replica_id): one
            for name, one in self.cluster.replicas()
        }

    def _markers_on(self, name: str) -> set[bytes]:
        node = self.cluster.machines[name].node
        assert node is not None
        found: set[bytes] = set()
        for start in (keyspace_prefix(DEFAULT_KEYSPACE) + prefix for prefix in PREFIXES):
            with contextlib.suppress(DamagedRecord):
                store = node.multiraft.environment.state_store
                pairs, _ = store.scan(start, start + b"~", limit=SCAN_KEYS, bytes_max=SCAN_BYTES)
                found.update(key.removeprefix(keyspace_prefix(DEFAULT_KEYSPACE)) for key, _ in pairs)
        return found

    async def _wait_while(self, problem: Callable[[], str | None], seconds: float) -> str | None:
        """The problem that remains after that time, or None."""
        cluster = self.cluster
        deadline = cluster.loop.time() + seconds
        while (why := problem()) is not None:
            cluster.check()
            if cluster.loop.time() >= deadline:
                break
            await asyncio.sleep(LOOK_SECONDS)
        return why

    async def _converge(self) -> str | None:
        return await self._wait_while(partial(_unconverged, self.cluster, Floors()), CONVERGE_SECONDS_MAX)

    async def _excuses(self) -> str | None:
        """What the shards that have not converged lack. Raises SimulationError if one lacks nothing."""
        cluster = self.cluster
        seconds = WHOLE_SECONDS_MAX if too_much(cluster) else SETTLE_SECONDS_MAX  # a removed replica is collected late
        if why := await self._wait_while(partial(_unexcused, cluster, Floors()), seconds):
            raise SimulationError(f"the cluster did not converge after the rollback: {why}; {alarm(cluster)}")
        return "; ".join(f"{what}: {why}" for what, why in _excused(cluster).items()) or None

    def _check_verdict(self) -> None:
        """`Stragglers` covers the voters that lag."""
        cluster = self.cluster
        for shard, replicas in contents(cluster).items():
            leader = cluster.leader(shard)
            held = {name: one for name, one in cluster.replicas() if one.group == shard}
            voters = held[leader].raw.conf_state.voters if leader else ()
            for name, (index, digest) in replicas.items():
                if leader is None and (state := held[name].state) is not None:
                    if not _is_merged_away(cluster, state.descriptor):
                        check_named(cluster, (name, shard), "has no leader")
                elif leader is not None and index >= replicas[leader][0] and digest != replicas[leader][1]:
                    is_voter = held[name].replica_id in voters
                    check_named(cluster, (name, shard), "holds other records than its leader", is_member=is_voter)

    async def _demand_service(self) -> None:
        """Every key must accept a write, unless a shard without a majority claims it."""
        leaderless = without_majority(self.cluster)
        held = [one.state.descriptor for _, one in self.cluster.replicas() if one.state is not None]
        starts = {user_bounds(one)[0] for one in held if one.keyspace == DEFAULT_KEYSPACE}
        for key in sorted({b"", *PREFIXES, *starts}):
            if any(one.id in leaderless and one.covers(keyspace_prefix(DEFAULT_KEYSPACE) + key) for one in held):
                continue
            try:
                await self._put(key or b"\0", SERVE_SECONDS_MAX)
            except KVError as error:
                raise SimulationError(f"a write to {key!r} fails after the rollback: {error}") from None

    def _check_markers(self) -> None:
        kept = {key for name in self.cluster.serving for key in self._markers_on(name)}
        logged = unapplied(self.cluster, without_majority(self.cluster))
        if lost := {key for key in self._safe - kept if msgspec.msgpack.encode(key) not in logged}:
            raise Broken("rollback", f"{min(lost)!r} was written before the first snapshot, and is lost")
        compared = self._diverged | self._holders().keys()
        for holder, held in self._held.items():
            is_set_aside = self.cluster.machines[holder.name].set_aside > holder.set_aside
            if (lost := held - kept) and holder in compared and not is_set_aside:
                raise Broken("rollback", f"{holder.name} has dropped {min(lost)!r} without setting its files aside")


def _unconverged(cluster: SimCluster, floors: Floors, only: int | None = None) -> str | None:
    if why := missing(cluster, floors, only=only) or too_much(cluster, only=only):
        return why
    unequal = (shard for shard, replicas in contents(cluster).items() if len(set(replicas.values())) > 1)
    return next((f"the replicas of shard {shard} differ" for shard in unequal if only in (None, shard)), None)


def _excused(cluster: SimCluster) -> dict[str, str]:
    """By "shard N", or by the name of a node."""
    leaderless = without_majority(cluster)
    shards = sorted((without_repair(cluster, leaderless) | leaderless).items())
    return {f"shard {shard}": why for shard, why in shards} | without_membership(cluster, leaderless)


def _unexcused(cluster: SimCluster, floors: Floors) -> str | None:
    excused = _excused(cluster)
    if away := [name for name in cluster.names if name not in cluster.serving and name not in excused]:
        return f"{away[0]} is not serving"
    others = sorted({one.group for _, one in cluster.replicas() if f"shard {one.group}" not in excused})
    return next(filter(None, (_unconverged(cluster, floors, shard) for shard in others)), None)


def _is_merged_away(cluster: SimCluster, shard: ShardDescriptor) -> bool:
    """Whether some of its keys belong to another shard, which has a leader or a later range."""
    others = ((one.state.descriptor, one.is_leader) for _, one in cluster.replicas() if one.state is not None)
    return any(
        other.id != shard.id
        and overlap(shard.start, shard.end, other.start, other.end)
        and (is_led or other.version > shard.version)
        for other, is_led in others
    )


class RollbackMajority(Rollback):
    """The other nodes keep their directories, which are the newest."""

    name = "rollback-majority"

    def count(self, nodes: int) -> int:
        return self.rng.randint(nodes // 2 + 1, max(nodes // 2 + 1, nodes - 1))


class RollbackAll(Rollback):
    name = "rollback-all"

    def count(self, nodes: int) -> int:
        return nodes


FAULTS: tuple[type[Fault], ...] = (RollbackMajority, RollbackAll)

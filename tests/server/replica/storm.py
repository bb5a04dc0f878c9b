"""Random splits, moves and crashes of simulated nodes, beside clients that check their writes."""

import asyncio
import contextlib

from kvstore.base.errors import Code, KVError
from kvstore.operations import Failure, Put, Result
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica.replica import Replica
from kvstore.wire.stream import Results
from tests.server.replica.ambush import Ambush
from tests.server.replica.splits import CHILD, PREFIX, leader_of, mutate_shard, replica_of, split_at
from tests.server.replica.world import Answer, SimNode, World
from tests.server.state.fake_store import replicated

STEPS_MAX = 1_000
"""A storm must reach its goals within this many steps.

Of the storms that target a replica's destruction, 1 in 20 has not hit one after 200.
"""
FIRST_CUTS = (b"g", b"n", b"t")
CLIENTS = 4
KEYS_EACH = 12


class Storm:
    """One run."""

    def __init__(self, world: World, aim: str) -> None:
        self.world = world
        self.ambush = Ambush(aim, world.rng, self.crash)
        self.acknowledged: dict[bytes, tuple[int, bytes]] = {}  # key -> (mutations applied, last value)
        self.repeated = 0
        self.next_child = CHILD
        self.splits = 0
        self.stopped = False

    # -- clients

    def find(self, key: bytes) -> tuple[SimNode, Replica] | None:
        """Return a random one of the replicas that consider themselves leader of the key's shard, if any."""
        found = [
            (node, replica)
            for node in self.world.nodes.values()
            if node.running
            for replica in node.multiraft.core.replicas.values()
            if (descriptor := replica.leads) is not None and descriptor.covers(PREFIX + key)
        ]
        return self.world.rng.choice(found) if found else None

    async def client(self, number: int) -> None:
        rng = self.world.rng
        session = b"session-%08d" % number
        keys = [b"%c%d-%d" % (rng.randrange(97, 123), number, place) for place in range(KEYS_EACH)]
        seq = 0
        while not self.stopped:
            seq += 1
            key, value = rng.choice(keys), b"%d" % seq + b"v" * rng.choice((1, 300))
            issued_at, result = await self.put(session, seq, key, value)
            if rng.random() < 0.2:  # simulate a lost response and a delayed retry
                await asyncio.sleep(rng.choice((0.0, 0.1, 1.0)) * rng.random())
                again = await self.put(session, seq, key, value, issued_at)
                assert again == (issued_at, result), "a mutation was done twice"
            done, _ = self.acknowledged.get(key, (0, b""))
            self.acknowledged[key] = (done + 1, value)
            await asyncio.sleep(rng.uniform(0.0, 0.02))

    async def put(self, session: bytes, seq: int, key: bytes, value: bytes, issued_at: int = 0) -> tuple[int, Result]:
        """Retry the put on whichever shard holds the key until it succeeds. Return (issued_at, result)."""
        while True:
            place = self.find(key)
            if place is not None:
                node, replica = place
                assert replica.state is not None
                issued_at = issued_at or node.router.stamp_ms()
                version = replica.state.descriptor.version
                answer = await mutate_shard(
                    node,
                    Put(seq, key, value),
                    shard=replica.group,
                    version=version,
                    session=session,
                    issued_at=issued_at,
                    timeout_ms=self.world.rng.choice((100, 1_000)),
                )
                if isinstance(answer, Results):
                    result = answer.results[0]
                    if not isinstance(result, Failure):
                        return issued_at, result
                    assert result.code != Code.SESSION_EXPIRED
                self.repeated += 1
            await asyncio.sleep(0.02)

    # -- faults and shard changes

    async def crash(self, node: SimNode) -> None:
        self.ambush.note(node)
        await node.crash()

    @property
    def complete(self) -> bool:
        """Whether the storm has made a further split and hit its target step."""
        return self.splits > len(FIRST_CUTS) and self.ambush.has_struck

    async def cut(self) -> None:
        """Create the initial shards."""
        for key in FIRST_CUTS:
            await self.world.until(lambda key=key: self.find(key) is not None)  # type: ignore[misc]
            place = self.find(key)
            assert place is not None
            assert isinstance(await self.split(*place, key), Results)

    def split(self, node: SimNode, replica: Replica, key: bytes) -> asyncio.Future[Answer]:
        asked = split_at(node, key, self.next_child, shard=replica.group)
        self.next_child += 1
        asked.add_done_callback(self.on_split)
        return asked

    def on_split(self, asked: asyncio.Future[Answer]) -> None:
        if not asked.cancelled() and isinstance(asked.result(), Results):
            self.splits += 1

    def led(self) -> list[tuple[SimNode, Replica]]:
        return [
            (node, replica)
            for node in self.world.nodes.values()
            if node.running
            for group, replica in sorted(node.multiraft.core.replicas.items())
            if group != 1 and replica.leads is not None
        ]

    async def step(self) -> None:
        rng = self.world.rng
        nodes = list(self.world.nodes.values())
        if rng.random() < 0.3:
            await self.recover()
        down = [node for node in nodes if not node.running]
        action = rng.choice(
            ("split", "split", "split", "crash", "crash all", "isolate", "flush", "transfer", "change", "change")
        )
        if action == "crash all" and not down:
            await asyncio.gather(*map(self.crash, nodes))
            await asyncio.gather(*(node.boot() for node in nodes))
        elif action == "crash" and not down:
            await self.crash(rng.choice(nodes))
        elif action == "isolate" and not down:
            self.world.isolate(rng.choice(nodes))
        elif action == "flush":
            rng.choice([node for node in nodes if node.running]).multiraft.flusher.begin()
        elif led := self.led():
            await self.change(*rng.choice(led), action, rng.choice(nodes))

    async def recover(self) -> None:
        self.world.network.heal()
        for node in self.world.nodes.values():
            if not node.running:
                await node.boot()

    async def change(self, node: SimNode, replica: Replica, action: str, other: SimNode) -> None:
        rng = self.world.rng
        if action == "transfer":
            replica.transfer_away()
            node.multiraft.mark(replica)
        elif action == "change":
            strike = self.ambush.strike(self.world.nodes.values()) if rng.random() < 0.5 else asyncio.sleep(0)
            await asyncio.gather(self.change_replicas(node, replica, other), strike)
        elif action == "split":
            key = b"%c" % rng.randrange(97, 123)
            self.split(*(self.find(key) or (node, replica)), key)
            if rng.random() < 0.5:
                await self.ambush.strike(self.world.nodes.values())

    async def change_replicas(self, node: SimNode, replica: Replica, other: SimNode) -> None:
        change = ReplicaChange(node.multiraft, replica.group, timeout_seconds=1)
        assert replica.state is not None
        with contextlib.suppress(KVError, TimeoutError):
            if replica.state.descriptor.replica_on(other.node) is None:
                await change.add(other.node)
            elif len(replica.raw.conf_state.voters) > 2 and self.is_whole(replica):
                await change.remove(other.node)

    def is_whole(self, replica: Replica) -> bool:
        """Whether every member has its state, so that removing one leaves a majority that can vote.

        A child that lost its state in a crash cannot vote until its leader has repaired it.
        """
        assert replica.state is not None
        members = [
            replica_of(node, replica.group)
            for node in self.world.nodes.values()
            if replica.state.descriptor.replica_on(node.node) is not None
        ]
        return all(one is not None and one.state is not None and not one.healing.damaged for one in members)

    # -- afterwards

    def newest(self) -> dict[int, Replica]:
        """Return each group's live replica with the highest applied index."""
        found: dict[int, Replica] = {}
        for node in self.world.nodes.values():
            for group, replica in node.multiraft.core.replicas.items():
                if group == 1 or replica.state is None:
                    continue
                known = found.get(group)
                if known is None or known.state is None or known.state.applied_index < replica.state.applied_index:
                    found[group] = replica
        return found

    def settled(self) -> bool:
        """Whether the shards cover the keyspace, and each has a leader and the same applied index on all members."""
        newest = self.newest()
        bound = PREFIX
        for replica in sorted(newest.values(), key=lambda one: one.state.descriptor.start if one.state else b""):
            state = replica.state
            assert state is not None
            if state.descriptor.start != bound:
                return False
            bound = state.descriptor.end
            leader = leader_of(self.world, replica.group)
            if leader is None or leader.multiraft.core.replicas[replica.group].raw.applied != state.applied_index:
                return False  # after a full restart, the commit index is unknown until there is a leader
            for place in state.descriptor.replicas:
                node = next(one for one in self.world.nodes.values() if one.node == place.node)
                other = replica_of(node, replica.group)
                if other is None or other.state is None or other.state.applied_index != state.applied_index:
                    return False
        return bound == b"\0\0\0\2"

    def check(self) -> None:
        """Check that every replica holds exactly the acknowledged mutations, each applied once."""
        for group, newest in self.newest().items():
            assert newest.state is not None
            meta = replicated(newest.state.image()).meta
            for node in self.world.nodes.values():
                replica = replica_of(node, group)
                if replica is not None and replica.state is not None and newest.state.descriptor.replica_on(node.node):
                    assert replicated(replica.state.image()).meta == meta, (group, node.name)
                    self.check_data(node, replica)

    def check_data(self, node: SimNode, replica: Replica) -> None:
        assert replica.state is not None
        descriptor = replica.state.descriptor
        found, more = node.states.scan(descriptor.start, descriptor.end, limit=10_000, bytes_max=1 << 30)
        assert not more
        stored = {key[4:]: (record.version, record.value) for key, record in found}
        wanted = {key: reported for key, reported in self.acknowledged.items() if descriptor.covers(PREFIX + key)}
        assert stored == wanted, (node.name, replica.group)

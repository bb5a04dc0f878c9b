"""Random splits and merges while nodes crash, are partitioned, lag, restart and receive snapshots.

Extends test_split_churn with merges and crashes targeted at their steps. The production merge code runs with occasional
request and response loss. At the end no shard is frozen, no replica of an absorbed shard remains, and the shards hold
exactly the acknowledged mutations, each applied once. The wild variant of `MergeStorm` is more aggressive.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from kvstore.base.errors import DamagedRecord, KVError
from kvstore.server.multiraft import flush as flush_module
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica.replica import Replica
from kvstore.server.state.merge import is_over, nodes_of
from kvstore.storage.inventory.blocks import LOG_LAYOUT
from kvstore.storage.keys import DATA
from tests.server.replica.ambush import STEPS as AIMS
from tests.server.replica.merges import Mergers
from tests.server.replica.splits import check_ranges
from tests.server.replica.storm import CLIENTS, STEPS_MAX, Storm
from tests.server.replica.world import SimNode, World, simulated

STEPS = 30
RARE_IF_WILD = "being destroyed"
"""Rare because a wild storm keeps at least three replicas; see `change`."""
WILD_SEEDS = {"taken in": 11}  # where the default seed never crashes a node at that step


class MergeStorm(Storm):
    """With `wild`, replicas move, nodes pause or have slow disks, and one node loses data that it had written."""

    def __init__(self, world: World, aim: str, *, wild: bool) -> None:
        super().__init__(world, aim)
        self.wild = wild
        self.mergers = Mergers(world)
        self.damaged: SimNode | None = None
        self.pauses = Pauses(self.mergers)
        self.asked: set[asyncio.Task[None]] = set()
        self.merged = 0
        self.refused: list[str] = []

    async def crash(self, node: SimNode) -> None:
        self.pauses.end(node)
        self.ambush.note(node)
        await self.mergers.crash(node)
        if self.wild and node is self.world.founders[-1] and self.world.rng.random() < 0.3:
            self.damage(node)

    @property
    def complete(self) -> bool:
        return self.merged > 0 and super().complete

    async def step(self) -> None:
        rng = self.world.rng
        action = rng.choice(("lose", "find", "merge", "merge", "merge", "merge", "other", "other", "other", "other"))
        if action == "lose":
            self.mergers.lost_at_random = rng.choice((0.1, 0.5))
            self.mergers.lost = set(rng.sample(("take_in", "bar_merge", "merge_target"), rng.choice((0, 1))))
        elif action == "find":
            self.mergers.lost_at_random, self.mergers.lost = 0.0, set()
        elif action == "merge":
            await self.merge()
        elif self.wild and rng.random() < 0.4:
            await self.grow_wild()
        else:
            await super().step()
        self.mergers.look()
        self.read_all()
        check_ranges(self.world, damaged=self.damaged)

    async def grow_wild(self) -> None:
        rng = self.world.rng
        node = rng.choice(list(self.world.nodes.values()))
        action = rng.choice(("pause", "slow", "move together", "move together"))
        if action == "pause" and node.running:
            self.pauses.begin(node, rng.choice((0.05, 0.5, 3.0)) * rng.random())
        elif action == "slow":
            seconds = rng.choice((0.001, 0.02, 0.2))
            node.disk.latency = lambda: rng.uniform(0.0005, seconds)
        elif action == "move together":
            await self.move_together()

    async def move_together(self) -> None:
        """Move a replica to colocate adjacent shards, as the placement driver does before a merge."""
        led = sorted(self.led(), key=lambda one: one[1].leads.start if one[1].leads is not None else b"")
        apart = [
            (node, replica.group, place.node)
            for (_, left), (node, replica) in pairwise(led)
            if left.leads is not None and replica.leads is not None
            for place in left.leads.replicas
            if replica.leads.replica_on(place.node) is None
        ]
        if apart:
            node, group, to = self.world.rng.choice(apart)
            with contextlib.suppress(KVError, TimeoutError):
                await ReplicaChange(node.multiraft, group, timeout_seconds=1).add(to)

    async def change(self, node: SimNode, replica: Replica, action: str, other: SimNode) -> None:
        """Keep three replicas if a disk may be damaged: with only two, one of them could be the damaged one."""
        leaves = replica.state is not None and replica.state.descriptor.replica_on(other.node) is not None
        if not (self.wild and action == "change" and leaves and len(replica.raw.conf_state.voters) <= 3):
            await super().change(node, replica, action, other)

    def damage(self, node: SimNode) -> None:
        """Corrupt the disk of a node that is down.

        Only one node is ever damaged, since losing two is not survivable. Does nothing while a replica on another node
        waits for a snapshot, because that replica has already dropped its data.
        """
        others = self.world.others(node)
        replicas = [replica for other in others for replica in other.multiraft.core.replicas.values()]
        if any(replica.state is None or replica.healing.damaged for replica in replicas):
            return
        self.damaged = node
        rng = self.world.rng
        node.disk.settle()
        log, state = node.disk.log_env, node.disk.state_env
        entries = [key for key in log.current.keys if LOG_LAYOUT.is_replicated(key)]
        records = [key for key in state.current.keys if key.startswith(DATA)]
        for env, keys in ((log, entries), (state, records)):
            for key in rng.sample(keys, min(len(keys), rng.choice((0, 1, 4)))):
                env.flip(key, rng.randrange(len(env.current.data[key])))

    async def merge(self) -> None:
        rng = self.world.rng
        led = {replica.leads.start: replica.leads for _, replica in self.led() if replica.leads}
        pairs = list(pairwise(one for _, one in sorted(led.items())))
        together = [(left, right) for left, right in pairs if nodes_of(left) == nodes_of(right)]
        if not pairs:
            return
        left, right = rng.choice(together or pairs)
        task = asyncio.create_task(self._ask(left.id, right.id))
        self.asked.add(task)
        task.add_done_callback(self.asked.discard)
        await asyncio.sleep(rng.choice((0.0, 0.005, 0.3)) * rng.random())
        if rng.random() < 0.4:
            await self.ambush.strike(self.world.nodes.values())

    async def _ask(self, target: int, source: int) -> None:
        try:
            await self.mergers.merge(target, source)
            self.merged += 1
        except (KVError, TimeoutError) as error:
            self.refused.append(str(error))

    def remove_merged_sources(self) -> None:
        """Remove orphaned merge sources, as the placement driver does after some minutes.

        A node whose target replica was removed before it applied the merge would otherwise keep the source replica.
        """
        led = [descriptor for _, replica in self.led() if (descriptor := replica.leads) is not None]
        for node in self.world.nodes.values():
            for replica in node.multiraft.core.replicas.values():
                state = replica.state
                orphaned = state is not None and not replica.raw.hears_leader
                if state is not None and orphaned and any(is_over(state.descriptor, one) for one in led):
                    replica.on_removed()
                    node.multiraft.mark(replica)

    def read_all(self) -> None:
        """Scan the damaged node's shards, as a backup would. Corruption on disk is detected only when it is read."""
        node = self.damaged
        for replica in list(node.multiraft.core.replicas.values()) if node is not None and node.running else ():
            if node is not None and replica.state is not None and not replica.failed:
                descriptor = replica.state.descriptor
                try:
                    node.states.scan(descriptor.start, descriptor.end, limit=10_000, bytes_max=1 << 30)
                except DamagedRecord as error:
                    replica.mark_corrupt(error)
                    node.multiraft.mark(replica)

    def settled(self) -> bool:
        self.remove_merged_sources()
        self.read_all()
        hosts = [node.multiraft for node in self.world.nodes.values()]
        waits = any(multiraft.core.frozen or multiraft.environment.work.held for multiraft in hosts)
        failed = any(replica.failed for multiraft in hosts for replica in multiraft.core.replicas.values())
        return not waits and not failed and super().settled()


class Pauses:
    """Pauses nodes. A paused node does no work, and handles its input in order when it resumes."""

    def __init__(self, mergers: Mergers) -> None:
        self._mergers = mergers
        self._held: dict[str, list[Callable[[], None]]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def begin(self, node: SimNode, seconds: float) -> None:
        if node.name in self._held:
            return
        held = self._held[node.name] = []
        self._mergers.paused.add(node.name)
        multiraft = node.multiraft
        for name in (
            "_run_iteration",
            "_tick",
            "_on_durable",
            "on_messages",
            "on_removed",
            "on_peer_up",
            "on_peer_gone",
        ):
            setattr(multiraft, name, functools.partial(self._hold, node.name, held, getattr(multiraft, name)))
        self._timers[node.name] = asyncio.get_running_loop().call_later(seconds, self.end, node)

    def _hold(self, name: str, held: list[Callable[[], None]], call: Callable[..., None], *arguments: Any) -> None:
        if self._held.get(name) is held:
            held.append(functools.partial(call, *arguments))
        else:
            call(*arguments)

    def end(self, node: SimNode) -> None:
        held = self._held.pop(node.name, None)
        if held is not None:
            self._mergers.paused.discard(node.name)
            self._timers.pop(node.name).cancel()
            for call in held:
                call()


@pytest.mark.parametrize(("seed", "aim"), list(enumerate(AIMS)))
def test_storm(seed: int, aim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run(seed, aim, monkeypatch)


@pytest.mark.parametrize(("seed", "aim"), list(enumerate(aim for aim in AIMS if aim != RARE_IF_WILD)))
def test_wild_storm(seed: int, aim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run(WILD_SEEDS.get(aim, seed), aim, monkeypatch, wild=True)


def run(seed: int, aim: str, monkeypatch: pytest.MonkeyPatch, *, wild: bool = False) -> None:
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 2_000)

    @simulated
    async def body() -> None:
        flush_ms = (100, 400, 2_000)[seed % 3]
        async with World(nodes=3, spare=wild, seed=seed, flush_interval_ms=flush_ms) as world:
            await world.leader()
            storm = MergeStorm(world, aim, wild=wild)
            clients = [asyncio.ensure_future(storm.client(number)) for number in range(CLIENTS)]
            await storm.cut()
            for number in range(STEPS_MAX):
                if number >= STEPS and storm.complete:
                    break
                await storm.step()
                await asyncio.sleep(world.rng.choice((0.0, 0.05, 0.5)) * world.rng.random())
            for node in world.nodes.values():
                storm.pauses.end(node)
                node.disk.latency = lambda: 0.001
            storm.mergers.lost_at_random, storm.mergers.lost = 0.0, set()
            await storm.recover()
            storm.mergers.look()
            storm.stopped = True
            async with asyncio.timeout(120):
                await asyncio.gather(*clients)
            with contextlib.suppress(TimeoutError):
                await world.until(storm.settled, seconds=120)
            assert storm.settled()
            check_ranges(world, damaged=storm.damaged)
            storm.check()
            assert storm.acknowledged
            assert storm.complete, (storm.splits, storm.merged, storm.ambush.struck)
            for node in world.nodes.values():
                await storm.mergers.of(node).admin.close()

    body()

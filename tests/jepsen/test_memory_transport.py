"""The simulated network depends only on its seed and on the test.

Nodes run on virtual time, and runs are compared by a digest of everything that they received.
"""

import asyncio
import hashlib
import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from jepsen.memory.transport import LatencyModel, MemoryNetwork, MemoryTransport
from jepsen.sim.loop import Process, VirtualLoop, simulated
from kvstore.server.transport.hello import Identity
from kvstore.server.transport.settings import TransportSettings
from tests.server.transport.rig import CLUSTER, IDS, Recorder, heartbeat

SETTINGS = TransportSettings()
N1, N2, N3 = IDS.values()


@dataclass
class World:
    seed: int = 1
    latency_model: LatencyModel = field(default_factory=LatencyModel)
    handlers: dict[str, Recorder] = field(default_factory=dict)
    nodes: dict[str, MemoryTransport] = field(default_factory=dict)

    async def start(self) -> None:
        self.network = MemoryNetwork(random.Random(self.seed), latency_model=self.latency_model, settings=SETTINGS)
        for name in IDS:
            await self.restart(name, "1")
        for node, handler in self.handlers.items():
            for other in self.handlers:
                if other != node:
                    await handler.until_event("up", other, "1")

    async def restart(self, name: str, boot: str) -> None:
        node = IDS[name]
        identity = Identity(cluster=CLUSTER, node=node, name=name, boot=boot)
        transport = self.nodes[node] = self.network.transport(identity, f"{name}:1")
        transport.set_peers({IDS[name]: f"{name}:1" for name in IDS})
        await transport.start(self.handlers.setdefault(node, Recorder()))

    async def close(self) -> None:
        for transport in self.nodes.values():
            await transport.close()


async def begin(seed: int = 1, **latency_model: float) -> World:
    world = World(seed, LatencyModel(**latency_model))
    await world.start()
    return world


@simulated
async def test_latency_lies_within_its_bounds() -> None:
    world = await begin(latency_seconds_min=0.2, latency_seconds_max=0.3)
    loop = asyncio.get_running_loop()
    for index in range(20):
        began = loop.time()
        world.nodes[N1].send(N2, [heartbeat(index)])
        await world.handlers[N2].until(lambda count=index: len(world.handlers[N2].indexes(N1)) > count)  # type: ignore[misc]
        assert 0.2 <= loop.time() - began <= 0.3
    await world.close()


@simulated
async def test_a_partition_is_silence_and_no_evidence() -> None:
    world = await begin()
    loop = asyncio.get_running_loop()
    world.network.partition([N1], [N2, N3])
    began = loop.time()
    silent = SETTINGS.beat_seconds * SETTINGS.silent_beats_max
    assert world.nodes[N1].send(N2, [heartbeat(1)])  # the partition is not detected yet
    heard = world.nodes[N1].heard(N2)
    await asyncio.sleep(silent + 0.01)
    assert world.nodes[N1].heard(N2) == heard
    assert not world.nodes[N1].connected(N2)
    assert not world.nodes[N2].connected(N1)
    assert world.nodes[N2].connected(N3)
    assert not world.nodes[N1].send(N2, [heartbeat(2)])
    await asyncio.sleep(60)
    assert not [event for handler in world.handlers.values() for event in handler.events if event[0] == "gone"]
    world.network.heal()
    await world.handlers[N1].until_event("up", N2, "1", count=2)
    await world.handlers[N3].until_event("up", N1, "1", count=2)
    assert not world.handlers[N2].indexes(N1)
    assert loop.time() - began < silent + 63
    await world.close()


@simulated
async def test_messages_held_by_a_short_cut_arrive_late_and_in_order() -> None:
    world = await begin()
    world.network.cut([N1], [N2])
    for index in range(5):
        assert world.nodes[N1].send(N2, [heartbeat(index)])
    assert world.nodes[N2].send(N1, [heartbeat(9)])
    await asyncio.sleep(1)
    assert not world.handlers[N2].indexes(N1)
    assert world.handlers[N1].indexes(N2) == [9]  # the reverse direction still works
    world.network.heal()
    assert world.nodes[N1].send(N2, [heartbeat(5)])
    await asyncio.sleep(0.01)
    assert world.handlers[N2].indexes(N1) == list(range(6))
    assert world.handlers[N2].events.count(("up", N1, "1")) == 1
    await world.close()


@simulated
async def test_one_that_is_killed_before_it_hears_that_it_is_connected_is_missed() -> None:
    """A dead process runs no code, but its peer must still see the connection end, or it would never redial."""
    world = await begin(latency_seconds_min=0.1, latency_seconds_max=0.1)
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    process = Process(loop, "n2")
    first, second = list(IDS)[:2]
    world.nodes[N2].kill()
    world.nodes[N1].set_peers({})  # forces n2 to dial
    await process.spawn(world.restart(second, "2"), "restart")
    await world.handlers[N1].until_event("up", N2, "2")
    assert not world.nodes[N2].connected(N1)
    process.kill()
    world.nodes[N2].kill()
    world.nodes[N1].set_peers({IDS[name]: f"{name}:1" for name in IDS if name != first})
    await world.restart(second, "3")
    await world.handlers[N1].until_event("up", N2, "3")
    await world.close()


@simulated
async def test_a_one_way_cut_ends_the_connection_at_both_ends() -> None:
    world = await begin()
    world.network.cut([N1], [N2])
    await asyncio.sleep(10)
    assert not world.nodes[N2].connected(N1)  # timed out and closed the connection
    assert not world.nodes[N1].connected(N2)  # was notified
    await world.close()


@simulated
async def test_a_new_cut_does_not_count_the_silence_of_an_old_one() -> None:
    world = await begin()
    for _ in range(10):
        world.network.partition([N1], [N2])
        await asyncio.sleep(3)
        world.network.heal()
        await asyncio.sleep(0.1)
    assert world.handlers[N1].events.count(("up", N2, "1")) == 1
    await world.close()


@simulated
async def test_the_dead_are_heard_to_the_end_and_then_refuse() -> None:
    world = await begin(latency_seconds_min=0.01, latency_seconds_max=0.02)
    loop = asyncio.get_running_loop()
    world.nodes[N1].send(N2, [heartbeat(1)])
    world.nodes[N2].send(N1, [heartbeat(2)])
    world.nodes[N1].kill()
    killed = loop.time()
    gone = await world.handlers[N2].until_event("gone", N1)
    assert gone - killed <= 3 * 0.02
    assert world.handlers[N2].indexes(N1) == [1]
    assert not world.handlers[N1].indexes(N2)
    await world.restart("n1", "2")
    up = await world.handlers[N2].until_event("up", N1, "2")
    assert up - gone < SETTINGS.backoff_seconds_max + 0.1
    await world.close()


@simulated
async def test_a_snapshot_ends_with_the_process_that_it_is_for() -> None:
    """A dead process runs no code, so its snapshot handler never returns and cannot notify the sender."""
    world = await begin()
    begun, released = asyncio.Event(), asyncio.Event()

    async def installs_for_ever(node: str, header: bytes, chunks: AsyncIterator[tuple[int, bytes]]) -> None:
        begun.set()
        try:
            await released.wait()
        except asyncio.CancelledError:
            await released.wait()

    async def one_chunk(number: int) -> bytes | None:
        return None if number else b"all"

    world.handlers[N2].on_snapshot = installs_for_ever  # type: ignore[method-assign]
    sending = asyncio.get_running_loop().create_task(world.nodes[N1].send_snapshot(N2, b"header", one_chunk))
    await begun.wait()
    await asyncio.sleep(1)
    world.nodes[N2].kill()
    with pytest.raises(ConnectionError):
        await asyncio.wait_for(sending, 60)
    released.set()
    await world.close()


@simulated
async def test_a_dead_node_behind_a_cut_is_no_evidence() -> None:
    world = await begin()
    world.network.partition([N1], [N2])
    world.nodes[N1].kill()
    await asyncio.sleep(30)
    assert ("gone", N1) not in world.handlers[N2].events
    assert ("gone", N1) in world.handlers[N3].events
    world.network.heal()
    await world.handlers[N2].until_event("gone", N1)
    await world.close()


@simulated
async def test_loss_takes_its_share() -> None:
    world = await begin(loss=0.25)
    for index in range(2_000):
        assert world.nodes[N1].send(N2, [heartbeat(index)])
    await asyncio.sleep(1)
    received = world.handlers[N2].indexes(N1)
    assert 1_350 < len(received) < 1_650
    assert received == sorted(received)
    await world.close()


@simulated
async def test_another_node_at_the_address_is_not_taken_for_the_peer() -> None:
    world = await begin()
    await world.nodes[N1].close()
    identity = Identity(cluster=CLUSTER, node="0" * 32, name="other", boot="1")
    other = world.network.transport(identity, "n1:1")
    await other.start(Recorder())
    await asyncio.sleep(5)
    assert not world.nodes[N2].connected(N1)
    await other.close()
    await world.close()


async def eventful(seed: int) -> str:
    """Run a random mix of messages and faults, and return a digest of what each node received and when."""
    world = await begin(seed, loss=0.05, latency_seconds_min=0.001, latency_seconds_max=0.05)
    rng = random.Random(seed)
    for step in range(300):
        source, target = rng.sample(list(IDS.values()), 2)
        world.nodes[source].send(target, [heartbeat(step)])
        match rng.randrange(20):
            case 0:
                world.network.cut([source], [target])
            case 1:
                world.network.heal()
            case 2:
                name = rng.choice(list(IDS))
                world.nodes[IDS[name]].kill()
                await world.restart(name, f"boot {step}")
            case _:
                await asyncio.sleep(rng.random())
    await world.close()
    digest = hashlib.sha256()
    for node, handler in world.handlers.items():
        heard = {other: handler.indexes(other) for other in IDS.values()}
        digest.update(repr((node, handler.events, handler.when, heard)).encode())
    return digest.hexdigest()


def digest_of(seed: int) -> str:
    loop = VirtualLoop()
    try:
        return loop.run_until_complete(eventful(seed))
    finally:
        loop.close()


@pytest.mark.parametrize("seed", range(3))
def test_the_same_seed_gives_the_same_run(seed: int) -> None:
    assert digest_of(seed) == digest_of(seed)
    assert digest_of(seed) != digest_of(seed + 100)


@pytest.mark.slow
def test_the_run_does_not_depend_on_hashes() -> None:
    code = "from tests.jepsen.test_memory_transport import digest_of; print(digest_of(7))"
    digests = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(digests) == 1

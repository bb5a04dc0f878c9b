"""TTLs count the time for which the store was down, wherever the boot clock proves it. Leases do not."""

import asyncio
import random

import pytest

from jepsen.sim import machine
from kvstore.client import KVError
from kvstore.host.upkeep import Upkeep
from tests.node.clocks import client, set_clocks
from tests.node.simulated import HOUR_MS, simulated_nodes

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def one_boot(monkeypatch):
    monkeypatch.setattr(machine, "LIVES_PER_BOOT", 1_000)


def now():
    return asyncio.get_running_loop().time()


async def outage(nodes, seconds, *, graceful=False):
    for name in nodes.names if graceful else ():
        await nodes.cluster.stop(name)
    nodes.cluster.kill(*nodes.names)
    await asyncio.sleep(seconds)
    nodes.cluster.start(*nodes.names)


async def life_of(nodes, key, began):
    async with client(nodes) as kv:
        while await kv.get(key) is not None:  # noqa: ASYNC110 (reads are the subject)
            await asyncio.sleep(0.1)
    return now() - began


async def put(nodes, key, ttl):
    async with client(nodes) as kv:
        began = now()
        await kv.put(key, "v", ttl=ttl)
    return began


@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("running", [0, 5])  # the write is replayed, or has been flushed
@simulated_nodes()
async def test_an_outage_counts(nodes, running, graceful):
    began = await put(nodes, "code", 40)
    await asyncio.sleep(running)
    await outage(nodes, 20, graceful=graceful)
    assert 40 <= await life_of(nodes, "code", began) < 42


@simulated_nodes(count=1)
async def test_a_key_that_fell_due_meanwhile_goes_at_once_and_a_lease_keeps_its_time(nodes):
    async with client(nodes) as kv:
        await kv.put("leased", "v", lease=await kv.grant_lease(15))
    await put(nodes, "code", 15)
    await outage(nodes, 600)
    restarted = now()
    assert await life_of(nodes, "code", restarted) < 1
    assert await life_of(nodes, "leased", restarted) > 10


async def assert_waiting_requests_find_the_keys_gone(nodes, down):
    for key in ("code", "session"):
        await put(nodes, key, 5)
    async with client(nodes) as kv:
        await kv.delete("hits")
        await kv.incr("hits", 100, ttl=5)
        nodes.cluster.kill(*down)
        await asyncio.sleep(20)
        requests = asyncio.gather(kv.get("code"), kv.set_ttl("session", 300), kv.incr("hits", ttl=60))
        nodes.cluster.start(*down)
        assert await requests == [None, False, 1]


@pytest.mark.parametrize("down", [["n1", "n2", "n3"], ["n1", "n2"], ["n2", "n3"]])
@simulated_nodes()
async def test_no_request_reads_or_revives_a_key_that_fell_due_in_an_outage(nodes, monkeypatch, down):
    expire, first = Upkeep._expire, {}

    def late(upkeep, replica, state, now_ms):
        """So that the requests arrive between the election and the expiry."""
        if now_ms > first.setdefault((replica.group, replica.raw.term), now_ms) + 700:
            expire(upkeep, replica, state, now_ms)

    monkeypatch.setattr(Upkeep, "_expire", late)
    await assert_waiting_requests_find_the_keys_gone(nodes, down)


@simulated_nodes(count=1)
async def test_keys_that_cannot_be_deleted_hold_up_requests_only_for_a_second(nodes):
    await put(nodes, "code", 5)
    await outage(nodes, 20)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Upkeep, "_expire", lambda *_: None)
        restarted = now()
        assert 1 < await life_of(nodes, "absent", restarted) < 2


@simulated_nodes()
async def test_starts_without_a_quorum_lose_none_of_it(nodes):
    began = await put(nodes, "code", 60)
    nodes.cluster.kill(*nodes.names)
    for name in nodes.names * 2:
        await asyncio.sleep(3)
        nodes.cluster.start(name)
        await asyncio.sleep(3)
        nodes.cluster.kill(name)
    nodes.cluster.start(*nodes.names)
    assert 60 <= await life_of(nodes, "code", began) < 62


@simulated_nodes()
async def test_after_a_reboot_the_outage_is_added_whatever_the_wall_clock_says(nodes):
    began = await put(nodes, "code", 30)
    set_clocks(nodes, HOUR_MS)
    for one in nodes.cluster.machines.values():
        one.lives += machine.LIVES_PER_BOOT
    await outage(nodes, 20)
    assert 50 <= await life_of(nodes, "code", began) < 55


@simulated_nodes(count=1)
async def test_a_start_that_keeps_no_horizon_voids_the_earlier_one(nodes):
    """As when a node runs an earlier release for a while."""
    await put(nodes, "old", 600)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine.Machine, "boot_id", "")
        await outage(nodes, 60)
        began = await put(nodes, "code", 30)
    await outage(nodes, 1)
    assert await life_of(nodes, "code", began) >= 30


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@simulated_nodes()
async def test_no_key_ends_early_or_long_after_its_time_through_random_restarts(nodes, seed):
    rng, lives = random.Random(seed), []

    async def follow(key, ttl):
        began = await put(nodes, key, ttl)
        written = now()
        await asyncio.sleep(max(0, began + ttl - 3 - now()))
        while True:
            try:
                lives.append((await life_of(nodes, key, began) - ttl, now() - written - ttl))
                return
            except KVError:  # an outage outlasted the client's timeout
                continue

    keys = []
    for number in range(12):
        keys.append(asyncio.create_task(follow(f"k{number}", rng.randrange(5, 60))))
        await asyncio.sleep(rng.choice([0.02, 0.3, 2]))
        victims = rng.sample(nodes.names, rng.randint(1, 3))
        nodes.cluster.kill(*victims)
        await asyncio.sleep(rng.uniform(0, 3))
        nodes.cluster.start(*victims)
        await asyncio.sleep(3)
    await asyncio.gather(*keys)
    assert min(since_sent for since_sent, _ in lives) >= 0
    assert max(since_answer for _, since_answer in lives) < 8  # one outage and election, not their sum

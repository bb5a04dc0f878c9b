"""TTLs count the time for which the store was down: by the boot clock, or else the store's time. Leases do not."""

import asyncio
import random

import pytest

from jepsen.sim import machine
from kvstore.base.ids import DEFAULT_SHARD
from kvstore.client import KVError
from kvstore.server.multiraft.upkeep import Upkeep
from kvstore.server.placement.execution.shard_merge import ShardMerge
from kvstore.server.replica.countdown import DOWNTIME_MS_MAX
from kvstore.server.replica.maintainer import Maintainer
from kvstore.server.state.maintenance import RULES_0_5
from tests.node.clocks import client, set_clocks
from tests.node.simulated import HOUR_MS, simulated_nodes

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def one_boot(monkeypatch):
    monkeypatch.setattr(machine, "LIVES_PER_BOOT", 1_000)


def now():
    return asyncio.get_running_loop().time()


def reboot(nodes, *names):
    """Takes effect at their next start."""
    for name in names or nodes.names:
        nodes.cluster.machines[name].lives += machine.LIVES_PER_BOOT


async def outage(nodes, seconds, *, graceful=False, reboots=False):
    if reboots:
        reboot(nodes)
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


@pytest.mark.parametrize("reboots", [False, True])
@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("running", [0, 5])  # the write is replayed, or has been flushed
@simulated_nodes()
async def test_an_outage_counts(nodes, running, graceful, reboots):
    began = await put(nodes, "code", 40)
    await asyncio.sleep(running)
    await outage(nodes, 20, graceful=graceful, reboots=reboots)
    assert 40 <= await life_of(nodes, "code", began) < 42


@pytest.mark.parametrize("reboots", [False, True])
@simulated_nodes(count=1)
async def test_a_key_that_fell_due_meanwhile_goes_at_once_and_a_lease_keeps_its_time(nodes, reboots):
    async with client(nodes) as kv:
        await kv.put("leased", "v", lease=await kv.grant_lease(15))
    await put(nodes, "code", 15)
    await outage(nodes, 600, reboots=reboots)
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


@pytest.mark.parametrize("reboots", [False, True])
@pytest.mark.parametrize("down", [["n1", "n2", "n3"], ["n1", "n2"], ["n2", "n3"]])
@simulated_nodes()
async def test_no_request_reads_or_revives_a_key_that_fell_due_in_an_outage(nodes, monkeypatch, down, reboots):
    if reboots:
        reboot(nodes, *down)
    expire, first = Upkeep._expire, {}

    def late(upkeep, replica, state, now_ms):
        """So that the requests arrive between the election and the expiry."""
        if now_ms > first.setdefault((replica.group, replica.raw.term), now_ms) + 700:
            expire(upkeep, replica, state, now_ms)

    monkeypatch.setattr(Upkeep, "_expire", late)
    await assert_waiting_requests_find_the_keys_gone(nodes, down)


@pytest.mark.parametrize(("reboots", "seconds"), [(False, 1), (True, 4)])
@simulated_nodes(count=1)
async def test_keys_that_cannot_be_deleted_hold_up_requests_only_for_a_while(nodes, reboots, seconds):
    await put(nodes, "code", 5)
    await outage(nodes, 20, reboots=reboots)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Upkeep, "_expire", lambda *_: None)
        patch.setattr("kvstore.server.multiraft.upkeep.BACKLOG_MS_MAX", 4_000)
        restarted = now()
        assert seconds < await life_of(nodes, "absent", restarted) < seconds + 1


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


async def left_of(nodes, key):
    async with client(nodes) as kv:
        return await kv.ttl(key)


@pytest.mark.parametrize(
    ("reboots", "offset_ms", "counted"),
    [(True, 10_000 * HOUR_MS, DOWNTIME_MS_MAX / 1_000), (True, -HOUR_MS, 0), (False, HOUR_MS, 20)],
)
@simulated_nodes(count=1)
async def test_a_wrong_clock_takes_at_most_a_day_and_only_at_a_reboot(nodes, reboots, offset_ms, counted):
    await put(nodes, "code", 300_000)
    set_clocks(nodes, offset_ms)
    for _ in range(2):  # the same error does not count again
        await outage(nodes, 10, reboots=reboots)
        await asyncio.sleep(2)
    assert await left_of(nodes, "code") == pytest.approx(300_000 - counted, abs=17 if reboots else 5)


@pytest.mark.parametrize("wrong", ["n1", "n2", "n3"])
@simulated_nodes()
async def test_one_wrong_clock_at_boot_is_outvoted(nodes, wrong):
    began = await put(nodes, "code", 40)
    nodes[wrong].clock.offset_ms = HOUR_MS
    await outage(nodes, 20, reboots=True)
    assert 40 <= await life_of(nodes, "code", began) < 42


@simulated_nodes()
async def test_a_node_that_has_heard_a_leader_since_its_reboot_does_not_go_by_the_clocks(nodes):
    began = await put(nodes, "code", 60)
    for name in nodes.but(nodes.leader()):
        reboot(nodes, name)
        nodes.cluster.kill(name)
        nodes.cluster.start(name)
        await asyncio.sleep(5)
    set_clocks(nodes, HOUR_MS)
    await asyncio.sleep(5)
    nodes.cluster.kill(nodes.leader())
    assert 60 <= await life_of(nodes, "code", began) < 62


@pytest.mark.parametrize("is_written", [False, True])
@simulated_nodes()
async def test_the_time_since_an_old_checkpoint_counts(nodes, is_written):
    """The shard hibernates, or takes only writes without a TTL."""
    began = await put(nodes, "code", 400)
    for _ in range(33):
        await asyncio.sleep(10)
        if is_written:
            await nodes.put("n1")
    await asyncio.sleep(3)
    await outage(nodes, 30, reboots=True)
    assert 400 <= await life_of(nodes, "code", began) < 402


@simulated_nodes(count=1)
async def test_no_key_of_a_backlog_that_takes_seconds_is_served(nodes, monkeypatch):
    async with client(nodes) as kv:
        await kv.put_many({f"code{number}": "v" for number in range(3_000)}, ttl=15)
        monkeypatch.setattr("kvstore.server.multiraft.upkeep.WORK_PER_MS", 1)
        monkeypatch.setattr("kvstore.server.multiraft.upkeep.EXPIRE_KEYS_MAX", 50)
        await outage(nodes, 20, reboots=True)
        assert await kv.count(prefix="code") == 0


@simulated_nodes()
async def test_a_reboot_counts_before_the_cluster_version_has_risen(nodes, monkeypatch):
    monkeypatch.setattr(Maintainer, "_allowed_rules", lambda _: RULES_0_5)
    await nodes.create("old", "n1")
    async with client(nodes, "old") as kv:
        await kv.put("code", "v", ttl=100)
        await asyncio.sleep(5)
        await outage(nodes, 50, reboots=True)
        await asyncio.sleep(5)
        assert await kv.ttl("code") == pytest.approx(40, abs=1.5)


@pytest.mark.parametrize("step", ["split", "merge", "rollback"])
@simulated_nodes()
async def test_a_reboot_counts_in_the_middle_of_a_split_or_merge(nodes, monkeypatch, step):
    async def stuck(*_):
        await asyncio.Event().wait()

    async with client(nodes) as kv:
        await kv.put_many({"a": "v", "z": "v"}, ttl=20)
        await kv.put("z-long", "v", ttl=100)
        began = now()
        for name in nodes.names if step == "split" else ():
            nodes.stall_state(name)  # so that the split is replayed
        await nodes.on("n1", lambda node: node.admin.split(DEFAULT_SHARD, b"m"))
        if step != "split":
            await asyncio.sleep(3)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(ShardMerge, "finish", stuck)
                nodes.cluster.machines["n1"].process.spawn(nodes["n1"].admin.merge(DEFAULT_SHARD), "merge")
                await asyncio.sleep(2)
                assert any(one.is_frozen for one in nodes["n1"].multiraft.core.replicas.values())
        if step == "rollback":
            monkeypatch.setattr(ShardMerge, "_lagging", lambda *_: "n1")
        await outage(nodes, 30, reboots=True)
        assert await asyncio.gather(kv.get("a"), kv.get("z")) == [None, None]
        assert await kv.ttl("z-long") == pytest.approx(100 - (now() - began), abs=1)
        assert len(list(nodes.cluster.shards())) == (1 if step == "merge" else 2)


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
@pytest.mark.parametrize("reboots", [False, True])
@pytest.mark.parametrize("seed", range(4))
@simulated_nodes()
async def test_no_key_ends_early_or_long_after_its_time_through_random_restarts(nodes, seed, reboots):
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
        if reboots:
            reboot(nodes, *victims)
        nodes.cluster.kill(*victims)
        await asyncio.sleep(rng.uniform(0, 3))
        nodes.cluster.start(*victims)
        await asyncio.sleep(3)
    await asyncio.gather(*keys)
    assert min(since_sent for since_sent, _ in lives) >= 0
    assert max(since_answer for _, since_answer in lives) < 8  # one outage and election, not their sum

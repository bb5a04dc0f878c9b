"""Scans, counts and listings show one moment, and past reads show whole commits. The nodes are simulated."""

import asyncio
import functools
import gc
import inspect
import random
from datetime import UTC, datetime

import pytest

from kvstore.base.errors import Compacted, NotOneMoment
from kvstore.base.versions import ClusterVersion, Feature
from kvstore.client import moment
from kvstore.operations import Put, Txn
from kvstore.operations.two_phase import Resolve
from kvstore.recipes import Queue, QueueCounts
from kvstore.server.service.moments import _overlapping, _Wanted
from tests.server.service.commit.world import Hold, run

pytestmark = pytest.mark.medium

LEFT, RIGHT = [b"a%d" % n for n in range(4)], [b"x%d" % n for n in range(4)]  # a shard begins at "m"


def with_client(scenario=None, **settings):
    """Runs `scenario(world, kv)` with 100 in each of the eight accounts."""
    if scenario is None:
        return functools.partial(with_client, **settings)

    async def connected(world, parameters):
        async with world.cluster.client(world.rng, timeout=30) as kv:
            await kv.put_many(dict.fromkeys(LEFT + RIGHT, "100"))
            await scenario(world, kv, **parameters)

    @functools.wraps(scenario)
    def test(**parameters):
        run(lambda world: connected(world, parameters), **({"nodes": 1} | settings))

    del test.__wrapped__
    code = scenario.__code__
    names = code.co_varnames[2 : code.co_argcount]
    test.__signature__ = inspect.Signature([inspect.Parameter(one, inspect.Parameter.KEYWORD_ONLY) for one in names])
    return test


async def configure(world, **settings):
    await world.admin(lambda admin: admin.tenants.update("default", settings))
    await asyncio.sleep(2)


async def transfer(kv, source, target):
    async def move(txn):
        txn.put(source, str(int(await txn.get(source)) - 1))
        txn.put(target, str(int(await txn.get(target)) + 1))

    await kv.transact(move)


def metric(world, name):
    return sum(getattr(one.node.multiraft.environment.metrics, name) for one in world.cluster.machines.values())


def pins(world):
    return [pin for _, one in world.cluster.replicas() if one.state.history for pin in one.state.history.pins]


def now(kv):
    return datetime.fromtimestamp(kv.real_time(), UTC)


@pytest.mark.parametrize("history_seconds", [600, 0])
@with_client
async def test_writes_during_a_scan_or_listing_are_not_seen(world, kv, history_seconds):
    await configure(world, history_seconds=history_seconds)
    await kv.put_many({f"f{number:02}/key": "0" for number in range(40)})
    reads = {
        "one shard": lambda: kv.scan(end="b", page_keys=1),
        "two shards": lambda: kv.scan(page_keys=3),
        "reverse": lambda: kv.scan(page_keys=3, reverse=True),
        "keys": lambda: kv.scan(page_keys=3, keys_only=True),
        "after": lambda: kv.scan(after="a0", limit=46, page_keys=3),
        "listing": lambda: kv.children(),
    }
    for turn, (name, read) in enumerate(reads.items()):
        before, seen = [one async for one in read()], []
        async for one in read():
            if not seen:
                await transfer(kv, "a1", "x2")
                await transfer(kv, "a3", "a2")
                await kv.batch().put(f"a2-{turn}", "0").put(f"f39-{turn}/key", "0").delete(f"f3{turn}/key").commit()
            seen.append(one)
        assert seen == before, name
        assert [one async for one in read()] != before, name
    assert pins(world) == []


@with_client
async def test_without_consistency_each_page_has_its_own_moment(world, kv):
    for options in ({"consistent": False}, {"max_staleness": 0}):
        total = 0
        async for item in kv.scan(page_keys=1, **options):
            if item.key == b"a0":
                await transfer(kv, "a0", "x3")
            total += int(item.value)
        assert total == 801


@pytest.mark.parametrize("prefix", ["k", ""])
@with_client
async def test_a_count_beside_renames_is_exact(world, kv, prefix):
    await kv.put_many({f"k{number:04}": "" for number in range(2_100)})
    before = await kv.count(prefix=prefix)

    async def rename():
        for number in range(30):
            await kv.batch().delete(f"k{number:04}").put(f"{prefix or 'z'}9{number:03}", "").commit()

    renaming, counts = asyncio.ensure_future(rename()), []
    while not renaming.done():
        counts.append(await kv.count(prefix=prefix))
    await renaming
    assert len(counts) > 1
    assert set(counts) == {before}


@with_client
async def test_a_call_that_one_page_completes_asks_for_no_moment(world, kv):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(moment, "Moment", None)
        assert len([one async for one in kv.scan(prefix="a")]) == await kv.count(prefix="a") == 4
        assert len([one async for one in kv.scan(limit=3)]) == 3
        assert len([one async for one in kv.children(limit=2)]) == 2


@with_client
async def test_idle_shards_are_neither_locked_nor_written(world, kv):
    applied = {one.group: one.state.applied_index for _, one in world.cluster.replicas() if one.state.revision}
    assert await kv.count() == 8
    assert metric(world, "scan_lock_rounds") == 0
    assert all(one.state.applied_index == applied[one.group] for _, one in world.cluster.replicas() if one.group > 1)


@with_client
async def test_a_scan_sees_a_decided_commit_beyond_its_first_page(world, kv):
    world.hold = hold = Hold("before", Resolve)
    await kv.txn(then=[Put(0, b"a0", b"99"), Put(0, b"x3", b"101")], results=False)
    await hold.reached.wait()
    asyncio.get_running_loop().call_later(0.2, hold.released.set)
    assert [one.value async for one in kv.scan(prefix="x", page_keys=1)] == [b"100"] * 3 + [b"101"]


@with_client
async def test_a_scan_continues_through_splits_and_merges(world, kv):
    shapes, total = {b"a0": (b"a2", b"m", b"x1"), b"a2": (), b"x0": (b"x2",)}, 0
    async for item in kv.scan(page_keys=1):
        await transfer(kv, "a0", "x3")
        if item.key in shapes:
            await world.shape(*shapes[item.key])
        total += int(item.value)
    assert total == 800


@pytest.mark.slow
@with_client(nodes=3)
async def test_many_scanners_see_whole_transfers_and_fail_no_write(world, kv):
    sums = []

    async def scanner():
        while not writing.done():
            sums.append(sum([int(one.value) async for one in kv.scan(page_keys=3)]))

    async def writer(number):
        for _ in range(15):
            await kv.incr(f"m{number}", 0, timeout=2)
            await transfer(kv, LEFT[number], RIGHT[number])

    writing = asyncio.gather(*map(writer, range(4)))
    await asyncio.gather(writing, *[scanner() for _ in range(300)])
    assert set(sums) == {800}
    assert 0 < metric(world, "scan_lock_rounds") < len(sums) / 10
    assert pins(world) == []


@with_client
async def test_a_slow_scan_keeps_its_history_until_it_is_dropped(world, kv):
    await configure(world, history_seconds=60)
    items = kv.scan(page_keys=1)
    await anext(items)
    assert pins(world) == []
    await transfer(kv, "a0", "a3")
    await asyncio.sleep(150)
    assert [(await anext(items)).value for _ in range(3)] == [b"100"] * 3
    assert pins(world)
    assert all(pin.yields for pin in pins(world))
    del items
    gc.collect()
    await asyncio.sleep(1)
    assert pins(world) == []


@with_client
async def test_a_scan_whose_history_is_gone_raises(world, kv):
    await configure(world, history_seconds=60)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(moment, "LATE_PINS_MAX", 0)
        items = kv.scan(page_keys=1)
        await anext(items)
        await transfer(kv, "a0", "a3")
        await asyncio.sleep(150)
    with pytest.raises(Compacted, match="begin again"):
        await anext(items)


@with_client
async def test_a_scan_takes_a_snapshot_until_the_upgrade_is_complete(world, kv):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterVersion, "allows", lambda self, feature: feature is not Feature.ONE_MOMENT)
        total = 0
        async for item in kv.scan(page_keys=1):
            await transfer(kv, "a0", "x3")
            total += int(item.value)
    assert (total, metric(world, "read_snapshots"), pins(world)) == (800, 1, [])


def test_a_round_of_locks_covers_exactly_the_keys_of_its_callers():
    rng, bounds = random.Random(1), [bytes([number]) for number in range(1, 9)]

    def keys(start, end):
        return {key for key in bounds if start <= key and (not end or key < end)}

    for _ in range(300):
        pairs = [sorted(rng.sample(bounds, 2)) for _ in range(rng.randint(1, 4))]
        waiting = [_Wanted(start, rng.choice((end, end, b"")), None) for start, end in pairs]
        groups = _overlapping(waiting)
        assert sorted(one for _, _, group in groups for one in group) == sorted(waiting, key=lambda one: one[:2])
        for start, end, group in groups:
            assert keys(start, end) == set().union(*[keys(*one[:2]) for one in group])
        locked = [key for start, end, _ in groups for key in keys(start, end)]
        assert len(locked) == len(set(locked))


async def total_at(kv, time, **options):
    return sum([int(one.value) async for one in kv.scan_at(time, **options)])


@with_client
async def test_a_past_read_refuses_a_time_that_may_divide_a_commit(world, kv):
    world.hold = hold = Hold("before", Resolve)
    commit = world.execute(Txn(0, [], [Put(0, b"a0", b"90"), Put(0, b"x0", b"110")]))
    await hold.reached.wait()
    await asyncio.sleep(0.1)
    between = now(kv)
    for _ in ("prepared", "applied"):
        await asyncio.sleep(0.1)
        with pytest.raises(NotOneMoment):
            await total_at(kv, between)
        with pytest.raises(NotOneMoment):
            await anext(kv.children(at=between))
        assert await total_at(kv, between, consistent=False) == 790
        assert await total_at(kv, between, prefix="x") == 400
        hold.released.set()
        await commit
    await asyncio.sleep(0.1)
    later = now(kv)
    await asyncio.sleep(0.1)
    await kv.delete_range(all=True)
    for shape in ((b"m",), (b"a2", b"m"), ()):  # splits and merges keep the answers
        await world.shape(*shape)
        assert await total_at(kv, later) == 800
        with pytest.raises(NotOneMoment):
            await total_at(kv, between)


@with_client
async def test_a_past_read_refuses_a_commit_that_a_merge_has_caught_half_applied(world, kv):
    world.hold = hold = Hold("before", Resolve)
    commit = world.execute(Txn(0, [], [Put(0, b"a0", b"90"), Put(0, b"x0", b"110")]))
    await hold.reached.wait()
    await world.shape()
    between = now(kv)
    for _ in ("prepared", "applied"):
        await asyncio.sleep(0.05)
        assert await total_at(kv, between, consistent=False) == 790
        with pytest.raises(NotOneMoment):
            await total_at(kv, between)
        hold.released.set()
        await commit


@with_client
async def test_a_restart_keeps_what_past_reads_need(world, kv):
    await asyncio.sleep(0.1)
    before = now(kv)
    await asyncio.sleep(0.1)
    await transfer(kv, "a0", "x0")
    await asyncio.sleep(0.1)
    after = now(kv)
    await asyncio.sleep(0.1)
    await kv.delete("a0")
    assert await world.cluster.stop("n1")
    world.cluster.start("n1")
    assert await total_at(kv, after) == 800
    with pytest.raises(NotOneMoment):
        await total_at(kv, before)


@with_client
async def test_the_counts_of_a_queue_are_of_one_moment(world, kv):
    """Each message is replaced by another, often in an earlier partition, so the queue is never empty."""
    queue = Queue(kv, "q", partitions=4)
    await queue.enqueue("first")

    async def replace(message, txn):
        await queue.ack(message, txn=txn)
        await queue.enqueue("next", txn=txn)

    async def relay():
        for _ in range(40):
            await kv.transact(functools.partial(replace, await queue.claim()))

    relaying, seen = asyncio.create_task(relay()), set()
    while not relaying.done():
        seen.add(await queue.counts())
    await relaying
    assert seen == {QueueCounts(1, 0, 0, 0), QueueCounts(0, 0, 1, 0)}

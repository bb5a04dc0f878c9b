"""Archives of a cluster whose clock jumps, in virtual time."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from kvstore.backups.archive import claim, retention
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.ownership import Refused, Replaced
from kvstore.backups.backup.store import StoreError
from tests.backups.archive.model_cluster import World, beside, failing, in_virtual_time, running

MINUTE_MS = 60_000
DAY = 86_400
DAY_MS = DAY * 1_000


@pytest.fixture
def world():
    made = World()
    made.cluster.time_ms = made.wall_ms
    return made


def enter(world, history):
    world.files = histories_in(world.store)[history]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [0, 1, 3])
@in_virtual_time
async def test_a_jump_forward_expires_nothing_until_the_retention_has_really_passed(world, restarts):
    world.cluster.create("old").put(k="only copy")
    follower = await world.started(retain=DAY, increments_max=1)
    before = await world.cut(follower, a="2")
    del world.cluster.keyspaces["old"]
    await world.cut(follower, a="3")
    world.skew_ms = 30 * DAY_MS
    for _ in range(restarts):
        follower = await world.started(increments_max=1)
    for hour in range(26):
        for _ in range(15):
            await world.cut(follower, 240)
        await world.cut(follower, 0, a=str(hour))
        await follower.history.maintain()
        if hour < 23:
            assert (world.contents(before)["a"], world.contents(before, "old")) == ("2", {"k": "only copy"})
    assert {span.keyspace.name for span in world.archive.spans()} == {"shop"}


def test_pauses_extend_the_retention_by_no_more_than_the_longest():
    rng = random.Random(1)
    for _ in range(100):
        now, retain, pause, longest = 0, rng.randint(1, 100), (0, 0), 0
        for _ in range(50):
            start = now + rng.randint(0, 30)
            now = start + rng.randint(1, 30)
            longest, earlier = max(longest, now - start), pause
            pause = retention.main_pause(earlier, (start, now), retain)
            assert pause == retention.main_pause((start, now), earlier, retain), "two writers must agree"
            assert now - retain - longest <= retention.cutoff(now, retain, pause) <= start - retain


@pytest.mark.parametrize("step_ms", [6 * MINUTE_MS, 30 * DAY_MS])
@pytest.mark.parametrize("first", ["the running follower", "a restarted follower", "a cut on request"])
@in_virtual_time
async def test_cuts_have_true_times_again_once_a_clock_that_was_ahead_is_corrected(world, step_ms, first):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(running(follower := world.follower(retain=30 * DAY)))
        await asyncio.sleep(100)
        early, archive = world.wall_ms(), follower.condition().archive
        world.skew_ms = step_ms
        world.shop.put(a="ahead")
        await asyncio.sleep(100)
        world.skew_ms = 0
        if first == "a cut on request":
            await world.guest().cut()
        elif first == "a restarted follower":
            await stack.aclose()
            await stack.enter_async_context(running(follower := world.follower()))
        await asyncio.sleep(30)
        times = {}
        for value in "123":
            world.shop.put(a=value)
            await asyncio.sleep(100)
            times[value] = world.wall_ms() - 1
        assert follower.condition().archive != archive, "the cluster must raise an alert"
    assert list(histories_in(world.store)) == ["main", "first"]
    assert (world.contents(early)["a"], world.contents()["a"], world.check()) == ("1", "ahead", 0)
    enter(world, "first")
    assert {value: world.contents(at)["a"] for value, at in times.items()} == {value: value for value in times}
    assert (world.archive.cluster_at().retain_ms, world.check()) == (30 * DAY_MS, 0)


@in_virtual_time
async def test_a_closed_history_is_never_continued(world):
    await world.started(retain=30 * DAY)
    world.skew_ms = -DAY_MS
    world.store.before = failing("histories/")
    with pytest.raises(StoreError, match="the bucket is down"):
        await world.started()
    world.store.before, world.skew_ms = failing("none"), DAY_MS
    for value in "23":
        await world.cut(await world.started(), a=value)
    assert (world.contents()["a"], world.archive.cluster_at().successor) == ("1", "first")
    enter(world, "first")
    assert (world.contents()["a"], world.archive.cluster_at().retain_ms) == ("3", 30 * DAY_MS)


@in_virtual_time
async def test_a_restored_cluster_continues_the_successor(world):
    await world.started()
    world.skew_ms = -DAY_MS
    await world.started()
    await asyncio.sleep(3 * DAY)
    world.cluster.recover()
    await world.cut(await world.started(), a="2")
    found = {one: Archive(store).cluster_at().cluster for one, store in histories_in(world.store).items()}
    assert found == {"main": "first", "first": "second"}


@in_virtual_time
async def test_a_clock_that_keeps_jumping_starts_a_bounded_number_of_histories(world):
    follower = await world.started()
    for number in range(claim.HISTORIES_MAX + 2):
        world.skew_ms -= DAY_MS
        await world.cut(follower, a=str(number))
    assert len(histories_in(world.store)) == claim.HISTORIES_MAX
    with pytest.raises(Refused, match="--at cannot select them"):
        await world.guest().cut()
    enter(world, f"first-{claim.HISTORIES_MAX - 1}")
    assert world.contents()["a"] == str(number)


@pytest.mark.parametrize("step_ms", [0, 500, 4 * MINUTE_MS, 60 * MINUTE_MS])
@in_virtual_time
async def test_the_time_of_a_cut_on_request_never_restores_later_writes(world, step_ms):
    async with running(world.follower(interval=0.5)):
        await asyncio.sleep(10)
        world.skew_ms = -step_ms
        world.shop.put(a="before")
        await (guest := world.guest()).cut()
        world.shop.put(a="after")
        await asyncio.sleep(10)
    enter(world, list(histories_in(world.store))[-1])
    assert (world.contents(guest.caught_up_ms)["a"], world.contents()["a"]) == ("before", "after")


@in_virtual_time
async def test_a_successor_keeps_the_former_owners_and_their_marks(world):
    def promote(history, cluster, now_ms):
        taking = claim.Claim(Archive(histories_in(world.store)[history]), random.Random(1), guest=True)
        taking.read()
        return taking.take_over(cluster, now_ms)

    await world.started()
    new = beside(world, "new", restored_from=["first"])
    new.skew_ms, new.cluster.time_ms = -DAY_MS, new.wall_ms
    new.cluster.began_ms = {"first": promote("main", "new", new.wall_ms())}
    await new.started()
    enter(world, "new")
    successor, world.files = world.archive.cluster_at(), world.store
    assert (successor.clusters, successor.replaced) == (("first", "new"), new.cluster.began_ms)
    promote("new", "first", new.wall_ms())  # by a clock that is behind the first mark
    with pytest.raises(Replaced):
        await new.started()

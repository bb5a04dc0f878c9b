"""A restored cluster takes an archive over only by a promotion, however long its owner has been silent."""

import asyncio
import random
from contextlib import nullcontext

import pytest

from kvstore.backups.archive.claim import Claim
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.ownership import NotPromoted, Replaced
from kvstore.base.ids import random_id, recovered_id
from tests.backups.archive.model_cluster import World, beside, in_virtual_time, running

HOUR, DAY = 3_600, 86_400


def restored(world, name, source="first"):
    """A cluster whose restore begins now."""
    copy = beside(world, name, restored_from=[source])
    copy.cluster.began_ms = {source: world.wall_ms()}
    return copy


@pytest.mark.parametrize("interval", [1, 30, 3_600])
@pytest.mark.parametrize("pause", [0, 200, 30 * DAY])
@in_virtual_time
async def test_a_rehearsal_never_takes_over_whenever_production_pauses(interval, pause):
    world = World()
    async with running(world.follower(interval=interval)):
        await asyncio.sleep(100)
        copy = restored(world, "copy")
        await asyncio.sleep(100)
    await asyncio.sleep(pause)
    files = dict(world.store.files)
    with pytest.raises(NotPromoted, match="may still be serving"):
        await copy.started()
    assert world.store.files == files
    await copy.started(adopt=True)
    assert (world.contents()["a"], list(histories_in(world.store))) == ("1", ["main", "copy"])


@in_virtual_time
async def test_after_a_loss_the_archive_moves_forward_only():
    world = World()
    await world.started()
    await asyncio.sleep(1)
    new, slower = restored(world, "new"), restored(world, "slower")
    new.cluster.is_promoted = True
    await new.started()
    await asyncio.sleep(DAY)
    with pytest.raises(NotPromoted, match="cluster new"):
        await slower.started()
    with pytest.raises(Replaced):  # the old site returns while the new one's follower is stopped
        await world.started()
    assert (world.contents()["a"], list(histories_in(world.store))) == ("new", ["main"])


@in_virtual_time
async def test_neither_a_recovery_nor_a_restore_outranks_a_mark():
    rng = random.Random(1)
    world = World(cluster=random_id(rng))
    await world.started()
    (claim := Claim(world.archive, rng, guest=True)).read()
    claim.take_over("new", world.wall_ms())
    await asyncio.sleep(DAY)
    world.cluster.recover(related=False, new_id=recovered_id(world.cluster.id, rng))
    world.cluster.began_ms = {world.cluster.id: world.wall_ms()}
    with pytest.raises(Replaced):
        await world.started()


@pytest.mark.parametrize("is_rehearsal", [False, True])
@in_virtual_time
async def test_a_recovery_follows_the_rule_also_under_a_running_follower(is_rehearsal):
    rng = random.Random(1)
    world = World(cluster=random_id(rng))
    first, second = world.cluster.id, recovered_id(world.cluster.id, rng)
    with pytest.raises(NotPromoted) if is_rehearsal else nullcontext():
        async with running(world.follower()):
            await asyncio.sleep(100)
            world.cluster.recover(related=False, new_id=second)
            world.cluster.began_ms = {second: world.wall_ms() - 60_000 * is_rehearsal}
            await asyncio.sleep(200)
    assert world.archive.cluster_at().cluster == (first if is_rehearsal else second)


@in_virtual_time
async def test_cuts_last_for_the_retention_of_the_cluster_that_stored_them():
    world = World()
    await world.started(retain=HOUR)
    early = await world.cut(await world.started(retain=2 * HOUR), a="2")
    (last,) = world.archive.heads()
    new = restored(world, "new")
    new.cluster.is_promoted = True
    follower = await new.started(retain=60)

    async def run_until(seconds):
        while world.wall_ms() < early + seconds * 1_000:
            await new.cut(follower, 250)
            await follower.history.maintain()
        return [span.keyspace.cluster for span in world.archive.spans()]

    assert await run_until(2 * HOUR - 1_000) == ["first", "new"]
    assert world.contents(last.time_ms)["a"] == "2"
    assert world.archive.floor(new.shop.info.series) > 1
    assert await run_until(2 * HOUR + 1_000) == ["new"]


@pytest.mark.parametrize("interval", [1, 30, 3_600])
@in_virtual_time
async def test_two_clusters_at_one_location_both_say_so_until_one_stops(interval):
    world = World()
    other = beside(world, "other")
    async with running(first := world.follower(interval=interval)):
        await asyncio.sleep(100)
        assert first.condition().shared_with == ""
        async with running(second := other.follower(interval=interval, adopt=True)):
            await asyncio.sleep(100)
            for _ in range(50):
                await asyncio.sleep(7)
                assert (first.condition().shared_with, second.condition().shared_with) == ("other", "main")
        await asyncio.sleep(170)
        assert first.condition().shared_with == ""


@pytest.mark.parametrize("was_owner", [False, True])
@pytest.mark.parametrize("has_returned", [False, True])
@pytest.mark.parametrize("owes_mark", [False, True])
@in_virtual_time
async def test_the_follower_marks_a_promotion_that_missed_the_archive(was_owner, has_returned, owes_mark):
    """One that has marked an archive may be a rehearsal with a copy, so it yields to later writes of the owner."""
    world = World()
    new = beside(world, "new", restored_from=["first"])
    if was_owner:  # and has switched to the other site
        await new.started()
        await asyncio.sleep(100)
        (claim := Claim(world.archive, random.Random(1), guest=True)).read()
        world.cluster.began_ms, world.cluster.is_promoted = {"new": claim.take_over("first", world.wall_ms())}, True
    await world.started()
    await asyncio.sleep(100)
    new.cluster.began_ms, new.cluster.is_promoted = {"first": world.wall_ms()}, True
    new.cluster.owes_mark = owes_mark
    await asyncio.sleep(100)
    if has_returned:
        await world.started()
    winner, loser, refusal = (world, new, NotPromoted) if has_returned and not owes_mark else (new, world, Replaced)
    await winner.started()
    with pytest.raises(refusal):
        await loser.started()
    assert (world.archive.cluster_at().cluster, list(histories_in(world.store))) == (winner.cluster.id, ["main"])

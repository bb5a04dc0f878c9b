"""A time that the archive holds less of than its ranges suggest: between late cuts, or before a keyspace's oldest."""

import asyncio
import random
from unittest.mock import Mock

import pytest

from kvstore.backups.archive import cuts, retention
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.store import StoreError
from tests.backups.archive.handmade import STEP_MS
from tests.backups.archive.model_cluster import World, failing, in_virtual_time, running
from tests.backups.archive.samples import HOUR_MS, NAMES, at, cluster, ctl, made, offline  # noqa: F401
from tests.backups.backup.pieces import NOW_MS

USUAL_LAG_MS = 62_000


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(10))
@in_virtual_time
async def test_a_cut_that_lacks_older_writes_than_the_usual_lag_says_so(seed):
    world, rng, written = World(), random.Random(seed), []

    async def live(seconds):
        is_busy = rng.random() < 0.6
        for _ in range(seconds // 20):
            await asyncio.sleep(20)
            if is_busy:
                written.append(world.wall_ms())
                world.shop.put(a=str(written[-1]))

    for _ in range(6):
        async with running(world.follower()):
            await live(200)
            world.store.before = failing("")
            await live(rng.choice([0, 100, 2_000]))
            world.store.before = failing("none")
            await live(100)
        await live(rng.choice([0, 100, 300]))
    view, warned = ArchiveView(world.store), 0
    for span in view.spans():
        for time_ms in range(span.from_ms, span.to_ms, 15_000):
            cut = view.cut(span.keyspace.series, view.number_at(span, time_ms))
            lacking = [one for one in written if cut.time_ms < one <= time_ms]
            until_ms = view.archived_until(cut)
            warned += until_ms < time_ms
            assert until_ms < time_ms or all(one >= time_ms - USUAL_LAG_MS for one in lacking)
    assert (warned > 0, world.check()) == (True, 0)


@pytest.mark.parametrize("interval", [1, 30, 600])
@in_virtual_time
async def test_a_working_follower_marks_nothing_as_late(interval):
    world = World()
    async with running(world.follower(interval=interval)):
        for number in range(4):
            await asyncio.sleep(interval * 7.3)
            world.shop.put(a=str(number))
            world.cluster.create(f"new{number}")
        await asyncio.sleep(interval * 2)
    assert len(world.kinds()) == 5
    assert not any(b"unseen" in data for data in world.store.files.values())


@in_virtual_time
async def test_keyspaces_created_or_deleted_without_a_follower_are_marked_if_the_format_allows():
    world = World()
    gone = world.cluster.create("gone")
    stopped_ms = await world.cut(await world.started())
    del world.cluster.keyspaces["gone"]
    world.cluster.create("new")
    await asyncio.sleep(90)
    await world.started()
    view = ArchiveView(world.store)
    later = view.unseen_change(view.cluster_at(stopped_ms))
    assert stopped_ms - 200 <= later.unseen_from_ms <= stopped_ms
    assert stopped_ms - 200 <= view.archived_until(view.cut(gone.info.series, 1)) <= stopped_ms


@pytest.mark.medium
def test_a_restore_between_late_cuts_must_be_accepted(ctl, made):  # noqa: F811
    shop, new = made.keyspace(next(NAMES)), next(NAMES)
    shop.add({b"k": b"1"})
    shop.add({b"k": b"2"}, time_ms=NOW_MS + HOUR_MS, unseen_from_ms=NOW_MS + 2 * STEP_MS)
    late = {"keyspaces": {"0" * 16: new}, "unseen_from_ms": NOW_MS + 2 * STEP_MS}
    made.set_cluster(NOW_MS + HOUR_MS, format=cuts.LINEAGE_FORMAT, **late)
    assert "warning" not in ctl("restore", "arc", "--at", at(2)).stderr
    assert "STALE" in ctl.error("restore", "arc", "--at", at(9), exit_code=1)
    printed = ctl("restore", "arc", "--at", at(9), "--allow-stale").stderr
    assert f"archived only until {at(2)}, so it lacks any writes from then until {at(9)}" in printed
    assert f"lacks the new keyspaces {new}" in printed
    for step, fails in (2, False), (9, True):
        options = "--at", at(step), "--only", shop.info.name, "--as", next(NAMES)
        printed = ctl("restore", "arc", *options, exit_code=int(fails)).stderr
        assert ("was deleted or replaced while nothing was archived" in printed) == fails


@pytest.mark.parametrize("cause", ["pruned", "deleted and pruned", "late base"])
def test_a_keyspace_without_a_cut_of_that_time_is_not_left_out(offline, made, cause):  # noqa: F811
    idle, busy = made.keyspace("idle", 1), made.keyspace("busy", 2)
    made.set_cluster(
        NOW_MS + 1, format=cuts.LINEAGE_FORMAT, keyspaces={one.info.series: one.info.name for one in (idle, busy)}
    )
    idle.add({b"k": b"1"})
    if cause != "late base":
        busy.add({b"k": b"1"})
    ending = {"kind": "end", "reason": retention.DELETED} if cause == "deleted and pruned" else {"kind": "base"}
    busy.add(time_ms=NOW_MS + 3 * STEP_MS, **ending)
    retention.prune(Archive(made.store), NOW_MS + HOUR_MS)
    error = offline.error("restore", "arc", "--at", at(2), exit_code=1)
    assert all(part in error for part in ("NOT_RESTORABLE", "'busy'", "--only leaves out")), error
    assert (f"the nearest --at is {at(3)}" in error) == (cause != "deleted and pruned")


def test_an_archive_of_release_0_4_names_the_keyspaces_that_may_be_pruned(ctl, made):  # noqa: F811
    idle, busy = made.keyspace(next(NAMES), 1), made.keyspace(next(NAMES), 2)
    idle.add({b"k": b"1"})
    busy.add({b"k": b"1"})
    busy.add(kind="base", time_ms=NOW_MS + 3 * STEP_MS)
    retention.prune(Archive(made.store), NOW_MS + HOUR_MS)
    assert f"are pruned: {busy.info.name}" in ctl.error("restore", "arc", "--at", at(2), exit_code=1)


def test_a_follower_that_started_but_stored_no_cut_is_noticed(ctl, made):  # noqa: F811
    made.keyspace(next(NAMES)).add({b"k": b"1"})
    made.set_cluster(NOW_MS + HOUR_MS)
    assert f"archived only until {at(1)}" in ctl("restore", "arc").stderr


@pytest.mark.parametrize(("silent_ms", "pruned"), [(0, 0), (60_000, 1), (HOUR_MS, 0)])
def test_a_prune_on_request_counts_a_short_silence_but_no_long_one(offline, made, monkeypatch, silent_ms, pruned):  # noqa: F811
    shop = made.keyspace()
    shop.add({b"k": b"1"})
    shop.add(kind="base")
    now_ms = Archive(made.store).latest_ms() + silent_ms
    monkeypatch.setattr("kvstore.cli.backups.archive_prune.time", Mock(time_ns=lambda: now_ms * 1_000_000))
    assert offline.json("archive", "prune", "arc", "--retain", "10s")["cuts"] == pruned


@pytest.mark.parametrize("is_busy", [False, True])
@in_virtual_time
async def test_the_time_of_a_requested_cut_stays_restorable_before_a_gap(is_busy):
    world = World()
    slow, take = world.cluster.create("slow"), world.cluster.take

    async def delayed(name, ttl_ms):
        if name == "slow":
            await asyncio.sleep(1)
            if is_busy:
                world.shop.put(a="later")
        return await take(name, ttl_ms)

    world.cluster.take = delayed
    await (guest := world.guest()).cut()
    world.shop.put(a="lost")
    slow.put(a="lost")
    await asyncio.sleep(3_600)
    await world.started()
    assert any(span.gap for span in world.archive.spans())
    assert world.contents(guest.caught_up_ms)["a"] == "1"
    assert world.contents(guest.caught_up_ms, "slow") == {}


@in_virtual_time
async def test_a_requested_cut_fails_if_a_gap_opens_at_its_time():
    world = World()
    world.cluster.create("slow")
    take, guest = world.cluster.take, world.guest()

    async def delayed(name, ttl_ms):
        if name == "slow":
            await asyncio.sleep(1)
        return await take(name, ttl_ms)

    async def lose_history(_on_read):
        world.shop.put(a="lost")
        world.shop.pins.clear()

    world.cluster.take, guest.repair = delayed, lose_history
    with pytest.raises(StoreError, match="keyspace shop got a gap during the cut"):
        await guest.cut()

"""Removes or damages each file of an archive in turn: the follower must heal it, and no listing may overstate it."""

import asyncio
import copy
import itertools

import pytest

from jepsen.memory.bucket import MemoryStore
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts, merge
from kvstore.backups.archive.catalog import NotRestorable
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.encryption import Keys, NotEncrypted
from kvstore.backups.backup.store import EncryptedStore, StoreError
from tests.backups.archive.model_cluster import World, in_virtual_time, running

HARMS = {
    "removed": None,
    "emptied": lambda data: b"",
    "first byte": lambda data: bytes([data[0] ^ 1]) + data[1:] if data else b"x",
    "last byte": lambda data: data[:-1] + bytes([data[-1] ^ 1]) if data else b"x",
}


def read_all(_size):
    return


async def history(*, encrypted):
    """A pruned base, a merged base, increments and a base from the cluster. Returns the contents by time."""
    world = World(Keys([bytes(32)]) if encrypted else None)
    follower, truth = await world.started(increments_max=2, retain=80), {}
    for number in range(9):
        if number == 7:
            (base,) = await world.guest().cut(base=True)
            truth[base.time_ms] = truth[max(truth)]
        time_ms = await world.cut(follower, a=str(number), z=str(number)) - 100
        truth[time_ms] = {"a": str(number), "z": str(number)}
        if number in (1, 4):
            await follower.history.maintain()
    return world, follower, truth


def harm(store, name, how):
    if HARMS[how] is None:
        del store.files[name]
    else:
        store.files[name] = HARMS[how](store.files[name])


def check_listing(store, truth):
    """Every time that a full check calls restorable restores exactly. Returns those times."""
    view = ArchiveView(store)
    view.check(read_all)
    times = [time for time in truth for span in view.spans() if span.numbers and span.from_ms <= time <= span.to_ms]
    for time in times:
        reader = ArchiveView(store)
        rows = merge.records(reader, reader.resolve("shop", time))
        assert {row.key.decode(): row.record.value.decode() for row in rows} == truth[time]
    return times


@pytest.mark.slow
@pytest.mark.parametrize("how", HARMS)
@pytest.mark.parametrize("encrypted", [False, True])
@in_virtual_time
async def test_no_loss_gives_a_wrong_restore_or_stays_unnamed(encrypted, how):
    world, _, truth = await history(encrypted=encrypted)
    whole = check_listing(world.files, truth)
    assert len(whole) >= 6
    assert {name.partition("/")[0] for name in world.store.files} == {"bases", "cuts", "idle", "pieces", "pruned"}
    for name in world.store.files:
        store = MemoryStore()
        store.files = copy.copy(world.store.files)
        harm(store, name, how)
        files = EncryptedStore(store, world.keys)
        view = ArchiveView(files)
        reasons = [*view.check(read_all), *view.damage_at(0), *(span.gap.reason for span in view.spans() if span.gap)]
        listed = check_listing(files, truth)
        if listed != whole:
            assert any(name in reason for reason in reasons) or name.startswith(("pruned/", "bases/")), name
        for time in whole:
            reader = ArchiveView(files)
            try:
                rows = list(merge.records(reader, reader.resolve("shop", time)))
            except BackupDamaged, NotEncrypted, NotRestorable:
                assert time not in listed
            else:
                assert {row.key.decode(): row.record.value.decode() for row in rows} == truth[time], name
        newest = ArchiveView(files).newest_intact_ms("shop", None, read_all)
        assert newest == max(listed), name


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("how", ["removed", "first byte"])
@pytest.mark.parametrize("encrypted", [False, True])
@in_virtual_time
async def test_the_follower_heals_any_loss(encrypted, how, restart):
    for index in range(len((await history(encrypted=encrypted))[0].store.files)):
        world, follower, truth = await history(encrypted=encrypted)
        name = sorted(world.store.files)[index]
        harm(world.store, name, how)
        async with running(world.follower() if restart else follower) as task:
            await asyncio.sleep(100)
            assert not task.done(), name
        assert world.contents() == {"a": "8", "z": "8"}, name
        assert ArchiveView(world.files).cluster_damage() == "", name
        check_listing(world.files, truth)


@in_virtual_time
async def test_a_recorded_loss_is_a_gap_and_the_age_is_that_of_the_last_intact_cut():
    world = World()
    follower = await world.started()
    intact, lost, _ = [await world.cut(follower, a=str(number)) for number in range(3)]
    name = world.archive.cut(world.shop.info.series, 3).pieces[0].file
    del world.store.files[name]
    assert follower.ages()[1] < 1
    await follower.history.check()
    assert 60 < follower.ages()[1] < 61
    await world.cut(follower)
    assert follower.ages()[1] < 1
    view = ArchiveView(world.store)
    assert view.check() == [], "the follower has recorded it"
    before, _ = view.spans()
    assert (before.last, before.to_ms, before.gap.reason) == (2, intact - 100, f"{name} is missing")
    with pytest.raises(NotRestorable, match=f"has a gap .* {name} is missing"):
        world.contents(lost)


@in_virtual_time
async def test_a_running_follower_notices_a_missing_file_of_an_idle_keyspace():
    world = World()
    async with running(world.follower()):
        await asyncio.sleep(100)
        del world.store.files[world.archive.resolve("shop")[0].pieces[0].file]
        await asyncio.sleep(331)
    assert (world.kinds(), world.contents()) == (["base", "base"], {"a": "1", "z": "1"})
    assert [len(span.numbers) for span in world.archive.spans()] == [0, 1]


@pytest.mark.parametrize("call", range(16))
@in_virtual_time
async def test_a_restarted_follower_finds_an_altered_piece_despite_an_outage(call):
    """The bucket fails from one of the first calls until the first check of contents was due."""
    world = World()
    await world.started()
    harm(world.store, world.archive.resolve("shop")[0].pieces[0].file, "last byte")
    calls, until_ms = itertools.count(), world.wall_ms() + 45_000

    def fail():
        if next(calls) >= call and world.wall_ms() < until_ms:
            raise StoreError("the bucket failed")

    world.before_call = fail
    async with running(world.follower()):
        await asyncio.sleep(400)
    assert (world.kinds(), world.contents()) == (["base", "base"], {"a": "1", "z": "1"})


@pytest.mark.parametrize("call", range(30))
@in_virtual_time
async def test_an_unmounted_volume_loses_no_cut(call):
    """The volume goes away before one of the calls of a cut, and is back two minutes later."""
    world = World()
    mounted, calls = world.store.files, iter(range(1_000_000))

    def unmount():
        if next(calls) == call:
            world.store.files = {}

    async with running(follower := world.follower()) as task:
        await asyncio.sleep(29)
        world.before_call = unmount
        for number in range(4):
            world.shop.put(a=str(number), z=str(number))
            await asyncio.sleep(30)
        assert world.store.files is not mounted
        assert not [name for name in world.store.files if name.startswith("cuts/")]
        assert follower.ages()[1] > 50
        world.store.files = mounted
        await asyncio.sleep(61)
        assert (task.done(), follower.ages()[1] <= 30) == (False, True)
    assert world.contents() == {"a": "3", "z": "3"}
    assert [span.gap for span in world.archive.spans()] == [None]
    world.check()


@in_virtual_time
async def test_a_keyspace_whose_files_are_all_lost_is_named():
    world = World()
    other = world.cluster.create("other")
    await world.started()
    for name in [name for name in world.store.files if other.info.series in name]:
        del world.store.files[name]
    assert ArchiveView(world.store).damage_at(None) == [f"{cuts.cut_name(other.info.series, 1)} is missing"]

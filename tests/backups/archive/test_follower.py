"""The follower and retention against a model cluster, in virtual time."""

import asyncio
import itertools

import pytest

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts, retention
from kvstore.backups.archive.catalog import NoArchive, NotRestorable
from kvstore.backups.archive.claim import Superseded
from kvstore.backups.archive.ownership import NotAnArchive
from kvstore.backups.backup import fetch
from kvstore.base.errors import Forbidden, KeyspaceSuspended, Unavailable
from tests.backups.archive.model_cluster import Killed, World, failing, in_virtual_time, running

HOUR = 3_600


@pytest.fixture
def world():
    return World()


def kill_at(world, point):
    """From that change of the store on, neither the store nor the cluster hears from the process."""
    points, renew = itertools.count(), world.cluster.renew

    async def unheard(*_):
        return

    def hook(_name):
        if next(points) >= point:
            world.cluster.renew = unheard
            raise Killed

    def revive():
        world.store.before = world.store.after = lambda name: None
        world.cluster.renew = renew

    world.store.before = world.store.after = hook
    return revive


@in_virtual_time
async def test_a_time_resolves_to_the_last_cut_before_it(world):
    with pytest.raises(NoArchive):
        world.contents()
    before = world.wall_ms() - 1
    follower = await world.started()
    times = [await world.cut(follower, a=str(number), z=None) for number in range(2, 7)]
    assert world.kinds() == ["base"] + ["increment"] * 5
    assert [world.contents(time) for time in times] == [{"a": str(number)} for number in range(2, 7)]
    assert world.contents(times[0] - 1_000) == {"a": "1", "z": "1"}
    assert world.contents(times[-1] + 30_000) == {"a": "6"}, "the next cut is not due yet"
    for time, message in ((before, "before the oldest"), (times[-1] + HOUR * 1_000, "only up to")):
        with pytest.raises(NotRestorable, match=message):
            world.contents(time)
    assert 30_000 <= world.archive.resolve("shop")[-1].elapsed_ms <= 30_200
    assert (len(world.shop.live_pins()), world.check()) == (1, 0)


@in_virtual_time
async def test_an_idle_keyspace_stays_restorable_without_cuts(world):
    async with running(follower := world.follower()):
        await asyncio.sleep(100)
        files = len(world.store.files)
        await asyncio.sleep(HOUR)
        assert (world.cluster.takes, len(world.store.files)) == (1, files)
        assert follower.ages()[1] <= 30
        assert world.archive.spans()[0].to_ms >= world.wall_ms() - 32_000
        idle = world.wall_ms() - 60_000
        world.shop.put(a="2")
        await asyncio.sleep(31)
    assert world.kinds() == ["base", "increment"], "the pin was renewed"
    assert world.contents(idle)["a"] == "1"


@in_virtual_time
async def test_a_long_absence_is_a_gap_from_the_last_check(world):
    checked = await world.cut(await world.started(), 300)
    world.shop.put(a="2")
    await asyncio.sleep(HOUR)
    await world.started()
    first, second = world.archive.spans()
    assert (first.to_ms, first.gap.to_ms, first.gap.reason) == (checked - 100, second.from_ms, "history was lost")
    assert (world.contents(first.to_ms)["a"], world.contents()["a"]) == ("1", "2")
    with pytest.raises(NotRestorable, match="has a gap"):
        world.contents(first.to_ms + 1)
    assert world.check() == 0


@in_virtual_time
async def test_history_that_is_lost_during_a_cut_is_a_gap(world):
    follower = await world.started()
    world.shop.read_seconds = 2
    asyncio.get_running_loop().call_later(31, world.shop.pins.pop, world.shop.live_pins()[0])
    await world.cut(follower, a="2")
    assert world.kinds() == ["base", "base"]
    assert world.archive.spans()[0].gap is not None
    assert (len(world.shop.live_pins()), world.check()) == (1, 0)


@pytest.mark.parametrize("point", range(6))
@in_virtual_time
async def test_a_killed_follower_is_continued(world, point):
    follower = await world.started()
    revive = kill_at(world, point)
    with pytest.raises(Killed):
        await world.cut(follower, a="2", z="2")
    revive()
    world.check()
    follower = await world.started()
    await world.cut(follower, 61, a="3")
    await follower.history.maintain()
    assert world.kinds() == ["base", "increment", "increment"]
    assert world.contents() == {"a": "3", "z": "2"}
    assert (len(world.shop.live_pins()), world.check()) == (1, 0)


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("prefix", "times"), [("pieces/", 1), ("pieces/", 20), ("cuts/", 1), ("cuts/", 30), ("", 99)])
@in_virtual_time
async def test_a_failing_bucket_leaves_no_gap(world, when, prefix, times):
    async with running(world.follower()):
        await asyncio.sleep(1)
        setattr(world.store, when, failing(prefix, times))
        for number in range(60):
            world.shop.put(a=str(number))
            await asyncio.sleep(30)
    assert [span.gap for span in world.archive.spans()] == [None]
    assert world.contents()["a"] == "59"
    retention.prune(world.archive, 0)
    assert (len(world.shop.live_pins()), world.check()) == (1, 0)


@in_virtual_time
async def test_the_earlier_follower_stops(world):
    first = asyncio.ensure_future(world.follower(interval=1).run())
    await asyncio.sleep(5.5)
    async with running(world.follower(interval=0.3)) as second:
        for number in range(50):
            world.shop.put(a=str(number))
            await asyncio.sleep(0.1)
        await asyncio.sleep(2)
        assert (first.done(), second.done()) == (True, False)
    with pytest.raises(Superseded, match="another follower"):
        await first
    assert (world.contents()["a"], [span.gap for span in world.archive.spans()]) == ("49", [None])
    assert (len(world.shop.live_pins()), world.check()) == (1, 0)


@in_virtual_time
async def test_a_paused_follower_cannot_write_into_pruned_numbers(world):
    paused = await world.started()
    resume, renew = asyncio.Event(), world.cluster.renew

    async def slow_renew(*arguments):  # its last call before it writes the manifest
        world.cluster.renew = renew
        await resume.wait()

    world.cluster.renew = slow_renew
    late = asyncio.ensure_future(world.cut(paused, 1, a="paused"))
    await asyncio.sleep(2)
    follower = await world.started(retain=1)
    await world.cut(follower, a="2")
    await world.cut(follower, a="3")
    await asyncio.sleep(2)
    await follower.history.maintain()
    assert world.archive.series(world.shop.info.series).floor > 2
    resume.set()
    with pytest.raises(Superseded):
        await late
    assert (world.contents()["a"], len(world.archive.spans())) == ("3", 1)
    await follower.history.maintain()
    assert cuts.cut_name(world.shop.info.series, 2) not in world.store.files
    assert world.check() == 0


@in_virtual_time
async def test_new_deleted_and_recreated_keyspaces(world):
    follower = await world.started()
    world.cluster.create("new").put(k="new")
    first = await world.cut(follower)
    deleted = world.cluster.keyspaces.pop("shop")
    gone = await world.cut(follower)
    world.shop = world.cluster.create("shop")
    again = await world.cut(follower, b="again")
    assert world.kinds(deleted) == ["base", "end"]
    assert [world.archive.keyspaces(time) for time in (first, gone, again)] == [
        ["new", "shop"],
        ["new"],
        ["new", "shop"],
    ]
    assert (world.contents(first), world.contents(again)) == ({"a": "1", "z": "1"}, {"b": "again"})
    with pytest.raises(NotRestorable, match="deleted"):
        world.contents(gone)
    assert sorted(follower.ages()) == [2, 3]
    assert retention.prune(world.archive, first).cuts == 0
    assert retention.prune(world.archive, again).cuts == 2
    assert world.store.list(f"pieces/{deleted.info.series}") == []
    assert world.check() == 0


@pytest.mark.parametrize("error", [None, Forbidden("no grant")])
@in_virtual_time
async def test_a_keyspace_that_is_only_unlisted_does_not_end(world, error):
    follower = await world.started()
    world.cluster.hidden, world.shop.error = {"shop"}, error
    await world.cut(follower)
    world.cluster.hidden, world.shop.error = set(), None
    await world.cut(follower, a="2")
    assert world.kinds() == ["base", "increment"]


@pytest.mark.parametrize("restart", [False, True])
@in_virtual_time
async def test_a_descendant_continues_after_a_gap(world, restart):
    follower = await world.started()
    old = await world.cut(follower, a="old") - 100
    world.cluster.recover()
    world.shop.put(a="new")
    await asyncio.sleep(10)
    new = await world.cut(await world.started() if restart else follower)
    first, second = world.archive.spans()
    assert (first.keyspace.cluster, second.keyspace.cluster) == ("first", "second")
    assert "recovered" in first.gap.reason
    assert (world.contents(old)["a"], world.contents()["a"]) == ("old", "new")
    with pytest.raises(NotRestorable, match="gap"):
        world.contents(old + 5_000)
    assert world.check() == 0
    world.cluster.create("later")
    assert retention.prune(world.archive, new).cuts == 3


@in_virtual_time
async def test_the_only_history_of_a_lost_cluster_is_kept(world):
    await world.started()
    world.cluster.keyspaces.clear()
    world.cluster.recover()
    await asyncio.sleep(1)
    await world.started()
    retention.prune(world.archive, world.wall_ms() + HOUR * 1_000)
    assert world.contents() == {"a": "1", "z": "1"}


@pytest.mark.parametrize("restart", [False, True])
@in_virtual_time
async def test_a_clock_that_steps_back_keeps_the_order(world, restart):
    follower = await world.started()
    before = await world.cut(follower, a="2")
    world.skew_ms = -HOUR * 1_000
    follower = await world.started() if restart else follower
    await world.cut(follower, a="3")
    world.cluster.keyspaces.pop("shop")
    world.shop = world.cluster.create("shop")
    await world.cut(follower, a="4")
    assert (world.contents(before - 100)["a"], world.contents()["a"]) == ("2", "4")
    assert world.check() == 0


@in_virtual_time
async def test_no_keyspace_delays_another(world):
    world.cluster.create("down").error = Unavailable("no leader")
    world.cluster.create("suspended").error = KeyspaceSuspended("suspended")
    async with running(follower := world.follower()):
        await asyncio.sleep(1)
        for number in range(10):
            world.cluster.create(f"huge{number}").read_seconds = 600
        await asyncio.sleep(30)
        world.cluster.survey_error = Unavailable("the meta group has no leader")
        for number in range(20):
            world.shop.put(a=str(number))
            await asyncio.sleep(30)
            assert world.contents()["a"] == str(number)
        assert (follower.ages()[1] <= 30, follower.ages()[2]) == (True, None)
        await asyncio.sleep(HOUR)
    assert len(world.archive.keyspaces()) == 11, "a slow base keeps its pin"
    assert world.cluster.streams_max == fetch.BASE_STREAMS + 1


@in_virtual_time
async def test_settings_are_stored_when_they_change(world):
    follower = await world.started()
    before = await world.cut(follower)
    world.cluster.settings["split_bytes"] = 1
    await world.cut(follower)
    await world.cut(follower)
    assert [world.archive.cluster_at(time).settings for time in (before, None)] == [{}, {"split_bytes": 1}]
    assert world.archive.cluster_at().number == 2


@in_virtual_time
async def test_only_the_chosen_keyspaces_are_followed(world):
    world.cluster.create("other")
    world.cluster.settings["split_bytes"] = 1
    await world.started(only=("shop",))
    assert (world.archive.keyspaces(), world.archive.cluster_at().settings) == (["shop"], {})


@in_virtual_time
async def test_options_that_protect_less_are_named(world, caplog):
    for options, said in (
        ({"retain": 2 * HOUR}, []),
        ({"retain": 3 * HOUR}, []),
        ({"retain": HOUR}, ["the retention falls from 3:00:00 to 1:00:00, so older cuts will be deleted"]),
        ({"only": ("shop",)}, ["keyspaces other than shop are no longer archived"]),
        ({"only": ("shop",)}, []),
        ({}, []),
    ):
        caplog.clear()
        await world.started(**options)
        assert [one.message for one in caplog.records if one.levelname == "WARNING"] == said


@in_virtual_time
async def test_a_location_with_other_files_is_refused(world):
    world.store.files["manifest.json"] = b"{}"
    with pytest.raises(NotAnArchive, match=r"manifest\.json"):
        await world.follower().run()
    assert list(world.store.files) == ["manifest.json"]


@in_virtual_time
async def test_retention_bounds_the_archive_and_keeps_its_period(world):
    world.cluster.create("idle").put(k="idle")
    written = {}
    async with running(world.follower(retain=600)):
        await asyncio.sleep(1)
        for number in range(100):
            world.shop.put(a=str(number))
            await asyncio.sleep(30)
            written[world.wall_ms()] = str(number)
    for time, value in list(written.items())[-21:]:
        assert (world.contents(time)["a"], world.contents(time, "idle")) == (value, {"k": "idle"})
    assert all(span.from_ms > world.wall_ms() - 1_300_000 for span in world.archive.spans())
    assert "base" not in world.kinds(), "new bases are merged, not read"
    assert world.check() == 0
    retention.prune(world.archive, world.wall_ms() + HOUR * 1_000)
    assert world.contents()["a"] == "99"


@pytest.mark.parametrize("point", range(0, 24))
@in_virtual_time
async def test_killed_retention_damages_nothing_and_is_finished(world, point):
    follower = await world.started(retain=40)
    for number in range(3):
        await world.cut(follower, a=str(number))
    await asyncio.sleep(41)
    revive = kill_at(world, point)
    with pytest.raises(Killed):
        await follower.history.maintain()
    revive()
    world.check()
    assert world.contents() == {"a": "2", "z": "1"}
    follower = await world.started(retain=400, increments_max=2)
    await world.cut(follower, a="3")
    await follower.history.maintain()
    assert (world.contents()["a"], world.check()) == ("3", 0)


@in_virtual_time
async def test_pruning_spares_a_cut_in_progress(world):
    follower = await world.started()
    world.store.before = lambda name: name.startswith("cuts/") and retention.prune(world.archive, world.wall_ms())
    await world.cut(follower, a="2", z="2")
    assert (world.contents(), world.check()) == ({"a": "2", "z": "2"}, 0)


@in_virtual_time
async def test_a_base_with_a_missing_piece_replaces_no_chain(world):
    follower = await world.started(increments_max=1)
    await world.cut(follower, a="2")
    await follower.history.maintain()
    del world.store.files[world.archive.resolve("shop")[0].pieces[0].file]
    pruned = retention.prune(world.archive, world.wall_ms())
    assert (pruned.cuts, len(pruned.problems)) == (0, 1)
    await world.cut(follower, a="3")
    await follower.history.maintain()
    await world.cut(follower)
    assert world.kinds() == ["base", "increment", "increment", "base"], "the failed merge asked for a base"
    intact, _ = world.archive.spans()
    assert (world.contents()["a"], intact.last, "is missing" in intact.gap.reason) == ("3", 1, True)


@in_virtual_time
async def test_a_damaged_manifest_hides_only_what_depends_on_it(world):
    world.cluster.create("other").put(k="other")
    follower = await world.started()
    good = await world.cut(follower, a="2") - 100
    bad = await world.cut(follower, a="3")
    world.store.files[cuts.cut_name(world.shop.info.series, 3)] += b" "
    assert (world.contents(good)["a"], world.contents(name="other")) == ("2", {"k": "other"})
    for time in (None, bad):
        with pytest.raises(BackupDamaged, match="checksum"):
            world.contents(time)
    await asyncio.sleep(1)
    await world.started()
    assert (world.contents(good)["a"], world.contents()["a"]) == ("2", "3")
    with pytest.raises(NotRestorable, match="gap"):
        world.contents(bad)

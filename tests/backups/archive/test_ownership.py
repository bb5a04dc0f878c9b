"""Which cluster may write to an archive, and cuts on request, against model clusters in virtual time."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive import cuts, retention
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.claim import Superseded
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.ownership import ForeignArchive, NotAnArchive, NotContinued
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.store import DiskFull, StoreError, put
from kvstore.base.errors import Unavailable
from kvstore.base.ids import random_id, recovered_id
from tests.backups.archive.model_cluster import World, beside, failing, in_virtual_time, running
from tests.backups.archive.samples import GOLDEN

DAY = 86_400


@pytest.fixture
def world():
    return World()


@in_virtual_time
async def test_another_cluster_is_refused_and_changes_nothing(world):
    await world.started()
    files = dict(world.store.files)
    await asyncio.sleep(DAY)
    for attempt in (beside(world, "staging").follower().run, beside(world, "staging").guest().cut):
        with pytest.raises(ForeignArchive, match="belongs to cluster first"):
            await attempt()
    assert world.store.files == files


@in_virtual_time
async def test_a_follower_does_not_archive_the_empty_replacement_of_its_cluster(world):
    task = asyncio.ensure_future(world.follower().run())
    await asyncio.sleep(40)
    world.cluster.keyspaces.clear()
    world.cluster.recover(related=False)
    world.cluster.create("shop")
    with pytest.raises(ForeignArchive):
        await task
    assert (world.kinds(), world.contents()) == (["base"], {"a": "1", "z": "1"})


@in_virtual_time
async def test_an_adopted_history_neither_hides_nor_prunes_nor_stops_the_first(world):
    staging = beside(world, "staging")
    async with running(world.follower(retain=DAY)) as first:
        await asyncio.sleep(100)
        early = world.wall_ms()
        for options in ({"adopt": True}, {}):  # the flag is needed only once
            async with running(staging.follower(retain=60, **options)) as second:
                for number in range(20):
                    world.shop.put(a=str(number))
                    staging.shop.put(z=str(number))
                    await asyncio.sleep(31)
                assert (first.done(), second.done()) == (False, False)
    histories = histories_in(world.store)
    assert list(histories) == ["main", "staging"]
    assert (world.contents(early)["a"], world.contents()["a"], world.check()) == ("1", "19", 0)
    staging.files = histories["staging"]
    assert (staging.contents(), staging.check()) == ({"a": "staging", "z": "19"}, 0)
    assert staging.archive.series(staging.shop.info.series).floor > 1


@in_virtual_time
async def test_a_restored_copy_continues_the_archive_only_once_it_is_promoted(world):
    await world.started()
    await asyncio.sleep(DAY)
    copy = beside(world, "copy", restored_from=["first"])
    with pytest.raises(ForeignArchive, match="may still be serving"):
        await copy.started()
    copy.cluster.is_promoted = True
    await copy.started()
    assert (world.contents()["a"], world.archive.cluster_at().clusters) == ("copy", ("first", "copy"))
    assert (list(world.archive.cluster_at().replaced), list(histories_in(world.store))) == (["first"], ["main"])


@in_virtual_time
async def test_an_archive_of_format_1_belongs_to_its_newest_cluster_and_keeps_the_last_chain_of_others(world):
    """That format does not name earlier clusters. A takeover by 0.4 only added a manifest with the new cluster."""
    for path in GOLDEN.rglob("*"):
        if path.is_file():
            put(world.store, path.relative_to(GOLDEN).as_posix(), path.read_bytes())
    first = world.archive.cluster_at()
    moved = replace(first, number=2, previous=first.checksum, cluster="second", time_ms=first.time_ms + 60_000)
    put(world.store, cuts.cut_name(cuts.CLUSTER, 2), cuts.encode(cuts.sealed(moved)))
    assert world.archive.cluster_at().format == cuts.FORMAT
    last_ms = world.archive.resolve("default")[-1].time_ms

    former, second = beside(world, first.cluster), beside(world, "second", restored_from=[first.cluster])
    former.skew_ms = second.skew_ms = moved.time_ms + 2 * first.retain_ms - world.wall_ms()
    await second.cut(await second.started(), a="2")
    with pytest.raises(ForeignArchive, match="belongs to cluster second"):
        await former.started()
    retention.prune(world.archive, second.wall_ms())
    assert {span.keyspace.cluster for span in world.archive.spans()} == {first.cluster, "second"}
    assert world.contents(last_ms, "default") == {"l": "1", "t": "1", "z": "2"}
    assert world.contents()["a"] == "2"


@in_virtual_time
async def test_a_cut_on_request_does_not_hand_the_archive_to_a_restored_copy(world):
    await world.started()
    await asyncio.sleep(DAY)
    files, copy = dict(world.store.files), beside(world, "copy", restored_from=["first"])
    with pytest.raises(NotContinued):
        await copy.guest().cut()
    assert world.store.files == files
    copy.cluster.is_promoted = True
    await copy.started()
    assert len(await copy.guest().cut()) == 1


@in_virtual_time
async def test_a_cluster_is_not_locked_out_by_a_recovered_copy_that_took_over_while_its_follower_was_stopped():
    rng = random.Random(1)
    world = World(cluster=random_id(rng))
    before, recovered = (await world.started()).condition().archive, recovered_id(world.cluster.id, rng)
    await asyncio.sleep(DAY)
    async with running(beside(world, recovered).follower()) as copy:
        await asyncio.sleep(100)
        world.shop.put(a="production")
        assert (await world.started()).condition().archive != before, "the cluster must raise an alert"
        await asyncio.sleep(100)
        assert not copy.done()
    histories = histories_in(world.store)
    assert (list(histories), world.contents()["a"]) == (["main", world.cluster.id[:12]], recovered)
    world.files = histories[world.cluster.id[:12]]
    assert (world.contents()["a"], world.check()) == ("production", 0)


@in_virtual_time
async def test_a_former_owner_of_an_adopted_history_does_not_displace_its_successor(world):
    old = random_id(rng := random.Random(1))
    await world.started()
    await beside(world, old).started(adopt=True)
    await asyncio.sleep(DAY)
    async with running(beside(world, recovered_id(old, rng)).follower()) as successor:
        await asyncio.sleep(100)
        await beside(world, old).started()
        await asyncio.sleep(100)
        assert (successor.done(), list(histories_in(world.store))) == (False, ["main", old[:12], f"{old[:12]}-2"])


@in_virtual_time
async def test_a_cluster_that_was_recovered_twice_continues_the_archive():
    rng = random.Random(1)
    world = World(cluster=random_id(rng))
    await world.started()
    later = recovered_id(recovered_id(world.cluster.id, rng), rng)
    await beside(world, later).started()
    assert (world.contents()["a"], later[:8] != world.cluster.id[:8]) == (later, True)


@in_virtual_time
async def test_retention_is_kept_unless_it_is_given(world):
    found = []
    for options in ({}, {"retain": 30 * DAY}, {}, {"retain": DAY}):
        await world.started(**options)
        found.append(world.archive.cluster_at().retain_ms // 1_000 // DAY)
    assert found == [7, 30, 30, 1]


@in_virtual_time
async def test_a_dry_run_counts_what_pruning_deletes_and_a_failure_is_reported(world):
    follower = await world.started(increments_max=1, retain=1)
    await world.cut(follower, a="2")
    await asyncio.sleep(5)
    world.store.before = failing("pruned/")
    await follower.history.maintain()
    assert follower.condition().prune_error == "the bucket is down"
    world.store.before = failing("none")
    files = dict(world.store.files)
    planned = retention.prune(world.archive, world.wall_ms(), dry_run=True)
    assert world.store.files == files
    await follower.history.maintain()
    assert (planned.cuts, planned.files) == (1, len(files.keys() - world.store.files.keys()))
    assert (planned.kept_from, follower.condition().prune_error) == ({"shop": world.archive.spans()[0].from_ms}, "")


@in_virtual_time
async def test_a_last_cut_needs_no_deletion(world, monkeypatch, caplog):
    follower = await world.started()
    await world.cut(follower, a="2")
    await asyncio.sleep(5)
    monkeypatch.setattr(world.store, "delete", Mock(side_effect=StoreError("access denied")))
    await follower.catch_up()
    assert "access denied" in caplog.text and world.archive.spans()[-1].to_ms >= follower.caught_up_ms


@in_virtual_time
async def test_a_failed_merge_is_reported_and_without_temporary_space_a_base_is_read(world, monkeypatch):
    follower = await world.started(increments_max=1)
    await world.cut(follower, a="2")
    world.store.before = failing("pieces/")
    await follower.history.maintain()
    assert follower.condition().prune_error == "new base of shop: the bucket is down"

    def without_space(*_):
        raise ScratchFailed("no space")

    world.store.before = failing("none")
    monkeypatch.setattr(retention.merge, "write_base", without_space)
    await follower.history.maintain()
    await world.cut(follower)
    assert (world.kinds()[-1], follower.condition().prune_error, len(world.archive.spans())) == ("base", "", 1)


@in_virtual_time
async def test_a_follower_that_starts_on_a_full_disk_prunes_first(world):
    follower = await world.started(increments_max=1)
    await world.cut(follower, a="2")
    await follower.history.maintain()
    await world.cut(follower)
    files = set(world.store.files)

    def full(name):
        if name not in world.store.files and not name.startswith("pruned/") and files <= set(world.store.files):
            raise DiskFull("no space")

    world.store.before = full
    for options in ({}, {"retain": 1, "prunes": False}):
        with pytest.raises(DiskFull):
            await world.started(**options)
    await world.started(retain=1)
    assert (world.contents()["a"], world.check()) == ("2", 0)


@pytest.mark.parametrize("lost", [1, 2, 3])
@pytest.mark.parametrize("how", ["deleted", "damaged"])
@in_virtual_time
async def test_a_cut_on_request_displaces_no_follower_whose_manifest_was_lost(world, lost, how):
    first, _, newest = [await world.started() for _ in range(3)]
    owner = world.archive.cluster_at().follower
    for name in world.store.list("cuts/cluster/")[-lost:]:
        world.store.files[name] = b"damaged"
        if how == "deleted":
            del world.store.files[name]
    world.cluster.settings["changed"] = True
    await world.guest().cut()
    await world.cut(newest, a="2")
    assert (world.contents()["a"], world.archive.cluster_at().follower) == ("2", owner)
    with pytest.raises(Superseded):
        await first.step()


@in_virtual_time
async def test_files_that_other_programs_add_disturb_nothing(world):
    follower = await world.started(increments_max=2, retain=60)
    strays = set()
    for number in range(8):
        folders = {name[:end] for name in world.store.files for end in range(len(name)) if name[end - 1] == "/"}
        for folder in {"", "histories/", *folders} - {one for one in folders if "@" in one}:
            strays |= {folder + name for name in ("Thumbs.db", "@eaDir/x", "0", "999999999999.json.bak")}
        strays.add(f"cuts/{world.shop.info.series}/999999999999")
        world.store.files |= dict.fromkeys(strays, b"other")
        await world.cut(follower, a=str(number))
        await follower.history.maintain()
        assert (world.contents()["a"], follower.condition().prune_error) == (str(number), "")
        await world.guest().cut()
        follower = await world.started(increments_max=2)
    view = ArchiveView(world.store)
    assert (view.check(lambda _: None), len(view.spans()), list(histories_in(world.store))) == ([], 1, ["main"])
    assert view.floor(world.shop.info.series) > 1
    assert strays <= world.store.files.keys()


@in_virtual_time
async def test_cuts_take_their_time_from_the_cluster(world):
    start_ms = world.wall_ms()
    world.cluster.time_ms = lambda: world.wall_ms() - world.skew_ms
    world.skew_ms = 30 * DAY * 1_000
    follower = await world.started(increments_max=1)
    await world.cut(follower, a="2")
    await follower.history.maintain()
    (span,) = world.archive.spans()
    assert (span.first, span.to_ms - start_ms) == (1, 30_000 + span.from_ms - start_ms)
    assert span.from_ms - start_ms < 10


@pytest.mark.parametrize("base", [False, True])
@pytest.mark.parametrize("interval", [0.5, 30, 3_600])
@in_virtual_time
async def test_a_cut_on_request_leaves_the_follower_running_without_a_gap(world, interval, base):
    world.shop.read_seconds = 1

    async def write():
        for number in range(1_000):
            world.shop.put(z=str(number))
            await asyncio.sleep(0.1)

    async with running(world.follower(interval=interval, retain=30 * DAY)) as task:
        writing = asyncio.ensure_future(write())
        await asyncio.sleep(10)
        world.shop.put(a="before the cut")
        world.cluster.create("new").put(k="new")
        await world.guest().cut(base=base)
        assert (world.contents()["a"], world.contents(name="new")) == ("before the cut", {"k": "new"})
        assert world.kinds().count("base") == 1 + base
        await writing
        await asyncio.sleep(interval + 700)
        assert (task.done(), world.contents()["z"]) == (False, "999")
    assert [span.gap for span in world.archive.spans()] == [None, None]
    assert (world.archive.cluster_at().retain_ms, world.store.list("wanted/")) == (30 * DAY * 1_000, [])
    assert len(world.shop.live_pins()) == 1
    world.check()


@in_virtual_time
async def test_a_cut_on_request_replaces_a_damaged_chain(world):
    await world.guest().cut()
    world.store.files[world.archive.resolve("shop")[0].pieces[0].file] += b"x"
    await world.guest().cut()
    assert (world.kinds(), world.contents()) == (["base", "base"], {"a": "1", "z": "1"})


@in_virtual_time
async def test_catching_up_fails_if_a_keyspace_cannot_be_cut(world):
    world.cluster.create("down").error = Unavailable("no leader")
    follower = await world.started()
    world.shop.put(a="last")
    with pytest.raises(Unavailable, match="no leader"):
        await follower.catch_up()
    assert world.contents()["a"] == "last"
    assert ArchiveView(world.store).without_cut() == ["down"]
    assert Archive(world.store).keyspaces() == ["shop"]


@in_virtual_time
async def test_a_history_without_an_intact_manifest_stops_only_its_own_follower(world):
    await world.started()
    await beside(world, "staging").started(adopt=True)
    for name in world.store.list("histories/staging/cuts/"):
        del world.store.files[name]
    await world.cut(await world.started(), a="2")
    assert world.contents()["a"] == "2"
    with pytest.raises(NotAnArchive):
        await beside(world, "staging").started(adopt=True)


@in_virtual_time
async def test_a_last_cut_replaces_a_chain_that_has_lost_a_file(world):
    follower = await world.started()
    del world.store.files[world.archive.resolve("shop")[0].pieces[0].file]
    world.shop.put(a="last")
    await follower.catch_up()
    await follower.repair()
    assert (world.contents(), follower.history.damage()) == ({"a": "last", "z": "1"}, "")


@in_virtual_time
async def test_a_cut_does_not_take_the_number_of_a_lost_manifest_below_the_newest(world):
    stalled, other = await world.started(), world.guest()
    await other.start()
    for value in "23":
        world.shop.put(a=value)
        await other.catch_up()
    del world.store.files[lost := cuts.cut_name(world.shop.info.series, 2)]
    world.shop.put(a="last")
    stalled.history.writers[world.shop.info.series].wanted = 2  # a base needs no pin that the other has released
    await stalled.catch_up()
    assert (world.contents()["a"], lost in world.store.files) == ("last", False)


@in_virtual_time
async def test_a_cut_on_request_does_not_rely_on_an_earlier_cut_that_follows_lost_manifests(world):
    await world.cut(await world.started(), a="2")
    for number in (1, 2):
        del world.store.files[cuts.cut_name(world.shop.info.series, number)]
    world.shop.read_seconds = 5
    earlier = asyncio.ensure_future(world.guest().cut())
    await asyncio.sleep(1)
    world.shop.put(a="last")
    await asyncio.gather(earlier, world.guest().cut())
    assert world.contents()["a"] == "last"


@in_virtual_time
async def test_a_slow_cut_does_not_land_on_a_newer_one_that_replaced_its_lost_predecessor(world):
    follower = await world.started()
    await world.cut(follower, a="2")
    world.shop.read_seconds = 20
    # An increment would notice that its parent's pin is released.
    follower.history.writers[world.shop.info.series].wanted = 3
    slow = asyncio.ensure_future(world.cut(follower, 1, a="3"))
    await asyncio.sleep(2)
    for name in (cuts.cut_name(world.shop.info.series, 2), *world.store.list("idle/")):
        del world.store.files[name]
    world.shop.read_seconds = 0
    world.shop.put(a="last")
    await world.guest().cut()
    await slow
    assert world.contents()["a"] == "last"


@in_virtual_time
async def test_the_time_of_a_slow_cut_on_request_restores_every_keyspace(world):
    large = world.cluster.create("large")
    large.put(k="1")
    large.read_seconds = 900
    await (guest := world.guest()).cut()
    at = guest.caught_up_ms
    assert (world.contents(at), world.contents(at, "large")) == ({"a": "1", "z": "1"}, {"k": "1"})
    assert (len(world.shop.live_pins()), len(large.live_pins())) == (1, 1), "the next cut can be an increment"


@in_virtual_time
async def test_a_cut_on_request_names_no_time_that_has_expired_meanwhile(world, monkeypatch):
    await world.follower(retain=60).start()
    await world.guest().cut()
    monkeypatch.setattr(guest := world.guest(), "repair", lambda _on_read: asyncio.sleep(61))
    with pytest.raises(StoreError, match="their time has expired"):
        await guest.cut()


@in_virtual_time
async def test_a_release_beside_a_follower_takes_as_many_reads_with_any_length_of_chain(monkeypatch):
    async def reads(length):
        world = World()
        follower = await world.started()
        for number in range(length):
            await world.cut(follower, a=str(number))
        await (guest := world.guest()).cut()
        await world.cut(follower, a="overtakes")
        world.shop.put(a="last")
        monkeypatch.setattr(world.store, "read", read := Mock(wraps=world.store.read))
        (head,) = await guest.release(AsyncMock())
        count = read.call_count
        assert world.archive.cluster_at().released == {head.keyspace.series: (head.number, head.checksum)}
        assert world.contents()["a"] == "last"
        return count

    assert await reads(3) == await reads(30)

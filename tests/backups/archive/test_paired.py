"""A follower's part in a pair of sites: periods, greetings, opening a closed site, and noticing lost writes."""

import asyncio
import random
from collections import Counter
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from kvstore.backups.archive import cuts, greetings
from kvstore.backups.archive.claim import Claim
from kvstore.backups.archive.ownership import Behind, Gone, Replaced
from kvstore.backups.backup.store import put
from kvstore.base.errors import Unavailable
from tests.backups.archive.model_cluster import World, failing, in_virtual_time, running

DAY = 86_400
GREETING = greetings.prefix_of("second") + "0" * 16


@pytest.fixture
def world():
    return World()


def begin_period(world):
    cluster = world.cluster
    cluster.period = world.wall_ms()
    for keyspace in cluster.keyspaces.values():
        keyspace.info, keyspace.pins = replace(keyspace.info, period=cluster.period), {}


def mark(world, cluster="second"):
    (claim := Claim(world.archive, random.Random(1), guest=True)).read()
    claim.take_over(cluster, world.wall_ms())


@in_virtual_time
async def test_each_period_has_its_own_series_and_only_its_cuts_need_the_new_format(world):
    async with running(world.follower()):
        await asyncio.sleep(100)
        begin_period(world)
        world.shop.put(a="later")
        await asyncio.sleep(100)
    first, second = world.archive.spans()
    assert (first.keyspace.period, second.keyspace.period) == (0, world.cluster.period)
    assert first.keyspace.series == first.keyspace.origin.hex() != second.keyspace.series
    assert "replaced" in first.ended
    assert sorted(cut.format for cut in world.archive.last_cuts()) == [cuts.SHARED_FORMAT, cuts.NEWEST_FORMAT]
    assert (world.archive.cluster_at().format, world.contents()["a"], world.check()) == (cuts.SHARED_FORMAT, "later", 0)


@in_virtual_time
async def test_a_greeting_pairs_the_site_and_is_answered(world):
    follower = await world.started()
    greetings.greet(world.store, greetings.prefix_of("first") + "0" * 16, ["own"])  # from when it was the standby
    await world.cut(follower)
    assert (world.cluster.paired, world.archive.idle_record().standbys) == ("", ())
    greetings.greet(world.store, GREETING, ["prometheus"])
    await world.cut(follower)
    assert (world.cluster.paired, world.cluster.own) == (world.archive.id, ("prometheus",))
    assert (world.archive.idle_record().standbys, world.check()) == ((GREETING,), 0)


@in_virtual_time
async def test_a_follower_with_an_outdated_survey_does_not_undo_an_unpairing(world):
    follower = await world.started()
    greetings.greet(world.store, GREETING, [])
    await world.cut(follower)
    await world.cut(follower)
    greetings.withdraw(world.store)
    world.cluster.paired = ""
    await follower.history.record_idle(always=True)
    assert world.cluster.paired == ""


@pytest.mark.parametrize("seed", range(20))
def test_a_damaged_greeting_names_no_credential(world, seed):
    rng = random.Random(seed)
    put(
        world.store, GREETING, rng.choice([b"[", b'["', b"", b'{"a":', b"[" * 5_000]) + rng.randbytes(rng.randrange(40))
    )
    assert greetings.own_credentials(world.store, [GREETING, GREETING[:-1] + "1"]) == ()


@in_virtual_time
async def test_a_follower_of_another_archive_neither_answers_nor_opens(world):
    world.cluster.paired, world.cluster.is_closed = "another", True
    with pytest.raises(Gone):  # the site's own service has lost its volume
        await world.started(pairs=True)
    follower = await world.started()
    greetings.greet(world.store, GREETING, [])
    await world.cut(follower)
    await world.started(pairs=True)
    assert (world.cluster.paired, world.cluster.is_closed, world.archive.idle_record().standbys) == (
        "another",
        True,
        (),
    )


@in_virtual_time
async def test_a_closed_site_is_opened_even_if_the_archive_takes_no_write(world):
    async with running(world.follower(pairs=True)):
        await asyncio.sleep(100)
        world.store.before, world.cluster.is_closed = failing(""), True
        await asyncio.sleep(1)
        assert not world.cluster.is_closed


@in_virtual_time
async def test_the_pairing_follows_a_history_to_its_successor(world):
    await world.started(pairs=True)
    world.skew_ms, world.cluster.time_ms = -DAY * 1_000, world.wall_ms
    successor = (await world.started()).condition().archive
    assert world.cluster.paired == successor != world.archive.id


@pytest.mark.parametrize("event", ["mark", "restart"])
@in_virtual_time
async def test_an_event_during_the_checks_makes_them_begin_again(world, event):
    await world.cut(await world.started(pairs=True), a="2")
    world.cluster.is_closed, take = True, world.cluster.take

    async def take_then_change(*arguments):
        snapshot, world.cluster.take = await take(*arguments), take
        if event == "mark":
            mark(world)
        else:
            world.cluster.process = "another"
            world.shop.states.pop()
        return snapshot

    world.cluster.take = take_then_change
    with pytest.raises(Replaced if event == "mark" else Behind):
        await world.started()
    assert world.cluster.is_closed


@in_virtual_time
async def test_a_running_paired_site_finds_the_mark_long_before_its_next_cut(world):
    task = asyncio.ensure_future(world.follower(pairs=True, interval=3_600).run())
    await asyncio.sleep(100)
    mark(world)
    with pytest.raises(Replaced):
        await asyncio.wait_for(task, 3)


@in_virtual_time
async def test_a_paired_site_has_a_change_of_its_policy_stored_long_before_its_next_cut(world):
    async with running(world.follower(pairs=True, interval=3_600)):
        await asyncio.sleep(100)
        world.cluster.settings["changed"] = True
        await asyncio.sleep(1)
        assert world.archive.cluster_at().settings == {"changed": True}


@pytest.mark.parametrize("loss", ["write", "keyspace", "period", "demotion"])
@in_virtual_time
async def test_a_site_that_is_behind_its_archive_stays_closed_and_stores_nothing(world, loss):
    cluster = world.cluster
    follower = await world.started(pairs=True)
    if loss == "write":
        await world.cut(follower, a="2")
        world.shop.states.pop()
    elif loss == "keyspace":
        cluster.create("later")
        await world.cut(follower)
        del cluster.keyspaces["later"]
        cluster.numbered -= 1
    elif loss == "period":
        begin_period(world)
        await world.cut(follower)
        cluster.period, world.shop.info = 0, replace(world.shop.info, period=0)
    else:
        await (guest := world.guest()).cut()
        await guest.release(AsyncMock())
    cluster.is_closed, files = True, dict(world.store.files)
    for attempt in (world.started, world.guest().cut):
        with pytest.raises(Behind) as raised:
            await attempt()
    assert (raised.value.has_standby, cluster.is_closed, world.store.files) == (True, True, files)


@in_virtual_time
async def test_without_a_standby_lost_writes_stop_the_next_cut(world):
    follower = await world.started()
    await world.cut(follower, a="2")
    world.shop.states.pop()
    world.shop.pins.clear()
    with pytest.raises(Behind, match="keyspace shop lacks writes") as raised:
        await world.cut(follower)
    assert (raised.value.has_standby, world.contents()["a"]) == (False, "2")


@in_virtual_time
async def test_a_keyspace_that_is_down_does_not_keep_its_site_closed(world):
    down = world.cluster.create("down")
    await world.started(pairs=True)
    down.error, world.cluster.is_closed = Unavailable("no leader"), True
    await world.started()
    assert not world.cluster.is_closed


@in_virtual_time
async def test_no_new_archive_begins_where_the_cluster_has_had_one(world):
    world.cluster.has_reported = True
    for attempt in (world.started, world.guest().cut):
        with pytest.raises(Gone):
            await attempt()
    async with running(world.follower()) as daemon:  # the volume may return
        await asyncio.sleep(100)
        assert not (daemon.done() or world.store.files)


@in_virtual_time
async def test_an_idle_followers_requests_do_not_grow_with_its_keyspaces():
    async def requests(keyspaces):
        world, counts = World(), Counter()
        for number in range(keyspaces):
            world.cluster.create(f"tenant{number}").put(a="1")
        async with running(world.follower(pairs=True)):
            await asyncio.sleep(40)
            for keyspace in world.cluster.keyspaces.values():
                keyspace.put(a="2")
            await asyncio.sleep(2_000)
            for name in ("list", "read", "folders"):
                call = getattr(world.store, name)
                setattr(world.store, name, lambda *arguments, call=call: counts.update("r") or call(*arguments))
            await asyncio.sleep(3_600)
        return counts["r"]

    assert await requests(20) == pytest.approx(await requests(1), abs=10)


@in_virtual_time
async def test_an_idle_keyspace_is_still_pruned_on_time_and_checked_in_its_turn(world):
    others = [world.cluster.create(f"tenant{number}") for number in range(3)]
    async with running(world.follower(retain=4 * 3_600, increments_max=1)):
        await asyncio.sleep(40)
        world.shop.put(a="2")
        await asyncio.sleep(4 * 3_600 - 100)
        assert world.archive.floor(world.shop.info.series) == 1
        await asyncio.sleep(1_300)
        assert world.archive.floor(world.shop.info.series) == 2
        for name in world.store.list(f"pieces/{others[-1].info.series}/"):
            del world.store.files[name]
        bases = world.kinds(others[-1]).count("base")
        await asyncio.sleep(5 * 300)
        assert world.kinds(others[-1])[-1] == "base" and world.kinds(others[-1]).count("base") == bases + 1

"""Reads by time, against a plain list of changes with their timestamps."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.base.errors import Compacted, Invalid
from kvstore.base.times import format_ms
from kvstore.operations import Delete, Item, Put, Restore, TimedPut
from kvstore.operations.etcd import CompactTo
from kvstore.operations.past import NEWEST, OLDEST, Mark, ResolveTime, ScanPast
from kvstore.operations.past_reads import list_changes, resolve
from kvstore.server.state import history, time_reads
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_4, Activate, Compact, Configure
from kvstore.server.state.shard_meta import decode_meta
from kvstore.storage.planes import block_key
from tests.server.state.etcd_shard import ETCD
from tests.server.state.histories import AMPLE
from tests.server.state.timed import Timed, any_range, busy_keyspace


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(40))
async def test_a_scan_shows_exactly_the_earlier_changes_or_names_the_oldest_time(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(history, "FLOORS_MAX", rng.choice([1, 256]))
    settings = [AMPLE, AMPLE, Settings(1, 60, 10**9), Settings(1, 10**9, 4_000), ETCD][seed % 5]
    space = busy_keyspace(rng, monkeypatch, settings)
    activated, served = space.stamp, 0
    for _ in range(150):
        space.step(rng)
        if settings.etcd and rng.random() < 0.05:
            space.do(space.shards[0], CompactTo(0, space.shards[0].revision - rng.randrange(9)))
        bounds = any_range(rng)
        oldest = await space.oldest(*bounds)
        assert settings is not AMPLE or oldest <= activated + 1
        time_ms = rng.choice([oldest, rng.randint(oldest, space.stamp + 1)])
        wanted = space.expected(time_ms, *bounds)
        between = (lambda: space.step(rng)) if settings is AMPLE and time_ms > activated + 1 else lambda: None
        assert await space.records(time_ms, *bounds, between) == wanted
        served += bool(wanted)
        oldest = await space.oldest(*bounds)
        with pytest.raises(Compacted, match=f"oldest readable time is {format_ms(oldest)}"):
            await space.scan(oldest - 1, *bounds)
    assert served > 20


@pytest.mark.parametrize("seed", range(40))
async def test_a_listing_has_every_change_once_and_in_order(seed, monkeypatch):
    rng = random.Random(seed)
    space = busy_keyspace(rng, monkeypatch, ETCD if seed % 5 == 4 else AMPLE)
    activated = space.stamp + 1
    for _ in range(4):
        for _ in range(25):
            space.step(rng)
        start, end = any_range(rng)
        since, until = sorted(rng.randint(activated, space.stamp) for _ in range(2))
        first, stop = Mark(rng.choice([until, space.stamp])), rng.choice([OLDEST, Mark(since)])
        wanted = [
            (Mark(time, one.revision, one.key).order, one.record, one.previous)
            for one, time in zip(space.changes, space.times, strict=True)
            if start <= one.key < (end or b"z") and stop.time_ms <= time < first.time_ms
        ]
        found = []
        while first is not None:
            changes, rest, _ = await list_changes(space.asking, start, end, first, stop, limit := rng.randint(1, 9))
            assert len(changes) <= limit
            assert rest is None or rest.order > first.order
            found += [(one.mark.order, one.record, one.previous) for one in changes]
            first = rest
            if rng.random() < 0.2:
                space.step(rng)
        assert found == sorted(wanted, key=lambda one: one[0])


async def test_a_quiet_shard_is_readable_up_to_its_last_compacted_change():
    for settings in (Settings(1, 1_000, 10**9), replace(ETCD, history_ms=1_000)):
        space = Timed(settings).activate()
        space.do(space.shards[0], Put(0, b"a", b"1"))
        written = space.stamp
        space.stamp += 5_000
        space.do(space.shards[0], Delete(0, b"a"))
        deleted = space.stamp
        space.maintain(space.shards[0], Compact())
        assert await space.oldest() == written + 1
        assert [list(await space.records(time)) for time in (written + 1, deleted, deleted + 1)] == [[b"a"], [b"a"], []]


async def test_a_ttl_is_known_without_a_pin_and_runs_on():
    space = Timed().activate()
    (shard,) = space.shards
    space.do(shard, TimedPut(0, b"a", b"1", 5_000), TimedPut(0, b"b", b"1", 500), Put(0, b"c", b"1"))
    space.do(shard, Delete(0, b"a"), Put(0, b"b", b"2"), TimedPut(0, b"c", b"2", 9_000))
    changed = space.stamp
    space.stamp += 1_000
    assert [lifetime for _, lifetime in await space.scan(changed)] == [(4_000, 0), (1, 0), (0, 0)]


async def test_times_that_cannot_be_read():
    space = Timed().activate()
    space.split(b"c")
    left, right = space.shards
    space.do(left, Put(0, b"a", b"1"))
    before = space.stamp + 1
    position = await resolve(space.asking, b"", b"", before, consistent=False)
    with pytest.raises(Invalid, match=r"in the future.*oldest readable time"):
        await space.scan(space.stamp + 10)
    space.do(right, Restore(0, b"d", 1, [Item(b"d", b"restored", 1, 1, 1)]))
    message = f"oldest readable time is {format_ms(space.stamp + 1)}"
    with pytest.raises(Compacted, match=message):
        await resolve(space.asking, b"", b"", before, consistent=False)
    with pytest.raises(Compacted, match=message):
        space.ask(ScanPast(0, b"c", b"", revision=position.at(b"c"), time_ms=before))
    with pytest.raises(Compacted, match=message):
        await list_changes(space.asking, b"", b"", NEWEST, Mark(before), 10)
    assert list(await space.records(before, b"", b"c")) == [b"a"]
    space.maintain(left, Configure(Settings(2, 0, 0)))
    with pytest.raises(Compacted, match="history is off"):
        await space.scan(space.stamp)
    space.do(left, Delete(0, b"a"))
    unrecorded = space.stamp
    space.maintain(left, Configure(replace(AMPLE, version=3)))
    assert await space.oldest(b"", b"c") > unrecorded


async def test_older_rules_store_no_times_and_a_merge_starts_them():
    space = Timed()
    space.split(b"c")
    left, right = space.shards
    space.do(left, TimedPut(0, b"a", b"1", 5_000), Delete(0, b"a"))
    block = space.store.get(block_key(left.group, 2))
    assert (block.create_revision, {len(one) for one in msgspec.msgpack.decode(block.value)}) == (0, {4})
    assert len(msgspec.msgpack.decode(left.image().meta[1:])[11]) == 6  # the fields of History that 0.3 accepts
    assert decode_meta(left.image().meta).history == left.history
    assert left.read(left.descriptor.version, [ResolveTime(0, b"", b"c")]) == [time_reads.NOT_TIMED]
    space.maintain(right, Activate(AMPLE, RULES_0_4))
    space.merge(0)
    assert await space.oldest() == space.stamp + 1

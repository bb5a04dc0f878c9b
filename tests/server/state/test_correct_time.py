"""A shard that skips to the corrected time expires nothing for it, and is read by real time."""

import random

import pytest

from kvstore.base.errors import Code, Compacted
from kvstore.base.limits import SESSION_WINDOW_MS
from kvstore.base.time_corrections import Correction, Corrections
from kvstore.operations import Incr, Put
from kvstore.operations.past import NEWEST, OLDEST, Mark
from kvstore.operations.past_reads import list_changes
from kvstore.operations.snapshots import ChangePin
from kvstore.server.state.command import DecodedWrite
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Compact, CorrectTime
from kvstore.server.state.shard import ShardState
from tests.server.state.histories import AMPLE
from tests.server.state.machine import codes, write
from tests.server.state.timed import Timed, any_range, busy_keyspace

HOUR_MS = 3_600_000


def correct(space, shards, *, skip_ms, offset_ms):
    """Return the corrections. The keyspace's time continues from the last one."""
    stamp = space.stamp + skip_ms
    corrections = Corrections((*shards[0].corrected.corrections.made, Correction(stamp, offset_ms)))
    for shard in shards:
        space.maintain(shard, CorrectTime(corrections, stamp))
    space.stamp = max(space.stamp, stamp)
    return corrections


def increment(space, key, issued_at):
    shard = space.owner(key)
    command = write(Incr(1, key, 1), session=key * 16, issued_at=issued_at, version=shard.descriptor.version)
    return shard.apply_entry(*space.next_entry(shard), [DecodedWrite.decode(command)])[0]


def reload(space):
    (shard,) = space.shards
    sessions = {name: data for name, data in shard.change().sessions.items() if data}
    space.shards[0] = ShardState.load(shard.group, shard.image(), sessions, space.store)


@pytest.mark.parametrize("then", ["nothing", "reload", "split", "merge"])
def test_the_skip_is_no_age(then):
    space = Timed(Settings(1, HOUR_MS, 10**9)).activate()
    expired_at = space.stamp
    increment(space, b"a", expired_at)
    space.stamp += SESSION_WINDOW_MS + 1_000
    if then == "merge":  # into a shard that has not been corrected yet
        space.split(b"b")
    first = increment(space, b"c", issued_at := space.stamp)
    space.do(space.shards[-1], ChangePin(0, b"c", b"", 60_000, b"p" * 16, True))
    correct(space, space.shards[-1:], skip_ms=8 * HOUR_MS, offset_ms=8 * HOUR_MS)
    {"reload": lambda: reload(space), "split": lambda: space.split(b"b"), "merge": lambda: space.merge(0)}.get(
        then, lambda: None
    )()
    shard, began = space.owner(b"c"), space.stamp

    def at(passed_ms):
        space.stamp = began + passed_ms
        space.maintain(shard, Compact())
        return len(shard.history.pins), increment(space, b"c", issued_at) == first, bool(shard.history.spans)

    assert codes(increment(space, b"a", expired_at)) == [Code.SESSION_EXPIRED]
    assert at(59_000) == (1, True, True)
    assert at(SESSION_WINDOW_MS - 1_000) == (0, True, True)
    assert at(HOUR_MS - 1_000) == (0, False, True)
    assert at(HOUR_MS + 1_000) == (0, False, False)
    assert space.store.get(shard.descriptor.start[:4] + b"c").value == b"1"


def test_a_write_that_was_issued_before_the_skip_is_accepted_once():
    space = Timed().activate()
    issued_at = space.stamp
    correct(space, space.shards, skip_ms=8 * HOUR_MS, offset_ms=0)
    first = increment(space, b"a", issued_at)
    assert (codes(first), increment(space, b"a", issued_at)) == ([None], first)


def test_a_repeated_or_older_correction_changes_nothing():
    space = Timed().activate()
    (shard,) = space.shards
    older = correct(space, [shard], skip_ms=1_000, offset_ms=1_000)
    newer, corrected = correct(space, [shard], skip_ms=1_000, offset_ms=2_000), shard.corrected
    for corrections in (older, newer):
        space.maintain(shard, CorrectTime(corrections, space.stamp + HOUR_MS))
    assert (shard.corrected, shard.stamp) == (corrected, space.stamp)


async def test_a_time_at_which_the_clocks_were_ahead_is_refused():
    space = Timed().activate()
    (shard,) = space.shards
    space.do(shard, Put(0, b"a", b"right"))
    right = space.stamp
    space.stamp += 8 * HOUR_MS + 60_000
    space.do(shard, Put(0, b"a", b"wrong"))  # a minute later
    made_ms = correct(space, [shard], skip_ms=60_000, offset_ms=8 * HOUR_MS).last.time_ms
    space.stamp += 10
    assert (await space.records(right + 30_000))[b"a"].value == b"right"
    with pytest.raises(Compacted, match="the store's time was wrong then"):
        await space.records(right + 90_000)
    assert (await space.records(made_ms + 1))[b"a"].value == b"wrong"


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(20))
async def test_scans_and_listings_use_real_times(seed, monkeypatch):
    rng = random.Random(seed)
    space = busy_keyspace(rng, monkeypatch, AMPLE)
    for _ in range(3):
        for _ in range(25):
            space.step(rng)
        corrections = correct(space, space.shards, skip_ms=rng.randint(30, 60), offset_ms=rng.randint(-80, 80))
        for _ in range(25):
            space.step(rng)
        start, end = any_range(rng)
        times = list(map(corrections.real, space.times))
        wanted = [
            (Mark(time, one.revision, one.key).order, one.record)
            for one, time in zip(space.changes, times, strict=True)
            if start <= one.key < (end or b"z")
        ]
        found, first = [], NEWEST
        while first is not None:
            changes, first, _ = await list_changes(space.asking, start, end, first, OLDEST, rng.randint(1, 9))
            found += [(one.mark.order, one.record) for one in changes]
        assert found == sorted(wanted, key=lambda one: one[0])
        stamp = rng.randint(corrections.last.stamp + 1, space.stamp + 1)
        assert await space.records(stamp - corrections.last.offset_ms, start, end) == space.expected(stamp, start, end)

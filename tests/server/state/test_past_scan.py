"""Pins and scans at past revisions, against copies of the data."""

import random
from contextlib import suppress

import pytest

from kvstore.base.errors import Code, Invalid
from kvstore.base.position import Position
from kvstore.base.shards import user_bounds
from kvstore.operations import Cas, Delete, Failure, Found, Incr, Put, TimedPut
from kvstore.operations.snapshots import ScanAt, SnapshotToken
from kvstore.server.state import history, history_reads, overlay, pins
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Compact, Expire
from kvstore.storage.planes import TIMERS
from tests.server.state.histories import AMPLE, KEYS, OFF, Keyspace, divide_revisions, pin
from tests.server.state.machine import PREFIX


def read(space, scan):
    shard = space.owner(scan.start)
    return shard.read(shard.descriptor.version, [scan])[0]


def scan_all(space, position, rng):
    found = []
    for start, end, revision in [
        part for one in space.shards for part in position.within(*user_bounds(one.descriptor))
    ]:
        scan = ScanAt(0, start, end, rng.randint(1, 4), rng.choice([5, 1_000]), rng.random() < 0.5, revision)
        items = []
        while not scan.end or scan.start < scan.end:
            if (page := read(space, scan)) is None:
                continue
            assert len(page.items) <= scan.limit
            items += page.items
            if page.cursor is None:
                break
            setattr(scan, "end" if scan.reverse else "start", page.cursor)
        found += items[::-1] if scan.reverse else items
    return [(one.key, Found(one.value, one.mod_revision, one.create_revision, one.version)) for one in found]


@pytest.mark.medium
@pytest.mark.parametrize("divided", [False, True])
@pytest.mark.parametrize("seed", range(12))
def test_a_pinned_position_stays_readable_through_splits_merges_and_compaction(seed, divided, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(history_reads, "READ_BYTES_MAX", rng.choice([1, 10**6]))
    monkeypatch.setattr(overlay, "OVERLAY_BYTES_MAX", rng.choice([1, 800, 10**6]))
    space, taken = Keyspace(rng.choice([OFF, AMPLE, Settings(1, 5, 300)])), []
    if divided:
        divide_revisions(space, monkeypatch, rng)
    for step in range(150):
        space.step(rng)
        if step % 30 == 10:
            records = [(key, record) for key in KEYS if (record := space.store.get(PREFIX + key))]
            taken.append((Position(pin(space, number=step), b""), records))
        if taken and rng.random() < 0.3:
            position, records = rng.choice(taken)
            assert scan_all(space, position, rng) == records
    assert not any(isinstance(result, Failure) for _, result in pin(space, create=False, number=10))


def test_paging_decodes_each_block_once(monkeypatch):
    space, decoded, decode = Keyspace(), [], overlay.decode_pinned_block
    monkeypatch.setattr(overlay, "decode_pinned_block", lambda data: decoded.append(data) or decode(data))
    for key in KEYS * 2:
        space.do(space.shards[0], Put(0, key, b"1"))
    for key in KEYS:
        space.do(space.shards[0], Delete(0, key))
        assert read(space, ScanAt(0, key, b"", 1, revision=len(KEYS))).items[0].version == 1
    assert len(decoded) == 2 * len(KEYS)


@pytest.mark.parametrize("cause", ["released", "expired", "byte cap", "full disk"])
def test_a_lost_pin_frees_history_and_fails_reads(cause, monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 100_000)
    space = Keyspace(OFF)
    shard = space.shards[0]
    pin(space)
    for _ in range(history.SPANS_MAX + 1):
        space.do(shard, Put(0, b"a", b"1"))
    space.stamp += 50_000
    pin(space, create=False)
    assert shard.history.due_at(OFF) == space.stamp + 60_000
    assert read(space, ScanAt(0, b"", b"")).items == []
    if cause == "released":
        pin(space, 0)
    elif cause == "expired":
        space.stamp += 60_000
    elif cause == "byte cap":
        space.do(shard, Put(0, b"a", bytes(90_000)))
        assert shard.history.size <= 100_000
    else:
        space.maintain(shard, Compact(0, 1_000))
    space.maintain(shard, Compact())
    assert (shard.history.size, shard.history.due_at(OFF)) == (0, None)
    assert read(space, ScanAt(0, b"", b"")).code == Code.COMPACTED
    assert pin(space, create=False) == [(b"", pins.PIN_LOST)]


def test_the_number_of_pins_is_bounded(monkeypatch):
    monkeypatch.setattr(pins, "PINS_MAX", 2)
    space = Keyspace()
    assert [pin(space, number=number)[0][1] for number in (1, 2, 3, 1)] == [0, 0, pins.TOO_MANY_PINS, 0]


def test_changed_keys_keep_the_ttls_that_they_had():
    space = Keyspace(OFF)
    shard = space.shards[0]
    space.do(shard, *[TimedPut(0, key, b"1", 5_000) for key in KEYS[:6]], Put(0, KEYS[6], b"1"))
    pin(space)
    space.do(shard, Put(0, KEYS[0], b"2"), Put(0, KEYS[0], b"3"), Delete(0, KEYS[1]), Incr(0, KEYS[2], 1))
    space.do(shard, Cas(0, KEYS[3], b"2", None, b"1"), Delete(0, KEYS[2]), TimedPut(0, KEYS[6], b"2", 9))
    space.maintain(shard, Expire(TIMERS, [(PREFIX + KEYS[4], shard.timers.get(PREFIX + KEYS[4]).serial)]))
    page = read(space, ScanAt(0, b"", b"", revision=7, lifetimes=True))
    assert [ttl_ms for ttl_ms, _ in page.lifetimes] == [5_000, 5_000, 5_000, 5_000, 1, 5_000, 0]


def test_a_damaged_token_never_names_another_position():
    rng, pieces = random.Random(1), [(b"a", 3), (b"k", 0)]
    text = SnapshotToken(bytes(16), b"origin", Position(pieces, b"z")).encode()
    assert SnapshotToken.decode(text, b"origin").revision_of(b"b") == 3
    with pytest.raises(Invalid, match="another cluster"):
        SnapshotToken.decode(text, b"other")
    for _ in range(2_000):
        at = rng.randrange(len(text))
        damaged = text[:at] + rng.choice(["", "\ud800", chr(rng.randrange(300))]) + text[at + rng.randrange(3) :]
        with suppress(Invalid):
            assert SnapshotToken.decode(damaged).position.pieces() == pieces

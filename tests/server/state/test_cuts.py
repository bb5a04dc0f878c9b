"""Increments between cuts, against copies of the state, and what other readers see of notes."""

import asyncio
import random
from itertools import count

import msgspec
import pytest

from jepsen.memory.stores import MemoryDisk, MemoryStateStore
from kvstore.base.errors import Code, Compacted
from kvstore.base.position import Position
from kvstore.operations import (
    Batch,
    Delete,
    DeleteRange,
    GetAt,
    Incr,
    Item,
    KeyHistory,
    LeasedPut,
    Put,
    ReadChanges,
    Restore,
    SetTtl,
    TimedPut,
    Txn,
)
from kvstore.operations.etcd import CompactTo, Range
from kvstore.operations.leases import GrantLease, ListLeases, RevokeLease, home_key
from kvstore.operations.snapshots import ChangePin, PinCut, ReadPin, ScanAt
from kvstore.server.multiraft.backup import increment_source
from kvstore.server.multiraft.backup.increment_source import IncrementSource
from kvstore.server.resources.long_work import finish
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Compact, Configure, Expire, ExpireLeases
from kvstore.server.state.pins import Pin
from kvstore.server.state.shard import ShardState
from kvstore.server.state.timers import Timer
from kvstore.storage.planes import TIMERS
from kvstore.storage.records import decode_data
from kvstore.storage.state.chunks import decode_chunk
from tests.server.state.histories import divide_blocks
from tests.server.state.machine import PREFIX, STAMP, write
from tests.server.state.memory_shard import MemoryShard

LEASES = [1, 20, 49, 50, 51, 70]
KEYS = sorted([b"0", b"D", b"a", b"a\0", b"b", b"bb", b"c", b"v", b"z", home_key(50)])
BOUNDS = [b"D", b"a", b"a\0", b"bb", b"v"]
OFF, SMALL, AMPLE = Settings(2, 0, 0), Settings(2, 5, 600), Settings(2, 10**9, 10**9)
ETCD = Settings(2, 10**9, 10**9, long_keys=True, etcd=True)


class Keyspace:
    def __init__(self, settings=AMPLE):
        self.store = MemoryStateStore(MemoryDisk(), loop=asyncio.get_running_loop(), on_fatal=None)
        self.shards, self.numbers = [MemoryShard.create(self.store, 2, b"", b"")], count(100)
        self.maintain(self.shards[0], Configure(settings))

    def owner(self, key):
        return next(shard for shard in self.shards if shard.covers(key))

    def apply(self, shard, *operations):
        return shard.apply(write(session=b"", version=shard.version), operations, stamp=STAMP + next(self.numbers))

    def do(self, operation):
        return self.apply(self.owner(getattr(operation, "key", b"")), operation)[0]

    def maintain(self, shard, step):
        shard.apply(Maintain.of(shard.version, [step]), [], stamp=STAMP + next(self.numbers))

    def cut(self):
        pin = next(self.numbers).to_bytes(16)
        pieces = [(one.start, self.do(PinCut(0, one.start, one.end, 60_000, pin, True))) for one in self.shards]
        return pin, Position(pieces, b"")

    def release(self, cut):
        for shard in self.shards:
            self.do(ChangePin(0, shard.start, shard.end, 0, cut[0]))

    def contents(self):
        """Each key's record, TTL and lease, and each lease's TTL."""
        keys = {}
        for shard in self.shards:
            for key, record in shard.data.items():
                timer, attached = shard.state.timers.get(PREFIX + key), shard.state.leases.of_key(PREFIX + key)
                keys[key] = record, timer.duration_ms if timer else 0, attached.lease if attached else 0
        pages = [shard.read([ListLeases(0, shard.start)])[0] for shard in self.shards]
        return keys, {one.lease: one.ttl_ms for page in pages for one in page.leases}

    def increment(self, old, new):
        """Like `contents`, with None for a deleted key, and the number of pieces."""
        keys, leases, pieces, start = {}, {}, 0, b""
        while start is not None:
            shard = self.owner(start)
            _, end, since = next(old[1].within(start, shard.end))
            _, end, revision = next(new[1].within(start, end))
            bounds = PREFIX + start, PREFIX + end if end else shard.state.descriptor.end
            source = IncrementSource(
                self.store, shard.state.image(), bounds, duration_of, since=since, revision=revision, pin=old[0]
            )
            finish(source.load())
            keys |= keys_of(source)
            for grant in (grant for step in source.leases() for grant in step):
                assert grant.id not in leases
                leases[grant.id] = grant.ttl_ms
            source.close()
            pieces, start = pieces + 1, source.end[len(PREFIX) :] or None
        return keys, leases, pieces

    def step(self, rng):
        key, value, ttl_ms = rng.choice(KEYS), b"%d" % rng.randrange(1_000), rng.randrange(10, 10**6)
        shard, lease = self.owner(key), rng.choice(LEASES)
        own = [one for one in KEYS if shard.covers(one)]
        match rng.randrange(16):
            case 0 if not shard.state.settings.etcd and (at := rng.choice(BOUNDS)) != self.owner(at).start:
                parent = self.owner(at)
                self.shards.insert(self.shards.index(parent) + 1, parent.split(at, next(self.numbers)))
            case 1 if len(self.shards) > 1:
                at = rng.randrange(len(self.shards) - 1)
                self.shards[at].merge(self.shards.pop(at + 1))
            case 2:
                self.maintain(shard, Compact())
                self.do(CompactTo(0, shard.state.revision))
                shard.state = ShardState.load(shard.id, shard.state.image(), {}, self.store)
            case 3:
                steps = [[Put(0, k, value), TimedPut(0, k, value, ttl_ms), Delete(0, k)] for k in rng.choices(own, k=4)]
                self.apply(shard, Batch(0, list(map(rng.choice, steps))), SetTtl(0, key, ttl_ms))
            case 4 | 5:
                self.do(GrantLease(0, lease, ttl_ms))
            case 6:
                self.do(RevokeLease(0, lease))
            case 7 if timer := (home := self.owner(home_key(lease))).state.leases.timers.get(PREFIX + home_key(lease)):
                self.maintain(home, ExpireLeases([(PREFIX + home_key(lease), timer.serial)]))
            case 8 | 9:
                self.apply(shard, Txn(0, [], [LeasedPut(0, key, value, lease)]))
            case 10 | 11 | 12:
                self.do(SetTtl(0, key, rng.choice([0, ttl_ms])))
            case _:
                wipe, timed = DeleteRange(0, key, shard.end, 2), TimedPut(0, key, value, ttl_ms)
                self.do(rng.choice([Put(0, key, value), timed, timed, Delete(0, key), Incr(0, key, 1), wipe]))


def duration_of(timer):
    return Timer.decode(timer).duration_ms


def keys_of(source):
    keys = {}
    for number in count():
        if (chunk := source.chunk(number)) is None:
            return keys
        pairs = decode_chunk(chunk).pairs()
        attributes, none = source.attributes([key for key, _ in pairs]), [0] * len(pairs)
        ttls_ms, leases = (attributes.ttls_ms, attributes.leases or none) if attributes else (none, none)
        for (key, raw), ttl_ms, lease in zip(pairs, ttls_ms, leases, strict=True):
            keys[key[1 + len(PREFIX) :]] = (decode_data(key, raw), ttl_ms, lease) if raw else None
    return keys


@pytest.mark.medium
@pytest.mark.parametrize("settings", [OFF, SMALL, AMPLE, ETCD], ids=["off", "small", "ample", "etcd"])
@pytest.mark.parametrize("seed", range(10))
async def test_a_base_and_its_increments_give_each_cut(seed, settings, monkeypatch):
    rng, space = random.Random(seed), Keyspace(settings)
    monkeypatch.setattr(increment_source, "CHANGES_BYTES_MAX", rng.choice([1, 1_000, 10**6]))
    if seed % 2:
        divide_blocks(monkeypatch, rng)
    for _ in range(30):
        space.step(rng)
    old, (restored, _) = space.cut(), space.contents()
    for _ in range(20):
        for _ in range(rng.choice([0, 1, 15])):
            space.step(rng)
        new, wanted = space.cut(), space.contents()
        for _ in range(rng.choice([0, 3, 15])):
            space.step(rng)
        changed, leases, _ = space.increment(old, new)
        restored = {key: one for key, one in (restored | changed).items() if one is not None}
        assert (restored, leases) == wanted
        space.release(old)
        old = new


async def test_an_increment_has_only_the_changes_and_ends_early_if_they_are_large(monkeypatch):
    monkeypatch.setattr(increment_source, "CHANGES_BYTES_MAX", 4_000)
    space = Keyspace()
    for key in KEYS:
        space.do(Put(0, key, b"1"))
    old = space.cut()
    for key in KEYS[3:]:
        space.do(Put(0, key, bytes(1_500)))
    changed, _, pieces = space.increment(old, space.cut())
    assert (list(changed), pieces) == (KEYS[3:], 4)


async def test_a_long_key_list_does_not_hide_the_next_lease():
    space = Keyspace()
    for lease in LEASES:
        space.do(GrantLease(0, lease, 1_000))
    space.apply(space.shards[0], Txn(0, [], [LeasedPut(0, b"%d" % number, b"", 20) for number in range(300)]))
    cut = space.cut()
    assert space.increment(cut, cut) == ({}, dict.fromkeys(LEASES, 1_000), 1)


async def test_a_key_that_expires_after_the_cut_is_in_it():
    space = Keyspace()
    shard, old = space.shards[0], space.cut()
    space.do(TimedPut(0, b"a", b"1", 5_000))
    new = space.cut()
    space.maintain(shard, Expire(TIMERS, [(PREFIX + b"a", shard.state.timers.get(PREFIX + b"a").serial)]))
    record, ttl_ms, _ = space.increment(old, new)[0][b"a"]
    assert (record.value, ttl_ms) == (b"1", 1)
    assert space.increment(new, space.cut())[0] == {b"a": None}


@pytest.mark.parametrize("cause", ["released", "expired", "full disk", "restore", "ordinary pin"])
async def test_a_later_cut_does_not_hide_a_gap(cause):
    space = Keyspace(OFF)
    shard = space.shards[0]
    space.do(TimedPut(0, b"a", b"1", 5_000))
    old = space.cut()
    if cause in ("released", "ordinary pin"):
        space.release(old)
    if cause == "ordinary pin":
        space.do(ChangePin(0, b"", b"", 60_000, old[0], True))
    elif cause == "expired":
        space.numbers = count(10**6)
        space.maintain(shard, Compact())
    elif cause == "full disk":
        space.do(Put(0, b"b", bytes(5_000)))
        space.maintain(shard, Compact(0, 1_000))
    elif cause == "restore":
        space.do(Restore(0, b"", 1, [Item(b"b", b"1", 1, 1, 1)]))
    space.do(SetTtl(0, b"a", 0))
    with pytest.raises(Compacted):
        space.increment(old, space.cut())
    assert shard.read([ReadPin(0, b"", b"", 0, old[0])])[0].code == Code.COMPACTED


@pytest.mark.parametrize("settings", [AMPLE, ETCD], ids=["standard", "etcd"])
async def test_notes_are_not_events(settings):
    space, deltas, home = Keyspace(settings), [], home_key(7)
    shard = space.shards[0]
    first = space.do(Put(0, home, b"1"))
    assert space.do(SetTtl(0, home, 9_000)) == shard.state.revision == first  # no cut, no note
    space.cut()
    shard.state.observer = deltas.append
    space.do(GrantLease(0, 7, 1_000))
    assert [space.do(SetTtl(0, home, 0)) for _ in range(2)] == [first, first]
    space.do(RevokeLease(0, 7))
    last = space.do(Put(0, home, b"2"))
    assert last == first + 4
    assert [(one.after, one.upto, len(one.changes)) for one in deltas] == [
        (at, at + 1, int(at + 1 == last)) for at in range(first, last)
    ]
    (page,) = shard.read([ReadChanges(0, b"", [(b"", first)], b"", True)])
    assert [one.revision for delta in page.deltas for one in delta.changes] == [last]
    for before in (last, last + 1):
        (listed,) = shard.read([KeyHistory(0, home, before=before)])
        assert [one.revision for one in listed.changes] == [one for one in (last, first) if one < before]
    for revision in range(first, last):
        assert shard.read([GetAt(0, home, revision)])[0].mod_revision == first
        (scanned,) = shard.read([ScanAt(0, b"", b"", revision=revision, lifetimes=True)])
        assert [one.value for one in scanned.items] == [b"1"]
        assert (scanned.lifetimes[0][0] > 0) == (revision < first + 2)
        if settings.etcd:
            assert [one.value for one in shard.read([Range(0, b"", b"", revision=revision)])[0].items] == [b"1"]


def test_a_pin_has_the_fields_that_0_3_reads():
    assert msgspec.msgpack.encode(Pin(b"id", b"a", b"b", 1, 2)) == msgspec.msgpack.encode([b"id", b"a", b"b", 1, 2])

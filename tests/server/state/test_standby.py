"""A passive keyspace takes an archive's cuts and nothing else, across splits, merges and restarts."""

import random

import msgspec
import pytest

from kvstore.base.errors import KVError
from kvstore.base.limits import Limits
from kvstore.base.time_corrections import Correction, Corrections
from kvstore.operations import Failure, Put, TimedPut
from kvstore.operations.standby import (
    CutKey,
    Keys,
    LeaseKeys,
    LiveLeases,
    StandbyWrite,
    StartTimers,
    check_standby_write,
)
from kvstore.server.state import standby
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_5, RULES_0_7, Activate, Checkpoint, CorrectTime
from kvstore.server.state.standby import NOT_ACTIVE, ROLE_CHANGED
from kvstore.server.state.timeline import shifted
from kvstore.storage.planes import TIMERS
from tests.server.state.keyspace import Keyspace
from tests.server.state.machine import PREFIX

KEYS = [bytes([letter]) for letter in b"abcdefghijklmnopqrstuvwx"]
PASSIVE, ACTIVE = 1, 2  # epochs
DAY_MS = 86_400_000
SETTINGS = Settings(0, 1_000, 1_000)


def send(keyspace, epoch, revision=0, changes=None, *, is_whole=False):
    """Follow the shards' answers to the end of the keyspace."""
    start = b""
    while True:
        rows = [CutKey(key, *changes[key]) for key in sorted(changes or ()) if key >= start]
        operation = StandbyWrite(0, start, b"", epoch, revision, None if changes is None else Keys(rows, is_whole))
        check_standby_write(operation, Limits())
        answer = keyspace.do(operation)
        if isinstance(answer, Failure) or answer.revision > revision > 0 or not (start := answer.end):
            return answer


def contents(keyspace):
    found = {key: keyspace.store.get(PREFIX + key) for key in KEYS}
    return {key: (one.value, one.mod_revision, one.create_revision, one.version) for key, one in found.items() if one}


def disturb(keyspace, rng):
    keyspace.split(rng.choice(KEYS))
    if len(keyspace.shards) > 2:
        keyspace.merge(rng.randrange(len(keyspace.shards) - 1))
    keyspace.restart()


@pytest.mark.parametrize("seed", range(10))
def test_the_keyspace_equals_the_last_cut(seed, monkeypatch):
    monkeypatch.setattr(standby, "EXAMINED_MAX", 3)
    rng, keyspace, cut = random.Random(seed), Keyspace(), {}
    for key in rng.sample(KEYS, 10):
        keyspace.do(Put(0, key, b"unarchived"))
    send(keyspace, PASSIVE)
    for revision in range(100, 120):
        changes = {key: rng.choice([(None,), (rng.randbytes(4), revision, 7, 3)]) for key in rng.sample(KEYS, 6)}
        cut = {key: row for key, row in (cut | changes).items() if row[0] is not None}
        is_whole = revision == 100 or rng.random() < 0.2
        send(keyspace, PASSIVE, revision, cut if is_whole else changes, is_whole=is_whole)
        disturb(keyspace, rng)
        assert send(keyspace, PASSIVE, revision - 1, {}, is_whole=True).revision == revision, "a delayed request"
        assert keyspace.do(Put(0, rng.choice(KEYS), b"refused")) == NOT_ACTIVE
        assert contents(keyspace) == cut
    send(keyspace, ACTIVE)
    disturb(keyspace, rng)
    assert send(keyspace, PASSIVE, 200, {}, is_whole=True) == ROLE_CHANGED
    assert contents(keyspace) == cut
    assert all(keyspace.do(Put(0, key, b"new")) >= 120 for key in KEYS)


@pytest.mark.parametrize("seed", range(4))
def test_a_damaged_request_is_refused_or_applied(seed):
    rng, keyspace, applied = random.Random(seed), Keyspace(), 0
    parts = [
        Keys([CutKey(b"a", b"1", 5, 4, 2, 900), CutKey(b"b", b"2", 5, 5, 1, 0, 7), CutKey(b"c", None)]),
        Keys([CutKey(b"b", b"3", 6, 5, 2, 0, 8)], is_whole=True),
        LeaseKeys([(7, b"b")]),
        LiveLeases([(7, 5_000, "owner")]),
        LiveLeases([]),
        StartTimers(500),
    ]
    for _ in range(1_000):
        body = bytearray(msgspec.msgpack.encode(StandbyWrite(0, b"", b"", PASSIVE, 9, rng.choice(parts))))
        body[rng.randrange(len(body))] = rng.choice((0, 1, 7, 97, 0xC0, rng.randrange(256)))
        try:
            check_standby_write(operation := msgspec.msgpack.decode(body, type=StandbyWrite), Limits())
        except KVError, msgspec.DecodeError, UnicodeDecodeError:
            continue
        if (operation.seq, operation.epoch) == (0, PASSIVE) and operation.revision <= 9:  # others end the run
            assert not isinstance(keyspace.do(operation), Failure)
            applied += 1
    keyspace.restart()
    assert applied > 100


def maintain(keyspace, step):
    for shard in keyspace.shards:
        shard.apply_entry(
            *keyspace.next_entry(shard), [DecodedWrite(Maintain.of(shard.descriptor.version, [step]), [])]
        )


def age_of(keyspace, key):
    timers = keyspace.shard(key).timers
    timer = timers.get(PREFIX + key)
    return timer.duration_ms - timer.deadline(timers.elapsed, 0)


def demoted(rules=RULES_0_7):
    """A checkpoint has measured `a`, which is 7 s old, but not `x`, which is 1 s old."""
    keyspace = Keyspace()
    maintain(keyspace, Activate(SETTINGS, rules))
    keyspace.do(TimedPut(0, b"a", b"v", 9 * DAY_MS))
    keyspace.stamp += 5_000
    timers = keyspace.shards[0].timers
    maintain(keyspace, Checkpoint(TIMERS, timers.serial, shifted(timers.elapsed, -5_000)))
    keyspace.stamp += 1_000
    keyspace.do(TimedPut(0, b"x", b"v", 9 * DAY_MS))
    keyspace.stamp += 1_000
    send(keyspace, PASSIVE)
    return keyspace


def start_timers(keyspace, clock_ms):
    for start, end in keyspace.ranges:
        keyspace.do(StandbyWrite(0, start, end, PASSIVE, 0, StartTimers(clock_ms)))


@pytest.mark.parametrize("seed", range(5))
def test_passive_time_counts_once_however_often_the_promotion_is_repeated(seed):
    rng, keyspace = random.Random(seed), demoted()
    for _ in range(3):
        keyspace.stamp += DAY_MS
        disturb(keyspace, rng)
        start_timers(keyspace, None)
    for _ in range(2):
        send(keyspace, ACTIVE)
        keyspace.stamp += 1_000
        disturb(keyspace, rng)
        assert [age_of(keyspace, key) for key in (b"a", b"x")] == [3 * DAY_MS + 7_000, 3 * DAY_MS + 1_000]


@pytest.mark.parametrize("active", [b"", b"m"])
def test_a_half_that_a_merge_makes_active_counts_its_passive_time(active):
    keyspace = demoted()
    keyspace.split(b"m")
    keyspace.stamp += DAY_MS
    keyspace.do(StandbyWrite(0, active, b"", ACTIVE))
    keyspace.merge()
    assert [age_of(keyspace, key) for key in (b"a", b"x")] == [DAY_MS + 7_000, DAY_MS + 1_000]


@pytest.mark.parametrize("pause_ms", [0, DAY_MS])
def test_copied_keys_have_the_age_of_the_clock_and_the_time_since_it_was_set(pause_ms):
    keyspace = demoted()
    send(keyspace, PASSIVE, 100, {b"a": (b"v", 100, 7, 3, 9 * DAY_MS)}, is_whole=True)
    for clock_ms in (20_000, 50_000):
        keyspace.stamp += pause_ms
        keyspace.restart()
        start_timers(keyspace, clock_ms)
    keyspace.stamp += 3_000
    send(keyspace, ACTIVE)
    assert age_of(keyspace, b"a") == 53_000
    send(keyspace, ACTIVE + 1)
    keyspace.stamp += DAY_MS
    send(keyspace, ACTIVE + 2)
    assert age_of(keyspace, b"a") == DAY_MS + 53_000


def test_the_skip_of_a_corrected_time_is_no_passive_time():
    keyspace = demoted()
    keyspace.stamp += 10_000
    later = keyspace.stamp + DAY_MS
    maintain(keyspace, CorrectTime(Corrections((Correction(later, DAY_MS),)), later))
    keyspace.stamp = later + 20_000
    send(keyspace, ACTIVE)
    assert [age_of(keyspace, key) for key in (b"a", b"x")] == [37_000, 31_000]


@pytest.mark.parametrize(("rules", "age_ms"), [(RULES_0_5, 5_000), (RULES_0_7, DAY_MS + 5_000)])
def test_passive_time_counts_only_once_every_replica_counts_it(rules, age_ms):
    keyspace = demoted(RULES_0_5)
    keyspace.stamp += DAY_MS
    maintain(keyspace, Activate(SETTINGS, rules))
    send(keyspace, ACTIVE)
    assert age_of(keyspace, b"a") == age_ms

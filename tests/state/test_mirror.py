"""A passive keyspace takes an archive's cuts and nothing else, across splits, merges and restarts."""

import random

import msgspec
import pytest

from kvstore.base.errors import KVError
from kvstore.base.limits import Limits
from kvstore.operations import Failure, Put
from kvstore.operations.mirror import Keys, LeaseKeys, LiveLeases, Mirror, MirroredKey, StartTimers, check_mirror
from kvstore.state import mirror
from kvstore.state.mirror import NOT_ACTIVE, ROLE_CHANGED
from tests.state.keyspace import Keyspace
from tests.state.machine import PREFIX

KEYS = [bytes([letter]) for letter in b"abcdefghijklmnopqrstuvwx"]
PASSIVE, ACTIVE = 1, 2  # epochs


def send(keyspace, epoch, revision=0, changes=None, *, is_whole=False):
    """Follow the shards' answers to the end of the keyspace."""
    start = b""
    while True:
        rows = [MirroredKey(key, *changes[key]) for key in sorted(changes or ()) if key >= start]
        operation = Mirror(0, start, b"", epoch, revision, None if changes is None else Keys(rows, is_whole))
        check_mirror(operation, Limits())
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
    monkeypatch.setattr(mirror, "EXAMINED_MAX", 3)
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
        Keys([MirroredKey(b"a", b"1", 5, 4, 2, 900), MirroredKey(b"b", b"2", 5, 5, 1, 0, 7), MirroredKey(b"c", None)]),
        Keys([MirroredKey(b"b", b"3", 6, 5, 2, 0, 8)], is_whole=True),
        LeaseKeys([(7, b"b")]),
        LiveLeases([(7, 5_000, "owner")]),
        LiveLeases([]),
        StartTimers(500),
    ]
    for _ in range(1_000):
        body = bytearray(msgspec.msgpack.encode(Mirror(0, b"", b"", PASSIVE, 9, rng.choice(parts))))
        body[rng.randrange(len(body))] = rng.choice((0, 1, 7, 97, 0xC0, rng.randrange(256)))
        try:
            check_mirror(operation := msgspec.msgpack.decode(body, type=Mirror), Limits())
        except KVError, msgspec.DecodeError, UnicodeDecodeError:
            continue
        if (operation.seq, operation.epoch) == (0, PASSIVE) and operation.revision <= 9:  # others end the run
            assert not isinstance(keyspace.do(operation), Failure)
            applied += 1
    keyspace.restart()
    assert applied > 100

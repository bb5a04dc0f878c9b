"""History against a plain list of changes, through splits, merges, reloads and compaction."""

import random

import pytest

from kvstore.base.errors import Code
from kvstore.base.position import Position
from kvstore.operations import (
    Batch,
    Delete,
    Failure,
    Found,
    GetAt,
    Incr,
    Item,
    KeyHistory,
    Mismatch,
    Put,
    ReadChanges,
    Restore,
)
from kvstore.server.state import change_log, history_reads
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Compact
from tests.server.state.histories import AMPLE, KEYS, Keyspace, divide_revisions


@pytest.mark.medium
@pytest.mark.parametrize("divided", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_reads_match_the_changes(seed, divided, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(history_reads, "READ_BYTES_MAX", rng.choice([1, 2_000, 10**6]))
    monkeypatch.setattr(change_log, "BLOCK_BYTES", rng.choice([40, 10**6]))
    settings = rng.choice([AMPLE, Settings(1, 60, 10**9), Settings(1, 10**9, 4_000)])
    space, position, seen = Keyspace(settings), Position([(b"", 0)], b""), []
    if divided:
        divide_revisions(space, monkeypatch, rng)
    for _ in range(200):
        space.step(rng)
        assert all(shard.history.size <= settings.history_bytes for shard in space.shards)
        if rng.random() < 0.3:
            space.follow(position, rng.choice(KEYS), seen)
    for key in KEYS:
        changes = [one for one in space.changes if one.key == key]
        while not isinstance(page := space.follow(position, key, seen), Failure) and page.more:
            pass
        assert [one for one in seen if one.key == key] == [one for one in changes if one.revision <= position.at(key)]
        if isinstance(page, Failure):
            assert (page.code, settings is AMPLE) == (Code.COMPACTED, False)
        else:
            assert position.at(key) == space.owner(key).revision
        listed, before = [], 0
        while before is not None:
            page = space.read(KeyHistory(0, key, before, rng.randint(1, 5)))
            listed, before = listed + page.changes, page.cursor
        assert listed == [one for one in reversed(changes) if one.revision > page.compacted]
        for revision in rng.sample(range(space.owner(key).revision + 1), 10):
            found = revision
            while isinstance(found, int):
                found = space.read(GetAt(0, key, found))
            if revision < page.compacted:
                assert found.code == Code.COMPACTED
            else:
                assert found == next((one.record for one in reversed(changes) if one.revision <= revision), None)


def test_a_revision_stays_together_after_a_split():
    space, seen = Keyspace(), []
    space.do(space.shards[0], Batch(0, [Put(0, b"e", b"1"), Put(0, b"a", b"1")]))
    space.split(b"c")
    space.follow(Position([(b"", 0)], b""), b"e", seen)
    assert [one.key for one in seen] == [b"a", b"e"]


@pytest.mark.parametrize("history_ms", [10**9, 16, 3], ids=["one span", "two spans", "first span compacted"])
def test_a_page_does_not_divide_a_revision_of_the_other_half(history_ms):
    space, seen = Keyspace(Settings(1, history_ms, 10**9)), []
    for value in (b"1", b"2"):
        space.do(space.shards[0], Batch(0, [Put(0, b"d", value), Put(0, b"e", value)]))
    space.split(b"c")
    space.maintain(space.shards[0], Compact())
    position = Position([(b"", 1), (b"d\0", 0)], b"")  # inside the first revision
    for key in (b"a", b"e"):
        space.follow(position, key, seen)
    assert [(one.key, one.revision) for one in seen] == [(b"e", 1), (b"d", 2), (b"e", 2)]


@pytest.mark.parametrize("settings", [AMPLE, Settings(1, 0, 10**9)])
def test_an_observer_gets_the_changes_and_leaves_no_trace(settings):
    watched, other, deltas = Keyspace(settings), Keyspace(settings), []
    watched.shards[0].observer = deltas.append
    for space in (watched, other):
        for operation in (Put(0, b"a", b"1"), Delete(0, b"b"), Put(0, b"a", b"2"), Delete(0, b"a")):
            space.do(space.shards[0], operation)
    assert [one for delta in deltas for one in delta.changes] == watched.changes
    assert (watched.shards[0].image(), watched.store.records) == (other.shards[0].image(), other.store.records)


@pytest.mark.parametrize("operation", [Restore(0, b"", 1, [Item(b"b", b"", 1, 1, 1)]), Put(0, b"b", bytes(2_000))])
def test_changes_that_cannot_be_recorded_compact_the_history(operation, monkeypatch):
    monkeypatch.setattr(change_log, "BLOCK_BYTES", 100)
    monkeypatch.setattr(change_log, "REVISION_BYTES_MAX", 1_000)
    space, deltas = Keyspace(), []
    space.do(space.shards[0], Put(0, b"a", b"1"))
    space.shards[0].observer = deltas.append
    space.do(space.shards[0], operation)
    assert deltas == [None]
    assert space.read(ReadChanges(0, b"", [(b"", 1)], b"")).code == Code.COMPACTED


def test_a_future_revision_is_refused():
    assert Keyspace().read(GetAt(0, b"a", 1)).code == Code.INVALID


@pytest.mark.parametrize("value", [b"", b"1.5", b" 1", b"1\n", b"1_0", b"%d" % (2**63 - 1)])
def test_incr_leaves_other_values_unchanged(value):
    space = Keyspace()
    assert space.do(space.shards[0], Put(0, b"a", value), Incr(0, b"a", 1)) == [1, Mismatch(0, Found(value, 1, 1, 1))]

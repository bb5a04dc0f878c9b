"""History against a plain list of changes, through splits, merges, reloads and compaction."""

import random

import pytest

from kvstore.base.errors import Code
from kvstore.base.position import Position
from kvstore.base.shards import user_bounds
from kvstore.operations import (
    Batch,
    Cas,
    Change,
    Delete,
    DeleteRange,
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
from kvstore.state import change_log, history_reads
from kvstore.state.command import CommitMerge, DecodedWrite, Maintain, PrepareMerge, Split
from kvstore.state.history import Settings
from kvstore.state.maintenance import RULES_0_4, Activate, Compact, Configure
from kvstore.state.shard import ShardState
from tests.state.machine import PREFIX, STAMP, Machine, write

KEYS = sorted([b"a", b"a\0", b"aa", b"b", b"c", b"cc", b"d", b"e"])
AMPLE = Settings(1, 10**9, 10**9)


class Keyspace:
    """Shards on one store. `changes` is found by comparing the keys before and after each operation."""

    def __init__(self, settings=AMPLE):
        machine = Machine()
        self.store, self.shards, self.stamp, self.changes = machine.store, [machine.state], STAMP, []
        self.maintain(machine.state, Configure(settings))

    def activate(self):
        for shard in self.shards:
            self.maintain(shard, Activate(shard.settings, RULES_0_4))
        return self

    def next_entry(self, shard):
        self.stamp += 1
        return shard.applied_index + 1, 1, self.stamp

    def maintain(self, shard, step):
        shard.apply_entry(*self.next_entry(shard), [DecodedWrite.decode(Maintain.of(shard.descriptor.version, [step]))])

    def owner(self, key):
        return next(shard for shard in self.shards if shard.descriptor.covers(PREFIX + key))

    def do(self, shard, *operations):
        before = {key: self.store.get(PREFIX + key) for key in KEYS}
        command = write(*operations, session=b"", version=shard.descriptor.version)
        (results,) = shard.apply_entry(*self.next_entry(shard), [DecodedWrite.decode(command)])
        for key, old in before.items():
            if (new := self.store.get(PREFIX + key)) != old:
                self.changes.append(Change(key, new.mod_revision if new else shard.revision, new, old))
        return results

    def read(self, operation):
        shard = self.owner(operation.key)
        return shard.read(shard.descriptor.version, [operation])[0]

    def split(self, key):
        shard = self.owner(key)
        split = Split(shard.descriptor.version, 1, PREFIX + key, self.stamp, 0)
        if isinstance(child := shard.apply_split(*self.next_entry(shard), split), ShardState):
            self.shards.insert(self.shards.index(shard) + 1, child)

    def merge(self, at):
        left, right = self.shards[at], self.shards.pop(at + 1)
        target = left.descriptor
        prepare = PrepareMerge(right.descriptor.version, 1, left.group, target.start, target.version, 1)
        assert right.apply_prepare_merge(*self.next_entry(right), prepare) is None
        commit = CommitMerge(target.version, 1, right.descriptor, right.applied_index, 1)
        assert left.apply_commit_merge(*self.next_entry(left), commit, right) is None

    def step(self, rng):
        key, value = rng.choice(KEYS), b"%d" % rng.randrange(1000)
        shard = self.owner(key)
        own = [one for one in KEYS if self.owner(one) is shard]
        match rng.randrange(10):
            case 0:
                self.split(key)
            case 1 if len(self.shards) > 1:
                self.merge(rng.randrange(len(self.shards) - 1))
            case 2:
                self.maintain(shard, Compact())
                self.shards[self.shards.index(shard)] = ShardState.load(shard.group, shard.image(), {}, self.store)
            case 3 | 4:
                self.do(shard, Batch(0, [rng.choice([Put(0, k, value), Delete(0, k)]) for k in rng.choices(own, k=4)]))
            case 5 | 6:
                self.do(shard, *[Put(0, one, value) for one in rng.sample(own, rng.randint(1, len(own)))])
            case _:
                wipe = DeleteRange(0, *user_bounds(shard.descriptor))
                self.do(shard, rng.choice([Delete(0, key), Incr(0, key, 1), Cas(0, key, value, 0), wipe]))

    def follow(self, position, key, seen):
        """Take one page, and return it."""
        page = self.read(ReadChanges(0, key, position.pieces(), position.end, True))
        for delta in () if isinstance(page, Failure) else page.deltas:
            inside = [one for one in self.changes if delta.start <= one.key < (delta.end or b"z")]
            wanted = [one for one in inside if delta.after < one.revision <= delta.upto]
            assert delta.changes == sorted(wanted, key=lambda one: (one.revision, one.key))
            seen += [one for one in delta.changes if delta.after <= position.at(one.key) < one.revision]
            position.advance(delta.start, delta.end, delta.upto, after=delta.after)
        return page


def divide_revisions(space, monkeypatch, rng):
    divide_blocks(monkeypatch, rng)
    space.activate()


def divide_blocks(monkeypatch, rng):
    """Store revisions in parts of one or two keys."""
    size = rng.choice([130, 240])
    monkeypatch.setattr(change_log, "BLOCK_BYTES", size)
    monkeypatch.setattr(change_log, "REVISION_BYTES_MAX", size)
    monkeypatch.setattr(change_log.ChangeLog, "blocks", change_log.ChangeLog._several_blocks)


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

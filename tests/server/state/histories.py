"""A keyspace that remembers each change, as a reference for the history of its shards."""

from kvstore.base.shards import user_bounds
from kvstore.operations import Batch, Cas, Change, Delete, DeleteRange, Failure, Incr, Put, ReadChanges
from kvstore.operations.snapshots import ChangePin
from kvstore.server.state import change_log
from kvstore.server.state.command import CommitMerge, DecodedWrite, Maintain, PrepareMerge, Split
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_4, Activate, Compact, Configure
from kvstore.server.state.shard import ShardState
from tests.server.state.machine import PREFIX, STAMP, Machine, write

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


OFF = Settings(1, 0, 0)


def pin(space, ttl_ms=60_000, *, create=True, number=0):
    operations = [
        ChangePin(0, *user_bounds(one.descriptor), ttl_ms, number.to_bytes(16), create) for one in space.shards
    ]
    return [(one.start, space.do(shard, one)[0]) for shard, one in zip(space.shards, operations, strict=True)]

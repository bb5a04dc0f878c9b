"""What the history of an etcd keyspace adds: exact compaction, leases and the order of writes."""

import random

import msgspec
import pytest

from kvstore.base.errors import Code
from kvstore.operations import Cas, Failure, Found, GetAt, Incr, Item, Put, ReadChanges, Restore
from kvstore.operations.etcd import CompactTo, NestedTxn, Range, Remove, Update
from kvstore.operations.leases import GrantLease, RevokeLease
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Compact, Configure
from kvstore.server.state.shard import ShardState
from kvstore.storage.planes import block_key
from tests.server.state.etcd_shard import ETCD
from tests.server.state.histories import AMPLE, KEYS, Keyspace, pin


def changes_from(space, revision):
    page = space.read(ReadChanges(0, b"", [(b"", revision - 1)], b"", True))
    return page if isinstance(page, Failure) else [one for delta in page.deltas for one in delta.changes]


def test_activation_starts_at_revision_1_and_cannot_be_undone():
    space = Keyspace(ETCD)
    (shard,) = space.shards
    space.maintain(shard, Configure(Settings(2, 5_000, 6_000)))
    assert shard.settings == Settings(2, 5_000, 6_000, long_keys=True, etcd=True)
    assert (shard.revision, shard.history.compacted_revision, changes_from(space, 1)) == (1, 0, [])


def test_other_keyspaces_store_no_additional_field():
    space = Keyspace(AMPLE)
    (shard,) = space.shards
    space.do(shard, Put(0, b"a", b"1"))
    block = space.store.get(block_key(shard.group, 1)).value
    assert msgspec.msgpack.decode(block) == [[b"a", 1, [1, b"1", 1, 1, 1], None]]


@pytest.mark.parametrize("seed", range(4))
def test_history_begins_exactly_at_the_compacted_revision(seed):
    rng = random.Random(seed)
    space = Keyspace(msgspec.structs.replace(ETCD, history_bytes=1_500) if seed % 2 else ETCD)
    for _ in range(60):
        (shard,) = space.shards
        before = shard.history.compacted_revision
        operations = [Put(0, key, b"value") for key in rng.sample(KEYS, 3)]
        if explicit := rng.random() < 0.15:
            operations.insert(2, CompactTo(0, wanted := rng.randint(before + 1, shard.revision + 2)))
        space.do(shard, *operations)
        oldest = shard.history.compacted_revision
        assert oldest >= before
        assert oldest == wanted if explicit and not seed % 2 else oldest <= shard.revision
        space.shards[0] = ShardState.load(shard.group, shard.image(), {}, space.store)
        if oldest > 1:
            changes = sorted(space.changes, key=lambda one: one.revision)
            assert changes_from(space, oldest) == [one for one in changes if one.revision >= oldest]
            then = {one.key: one.record for one in changes if one.revision <= oldest}
            assert [space.read(GetAt(0, key, oldest)) for key in then] == list(then.values())
            assert changes_from(space, oldest - 1).code == space.read(GetAt(0, b"a", oldest - 1)).code == Code.COMPACTED
            assert shard.history.blocks()[0][1] == oldest - 1
    assert oldest > 1


@pytest.mark.parametrize("released", [True, False])
def test_a_pin_postpones_only_the_deletion(released):
    space = Keyspace(ETCD)
    (shard,) = space.shards
    space.do(shard, Put(0, b"a", b"pinned"))
    pin(space)
    space.do(shard, *[Put(0, b"a", b"later") for _ in range(20)], CompactTo(0, 22))
    assert space.read(GetAt(0, b"a", 2)).value == b"pinned"
    assert space.read(Range(0, b"a", b"b", revision=21)).code == Code.COMPACTED
    size = shard.history.size
    if released:
        pin(space, 0)
    else:
        space.stamp += 60_000
        space.maintain(shard, Compact())
    assert shard.history.blocks() == ((shard.group, 21, 22),)
    assert shard.history.size < size / 10


def test_a_restore_compacts_up_to_its_revision():
    space = Keyspace(ETCD)
    (shard,) = space.shards
    space.do(shard, Restore(0, b"", 50, [Item(b"a", b"old", 40, 40, 1)]))
    space.do(shard, Put(0, b"a", b"new"))
    assert shard.history.compacted_revision == 50
    assert space.read(GetAt(0, b"a", 50)).value == b"old"
    assert space.read(ReadChanges(0, b"", [(b"", 50)], b"")).oldest == 51


@pytest.mark.parametrize("pinned", [False, True])
def test_changes_record_leases_and_the_order_of_writes(pinned):
    space = Keyspace(ETCD)
    (shard,) = space.shards
    if pinned:
        pin(space)
    space.do(
        shard,
        GrantLease(0, 7, 60_000),
        GrantLease(0, 8, 60_000),
        NestedTxn(0, [], [Update(key, b"1", 7) for key in (b"d", b"b", b"e", b"c", b"a")]),
        NestedTxn(0, [], [Update(b"e", b"2", 8), Remove(b"c", b"e"), Update(b"b", b"2", None)]),
        Incr(0, b"a", 1),
        Cas(0, b"a", b"3", 4),
        Put(0, b"b", b"3"),
        RevokeLease(0, 8),
    )
    changes = sorted(changes_from(space, 1), key=lambda one: (one.revision, one.order))
    found = " ".join(f"{one.key.decode()}{one.previous_lease}{one.lease}" for one in changes)
    assert found == "d07 b07 e07 c07 a07 e78 c70 d70 b77 a77 a70 b70 e80"
    assert space.read(GetAt(0, b"a", 2)) == Found(b"1", 2, 2, 1)
    assert [one.lease for one in space.read(Range(0, b"a", b"", revision=3)).items] == [7, 7, 8]

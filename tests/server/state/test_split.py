"""A split loses, duplicates and moves nothing, and is identical on every replica.

Shards on one store are split at random and compared after every entry with one reference model each
(tests/server/state/model.py), in which both halves inherit all stored results. Shards are reloaded from a common flush.
Replaying only the first shard's log must reproduce its data without touching other shards.
"""

import random

import msgspec
import pytest

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.shards import Replica, ReplicaRole
from kvstore.operations import DeleteRange, Failure, Put, RangeDeleted
from kvstore.server.state.command import DecodedWrite, Split, decode_payload, encode_payload
from kvstore.server.state.key_groups import group_end, group_of, is_legal_cut, nearest_cuts
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import decode_meta
from kvstore.server.state.split import divide, first_members
from kvstore.storage.protocol import Record
from raft.types import ConfState
from tests.server.state.fake_store import FakeStore, replicated
from tests.server.state.machine import GROUP, PREFIX, SESSION, STAMP, Machine, codes, descriptor, write
from tests.server.state.sessions import decode_session
from tests.server.state.splits import LIMITS, Ground, apply_split, split_of

# -- the rules


def test_descriptors_of_the_halves() -> None:
    whole = msgspec.structs.replace(
        descriptor(b"b", b"y", version=7),
        conf=9,
        replicas=(Replica("n3", 1_012, ReplicaRole.LEARNER), Replica("n1", 2), Replica("n2", 5)),
    )
    halves = divide(whole, ConfState((2, 5), (1_012,)), Split(7, 9, PREFIX + b"m", 40, 0))
    assert not isinstance(halves, Failure)
    left, right = halves
    assert (left.id, left.start, left.end, left.version, left.conf) == (GROUP, PREFIX + b"b", PREFIX + b"m", 8, 9)
    assert left.replicas == whole.replicas
    assert (right.id, right.start, right.end, right.version, right.conf) == (40, PREFIX + b"m", PREFIX + b"y", 8, 1)
    assert right.replicas == (Replica("n1", 1), Replica("n2", 2), Replica("n3", 3, ReplicaRole.LEARNER))
    assert first_members(right) == ConfState((1, 2), (3,))


@pytest.mark.parametrize(
    ("split", "conf_state", "code"),
    [
        (Split(2, 1, PREFIX + b"m", 40, 0), ConfState((1,)), Code.STALE_ROUTE),
        (Split(1, 2, PREFIX + b"m", 40, 0), ConfState((1,)), Code.STALE_ROUTE),
        (Split(1, 1, PREFIX + b"m", 40, 0), ConfState((1,), voters_outgoing=(1, 2)), Code.CONFLICT),
        (Split(1, 1, PREFIX + b"b", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, PREFIX + b"y", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, PREFIX + b"z", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, b"\0\0\0\2m", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, b"", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, PREFIX + b"c{a}b", 40, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, PREFIX + b"m", GROUP, 0), ConfState((1,)), Code.INVALID),
        (Split(1, 1, PREFIX + b"m" * 481, 40, 0), ConfState((1,)), Code.INVALID),
    ],
)
def test_refused_split_changes_nothing_but_the_position(split: Split, conf_state: ConfState, code: Code) -> None:
    machine = Machine(shard=descriptor(b"b", b"y"))
    machine.do(Put(1, b"m", b"1"))
    state = machine.state
    state.conf_state = conf_state
    before = decode_meta(state.image().meta)
    outcome = apply_split(state, split)
    assert isinstance(outcome, Failure)
    assert outcome.code == code
    assert decode_meta(state.image().meta) == before
    assert state.applied_index == 7
    assert machine.do(Put(2, b"m", b"2")) == [2]


def test_entry_with_a_split_beside_others_is_damaged() -> None:
    split = Split(1, 1, PREFIX + b"m", 40, 0)
    with pytest.raises(DamagedRecord):
        decode_payload(encode_payload(STAMP, [split, write(Put(1, b"a", b""))]))
    with pytest.raises(DamagedRecord):
        decode_payload(encode_payload(STAMP, [split, split]))


# -- key groups


@pytest.mark.parametrize(
    ("key", "group"),
    [
        (b"{order-17}/items/3", b"{order-17}"),
        (b"a{b}c{d}", b"a{b}"),
        (b"{}", b"{}"),
        (b"{{}}", b"{{}"),
        (b"}{a}x", b"}{a}"),
        (b"plain", None),
        (b"{open", None),
        (b"}{", None),
    ],
)
def test_group_of(key: bytes, group: bytes | None) -> None:
    assert group_of(key) == group


def test_legal_cuts_part_no_group() -> None:
    """Exhaustive over short keys: a legal cut separates no two keys of a group."""
    letters = b"a{}~"
    keys = [b""]
    for _ in range(4):
        keys = [b"", *(key + bytes([letter]) for key in keys for letter in letters)]
    keys = sorted(set(keys) - {b""})
    groups: dict[bytes, list[bytes]] = {}
    for key in keys:
        if (group := group_of(key)) is not None:
            groups.setdefault(group, []).append(key)
    for cut in keys:
        parted = [group for group, members in groups.items() if members[0] < cut <= members[-1]]
        assert len(parted) <= 1
        if is_legal_cut(cut):
            assert not parted, cut
        else:
            low, high = nearest_cuts(cut)
            assert low < cut < high
            assert is_legal_cut(low)
            assert is_legal_cut(high)
            # No closer cut is legal.
            assert not [key for key in keys if low < key < high and is_legal_cut(key)]
            assert high == group_end(low)
    assert not is_legal_cut(b"")


# -- against the model


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(12))
def test_against_model(seed: int) -> None:
    rng = random.Random(seed)
    ground = Ground(rng)
    for _ in range(120):
        pair = rng.choice(ground.pairs)
        action = rng.randrange(12)
        if action == 0:
            ground.split(pair)
        elif action == 1:
            ground.flush()
            ground.check_sessions()
        else:
            ground.entry(pair)
        ground.check()
    assert len(ground.pairs) > 2
    ground.flush()
    ground.check_sessions()
    _check_replay(ground)


def _check_replay(ground: Ground) -> None:
    """Replay the first shard's log on a new store. It must reproduce that shard and leave its children's keys alone."""
    first = ground.pairs[0]
    start, end = first.state.descriptor.start, first.state.descriptor.end
    machine = Machine(LIMITS, shard=descriptor(b"k05", b"k55"))
    before: dict[bytes, Record] = {}
    for data in first.log:
        payload = decode_payload(data)
        if payload.admin_command is None:
            machine.entry_of(data)
        else:
            assert isinstance(payload.admin_command, Split)
            bounds = machine.state.descriptor
            apply_split(machine.state, payload.admin_command, stamp=payload.stamp)
            behind = machine.state.descriptor.end
            # The range that was split off now belongs to the child, and the rest of the replay must not change it.
            before |= {key: record for key, record in machine.store.records.items() if behind <= key < bounds.end}
    assert {key: record for key, record in machine.store.records.items() if key >= end} == before
    kept = {key: record for key, record in machine.store.records.items() if start <= key < end}
    assert kept == {key: record for key, record in ground.store.records.items() if start <= key < end}
    assert replicated(machine.state.image()).meta == replicated(first.state.image()).meta


# -- shared sessions


@pytest.mark.parametrize("start", [b"", b"a"])
@pytest.mark.parametrize("done", [False, True])
def test_the_left_half_reports_what_became_of_a_delete_range(start: bytes, done: bool) -> None:
    """An empty range with the seq of an earlier attempt returns that attempt's outcome and changes nothing.

    If the attempt had not been executed, it never will be. The client (DeleteSpan) relies on both.
    """
    machine = Machine()
    machine.plain(Put(0, b"a", b""), Put(0, b"x", b""))
    attempt, question = DeleteRange(1, start, b""), DeleteRange(1, start, start or b"\0")
    if done:
        machine.do(attempt)
    assert isinstance(apply_split(machine.state, split_of(machine.state, b"m", 40)), ShardState)
    left = dict(machine.store.records)
    answer = RangeDeleted(2, 3, None) if done else RangeDeleted(0, 0, None)
    assert machine.state.check_keys(2, [question]) is None
    assert machine.do(question, version=2) == [answer]
    assert machine.do(attempt, version=2) == [answer]
    assert machine.store.records == left


def test_halves_share_sessions_until_one_changes_them() -> None:
    machine = Machine()
    for seq in range(5):
        machine.do(Put(seq, b"%d" % seq, b""))
    child = apply_split(machine.state, split_of(machine.state, b"3", 40))
    assert isinstance(child, ShardState)
    left, right = machine.state._sessions.table[SESSION], child._sessions.table[SESSION]
    assert left is right
    machine.do(Put(9, b"1", b""), low=2, version=2)
    assert codes(machine.do(Put(1, b"1", b""), version=2)) == [Code.SESSION_EXPIRED]
    assert set(machine.state._sessions.table[SESSION].answers) == {2, 3, 4, 9}
    assert set(child._sessions.table[SESSION].answers) == {0, 1, 2, 3, 4}


def test_first_flush_of_a_child_writes_every_session() -> None:
    machine = Machine()
    for number in range(20):
        machine.entry(write(Put(1, b"x", b""), session=b"session-%08d" % number))
    machine.flush()
    child = apply_split(machine.state, split_of(machine.state, b"m", 40))
    assert isinstance(child, ShardState)
    assert child.dirty
    again = write(Put(2, b"y", b""), session=b"session-%08d" % 19, version=2)
    child.apply_entry(2, 2, STAMP, [DecodedWrite.decode(again)])
    store = FakeStore()
    store.flush(40, child.change())
    assert len(store.stored_sessions[40]) == 20
    changed = decode_session(store.stored_sessions[40][b"session-%08d" % 19])
    assert set(changed.answers) == {1, 2}
    assert not machine.state.change().sessions, "the parent has nothing of the kind"


def test_a_flush_writes_the_sessions_as_of_its_start() -> None:
    """Sessions are encoded long after the freeze, but with their contents at the freeze.

    In between, the test grows, shrinks and evicts sessions.
    """
    machine = Machine(msgspec.structs.replace(LIMITS, answers_max=40))
    for number in range(10):
        machine.entry(write(Put(1, b"x", b""), Put(2, b"y", b""), session=b"session-%08d" % number))
    machine.flush()
    for number in range(10):
        machine.entry(write(Put(3, b"x", b""), session=b"session-%08d" % number))
    sooner = machine.state.change().sessions
    expected = dict(sooner)
    assert len(expected) == 10
    machine.entry(write(Put(4, b"x", b""), session=b"session-%08d" % 0))  # grows
    machine.entry(write(Put(4, b"x", b""), session=b"session-%08d" % 1, low=4))  # shrinks
    for number in range(10, 30):  # the oldest are evicted
        machine.entry(write(Put(1, b"x", b""), session=b"session-%08d" % number))
    assert dict(sooner) == expected

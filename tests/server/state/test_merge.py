"""A merge loses, duplicates and moves nothing, and is identical on every replica.

As in test_split, shards on one store are split and merged at random and compared with one reference model each. A
merged model keeps the results of both shards, except those that either may have evicted. Other tests cover the
individual rules and entries applied to a frozen shard.
"""

import random
from itertools import pairwise

import msgspec
import pytest

from kvstore.base.errors import Code
from kvstore.base.shards import Replica, ReplicaRole
from kvstore.operations import Failure, Put, Result
from kvstore.server.state.command import (
    BarMerge,
    CommitMerge,
    DecodedWrite,
    RollbackMerge,
    Write,
    decode_payload,
    encode_payload,
)
from kvstore.server.state.merge import is_over, merged, refuses_freeze
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import decode_meta
from raft.types import ConfState
from tests.server.state.commands import NODES, commit_of, prepare_of
from tests.server.state.fake_store import replicated
from tests.server.state.machine import GROUP, PREFIX, STAMP, Machine, descriptor, write
from tests.server.state.model import Model
from tests.server.state.splits import LIMITS, Ground, Pair

VOTERS = ConfState((1, 2, 3))
LEFT = msgspec.structs.replace(descriptor(b"b", b"m", version=4), conf=6, replicas=NODES)
RIGHT = msgspec.structs.replace(
    descriptor(b"m", b"y", version=9),
    id=40,
    conf=2,
    replicas=tuple(Replica(one.node, 5 - one.replica_id) for one in NODES),
)


# -- the rules


def test_the_whole() -> None:
    commit = CommitMerge(4, 6, RIGHT, 12, 3)
    whole = merged(LEFT, VOTERS, commit)
    assert whole == msgspec.structs.replace(LEFT, end=RIGHT.end, version=10)


@pytest.mark.parametrize(
    ("left", "conf_state", "source", "code"),
    [
        ({"version": 5}, VOTERS, {}, Code.STALE_ROUTE),
        ({"conf": 7}, VOTERS, {}, Code.STALE_ROUTE),
        ({}, ConfState((1, 2, 3), voters_outgoing=(1, 2)), {}, Code.CONFLICT),
        ({}, ConfState((1, 2), (3,)), {}, Code.CONFLICT),
        ({"replicas": (*NODES[:2], Replica("n3", 3, ReplicaRole.LEARNER))}, VOTERS, {}, Code.CONFLICT),
        ({}, VOTERS, {"replicas": (*NODES[:2], Replica("n4", 3))}, Code.CONFLICT),
        ({}, VOTERS, {"replicas": NODES[:2]}, Code.CONFLICT),
        ({}, VOTERS, {"start": PREFIX + b"n"}, Code.INVALID),
        ({}, VOTERS, {"keyspace": 3}, Code.INVALID),
    ],
)
def test_merges_that_the_target_refuses(
    left: dict[str, object], conf_state: ConfState, source: dict[str, object], code: Code
) -> None:
    target = msgspec.structs.replace(LEFT, **left)
    commit = CommitMerge(4, 6, msgspec.structs.replace(RIGHT, **source), 12, 3)
    refused = merged(target, conf_state, commit)
    assert isinstance(refused, Failure)
    assert refused.code == code


@pytest.mark.parametrize(
    ("prepare", "conf_state", "code"),
    [
        ({"version": 8}, VOTERS, Code.STALE_ROUTE),
        ({"conf": 3}, VOTERS, Code.STALE_ROUTE),
        ({"target": 40}, VOTERS, Code.INVALID),
        ({"target": 1}, VOTERS, Code.INVALID),
        ({"target_start": PREFIX + b"m"}, VOTERS, Code.INVALID),
        ({"target_start": b"\0\0\0\0z"}, VOTERS, Code.INVALID),
        ({}, ConfState((1, 2, 3), voters_outgoing=(1, 2)), Code.CONFLICT),
        ({}, ConfState((1, 2), (3,)), Code.CONFLICT),
    ],
)
def test_freezes_that_the_source_refuses(prepare: dict[str, object], conf_state: ConfState, code: Code) -> None:
    asked = msgspec.structs.replace(prepare_of(RIGHT, LEFT), **prepare)
    refused = refuses_freeze(RIGHT, conf_state, asked)
    assert isinstance(refused, Failure)
    assert refused.code == code
    assert refuses_freeze(RIGHT, VOTERS, prepare_of(RIGHT, LEFT)) is None


def test_descriptors_that_show_a_shard_was_merged() -> None:
    whole = msgspec.structs.replace(LEFT, end=RIGHT.end, version=10)
    assert is_over(RIGHT, whole)
    assert not is_over(RIGHT, LEFT)
    assert not is_over(LEFT, whole), "it has grown"
    assert not is_over(RIGHT, msgspec.structs.replace(whole, version=9)), "of before RIGHT was split from it"
    child = msgspec.structs.replace(RIGHT, id=41, start=PREFIX + b"q", version=10)
    assert not is_over(RIGHT, child), "what was cut off behind it"


# -- a frozen shard


def _neighbours() -> tuple[Machine, ShardState, ShardState]:
    machine = Machine(LIMITS, shard=descriptor(b"k05", b"k55"))
    ground = Ground(random.Random(0))
    ground.machine, ground.store = machine, machine.store
    ground.pairs = [Pair(machine.state, Model(LIMITS, b"k05", b"k55", 0), [])]
    machine.entry(write(Put(1, b"k10", b"a"), Put(2, b"k40", b"b")))
    while len(ground.pairs) < 2:
        ground.split(ground.pairs[0])
    return machine, ground.pairs[0].state, ground.pairs[1].state


def _next(state: ShardState) -> tuple[int, int]:
    return state.applied_index + 1, max(1, state.applied_term)


def test_nothing_of_a_frozen_shard_changes() -> None:
    _, left, right = _neighbours()
    prepare = prepare_of(right.descriptor, left.descriptor)
    assert right.apply_prepare_merge(*_next(right), right.stamp + 5, prepare) is None
    frozen = decode_meta(right.image().meta)
    index = right.applied_index
    later = frozen.stamp + 10_000
    key = right.descriptor.start[4:]
    results = right.apply_entry(
        *_next(right), later, [_decoded(write(Put(3, key, b"c"), version=right.descriptor.version))]
    )
    assert [one.code for one in results[0] if isinstance(one, Failure)] == [Code.STALE_ROUTE]
    again = right.apply_prepare_merge(*_next(right), later, prepare)
    bar = right.apply_bar_merge(*_next(right), later, BarMerge(right.descriptor.version, right.descriptor.conf))
    assert again is not None
    assert bar is not None
    right.apply_empty(right.applied_index + 1, right.applied_term + 1)
    assert decode_meta(right.image().meta) == frozen
    assert right.applied_index == index + 4
    with pytest.raises(AssertionError):
        right.apply_conf_change(*_next(right), right.conf_state, right.descriptor)
    assert right.apply_rollback_merge(*_next(right), later, RollbackMerge(index + 1)) is not None
    assert right.merging is not None, "that was another attempt"
    assert right.apply_rollback_merge(*_next(right), later, RollbackMerge(index)) is None
    assert right.merging is None
    assert right.stamp == later


def test_a_barred_target_takes_nothing_in() -> None:
    _, left, right = _neighbours()
    right.apply_prepare_merge(*_next(right), 0, prepare_of(right.descriptor, left.descriptor))
    commit = commit_of(right, left.descriptor)
    before = left.descriptor
    assert left.refuses_merge(commit) is None
    assert left.apply_bar_merge(*_next(left), 0, BarMerge(before.version, before.conf)) is None
    assert left.descriptor == msgspec.structs.replace(before, version=before.version + 1)
    assert left.refuses_merge(commit) is not None
    assert left.apply_commit_merge(*_next(left), 0, commit, None) is not None
    moved = left.apply_bar_merge(*_next(left), 0, BarMerge(before.version, before.conf))
    assert moved is not None
    assert moved.code == Code.STALE_ROUTE


def test_the_steps_survive_their_bytes() -> None:
    for step in (prepare_of(RIGHT, LEFT), CommitMerge(4, 6, RIGHT, 12, 3), RollbackMerge(12), BarMerge(4, 6)):
        assert decode_payload(encode_payload(7, [step])).admin_command == step


def _decoded(frame: Write) -> DecodedWrite:
    return DecodedWrite.decode(frame)


# -- against the model


class MergeGround(Ground):
    def freeze(self, right: Pair, left: Pair) -> None:
        prepare = prepare_of(right.state.descriptor, left.state.descriptor)
        assert right.state.apply_prepare_merge(*_next(right.state), self.stamp, prepare) is None
        right.model.stamp = max(right.model.stamp, self.stamp)
        right.model.end_entry()

    def thaw(self, right: Pair) -> None:
        state = right.state
        assert state.merging is not None
        assert state.apply_rollback_merge(*_next(state), self.stamp, RollbackMerge(state.merging.index)) is None
        right.model.stamp = max(right.model.stamp, self.stamp)
        right.model.end_entry()

    def take_in(self, left: Pair, right: Pair) -> None:
        commit = commit_of(right.state, left.state.descriptor)
        assert left.state.apply_commit_merge(*_next(left.state), self.stamp, commit, right.state) is None
        one, other = left.model, right.model
        one.stamp = max(one.stamp, self.stamp)
        one.end_entry()  # as after every entry; the source's time may be behind or ahead
        one.stamp = max(one.stamp, other.stamp)
        one.revision = max(one.revision, other.revision)
        one.floor = max(one.floor, other.floor)
        one.version = max(one.version, other.version) + 1
        one.end = other.end
        one.data |= other.data
        one.keyed |= other.keyed
        one.executed |= other.executed
        for session, newest in other.newest.items():
            one.newest[session] = max(newest, one.newest.get(session, 0))
            one.lows[session] = max(other.lows[session], one.lows.get(session, 0))
        one.answers = other.answers | one.answers
        for session, low in one.lows.items():
            one._raise_low(session, low)
        one.raise_bounds()
        one.end_entry()
        self.pairs.remove(right)
        del self.store.images[right.state.group], self.store.stored_sessions[right.state.group]

    def merge(self, left: Pair) -> None:
        end = left.state.descriptor.end
        right = next((pair for pair in self.pairs if pair.state.descriptor.start == end), None)
        if right is None:
            return
        rng = self.rng
        self.store.images.setdefault(right.state.group, right.state.image())
        self.store.stored_sessions.setdefault(right.state.group, {})
        self.freeze(right, left)
        for _ in range(rng.randrange(3)):
            self.stamp += 700
            rng.choice((self.knock, lambda _: self.flush(), lambda _: self.entry(left)))(right)
        if rng.random() < 0.25:
            self.thaw(right)
        else:
            self.take_in(left, right)

    def knock(self, frozen: Pair) -> None:
        """Apply an entry after the PrepareMerge."""
        state = frozen.state
        session = b"session-%08d" % self.rng.randrange(12)
        frame = write(Put(99, state.descriptor.start[4:], b""), session=session, low=50, issued_at=self.stamp)
        state.apply_entry(*_next(state), self.stamp, [_decoded(frame)])


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(12))
def test_against_model(seed: int) -> None:
    rng = random.Random(seed)
    ground = MergeGround(rng)
    merges = 0
    for _ in range(160):
        pair = rng.choice(ground.pairs)
        action = rng.randrange(12)
        if action in (0, 1):
            ground.split(pair)
        elif action in (2, 3):
            count = len(ground.pairs)
            ground.merge(pair)
            merges += len(ground.pairs) < count
        elif action == 4:
            ground.flush()
            ground.check_sessions()
        else:
            ground.entry(pair)
        ground.check()
    assert merges > 3
    assert ground.lost_results
    assert GROUP in {pair.state.group for pair in ground.pairs}, "the leftmost takes in, and is never taken in"
    ground.flush()
    ground.check_sessions()


def test_a_table_that_a_merge_made_too_large_is_drawn_in_entry_by_entry() -> None:
    """No single entry evicts much, and the eviction's progress survives a restart.

    Both halves fill their session tables before the merge.
    """
    machine, left, right = _neighbours()

    def put(state: ShardState, number: int) -> int:
        """Apply a put in a new session, and return the number of stored results and sessions."""
        frame = write(
            Put(1, state.descriptor.start[4:], b""), session=b"%016d" % number, version=state.descriptor.version
        )
        state.apply_entry(*_next(state), STAMP, [_decoded(frame)])
        return state.answer_count + state.session_count

    for number in range(100, 145):
        full = put(left, number) + put(right, 10 * number)
    assert right.apply_prepare_merge(*_next(right), STAMP, prepare_of(right.descriptor, left.descriptor)) is None
    assert left.apply_commit_merge(*_next(left), STAMP, commit_of(right, left.descriptor), right) is None
    assert left.answer_count + left.session_count > LIMITS.answers_max + 60
    sizes = [put(left, number) for number in range(5_000, 5_030)]
    machine.store.flush(GROUP, left.change())
    image = left.image()
    left = ShardState.load(GROUP, machine.store.images[GROUP], machine.store.sessions(GROUP), machine.store)
    assert replicated(left.image()) == replicated(image)
    sizes += [put(left, number) for number in range(6_000, 6_100)]
    falls = [one - other for one, other in pairwise([full, *sizes])]
    assert max(falls) <= 6, "an entry draws in little"
    assert sizes[-1] <= LIMITS.answers_max, "and every one draws in"


def test_the_first_flush_behind_a_merge_writes_every_session_as_it_was_then() -> None:
    """A crash after the flush loses no later write.

    Since the last flush a session has only retried a known mutation, so it is unchanged. It writes again before the
    flush thread encodes it. That entry is then replayed on the flushed state.
    """
    machine, left, right = _neighbours()

    def put(state: ShardState, seq: int) -> list[list[Result]]:
        frame = write(Put(seq, state.descriptor.start[4:], b""), version=state.descriptor.version)
        return state.apply_entry(*_next(state), STAMP, [_decoded(frame)])

    known = put(left, 7)
    machine.store.flush(GROUP, left.change())
    assert put(left, 7) == known
    assert right.apply_prepare_merge(*_next(right), STAMP, prepare_of(right.descriptor, left.descriptor)) is None
    assert left.apply_commit_merge(*_next(left), STAMP, commit_of(right, left.descriptor), right) is None
    change = left.change()
    done = put(left, 8)
    machine.store.flush(GROUP, change)
    replayed = ShardState.load(GROUP, machine.store.images[GROUP], machine.store.sessions(GROUP), machine.store)
    assert put(replayed, 8) == done
    assert replayed.revision == left.revision

"""A shard that splits, beside a model of its keys."""

import copy
import random
from dataclasses import dataclass
from itertools import count

from msgspec.structs import astuple

from kvstore.operations import Failure, Found
from kvstore.server.state.command import (
    DecodedWrite,
    FingerprintedWrite,
    Maintain,
    Split,
    Write,
    decode_payload,
    encode_payload,
)
from kvstore.server.state.exactly_once import RESULT_DROPPED
from kvstore.server.state.executed_keys import BLOCK_ID_BYTES
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_NEWEST, Activate
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import StateLimits
from kvstore.storage.protocol import Record
from tests.server.state.fake_store import remembered
from tests.server.state.machine import PREFIX, STAMP, Machine, descriptor, write
from tests.server.state.model import Frame, Model, plain
from tests.server.state.random_log import random_mutation
from tests.server.state.sessions import decode_session

LIMITS = StateLimits(window_ms=60_000, answers_max=90, answer_bytes_max=8_000, result_bytes_max=1_500)
KEYS = [b"k%02d" % number for number in range(60)]


def split_of(state: ShardState, key: bytes, child: int, *, left_bytes: int = 0) -> Split:
    return Split(state.descriptor.version, state.descriptor.conf, PREFIX + key, child, left_bytes)


def apply_split(state: ShardState, split: Split, *, stamp: int = STAMP) -> ShardState | Failure:
    """Apply the split from its encoded entry, as a follower does."""
    found = decode_payload(encode_payload(stamp, [split])).admin_command
    assert found == split
    return state.apply_split(state.applied_index + 1, max(1, state.applied_term), stamp, found)


@dataclass
class Pair:
    """A shard and its model."""

    state: ShardState
    model: Model
    log: list[bytes]


class Ground:
    """All shards of one keyspace on one store."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.keyed_rng = copy.copy(rng)
        self.machine = Machine(LIMITS, shard=descriptor(b"k05", b"k55"))
        self.store = self.machine.store
        self.pairs = [Pair(self.machine.state, Model(LIMITS, b"k05", b"k55", STAMP, is_activated=True), [])]
        self.stamp = STAMP
        self.children = count(101)
        self.lost_results = 0  # retries of keyed requests that were answered from the executed keys
        activate = encode_payload(STAMP, [Maintain.of(1, [Activate(Settings(1, 0, 0), RULES_NEWEST)])])
        self.machine.entry_of(activate)
        self.pairs[0].log.append(activate)

    def entry(self, pair: Pair) -> None:
        rng = self.rng
        self.stamp += rng.choice((0, 1, 50, 300, 4_000))
        frames = []
        for _ in range(rng.randrange(1, 4)):
            base = rng.randrange(40)
            operations = [random_mutation(rng, base + rng.randrange(8)) for _ in range(rng.randrange(1, 5))]
            session = rng.choice((*(b"session-%08d" % number for number in range(12)), b""))
            version = pair.model.version - (rng.random() < 0.1)
            issued_at = self.stamp - rng.choice((-3_000, 0, 0, 700, 30_000, 61_000))
            frames.append(Frame(session, max(0, base - rng.randrange(12)), issued_at, version, operations))
        rng = self.keyed_rng
        for _ in range(rng.randrange(10)):
            session, operation = b"request-%08d" % rng.randrange(100), random_mutation(rng, rng.choice((1, 1, 1, 2)))
            frames.append(Frame(session, 1, self.stamp, pair.model.version, [operation], is_keyed=True))
        expected = pair.model.entry(self.stamp, frames)
        data = encode_payload(self.stamp, list(map(_command, frames)))
        pair.log.append(data)
        payload = decode_payload(data)
        results = pair.state.apply_entry(
            pair.state.applied_index + 1, 1, payload.stamp, [DecodedWrite.decode(one) for one in payload.writes]
        )
        assert [list(map(plain, one)) for one in results] == expected
        self.lost_results += results.count([RESULT_DROPPED])

    def split(self, pair: Pair) -> None:
        key = self.rng.choice(KEYS)
        split = split_of(pair.state, key, next(self.children), left_bytes=self.rng.randrange(-5, 500))
        pair.log.append(encode_payload(self.stamp, [split]))
        child = apply_split(pair.state, split, stamp=self.stamp)
        model = pair.model
        model.stamp = max(model.stamp, self.stamp)
        model.end_entry()
        if not model.start < key < model.end:
            assert isinstance(child, Failure)
            return
        assert isinstance(child, ShardState)
        right = Model(
            LIMITS, key, model.end, model.stamp, model.version + 1, model.revision, model.floor,
            answers=dict(model.answers), lows=dict(model.lows), newest=dict(model.newest),
            is_activated=True, keyed=set(model.keyed), executed=set(model.executed), over=model.over,
        )  # fmt: skip
        right.data = {key: model.data.pop(key) for key in [one for one in model.data if one >= right.start]}
        model.end, model.version = key, model.version + 1
        self.pairs.append(Pair(child, right, []))

    def flush(self) -> None:
        """Flush all shards at one point, then reload each from that flush."""
        for pair in self.pairs:
            self.store.flush(pair.state.group, pair.state.change())
        for pair in self.pairs:
            group = pair.state.group
            pair.state = ShardState.load(group, self.store.images[group], self.store.sessions(group), self.store)

    def check(self) -> None:
        bound = PREFIX + b"k05"
        whole: dict[bytes, Found] = {}
        for pair in sorted(self.pairs, key=lambda one: one.state.descriptor.start):
            state, model = pair.state, pair.model
            assert state.descriptor.start == bound, "a gap or an overlap"
            bound = state.descriptor.end
            whole |= model.data
            assert (state.revision, state.floor, state.stamp) == (model.revision, model.floor, model.stamp)
            assert state.descriptor.version == model.version
            assert (state.session_count, state.answer_count) == (len(model.newest), len(model.answers))
            assert state.answer_bytes == model.weight()
            executed = {session for session, _ in model.executed}
            assert {one for one in model.keyed if one in state.sessions.executed} == executed
        assert bound == PREFIX + b"k55"
        assert {key[4:]: _found(record) for key, record in self.store.records.items()} == whole

    def check_sessions(self) -> None:
        """Check that, after a flush, each shard has stored exactly the model's results."""
        for pair in self.pairs:
            records = self.store.sessions(pair.state.group)
            stored = {key: decode_session(data) for key, data in records.items() if len(key) != BLOCK_ID_BYTES}
            assert records.keys() - stored.keys() == pair.state.sessions.executed.blocks.keys()
            assert remembered(stored) == pair.model.answers
            assert {key: one.low for key, one in stored.items()} == pair.model.lows


def _command(frame: Frame) -> Write:
    command = write(
        *frame.operations, session=frame.session, low=frame.low, issued_at=frame.issued_at, version=frame.version
    )
    return FingerprintedWrite(*astuple(command), b"request") if frame.is_keyed else command


def _found(record: Record) -> Found:
    return Found(record.value, record.mod_revision, record.create_revision, record.version)

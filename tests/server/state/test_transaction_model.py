"""Random transactions, in one entry and in interleaved two-phase commits, against a serial model."""

import random
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from kvstore.operations import (
    Add,
    Delete,
    DeleteRange,
    Failure,
    Found,
    Get,
    Item,
    Page,
    Put,
    RangeDeleted,
    RangeIs,
    Txn,
    TxnDone,
    first_key,
)
from kvstore.operations.clipping import clip, clipped_accesses
from kvstore.operations.traits import footprint
from kvstore.operations.two_phase import Abort, Attempt, Committed, Decide, Decision, Forget, Prepare, Prepared, Resolve
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.shard_meta import StateLimits
from tests.server.state.keyspace import Keyspace
from tests.server.state.random_transactions import KEYS, Data, keys_in, random_counter_txn, random_txn, random_value


def holds(condition, data: Data) -> bool:
    if isinstance(condition, RangeIs):
        return [
            (key, data[key].mod_revision) for key in keys_in(data, condition.start, condition.end)
        ] == condition.keys
    difference = (data[condition.key].version if condition.key in data else 0) - condition.operand
    return {"==": difference == 0, "!=": difference != 0, "<": difference < 0, ">": difference > 0}[condition.operator]


class Refused(Exception):
    """An increment fails its transaction."""


def execute(operation, data: Data, revision: int):
    match operation:
        case Add(key=key):
            value = data[key].value if key in data else b"0"
            if not re.fullmatch(rb"-?\d+", value) or not -(2**63) <= int(value) + operation.delta < 2**63:
                raise Refused
            return execute(Put(0, key, b"%d" % (int(value) + operation.delta)), data, revision)
        case Put(key=key):
            old = data.get(key, Found(b"", 0, revision, 0))
            data[key] = Found(operation.value, revision, old.create_revision, old.version + 1)
            return revision
        case Get():
            return data.get(operation.key)
        case Delete():
            return revision if data.pop(operation.key, None) else 0
        case DeleteRange():
            gone = [data.pop(key) for key in keys_in(data, operation.start, operation.end)]
            return RangeDeleted(len(gone), revision if gone else 0, None)
    keys = sorted(keys_in(data, operation.start, operation.end), reverse=operation.reverse)
    page = {key: data[key] for key in keys[: operation.limit]}
    items = [Item(key, one.value, one.mod_revision, one.create_revision, one.version) for key, one in page.items()]
    cursor = items[-1].key + (b"" if operation.reverse else b"\0") if len(keys) > len(items) else None
    return Page(items, cursor, revision - 1)


def stored(keyspace: Keyspace) -> Data:
    return {key: record for key in KEYS if (record := keyspace.shard(key).get(key))}


@pytest.mark.parametrize("generate", [random_txn, random_counter_txn])
@pytest.mark.parametrize("seed", range(4))
def test_single_entry_matches_the_model(seed: int, generate) -> None:
    rng, keyspace = random.Random(seed), Keyspace()
    data: Data = {}
    seen: Data = {}
    for _ in range(300):
        txn, revision = generate(rng, seen), keyspace.shards[0].revision + 1
        seen = dict(data)
        failed = next((index for index, one in enumerate(txn.conditions) if not holds(one, data)), None)
        try:
            results = [execute(one, data, revision) for one in (txn.then if failed is None else txn.otherwise)]
        except Refused:
            data = dict(seen)
            assert keyspace.do(txn).reason == "increment_refused"
        else:
            assert keyspace.do(txn) == TxnDone(failed, results)
        assert stored(keyspace) == data


class Run:
    """The model applies a transaction at its Decide. Every unlocked key must agree with it at every step."""

    def __init__(self, seed: int, *, counters: bool = False) -> None:
        self.counters = counters
        self.rng = random.Random(seed)
        self.keyspace = Keyspace(StateLimits(answers_max=40 if seed % 2 else 10_000))
        self.data: Data = {}
        self.sent: list = []
        self.outcomes: Counter[str] = Counter()

    def send(self, operation):
        self.sent.append(operation)
        return self.keyspace.do(operation)

    def commit(self) -> Iterator[None]:
        keyspace = self.keyspace
        txn = (random_counter_txn if self.counters else random_txn)(self.rng, stored(keyspace))
        anchor = first_key(txn)
        attempt = Attempt(self.rng.randbytes(16), anchor, 0, keyspace.stamp)
        ranges = [one for one in keyspace.ranges if clipped_accesses(footprint(txn), *one)]
        votes, branch = [], None
        for start, end in ranges:
            yield
            votes.append(self.send(Prepare(0, start, end, attempt, clip(txn, start, end).txn)))
        yield
        if all(isinstance(vote, Prepared) for vote in votes):
            chosen = "then" if all(vote.failed is None for vote in votes) else "otherwise"
            valid = all(holds(one, stored(keyspace)) for one in txn.conditions)
            if any(isinstance(getattr(vote, chosen), Failure) for vote in votes):
                self.outcomes["refused"] += 1
            elif isinstance(self.send(Decide(0, anchor, attempt, chosen, ranges, TxnDone(None, []))), Committed):
                assert valid == (chosen == "then")
                branch = chosen
                for operation in getattr(txn, branch):
                    execute(operation, self.data, 1)
        self.outcomes[branch or "aborted"] += 1
        for key, end in ranges:
            cursor = key
            while cursor is not None:
                yield
                cursor = self.send(Resolve(0, cursor, end, attempt, branch)).cursor
        self.send(Forget(0, anchor, attempt.id))
        yield
        assert self.send(Abort(0, anchor, attempt)) in (Decision(branch), Decision(None, certain=False))

    def disturb(self) -> None:
        rng, keyspace = self.rng, self.keyspace
        parts = [part for shard in keyspace.shards for held in shard.locks.parts.values() for part in held]
        match rng.randrange(24):
            case 0:
                keyspace.split(rng.choice(KEYS))
            case 1 if len(keyspace.shards) > 2:
                keyspace.merge(rng.randrange(len(keyspace.shards) - 1))
            case 2 if rng.random() < 0.3:
                keyspace.restart()
            case 3 if parts:
                part = rng.choice(parts)
                decision = self.send(Abort(0, part.attempt.anchor, part.attempt))
                self.send(Resolve(0, part.start, part.end, part.attempt, decision.branch))
            case 4 | 5 | 6:
                put = Put(0, rng.choice(KEYS), random_value(rng, counters=self.counters))
                write = Add(0, put.key, rng.randint(-6, 6)) if self.counters and rng.random() < 0.5 else put
                if not isinstance(keyspace.do(put if write is put else Txn(0, [], [write])), Failure):
                    execute(write, self.data, 1)
            case 7 | 8 | 9 | 10 if self.sent:
                for operation in self.sent[-rng.choice([3, 15, 150]) :][:8]:
                    keyspace.do(operation)

    def finish(self, *, attempts: int, at_once: int) -> None:
        coordinators = [self.commit() for _ in range(attempts)]
        while coordinators:
            coordinator = self.rng.choice(coordinators[:at_once])
            if next(coordinator, "finished"):
                coordinators.remove(coordinator)
            self.keyspace.stamp += 10
            self.disturb()
            self.check()
        assert [shard.locks.meta for shard in self.keyspace.shards] == [None] * len(self.keyspace.shards)

    def check(self) -> None:
        for key in KEYS:
            found, expected = self.keyspace.read(Get(0, key)), self.data.get(key)
            if found is not LOCKED:
                assert (found and (found.value, found.version)) == (expected and (expected.value, expected.version))


@pytest.mark.parametrize("seed", range(8))
def test_two_phase_commits_are_serial_through_duplicates_splits_and_merges(seed: int) -> None:
    run = Run(seed)
    run.finish(attempts=100, at_once=3)
    assert set(run.outcomes) == {"then", "otherwise", "aborted"}


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(8))
def test_shared_increments_are_serial_and_never_overflow(seed: int) -> None:
    """The model raises if a committed increment cannot be applied."""
    run = Run(seed, counters=True)
    run.finish(attempts=200, at_once=5)
    assert set(run.outcomes) >= {"then", "aborted", "refused"}

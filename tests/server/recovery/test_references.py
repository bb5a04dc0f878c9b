"""Seeded histories of transactions and leases over three shards, each of which then loses a random end of its log.

The shards are real state machines. The coordinator, resolver and sweeper are models that send the same operations.
"""

import random
from collections import Counter

import msgspec
import pytest

from kvstore.base.shards import ShardDescriptor, keyspace_prefix, keyspace_range
from kvstore.operations import Failure, LeasedPut, Put, Txn, TxnDone, encode
from kvstore.operations.clipping import clip, contains
from kvstore.operations.leases import DeleteLeased, ForgetKeys, GrantLease, InspectLease, RevokeLease, home_key
from kvstore.operations.two_phase import Abort, Attempt, Decide, Forget, Prepare, Resolve
from kvstore.server.recovery.keyspace import Keyspace, Shard
from kvstore.server.recovery.references import References, references_of
from kvstore.server.recovery.repairs import check_keyspace
from kvstore.server.state.command import Write, decode_entry, encode_payload
from kvstore.server.state.shard import ShardState
from raft import ConfState, Entry, EntryKind
from tests.server.state.fake_store import FakeStore

RANGES = [(b"", b"H"), (b"H", b"c"), (b"c", b"")]
FIRST_BYTES = [b"A", b"M", b"x"]
PREFIX = keyspace_prefix(1)
WINDOW_MS = 600_000
SEEDS = 300


class Machine:
    def __init__(self, at):
        self.range = start, end = RANGES[at]
        descriptor = ShardDescriptor(2 + at, 1, PREFIX + start, PREFIX + end if end else keyspace_range(1)[1], 1, 1, ())
        self.store, self.log = FakeStore(), []
        self.state = ShardState.create(
            2 + at, descriptor, ConfState(voters=(1,)), applied_index=0, applied_term=1, stamp=0, store=self.store
        )

    def apply(self, data):
        self.log.append(Entry(1, len(self.log) + 1, EntryKind.NORMAL, data))
        stamp, _, writes = decode_entry(data)
        return self.state.apply_entry(len(self.log), 1, stamp, writes)[0]

    def run(self, stamp, *operations):
        return self.apply(encode_payload(stamp, [Write(1, b"", 0, 0, msgspec.Raw(encode(operations)))]))


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.machines = [Machine(at) for at in range(3)]
        self.now = 10 * WINDOW_MS
        self.leases, self.leased, self.transfers = [], [], []

    def owner(self, key):
        return next(one for one in self.machines if contains(*one.range, key))

    def send(self, operation):
        return self.owner(operation.key).run(self.now, operation)[0]

    def commit(self, puts):
        attempt = Attempt(self.rng.randbytes(16), puts[0].key, self.now, self.now)
        keys = [one.key for one in puts] + [home_key(one.lease) for one in puts if isinstance(one, LeasedPut)]
        ranges = [one for one in RANGES if any(contains(*one, key) for key in keys)]
        branch = "then"
        for bounds in self.rng.sample(ranges, len(ranges)):
            vote = self.send(Prepare(0, *bounds, attempt, clip(Txn(0, [], puts), *bounds).txn))
            if isinstance(vote, Failure) or isinstance(vote.then, Failure):
                branch = None
            yield
        if branch and isinstance(
            self.send(Decide(0, attempt.anchor, attempt, branch, ranges, TxnDone(None, []))), Failure
        ):
            branch = None
        for bounds in ranges:
            yield
            self.send(Resolve(0, *bounds, attempt, branch))
        yield
        self.send(Forget(0, attempt.anchor, attempt.id))

    def sweep(self, lease):
        info = self.owner(home_key(lease)).state.read(1, [InspectLease(0, lease, 1_000)])[0]
        if info is None:
            return
        ended, detached = self.owner(home_key(lease)).state.leases.at(PREFIX + home_key(lease)).ended, []
        for key in info.unverified:
            state = self.owner(key).state
            found = state.leases.of_key(PREFIX + key)
            if state._executor.is_locked(PREFIX + key):
                continue
            if (
                found is None
                or found.lease != lease
                or (ended and self.send(DeleteLeased(0, key, lease, found.revision)))
            ):
                detached.append(key)
        self.send(ForgetKeys(0, lease, info.serial, detached, True))

    def live(self, steps):
        rng, running = self.rng, []
        for number in range(steps):
            self.now += rng.choice([1, 1, 5, 4_000])
            choice = rng.random()
            if running and choice < 0.7:
                if next(task := rng.choice(running), True):
                    running.remove(task)
            elif choice < 0.77:
                keys = [first + b"%d" % number for first in rng.sample(FIRST_BYTES, rng.choice([2, 3]))]
                self.transfers.append(keys)
                running.append(self.commit([Put(0, key, b"v") for key in keys]))
            elif choice < 0.82 or not self.leases:
                self.leases.append(lease := rng.randrange(1, 1 << 40))
                self.send(GrantLease(0, lease, 60_000))
            elif choice < 0.91:
                self.leased.append(key := rng.choice(FIRST_BYTES) + b"-leased-%d" % number)
                running.append(self.commit([LeasedPut(0, key, b"leased", rng.choice(self.leases))]))
            elif choice < 0.94 and self.leased:
                self.send(Put(0, rng.choice(self.leased), b"plain"))
            elif choice < 0.99:
                lease = rng.choice(self.leases)
                if rng.random() < 0.5:
                    self.send(RevokeLease(0, lease))
                self.sweep(lease)
            else:
                self.now += WINDOW_MS

    def recover(self, *, bytes_max):
        rng, shards = self.rng, []
        for machine in self.machines:
            if rng.random() < 0.3:  # a snapshot's lock
                machine.run(self.now, Prepare(0, *machine.range, Attempt(rng.randbytes(16), None, 0, self.now), None))
        for at, machine in enumerate(self.machines):
            if recovered := rng.random() < 0.6:
                kept = machine.log[: max(0, len(machine.log) - rng.choice([0, 1, 2, 3, 5, 10, 30]))]
                machine = self.machines[at] = Machine(at)
                for entry in kept:
                    machine.apply(entry.data)
            log = machine.log[rng.choice([0, 0, len(machine.log) // 2, len(machine.log)]) :]
            seen = references_of(machine.state, machine.store, log, bytes_max=bytes_max)
            seen = msgspec.json.decode(msgspec.json.encode(seen), type=References)
            shards.append(Shard(2 + at, machine.range, recovered, seen))
        self.evidence = [shard.seen for shard in shards]
        findings = check_keyspace(Keyspace("default", shards))
        for shard, machine in zip(shards, self.machines, strict=True):
            assert shard.recovered or not shard.repairs
            for operations in shard.repairs:
                assert not any(isinstance(one, Failure) for one in machine.run(0, *operations))
        return findings

    def resolve(self):
        """The cluster starts so much later that all stored outcomes expire."""
        self.now += 2 * WINDOW_MS
        for machine in self.machines:
            machine.run(self.now, Put(0, machine.range[0] + b"!", b""))
        for machine in self.machines:
            for part, *_ in list(machine.state.locks.parts.values()):
                branch = part.attempt.anchor and self.send(Abort(0, part.attempt.anchor, part.attempt)).branch
                self.send(Resolve(0, *machine.range, part.attempt, branch))
        assert not any(machine.state.locks.parts for machine in self.machines)

    def value(self, key):
        found = self.owner(key).state.get(key)
        return found and found.value


def covered(findings, key):
    return [one for one in findings if not one.repaired and any(contains(*bounds, key) for bounds in one.ranges)]


def check_transfers(world, findings, seen):
    for keys in world.transfers:
        missing = [key for key in keys if world.value(key) is None]
        named = [one for one in findings if one.kind == "transaction" and set(one.keys) & set(keys)]
        if 0 < len(missing) < len(keys):
            assert not any(one.repaired and "aborted" in one.message for one in named)
            for key in missing:
                about = [one for one in covered(findings, key) if one.kind == "range" or one in named or not one.keys]
                assert about, f"{keys} is torn without a finding"
                seen["named" if any(one in named for one in about) else "in a range"] += 1
        for one in named:
            if "TORN" in one.message:
                assert all(any(contains(*bounds, key) for key in missing) for bounds in one.ranges), one
            elif one.repaired and "aborted" in one.message:
                assert missing == keys
                seen["aborted"] += 1
            elif one.repaired:
                assert all(world.value(key) for key in one.keys)
                seen["completed"] += 1


def check_leases(world, findings, seen):
    plain = [key for key in world.leased if world.value(key) == b"plain"]
    for lease in world.leases:
        world.send(RevokeLease(0, lease))
        world.sweep(lease)
    assert all(world.value(key) == b"plain" for key in plain)
    for key in world.leased:
        if world.value(key) == b"leased":
            by_hand = any("NEVER" in one.message and key in one.keys for one in findings)
            assert by_hand or not all(one.all_leases for one in world.evidence), f"{key} outlives its lease"
            assert by_hand or any(one.kind == "range" for one in findings)
    for one in findings:
        seen.update(
            text for text in ("lost track", "no longer exists", "old value", "alive without") if text in one.message
        )


@pytest.mark.slow
@pytest.mark.parametrize("bytes_max", [1 << 20, 1_000])
def test_everything_broken_is_repaired_or_named(bytes_max):
    seen = Counter()
    for seed in range(SEEDS):
        world = World(seed)
        world.live(120)
        findings = world.recover(bytes_max=bytes_max)
        world.resolve()
        try:
            check_transfers(world, findings, seen)
            check_leases(world, findings, seen)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    expected = {"named", "in a range", "aborted", "completed", "lost track", "no longer exists", "old value"}
    assert seen.keys() >= expected | {"alive without"}


def test_shards_that_lost_nothing_have_no_findings():
    world = World(1)
    for number in range(5):
        list(world.commit([Put(0, first + b"%d" % number, b"v") for first in FIRST_BYTES]))
    shards = [
        Shard(2 + at, one.range, True, references_of(one.state, one.store, one.log, bytes_max=1 << 20))
        for at, one in enumerate(world.machines)
    ]
    assert check_keyspace(Keyspace("default", shards)) == []
    assert not any(shard.repairs for shard in shards)

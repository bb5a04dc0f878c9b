"""TTLs in the state machine, and the timelines that bound their start times."""

import random

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.operations import (
    Batch,
    Cas,
    Delete,
    DeleteRange,
    GetTtl,
    Incr,
    Item,
    Mutation,
    Put,
    Restore,
    ScanTtls,
    SetTtl,
    TimedCas,
    TimedPut,
    TimedRestore,
)
from kvstore.server.state import timeline
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Checkpoint, Configure, Expire, Step
from kvstore.server.state.shard_meta import StateLimits
from kvstore.storage.planes import TIMERS
from tests.server.state.machine import PREFIX, Machine, write
from tests.server.state.stores import FailingStore


def maintain(machine: Machine, step: Step, version: int = 1) -> None:
    machine.entry(Maintain.of(version, [step]))


def expiry(machine: Machine, *keys: bytes) -> Expire:
    return Expire(TIMERS, [(PREFIX + key, machine.state.timers.get(PREFIX + key).serial) for key in keys])


@pytest.mark.parametrize(
    ("operation", "ttl_ms"),
    [
        (Put(0, b"k", b"2"), 0),
        (TimedPut(0, b"k", b"2", 70), 70),
        (Cas(0, b"k", b"2", 1), 0),
        (Cas(0, b"k", None, 1), None),
        (TimedCas(0, b"k", b"2", 1, None, 70), 70),
        (TimedCas(0, b"k", b"2", 9, None, 70), 50),
        (Delete(0, b"k"), None),
        (DeleteRange(0, b"", b""), None),
        (Batch(0, [TimedPut(0, b"k", b"2", 70), Put(0, b"k", b"3")]), 0),
        (Batch(0, [Delete(0, b"k"), TimedCas(0, b"k", b"2", 1, None, 70)]), 70),
        (Batch(0, [TimedPut(0, b"k", b"2", 70), Cas(0, b"other", b"", 9)]), 50),
        (Incr(0, b"k", 1, 70), 50),
        (SetTtl(0, b"k", 70), 70),
        (SetTtl(0, b"k", 0), 0),
        (Restore(0, b"", 9, [Item(b"k", b"2", 9, 9, 1)]), 0),
        (TimedRestore(0, b"", 9, [Item(b"k", b"2", 9, 9, 1)], [70]), 70),
        (TimedRestore(0, b"", 9, [Item(b"k", b"2", 1, 1, 1)], [70]), 50),
    ],
)
def test_a_write_keeps_replaces_or_removes_the_timer(operation: Mutation, ttl_ms: int | None) -> None:
    machine = Machine()
    machine.plain(Incr(0, b"k", 1, 50))
    proposed = expiry(machine, b"k")
    machine.reload()
    machine.do(operation)
    left, page = machine.state.read(1, [GetTtl(0, b"k"), ScanTtls(0, b"", b"")])
    assert (left, page.ttls_ms) == (ttl_ms, [] if ttl_ms is None else [ttl_ms])
    assert (machine.store.get(TIMERS + PREFIX + b"k") is not None) == bool(ttl_ms)
    maintain(machine, proposed)
    assert (machine.state.get(b"k") is None) == (ttl_ms in (None, 50))


def test_expiry_is_a_change_but_a_new_ttl_is_not() -> None:
    machine, deltas = Machine(), []
    maintain(machine, Configure(Settings(0, 1_000, 1_000)))
    machine.plain(Put(0, b"k", b"v"))
    machine.state.observer = deltas.append
    assert machine.plain(SetTtl(0, b"k", 5), SetTtl(0, b"missing", 5)) == [1, 0]
    maintain(machine, expiry(machine, b"k"), version=2)
    assert not deltas
    maintain(machine, expiry(machine, b"k"))
    (change,) = deltas[0].changes
    assert (change.key, change.revision, change.record, change.previous.value) == (b"k", 2, None, b"v")


def test_large_values_end_an_expiry_step_early() -> None:
    machine = Machine(StateLimits(delete_range_bytes_max=10))
    machine.plain(*[TimedPut(0, key, bytes(6), 5) for key in (b"a", b"b", b"c")])
    maintain(machine, expiry(machine, b"a", b"b", b"c"))
    assert machine.state.expired == 2


@pytest.mark.parametrize("age_ms", [None, 900])
def test_a_checkpoint_does_not_affect_later_timers(age_ms: int | None) -> None:
    machine = Machine()
    timers = machine.state.timers
    machine.plain(TimedPut(0, b"k", b"", 1_000))
    step = Checkpoint(TIMERS, timers.serial, timeline.shifted(timers.elapsed, -age_ms) if age_ms else ())
    machine.plain(SetTtl(0, b"k", 1_000))
    maintain(machine, step)
    assert timers.get(PREFIX + b"k").deadline(timers.elapsed, 0) == 1_000


def test_a_storage_error_rolls_timers_back() -> None:
    machine = Machine(store=(store := FailingStore()))
    machine.plain(TimedPut(0, b"a", b"", 5), TimedPut(0, b"b", b"", 5))
    entry = (Maintain.of(1, [expiry(machine, b"a")]), write(TimedPut(1, b"c", b"", 5), Delete(2, b"b")))
    before = machine.dump()
    for reads in range(5):
        store.reads_left = reads
        with pytest.raises(DamagedRecord):
            machine.entry(*entry)
        assert machine.dump() == before


@pytest.mark.parametrize("rates", [(1,), (0, 0.5, 1, 2)])
def test_timelines_are_small_never_early_and_precise_with_a_steady_clock(rates: tuple[float, ...]) -> None:
    rng = random.Random(1)
    halves, started = [], []
    for _ in range(2):
        leader, follower, now, serial = (), (), 0, 0
        for number in range(400):
            now += (step := rng.randrange(100, 100_000))
            serial += int(step * rng.choice(rates)) * timeline.SERIALS_PER_MS + 1
            started.append((serial, now))
            leader = timeline.extended(leader, serial, serial, now + rng.randrange(20))
            follower = timeline.extended(follower, serial, serial, now + rng.randrange(90))
            if number % 40 == 0:
                follower = timeline.thinned(timeline.tightest(follower, leader), now)
            assert len(follower) <= 2 * timeline.SPANS_MAX
        halves.append(follower)
    merged = timeline.thinned(timeline.loosest(*halves), now)
    errors = [timeline.span_of(merged, serial).start(serial) - at for serial, at in started]
    assert min(errors) >= 0
    if rates == (1,):
        assert max(errors) <= 2 * timeline.JITTER_MS

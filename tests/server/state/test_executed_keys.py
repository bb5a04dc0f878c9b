"""A keyed request is executed once in its window, even if its result is dropped. test_merge.py checks the model."""

import random

import pytest
from msgspec.structs import astuple

from kvstore.base.errors import DamagedRecord
from kvstore.base.time_corrections import Correction, Corrections
from kvstore.operations import Incr
from kvstore.server.state.command import FingerprintedWrite, Maintain, OwnedWrite
from kvstore.server.state.exactly_once import RESULT_DROPPED
from kvstore.server.state.executed_keys import BLOCK_BYTES, ExecutedKeys, encode_block
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_5, RULES_0_7, Activate, CorrectTime, TrimResults
from kvstore.server.state.shard_meta import StateLimits
from tests.server.state.machine import GROUP, OTHER, SESSION, STAMP, Machine, write

WINDOW = StateLimits().window_ms


def activated(rules=RULES_0_7):
    machine = Machine(StateLimits(answers_max=20))
    maintain(machine, Activate(Settings(1, 0, 0), rules))
    return machine


def maintain(machine, step, stamp=STAMP):
    machine.entry(Maintain.of(1, [step]), stamp=stamp)


def pay(machine, stamp, session=SESSION, alias=None):
    """Like a REST write without Kv-Issued-At, each attempt has the current time."""
    fields = astuple(write(Incr(1, b"revenue", 40), session=session, low=1, issued_at=stamp))
    command = FingerprintedWrite(*fields, b"pay") if alias is None else OwnedWrite(*fields, b"pay", alias)
    return machine.entry(command, stamp=stamp)[0][0]


def evict(machine):
    for number in range(20):
        machine.entry(write(Incr(1, b"other", 1), session=b"%016d" % number, issued_at=STAMP + 1), stamp=STAMP + 1)


def trim(machine):
    maintain(machine, TrimResults(STAMP + 100, 0), STAMP + 100)


@pytest.mark.parametrize("drop", [evict, trim])
def test_a_key_is_remembered_for_its_window_and_then_leaves_nothing(drop):
    machine = activated()
    assert pay(machine, STAMP).value == b"40"
    drop(machine)
    for stamp in (STAMP + 200, STAMP + WINDOW):
        assert pay(machine, stamp) == RESULT_DROPPED
        machine.reload()
    machine.entry(stamp=STAMP + WINDOW + WINDOW // 10)
    machine.flush()
    assert (machine.store.sessions(GROUP), machine.state.sessions.memory_bytes) == ({}, 0)
    assert pay(machine, machine.state.stamp).value == b"80"


@pytest.mark.parametrize("drop", [evict, trim])
def test_a_shard_follows_the_previous_release_until_it_is_activated(drop):
    machine = activated(RULES_0_5)
    pay(machine, STAMP)
    drop(machine)
    assert pay(machine, STAMP + 200).value == b"80"


def test_a_key_from_before_the_activation_is_remembered_if_its_result_was_still_there():
    machine = activated(RULES_0_5)
    pay(machine, STAMP)
    maintain(machine, Activate(Settings(1, 0, 0), RULES_0_7))
    trim(machine)
    assert pay(machine, STAMP + 200) == RESULT_DROPPED


def test_other_sessions_and_expired_results_take_no_memory():
    machine = activated()
    evict(machine)
    assert machine.state.floor and not machine.state.sessions.executed.size
    pay(machine, STAMP + 2)
    machine.entry(stamp=STAMP + WINDOW + 200)
    assert not machine.state.sessions.memory_bytes


def test_a_key_belongs_to_its_caller_and_is_found_under_its_alias():
    machine = activated()
    pay(machine, STAMP, SESSION + b"ada", SESSION)
    pay(machine, STAMP, OTHER, OTHER + b"ada")  # before authentication was required
    trim(machine)
    assert [pay(machine, STAMP + 200, one + b"ada", one) for one in (SESSION, OTHER)] == [RESULT_DROPPED] * 2
    assert pay(machine, STAMP + 200, SESSION + b"bob", SESSION).value == b"120"


def test_a_correction_of_the_time_does_not_count_as_age():
    machine, later = activated(), STAMP + 100 * WINDOW
    pay(machine, STAMP)
    trim(machine)
    maintain(machine, CorrectTime(Corrections((Correction(later, 0, 0),)), later), STAMP + 200)
    machine.reload()
    assert [pay(machine, stamp) for stamp in (later + 1, later + WINDOW - 1)] == [RESULT_DROPPED] * 2
    machine.entry(stamp=later + WINDOW)
    assert not machine.state.sessions.executed.size


def test_the_blocks_depend_only_on_the_keys_and_hold_no_others():
    rng = random.Random(1)
    keys = [(rng.randbytes(16), STAMP + rng.randrange(WINDOW // 5)) for _ in range(1_000)]
    whole, left, right = (ExecutedKeys(WINDOW) for _ in range(3))
    whole.add(keys)
    for at in range(0, 600, 100):
        left.add(keys[at : at + 150])
    right.add(reversed(keys[400:]))
    left.absorb(right)
    assert left.blocks == whole.blocks
    assert left.size == whole.size_of_caller(SESSION) == 8 * len(keys) + BLOCK_BYTES * len(whole.blocks)
    assert all(key in left for key, _ in keys)
    assert not any(rng.randbytes(16) in left for _ in range(1_000))


def test_the_stored_form_stays_the_same():
    executed = ExecutedKeys(WINDOW)
    executed.add([(SESSION + b"ada", STAMP)])
    assert {key.hex(): encode_block(block).hex() for key, block in executed.blocks.items()} == {
        "000000000000001000a8b0e7c330bf": "02e16d0abfeb887427"
    }


def test_any_record_is_loaded_or_reported_as_damaged():
    rng, loaded = random.Random(1), 0
    for _ in range(500):
        record = rng.choice((b"", b"\1", b"\2", b"\2")) + rng.randbytes(rng.randrange(18))
        executed, block_id = ExecutedKeys(WINDOW), rng.randbytes(15)
        try:
            executed.load(block_id, record)
        except DamagedRecord:
            assert not executed.size
        else:
            loaded += 1
            assert encode_block(executed.blocks[block_id]) == record
    assert 0 < loaded < 100

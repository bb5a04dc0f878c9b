"""The table of traits, the costs that it gives, and the limits that decoding takes from them."""

import contextlib
import random

import pytest
from msgspec.structs import replace

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import COST_BYTES, FRAME_COST_MAX, Limits
from kvstore.operations import (
    Batch,
    Delete,
    DeleteRange,
    Get,
    Put,
    Scan,
    Txn,
    decode_mutations,
    decode_reads,
    encode,
    traits,
)
from kvstore.operations.codec import first_priority
from kvstore.operations.etcd import NestedTxn, Range, Remove, Update
from kvstore.operations.leases import RenewLease
from kvstore.operations.traits import Priority
from tests.cost import at_most_lines
from tests.operations.generated import generate

PUT = Put(0, b"k", b"v")


def test_an_operation_without_a_row_is_an_error():
    class Append(Put, tag=99):
        pass

    with pytest.raises(TypeError, match="no row for Append"):
        traits.require_rows([Put, Append])


@pytest.mark.parametrize(
    ("operations", "size", "cost"),
    [
        ([PUT, Get(0, b"k")], 0, 2),
        ([PUT], 10 * COST_BYTES, 11),
        ([Batch(0, [PUT] * 700)], 0, 700),
        ([Txn(0, [], [PUT] * 3, [DeleteRange(0, b"a", b"b", 50)])], 0, 50),
        ([Scan(0, b"", b"", 160)], 0, 11),
        ([NestedTxn(0, [], [Remove(b"k", b"k\0"), Range(0, b"k", b"k\0")])], 0, 2),
        ([NestedTxn(0, [], [NestedTxn(0, [], [Update(b"k", b""), Remove(b"a", b"b")])])], 0, 1_001),
    ],
)
def test_cost(operations, size, cost):
    assert traits.cost(operations, size) == cost


def test_every_operation_has_a_cost_and_shows_its_priority_undecoded():
    for operation, _, valid in generate(seed=2, count=3):
        if valid:
            assert traits.cost([operation]) >= 1, operation
            for count in (1, 16):
                assert first_priority(encode([operation] * count)) is traits.priority([operation]), operation


def test_no_field_of_a_callers_operation_holds_more_than_a_value():
    """Add a case to kvstore/operations/validation.py. Without one, only an operation's key is checked."""
    oversize, unchecked = bytes(Limits().value_bytes_max + 1), set()
    for operation, write, valid in generate(seed=4, count=5):
        for name in operation.__struct_fields__ if valid and type(operation) in traits.PUBLIC else ():
            if isinstance(getattr(operation, name), bytes):
                with contextlib.suppress(Invalid, TooLarge):
                    (decode_mutations if write else decode_reads)(
                        encode([replace(operation, **{name: oversize})]), Limits()
                    )
                    unchecked.add(f"{type(operation).__name__}.{name}")
    assert unchecked == set()


def test_one_ordinary_operation_makes_a_frame_ordinary():
    assert traits.priority([RenewLease(0, 1)] * 2) is Priority.RENEWAL
    assert traits.priority([RenewLease(0, 1), PUT]) is Priority.ORDINARY


def test_a_costly_frame_is_refused_early_but_decodes_from_a_log():
    frame = encode([Batch(0, [PUT] * 1_000)] * 100)
    with at_most_lines(60_000), pytest.raises(TooLarge):
        decode_mutations(frame, Limits(), cost_max=FRAME_COST_MAX)
    assert len(decode_mutations(frame, Limits())) == 100


def test_one_operation_may_cost_anything():
    frame = encode([NestedTxn(0, [], [Update(b"k", b"")] * 5_000)])
    assert len(decode_mutations(frame, Limits(), cost_max=FRAME_COST_MAX)) == 1


def test_a_huge_list_is_refused_by_its_header():
    frame = encode([Batch(0, [Delete(0, b"k")] * 20_000)])
    with pytest.raises(TooLarge):
        decode_mutations(frame[:100] + b"\xc1" * 20_000, Limits())


def test_damaged_frames_get_typed_errors():
    rng, refused = random.Random(3), 0
    frames = [encode([one, one]) for one, write, _ in generate(seed=3, count=2) if write]
    frames.append(encode([Put(0, b"k", bytes(150_000))] * 2))
    for frame in frames * 10:
        damaged = bytearray(frame[: rng.choice((len(frame), rng.randrange(len(frame)) + 1))])
        damaged[rng.randrange(min(len(damaged), 24))] = rng.randrange(256)
        assert first_priority(bytes(damaged)) in Priority
        refused += 1
        with contextlib.suppress(Invalid, TooLarge):
            decode_mutations(bytes(damaged), Limits(), cost_max=FRAME_COST_MAX)
            refused -= 1
    assert refused > len(frames)

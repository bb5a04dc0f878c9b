"""Encodes and decodes the operations of a frame. The leader copies the validated bytes into the log entry.

Invariant: for any input, `decode_mutations` and `decode_reads` return operations within the hard limits or raise
           Invalid or TooLarge.
"""

import math
from collections.abc import Iterable
from typing import get_args

import msgspec

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import (
    FRAME_COST_MAX,
    FRAME_OPERATIONS_MAX,
    KIB,
    LONG_KEY_BYTES_MAX,
    Limits,
)
from kvstore.operations.etcd import NestedTxn, has_writes
from kvstore.operations.keys import (
    COUNTED_FIRST,
    Get,
    Put,
)
from kvstore.operations.kinds import Mutation, ReadOperation
from kvstore.operations.traits import TRAITS, Priority, Traits
from kvstore.operations.validation import (
    check_key,
    check_value,
)

_mutations = msgspec.msgpack.Decoder(list[Mutation])
_mutation: msgspec.msgpack.Decoder[Mutation] = msgspec.msgpack.Decoder(Mutation)
_undecoded = msgspec.msgpack.Decoder(list[msgspec.Raw])
_reads = msgspec.msgpack.Decoder(list[ReadOperation])
encode = msgspec.msgpack.Encoder().encode


AT_ONCE_BYTES_MAX = 256 * KIB  # a larger frame is decoded one operation at a time, so that decoding can stop early
_MALFORMED = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
FRAME_TOO_COSTLY = f"the operations of one frame may touch at most {FRAME_COST_MAX} keys; send them in several"
_BY_TAG = {kind.__struct_config__.tag: TRAITS[kind] for kind in get_args(Mutation | ReadOperation)}


def decode_mutations(data: bytes | msgspec.Raw, limits: Limits, *, cost_max: float = math.inf) -> list[Mutation]:
    """Decode and validate a frame's mutations. Raises Invalid or TooLarge.

    Validation stops once several operations exceed `cost_max`, not counting ranges. A log entry has no such limit.
    """
    operations: list[Mutation] = []
    count = _checked_length(data)
    value_bytes_max, cost = limits.value_bytes_max, count
    try:
        if len(data) <= AT_ONCE_BYTES_MAX or count == 1:
            decoded: Iterable[Mutation] = _mutations.decode(data)
        else:
            decoded = map(_mutation.decode, _undecoded.decode(data))
        for operation in decoded:
            operations.append(operation)
            if type(operation) is Put:
                if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                    check_key(operation.key)
                if len(operation.value) > value_bytes_max:
                    check_value(operation.value, limits)
                continue
            traits = TRAITS[type(operation)]
            traits.check(operation, limits)
            if traits.cost is not None and count > 1 and cost_max < math.inf:
                cost += traits.cost(operation, lambda start, end, limit: 0) - 1
                if cost > cost_max:
                    raise TooLarge(FRAME_TOO_COSTLY)
    except _MALFORMED as error:
        raise _refusal(error) from None
    return operations


def _checked_length(data: bytes | msgspec.Raw) -> int:
    if not 0 < (count := array_length(data)) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"malformed operations: a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {count}")
    return count


def _refusal(error: Exception) -> Invalid | TooLarge:
    if f"length <= {COUNTED_FIRST.max_length}" in str(error):
        return TooLarge(f"an operation has too many parts: {error}")
    return Invalid(f"malformed operations: {error}")


def decode_reads(data: bytes | msgspec.Raw, limits: Limits) -> list[ReadOperation]:
    """Decode and validate a frame's reads. Raises Invalid or TooLarge."""
    _checked_length(data)
    try:
        operations = _reads.decode(data)
    except _MALFORMED as error:
        raise _refusal(error) from None
    for operation in operations:
        if type(operation) is Get:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
        else:
            TRAITS[type(operation)].check(operation, limits)
            if type(operation) is NestedTxn and has_writes(operation):
                raise Invalid("a transaction that writes cannot be sent as a read")
    return operations


def gets_of(keys: list[bytes]) -> list[Get]:
    """Validate the keys of a Gets frame, and return its operations. Raises Invalid or TooLarge."""
    if not 0 < len(keys) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(keys)}")
    operations = [Get(0, key) for key in keys if 0 < len(key) <= LONG_KEY_BYTES_MAX]
    if len(operations) < len(keys):
        for key in keys:
            check_key(key)
    return operations


def array_length(data: bytes | msgspec.Raw) -> int:
    """The length in a MessagePack array header. Returns 0 for other data."""
    head = memoryview(data)
    first = head[0] if head else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC:
        return int.from_bytes(head[1:3], "big")
    if first == 0xDD:
        return int.from_bytes(head[1:5], "big")
    return 0


def first_traits(data: bytes | msgspec.Raw) -> Traits:
    """The row of a frame's first operation, without decoding it, or that of Put. The tag follows two array headers."""
    head = memoryview(data)[:5]
    at = 4 if head and head[0] == 0xDC else 2
    return _BY_TAG.get(head[at] if at < len(head) else None, TRAITS[Put])


def first_priority(data: bytes | msgspec.Raw) -> Priority:
    return first_traits(data).priority

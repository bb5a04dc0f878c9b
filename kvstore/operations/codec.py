"""Encodes and decodes the operations of a frame. The leader copies the validated bytes into the log entry.

Invariant: for any input, `decode_mutations` and `decode_reads` return operations within the hard limits or raise
           Invalid or TooLarge.
"""

from __future__ import annotations

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import (
    FRAME_OPERATIONS_MAX,
    LONG_KEY_BYTES_MAX,
    Limits,
)
from kvstore.operations.etcd import NestedTxn, has_writes
from kvstore.operations.keys import (
    Get,
    Put,
)
from kvstore.operations.kinds import Mutation, ReadOperation
from kvstore.operations.traits import TRAITS
from kvstore.operations.validation import (
    check_key,
    check_value,
)

_mutations = msgspec.msgpack.Decoder(list[Mutation])
_reads = msgspec.msgpack.Decoder(list[ReadOperation])
encode = msgspec.msgpack.Encoder().encode


def decode_mutations(data: bytes | msgspec.Raw, limits: Limits) -> list[Mutation]:
    """Decode and validate a frame's mutations. Raises Invalid or TooLarge."""
    try:
        operations = _mutations.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
    value_bytes_max = limits.value_bytes_max
    for operation in operations:
        if type(operation) is Put:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
            if len(operation.value) > value_bytes_max:
                check_value(operation.value, limits)
        else:
            TRAITS[type(operation)].check(operation, limits)
    return operations


def decode_reads(data: bytes | msgspec.Raw, limits: Limits) -> list[ReadOperation]:
    """Decode and validate a frame's reads. Raises Invalid or TooLarge."""
    try:
        operations = _reads.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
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
    """The length in a MessagePack array header. Returns 0 for other data, which decoding rejects later."""
    head = bytes(memoryview(data)[:5])
    first = head[0] if head else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC:
        return int.from_bytes(head[1:3], "big")
    if first == 0xDD:
        return int.from_bytes(head[1:5], "big")
    return 0

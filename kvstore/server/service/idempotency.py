"""Detects an Idempotency-Key that is reused for a different request.

The node that receives a REST write computes its fingerprint. The shard stores it with the result, and rejects a later
write that has the same key and another fingerprint.

Invariant: the fingerprint of a request is the same in every release, because a retry may reach any node.
"""

from hashlib import blake2b

from kvstore.operations import (
    Batch,
    BatchDone,
    Failure,
    Mutation,
    Result,
    encode,
)
from kvstore.operations.traits import TRAITS
from kvstore.server.state.exactly_once import KEY_REUSED


def fingerprint_of(operation: Mutation) -> bytes:
    return blake2b(encode(operation), digest_size=8).digest()


def checked_result(operation: Mutation, result: Result) -> Result:
    """The result, or KEY_REUSED if it belongs to another kind of operation.

    Results stored before the cluster reached version 0.3 have no fingerprint, so the shard returns them unchecked.
    """
    fits = type(result) is Failure or type(result) in TRAITS[type(operation)].results
    if isinstance(result, BatchDone) and isinstance(operation, Batch):
        fits = len(result.results) == len(operation.operations)
    return result if fits else KEY_REUSED

"""Bounds the memory of executed keys (state/executed_keys.py). They cannot be dropped, so a leader refuses new ones.

A caller's keys in one shard may take SHARE times the room that is left, in the shard and on the node. One caller alone
therefore fills seven eighths, and only the callers and keyspaces that hold much are refused.

Invariant: a retry of an executed request is never refused here.
"""

from collections.abc import Sequence

from kvstore.base.errors import Code, ShareExceeded
from kvstore.base.limits import KIB, MIB
from kvstore.operations import Mutation
from kvstore.operations.two_phase import Recall
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.frames import command_of
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Mutate, Refused

SHARD_BYTES_MAX = 32 * MIB  # four million keys
POOL_DIVISOR = 2  # the rest of the pool `stored_results` is for the results themselves
SHARE = 7
CALLER_BYTES_MIN = 128 * KIB  # even without room, which a split or the shards of other leaders may have taken
RETRY_AFTER_MS = 1_000
FULL = "the caller has used too many idempotency keys in this shard in the last 10 minutes"


def refuse_new_key(
    frame: Mutate, operations: Sequence[Mutation], state: ShardState, environment: Environment
) -> Refused | None:
    """For a frame with a fingerprint."""
    executed = state.sessions.executed
    if executed.size < CALLER_BYTES_MIN or all(type(one) is Recall for one in operations):
        return None
    node_room = environment.memory.stored_results.total // POOL_DIVISOR - environment.executed_bytes
    allowed = max(CALLER_BYTES_MIN, SHARE * min(node_room, SHARD_BYTES_MAX - executed.size))
    write = command_of(frame, environment)
    if executed.size_of_caller(write.session) < allowed or state.knows_request(write):
        return None
    environment.metrics.idempotency_refusals += 1
    return Refused(frame.id, 0, Code.OVERLOADED, FULL, True, RETRY_AFTER_MS, reason=ShareExceeded.reason)

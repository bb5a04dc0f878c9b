"""Hands a decoded frame to a replica on this node."""

from __future__ import annotations

from kvstore import operations as ops
from kvstore.base.errors import (
    Code,
)
from kvstore.host.driver import HostDriver
from kvstore.operations import (
    Mutation,
    ReadOperation,
)
from kvstore.operations.two_phase import FINISHING
from kvstore.replica.replica import Replica
from kvstore.replica.requests import ReplyTo, refusal
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused

_FINISHING_TAGS = frozenset({kind.__struct_config__.tag for kind in FINISHING})


def stage_write(host: HostDriver, replica: Replica, frame: Mutate, operations: list[Mutation], reply: ReplyTo) -> None:
    request = replica.stage_write(frame, operations, reply)
    if request is not None:
        host.track(request)
        host.mark(replica)


def queue_read(
    host: HostDriver, replica: Replica, frame: Read, operations: list[ReadOperation], reply: ReplyTo
) -> None:
    """Answer the read at once, or queue it for the next ReadIndex round."""
    request = replica.add_read(frame, operations, reply)
    if request is not None:
        host.track(request)
        host.mark_reading(replica)


def overloaded(replica: Replica, frame: Mutate | Read) -> Refused | None:
    """The refusal if the replica's queue is full.

    Shedding must cost less than serving, so the frame is not decoded, and a retry with a stored result is shed too.
    """
    writes = isinstance(frame, Mutate)
    queue = replica.proposals if writes else replica.reads
    if queue.admission.admits(queue.operations):
        return None
    if not replica.is_leader or (isinstance(frame, Read) and frame.max_staleness_ms != LINEARIZABLE):
        return None  # a redirect is more useful, and a stale read may not need the queue
    if writes:
        if _is_finishing(frame):
            return None
        replica.environment.metrics.proposals_dropped += ops.array_length(frame.operations)
    return refusal(frame.id, Code.OVERLOADED, f"too many {'writes' if writes else 'reads'} are queued")


def _is_finishing(frame: Mutate | Read) -> bool:
    """Whether the frame holds one step that ends a transaction: two short array headers precede its tag."""
    head = memoryview(frame.operations)[:3]
    return len(head) == 3 and head[0] == 0x91 and head[2] in _FINISHING_TAGS

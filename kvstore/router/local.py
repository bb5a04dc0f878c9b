"""Hands a decoded frame to a replica on this node."""

from __future__ import annotations

from kvstore.base import operations as ops
from kvstore.base.errors import (
    Code,
)
from kvstore.base.operations import (
    Mutation,
    ReadOperation,
)
from kvstore.base.stream import LINEARIZABLE, Mutate, Read, Refused
from kvstore.host.driver import HostDriver
from kvstore.replica.replica import Replica
from kvstore.replica.requests import ReplyTo, refusal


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
        replica.environment.metrics.proposals_dropped += ops.array_length(frame.operations)
    return refusal(frame.id, Code.OVERLOADED, f"too many {'writes' if writes else 'reads'} are queued")

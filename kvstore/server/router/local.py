"""Hands a decoded frame to a replica on this node."""

from kvstore import operations as ops
from kvstore.base.errors import (
    Code,
    DamagedRecord,
)
from kvstore.base.limits import FRAME_OPERATIONS_MAX
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import (
    Mutation,
    ReadOperation,
)
from kvstore.operations.codec import first_priority, first_traits
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica import read_path
from kvstore.server.replica.backlog import lane_of
from kvstore.server.replica.direct_reads import refuse_damaged
from kvstore.server.replica.key_memory import refuse_new_key
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import ReplyTo, refusal
from kvstore.server.resources.pool import BULK
from kvstore.wire.stream import KEY_WRITES, LINEARIZABLE, Mutate, Read, Refused


def stage_write(
    multiraft: MultiRaft, replica: Replica, frame: Mutate, operations: list[Mutation], reply: ReplyTo
) -> None:
    try:
        if not frame.session:
            _read_ahead(replica, operations)
        elif frame.fingerprint and (refused := _refuse_new_key(replica, frame, operations)) is not None:
            reply(refused)
            return
        request = replica.stage_write(frame, operations, reply)
    except DamagedRecord as error:  # met before the write was queued, so even one without a session can be repeated
        reply(refuse_damaged(replica, frame.id, error))
        return
    if request is not None:
        multiraft.track(request)
        multiraft.mark(replica)


def _refuse_new_key(replica: Replica, frame: Mutate, operations: list[Mutation]) -> Refused | None:
    if replica.state is None or not replica.is_leader:
        return None
    return refuse_new_key(frame, operations, replica.state, replica.environment)


def _read_ahead(replica: Replica, operations: list[Mutation]) -> None:
    """Read the record that a lone write without a session will replace, as for a plain REST request.

    If apply met the damage instead, the outcome would be unknown, and nobody could repeat the write. Apply usually
    finds the record in the store's cache. Raises DamagedRecord.
    """
    state = replica.state
    if state is None or len(operations) != 1 or type(write := operations[0]) not in KEY_WRITES or not replica.is_leader:
        return
    if type(write) is ops.Put and (state.settings is None or not state.settings.retains):
        return  # apply does not read it
    key = keyspace_prefix(state.descriptor.keyspace) + ops.first_key(write)
    if state.descriptor.covers(key):
        try:
            replica.environment.state_store.get_many([key])
        except DamagedRecord as error:
            replica.losses.require_only_copy(state, error)


def queue_read(
    multiraft: MultiRaft, replica: Replica, frame: Read, operations: list[ReadOperation], reply: ReplyTo
) -> None:
    """Answer the read at once, or queue it for the next ReadIndex round."""
    request = read_path.add_read(replica, frame, operations, reply)
    if request is not None:
        multiraft.track(request)
        multiraft.mark_reading(replica)
        if replica.bulk_reads.queue:
            multiraft.schedule_iteration()


def overloaded(replica: Replica, frame: Mutate | Read) -> Refused | None:
    """The refusal if the replica's queue is full.

    Shedding must cost less than serving, so the frame is not decoded, and a retry with a stored result is shed too.
    A frame that seems to fit its lane is checked again when it is staged.
    """
    size = len(frame.operations)
    if isinstance(frame, Mutate):
        backlog = replica.proposals.backlog
        if backlog.admits(BULK) or backlog.admits(lane_of(first_traits(frame.operations), 1, size)):
            return None
    elif replica.reads.admission.admits(replica.reads.operations) or frame.max_staleness_ms != LINEARIZABLE:
        return None  # a stale read may not need the queue
    elif first_priority(frame.operations):
        return None  # the service carries out a snapshot's renewal itself
    if not replica.is_leader or replica.state is None:
        return None  # a redirect is more useful
    metrics, writes = replica.environment.metrics, isinstance(frame, Mutate)
    cost = count = min(ops.array_length(frame.operations), FRAME_OPERATIONS_MAX)  # the header has not been validated
    if writes:
        metrics.proposals_dropped += count
        backlog.count_refusal()
        cost = max(count, size * backlog.cost // max(1, backlog.bytes))  # an estimate: it resembles the queued ones
    metrics.keyspace_shed[replica.state.descriptor.keyspace] += cost
    return refusal(frame.id, Code.OVERLOADED, f"too many {'writes' if writes else 'reads'} are queued")

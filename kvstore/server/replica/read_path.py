"""A replica's read path: accepts a frame of reads, decides when the state is recent enough, and answers it.

    add_read -> leader lease or staleness bound holds ----------------> _serve -> answer
             -> read_queue -> ReadIndex round -> serve_confirmed ----->        -> bulk_reads -> serve_bulk
                              (multiraft/reads)                                     -> lock_waits -> follow_locks

Invariant: range and shard epoch are checked in the same synchronous step that reads the value (`_read`).
Invariant: the leader lease is checked after the value is read, because the process may pause in between.
Invariant: a shard frozen for a merge serves no reads: the target may already be accepting writes to its keys.
"""

from collections.abc import Sequence
from functools import partial

from kvstore.base.errors import Code, DamagedRecord, TooLarge
from kvstore.base.limits import SLICE_SECONDS
from kvstore.operations import Get, ReadOperation, Result, traits
from kvstore.operations.etcd import ANY_STALENESS, NestedTxn, Range
from kvstore.server.config.node import ReadMode
from kvstore.server.replica.bulk_reads import BulkRead, is_bulk, is_unfinished, lacks_no_change
from kvstore.server.replica.direct_reads import refuse_damaged
from kvstore.server.replica.frames import check_features
from kvstore.server.replica.read_queue import Round
from kvstore.server.replica.replica import Replica, bounded
from kvstore.server.replica.requests import Answer, ReadRequest, ReplyTo, refusal
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import LINEARIZABLE, Read, Refused, Results
from raft import ReadState

FOLLOWER_READS = frozenset({Range, NestedTxn})
FOLLOWER_LAG_MS = 50  # a follower whose earlier reads have waited this long leaves new ones to the leader
_LEASE = ReadMode.LEASE  # looking up an enum member costs as much as a call


def add_read(replica: Replica, frame: Read, operations: list[ReadOperation], reply: ReplyTo) -> ReadRequest | None:
    """Answer a frame of reads immediately if possible. Otherwise queue it for a round, or refuse it."""
    state, environment = replica.state, replica.environment
    if state is not None and (refused := check_features(frame.id, operations, state, environment)):
        reply(refused)
        return None
    now_ms = environment.clock.boot_ms()
    request = ReadRequest(
        frame_id=frame.id,
        reply=reply,
        deadline_ms=now_ms + bounded(frame.timeout_ms),
        version=frame.version,
        max_staleness_ms=frame.max_staleness_ms,
        operations=operations,
        arrived_ms=now_ms,
        cost=traits.cost(operations),
    )
    if frame.max_staleness_ms == LINEARIZABLE:
        if not (replica.is_leader and state is not None) and not serves_as_follower(replica, operations, now_ms):
            reply(replica.refuse_as_follower(frame, operations))
            return None
        if environment.config.read_mode == _LEASE:
            replica.reads.need_timers += 1  # periodic heartbeats renew the leader lease
            if _answer_by_lease(replica, request):
                return None if request.reply is None else request  # it waits for its turn
    elif _answer_stale(replica, request):
        return None if request.reply is None else request  # it waits for a lock or its turn
    if replica.failed:
        request.answer(replica.refuse_here(frame.id))
        return None
    if not replica.reads.add(request):
        _shed_read(replica, request)
        return None
    return request


def serves_as_follower(replica: Replica, operations: Sequence[ReadOperation], now_ms: int) -> bool:
    """Whether a follower may queue these linearizable reads. They wait for the leader's read index, as a leader's do.

    Only the reads of the etcd API qualify: its keyspace is one shard, so nothing else can spread their load.
    """
    if replica.failed or replica.state is None or replica.installing or replica.starting or replica.removed:
        return False
    if replica.has_damage:
        return False
    if not replica.raw.leader_id or replica.reads.waited_ms(now_ms) > FOLLOWER_LAG_MS:
        return False
    return FOLLOWER_READS.issuperset(map(type, operations))


def _shed_read(replica: Replica, request: ReadRequest) -> None:
    if replica.state is not None:
        replica.environment.metrics.keyspace_shed[replica.state.descriptor.keyspace] += request.cost
    request.answer(refusal(request.frame_id, Code.OVERLOADED, "too many reads are queued for this shard"))


def _answer_by_lease(replica: Replica, request: ReadRequest) -> bool:
    """Answer under the leader lease. Return False if the read needs a ReadIndex round instead."""
    state, raw, environment = replica.state, replica.raw, replica.environment
    clock = environment.clock
    if state is None or state.merging is not None or replica.opening:
        return False
    if state.applied_index < raw.commit or not raw.lease_valid(clock.boot_ms()):
        return False
    if is_bulk(request):  # the lease held after it arrived, so the commit index above is a valid read index
        _serve(replica, request)
        serve_bulk(replica)
        return True
    results = _read(replica, request, request.operations)
    if isinstance(results, Refused):
        if results.code == Code.STALE_ROUTE:
            return False
        request.answer(results)
        return True
    if (state.locks.parts and LOCKED in results) or is_unfinished(request, results):
        return False
    if not raw.lease_valid(clock.boot_ms()):
        return False
    environment.metrics.keyspace_cost[state.descriptor.keyspace] += request.cost
    if replica.splits.key_sample.is_due(len(results)):
        replica.splits.key_sample.take([request.operations])
    _answer_read(replica, request, results, 0, may_wait=False)
    return True


def _answer_stale(replica: Replica, request: ReadRequest) -> bool:
    """Answer from local state. Return False if that may be staler than the request allows."""
    state = replica.state
    fresh_at = replica.reads.fresh_at_ms
    if state is None or replica.failed or state.merging is not None:
        return False
    if fresh_at < 0 and (request.max_staleness_ms != ANY_STALENESS or state.settings is None):
        return False
    age_ms = replica.environment.clock.boot_ms() - fresh_at
    if age_ms > request.max_staleness_ms:
        return False
    if replica.splits.key_sample.is_due(len(request.operations)):
        replica.splits.key_sample.take([request.operations])
    _serve(replica, request, age_ms)
    if replica.bulk_reads.queue:
        serve_bulk(replica)
    return True


def on_read_states(replica: Replica, states: Sequence[ReadState], now_ms: int) -> None:
    """Record confirmed ReadIndex rounds."""
    for state in states:
        if not replica.healing.on_read_state(state):
            replica.reads.on_read_state(state, now_ms)


def _note_served(replica: Replica, round_: Round) -> None:
    """Feed the slow log and the key sample before a round's reads are answered."""
    replica.environment.slow.on_reads(replica.group, round_)
    if replica.splits.key_sample.is_due(round_.operations):
        replica.splits.key_sample.take(request.operations for request in round_.requests)


def serve_confirmed(replica: Replica) -> None:
    """Answer reads whose index is applied. After SLICE_SECONDS the rest wait for the next iteration, so that many
    frames neither block the event loop nor delay the replies that are ready."""
    state, reads = replica.state, replica.reads
    if state is None or state.merging is not None:
        return
    if not reads.may_serve(state.applied_index):
        if replica.apply_queue.entries:
            _serve_unaffected(replica, state)
        return
    environment = replica.environment
    now_ms = environment.clock.boot_ms()
    until = environment.clock.perf() + SLICE_SECONDS
    while True:
        round_ = reads.confirmed[0]
        if not round_.served:
            _note_served(replica, round_)
        request = reads.take_served(now_ms)
        if request.max_staleness_ms == LINEARIZABLE:
            _serve(replica, request)
        else:
            age_ms = max(0, environment.clock.boot_ms() - reads.fresh_at_ms)
            _serve(replica, request, age_ms)
        if not reads.may_serve(state.applied_index):
            break
        if environment.clock.perf() > until:
            environment.work.behind[replica.group] = None
            break
    if replica.bulk_reads.queue:  # only now, so that the small reads of these rounds pass them
        serve_bulk(replica)


def _serve_unaffected(replica: Replica, state: ShardState) -> None:
    """While apply is behind, answer the gets that would return the same at their read index, for up to a slice.

    Other reads return the shard's revision, so they wait.
    """
    perf = replica.environment.clock.perf
    until = perf() + SLICE_SECONDS
    for round_ in [one for one in replica.reads.confirmed if not one.is_examined]:
        round_.is_examined = True
        if (changed := replica.proposals.keys_between(state.applied_index, round_.index, term=round_.term)) is None:
            continue
        for request in round_.requests:
            if request.max_staleness_ms == LINEARIZABLE and all(type(one) is Get for one in request.operations):
                keys = set(map(traits.first_key, request.operations))
                if all(map(keys.isdisjoint, changed)):
                    _serve(replica, request)
            if perf() > until:
                return


def _serve(replica: Replica, request: ReadRequest, age_ms: int = 0) -> None:
    """Serve a read for which the applied state is recent enough. A bulk read is only queued, for `serve_bulk`."""
    state, environment = replica.state, replica.environment
    if request.reply is None:
        return
    if state is None or not is_bulk(request):
        results = _read(replica, request, request.operations)
        if isinstance(results, Refused):
            request.answer(results)
        elif is_unfinished(request, results) and replica.bulk_reads.has_room(request):
            replica.bulk_reads.add(request, age_ms)
        else:
            assert state is not None
            environment.metrics.keyspace_cost[state.descriptor.keyspace] += request.cost
            _answer_read(replica, request, results, age_ms, may_wait=True)
    elif lacks_no_change(request, state.revision):
        request.cost = 1  # it was assumed to fill a page
        _serve(replica, request, age_ms)
    elif not replica.bulk_reads.has_room(request):
        _shed_read(replica, request)
    else:
        replica.bulk_reads.add(request, age_ms)


def serve_bulk(replica: Replica, *, in_slice: bool = False) -> None:
    """Serve bulk reads while the node has time for them. `in_slice`: the scheduler has allowed one step."""
    environment, bulk = replica.environment, replica.bulk_reads
    work, read, finish = environment.long_work.reads, partial(_read, replica), partial(_finish_bulk, replica)
    while bulk.queue and replica.state is not None and (in_slice or work.is_free):
        began, in_slice = environment.clock.perf(), False
        bulk.step(replica.state.descriptor.keyspace, read, finish)
        work.spend(began)
    if bulk.queue and replica.state is not None:
        environment.work.bulk_reading[replica.group] = None


def _finish_bulk(replica: Replica, read: BulkRead) -> None:
    """After a lock wait, a frame is read again in one step. So one of several steps returns LOCKED instead."""
    _answer_read(replica, read.request, read.results, read.age_ms, may_wait=read.steps == 1)


def _read(replica: Replica, request: ReadRequest, operations: Sequence[ReadOperation]) -> list[Result] | Refused:
    """Check range and shard epoch, and read, in one synchronous step."""
    state = replica.state
    if state is not None and state.merging is not None:
        return refusal(request.frame_id, Code.UNAVAILABLE, "the shard is being merged")
    try:
        results = None if state is None else state.read(request.version, operations, replica.stamp_now)
    except TooLarge as error:
        return refusal(request.frame_id, error.code, error.message)
    except DamagedRecord as error:
        return refuse_damaged(replica, request.frame_id, error)
    return replica.refuse_route(request.frame_id, request.operations) if results is None else results


def _answer_read(replica: Replica, request: ReadRequest, results: list[Result], age_ms: int, *, may_wait: bool) -> None:
    state, count = replica.state, len(results)
    assert state is not None
    replica.count_reads(count)
    if request.max_staleness_ms == LINEARIZABLE:
        replica.environment.metrics.reads_linearizable += count
        answer = Results(request.frame_id, replica.stamp_now(), results)
    else:
        replica.environment.metrics.reads_stale += count
        answer = Results(request.frame_id, replica.stamp_now(), results, state.applied_index, age_ms)
    if state.locks.parts and _may_wait(replica, state, request, results, is_repeatable=may_wait):
        replica.lock_waits.answer(request, answer, state.deletion)
    else:
        request.answer(answer)


def _may_wait(
    replica: Replica, state: ShardState, request: ReadRequest, results: list[Result], *, is_repeatable: bool
) -> bool:
    """Add locks overlap, so they end only if the leader holds new ones back. It does so for a read that waits there,
    and pauses the counters for one that cannot wait. A follower refuses the read, whose retry goes to the leader."""
    if is_repeatable and replica.is_leader:
        return True
    pairs = zip(request.operations, results, strict=False)
    wanted = [access for one, result in pairs if result is LOCKED for access in traits.footprint(one)]
    if not state.locks.blocks_by_adding(wanted):
        return is_repeatable
    state.pauses.request_unlock(wanted, state.locks, state.stamp)
    replica.environment.metrics.lock_refusals += results.count(LOCKED)
    return False


def follow_locks(replica: Replica) -> None:
    """Resume the requests that wait for locks, and notify the resolver. Call after applying entries."""
    state = replica.state
    if state is None:
        return
    if state.locks.size:
        replica.note_locks()
    if replica.lock_waits.waiters and state.merging is None:
        replica.lock_waits.wake(state.locks, partial(_read_again, replica))


def _read_again(replica: Replica, request: ReadRequest) -> Answer:
    """The read could be served before it waited, so any later state is recent enough."""
    results = _read(replica, request, request.operations)
    if isinstance(results, Refused):
        return results
    assert replica.state is not None
    if request.max_staleness_ms == LINEARIZABLE:
        return Results(request.frame_id, replica.stamp_now(), results)
    age_ms = replica.environment.clock.boot_ms() - replica.reads.fresh_at_ms
    if age_ms > request.max_staleness_ms:  # count from its arrival, when the bound did hold
        age_ms = max(0, request.arrived_ms - replica.reads.fresh_at_ms)
    return Results(request.frame_id, replica.stamp_now(), results, replica.state.applied_index, age_ms)

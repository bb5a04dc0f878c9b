"""Answering the reads of one replica, each in the step in which its range, epoch and value are looked at.

Invariant: range and epoch are checked in the same synchronous step that reads the value.
Invariant: a frozen shard (merges) answers nothing: by then its keys may be written elsewhere.
Called by: replica.   Read first: reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import SERVE_SECONDS_MAX
from kvstore.base.stream import LINEARIZABLE, Results
from kvstore.replica.read_queue import Round
from kvstore.replica.refusals import refuse_here, refuse_route
from kvstore.replica.requests import ReadRequest
from raft import ReadState

if TYPE_CHECKING:
    from kvstore.replica.replica import Replica


def answer_by_lease(replica: Replica, request: ReadRequest) -> bool:
    """Whether the lease covered the reading; if not, the read takes a round like every other."""
    state, raw, environment = replica.state, replica.raw, replica.environment
    clock = environment.clock
    if state is None or state.merging is not None:
        return False
    if state.applied_index < raw.commit or not raw.lease_valid(clock.boot_ms()):
        return False
    results = state.read(request.version, request.operations)
    if results is None:
        return False
    if not raw.lease_valid(clock.boot_ms()):
        return False
    environment.metrics.reads_linearizable += len(results)
    replica.operations_read += len(results)
    if replica.splits.key_sample.is_due(len(results)):
        replica.splits.key_sample.take([request.operations])
    request.answer(Results(request.frame_id, replica.stamp_now(), results))
    return True


def answer_stale(replica: Replica, request: ReadRequest) -> bool:
    """Answer from what is applied here if that is fresh enough."""
    state = replica.state
    fresh_at = replica.reads.fresh_at_ms
    if state is None or replica.failed or state.merging is not None or fresh_at < 0:
        return False
    age_ms = replica.environment.clock.boot_ms() - fresh_at
    if age_ms > request.max_staleness_ms:
        return False
    if replica.splits.key_sample.is_due(len(request.operations)):
        replica.splits.key_sample.take([request.operations])
    _serve(replica, request, applied=state.applied_index, age_ms=age_ms)
    return True


def take_states(replica: Replica, states: Sequence[ReadState], now_ms: int) -> None:
    """Rounds were confirmed."""
    for state in states:
        if not replica.healing.on_read_state(state):
            replica.reads.on_read_state(state, now_ms)


def _note_served(replica: Replica, round_: Round) -> None:
    """The reads of a round are about to be answered."""
    replica.environment.slow.on_reads(replica.group, round_)
    if replica.splits.key_sample.is_due(round_.operations):
        replica.splits.key_sample.take(request.operations for request in round_.requests)


def serve_confirmed(replica: Replica) -> None:
    """Answer the reads whose index is applied; what takes longer than a short while goes on in the next turn, so that
    scans of many callers neither hold the loop nor wait for each other: who is answered goes on meanwhile."""
    state, reads = replica.state, replica.reads
    if state is None or state.merging is not None or not reads.may_serve(state.applied_index):
        return
    environment = replica.environment
    now_ms = environment.clock.boot_ms()
    until = environment.clock.perf() + SERVE_SECONDS_MAX
    while True:
        round_ = reads.confirmed[0]
        if not round_.served:
            _note_served(replica, round_)
        request = reads.take_served(now_ms)
        try:
            if request.max_staleness_ms == LINEARIZABLE:
                _serve(replica, request)
            else:
                age_ms = max(0, environment.clock.boot_ms() - reads.fresh_at_ms)
                _serve(replica, request, applied=state.applied_index, age_ms=age_ms)
        except DamagedRecord as error:
            replica.mark_corrupt(error)  # which refuses all others that wait
            request.answer(refuse_here(replica, request.frame_id))
        if not reads.may_serve(state.applied_index):
            return
        if environment.clock.perf() > until:
            environment.behind[replica.group] = replica
            return


def _serve(replica: Replica, request: ReadRequest, *, applied: int = 0, age_ms: int = 0) -> None:
    """Range, epoch and value in one step. Raises DamagedRecord."""
    state = replica.state
    if request.reply is None:
        return
    results = None if state is None else state.read(request.version, request.operations)
    if results is None:
        request.answer(refuse_route(replica, request.frame_id, request.operations))
        return
    metrics = replica.environment.metrics
    replica.operations_read += len(request.operations)
    if request.max_staleness_ms == LINEARIZABLE:
        metrics.reads_linearizable += len(request.operations)
    else:
        metrics.reads_stale += len(request.operations)
    request.answer(Results(request.frame_id, replica.stamp_now(), results, applied, age_ms))

"""Reads of one shard: batched ReadIndex rounds, the leader lease, and bounded stale reads.

A round confirms, for all reads that waited when it began, an index that they must see; it costs one heartbeat to each
peer however many they are. At most two rounds are under way; what arrives meanwhile shares the next one.

Invariant: a linearizable read joins only a round that begins after the read arrived (Raft thesis, section 6.4).
Invariant: a context is never used twice; an answer counts only in the term in which it was asked.
Invariant: in lease mode the lease is checked *after* the value was read: a pause between the two would make it stale.
Invariant: `operations` counts those of all requests that are held here, in whatever round. Where nothing is held it is
           0: no round would begin that could lower it, and every read would be refused for ever.
Invariant: `fresh_at_ms` is when the newest confirmed round began: the state applied here is at least that new.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from kvstore.base.errors import Code
from kvstore.base.limits import PENDING_READS_MAX
from kvstore.base.shards import Route
from kvstore.replica.admission import Admission
from kvstore.replica.requests import ReadRequest, refusal
from raft import ProposalDropped, RawNode, ReadState, Role

ROUNDS_MAX = 2
ROUND_RETRY_MS = 500  # a round that was lost on the way is begun anew, with a new context


@dataclass(slots=True)
class Round:
    context: bytes
    term: int
    began_ms: int
    requests: list[ReadRequest]
    since_ms: int = 0  # when the first of them arrived, boot clock; 0 = not known
    operations: int = 0  # of the requests, those too that were answered meanwhile: their time was over
    served: int = 0  # requests that were taken to be answered
    shared: bool = False  # with other groups, and with nobody asked for this one alone (shared_rounds)
    index: int = 0  # 0 until confirmed
    confirmed_ms: int = 0


class Reads:
    """The reads that wait at one replica."""

    __slots__ = (
        "_counter",
        "_prefix",
        "_waiting_operations",
        "admission",
        "confirmed",
        "fresh_at_ms",
        "need_timers",
        "operations",
        "rounds",
        "waiting",
    )

    def __init__(self, *, prefix: bytes) -> None:
        """`prefix` tells this start of this replica from every other one that asks the same leader."""
        self._prefix = prefix
        self._counter = 0
        self.admission = Admission()
        self.operations = self._waiting_operations = 0
        self.need_timers = 0  # counts what a sleeping group would not do for reads: one that needs it is not idle
        self.waiting: list[ReadRequest] = []
        self.rounds: dict[bytes, Round] = {}
        self.confirmed: deque[Round] = deque()  # waiting for their index to be applied
        self.fresh_at_ms = -1

    @property
    def can_begin(self) -> bool:
        """Whether a round would begin for what waits."""
        return bool(self.waiting) and len(self.rounds) < ROUNDS_MAX

    def add(self, request: ReadRequest) -> bool:
        """False when too many wait."""
        if len(self.waiting) >= PENDING_READS_MAX:
            return False
        self.waiting.append(request)
        self.operations += len(request.operations)
        self._waiting_operations += len(request.operations)
        return True

    def begin_round(self, raw: RawNode, now_ms: int) -> None:
        """Ask for a read index for everything that waits."""
        if not self.can_begin:
            return
        self.need_timers += 1
        context = self._new_context()
        try:
            raw.read_index(context)
        except ProposalDropped:  # no leader known
            self.refuse_all(Code.NOT_LEADER, "no leader is known")
            return
        self._begin(context, raw.term, now_ms)

    def begin_shared_round(self, term: int, now_ms: int) -> Round:
        """For everything that waits; the caller asks, and brings the read state."""
        assert self.can_begin
        round_ = self._begin(self._new_context(), term, now_ms)
        round_.shared = True
        return round_

    def _new_context(self) -> bytes:
        self._counter += 1
        return self._prefix + self._counter.to_bytes(8, "big")

    def _begin(self, context: bytes, term: int, now_ms: int) -> Round:
        requests, self.waiting = self.waiting, []
        operations, self._waiting_operations = self._waiting_operations, 0
        round_ = Round(context, term, now_ms, requests, requests[0].arrived_ms, operations)
        self.rounds[context] = round_
        return round_

    def ask_alone(self, raw: RawNode) -> None:
        """Shared rounds may not be answered: ask for this group's reads alone as well. The first answer counts."""
        if raw.role != Role.LEADER:
            return  # `retry_lost` asks whoever leads now
        for round_ in self.rounds.values():
            if round_.shared:
                round_.shared = False
                raw.read_index(round_.context)

    def on_read_state(self, state: ReadState, now_ms: int = 0) -> None:
        round_ = self.rounds.pop(state.context, None)
        if round_ is None:
            return  # of an earlier attempt
        if round_.term != state.term:
            self._wait_again(round_)
            return
        round_.index = state.index
        round_.confirmed_ms = now_ms
        self.confirmed.append(round_)

    def may_serve(self, applied: int) -> bool:
        """Whether there is something to be answered from the state applied now."""
        return bool(self.confirmed) and self.confirmed[0].index <= applied

    def take_served(self, now_ms: int = 0) -> ReadRequest:
        """The next of it."""
        round_ = self.confirmed[0]
        if not round_.served:
            self.fresh_at_ms = max(self.fresh_at_ms, round_.began_ms)
        request = round_.requests[round_.served]
        round_.served += 1
        if round_.served == len(round_.requests):
            self.confirmed.popleft()
            self.operations -= round_.operations
            waited_ms = now_ms - (round_.since_ms or round_.began_ms)
            self.admission.on_done(round_.operations, waited_ms=waited_ms, now_ms=now_ms)
        return request

    def retry_lost(self, raw: RawNode, now_ms: int) -> None:
        """Begin anew what got no answer in time, or was asked in a term that is over."""
        for context, round_ in reversed(list(self.rounds.items())):  # so that the oldest come to stand first
            if round_.term != raw.term or now_ms - round_.began_ms > ROUND_RETRY_MS:
                del self.rounds[context]
                self._wait_again(round_)

    def _wait_again(self, round_: Round) -> None:
        """For the next round, but those whose time was over meanwhile: they leave here, and so does their count."""
        requests = [request for request in round_.requests if request.reply is not None]
        operations = sum([len(request.operations) for request in requests])
        self.operations -= round_.operations - operations
        self._waiting_operations += operations
        self.waiting = requests + self.waiting

    def refuse_all(self, code: Code, message: str, routes: tuple[Route, ...] = ()) -> None:
        """Everything that waits, confirmed or not: reads are always refused definitely."""
        requests, self.waiting = self.waiting, []
        for round_ in (*self.rounds.values(), *self.confirmed):
            requests += round_.requests
        self.rounds.clear()
        self.confirmed.clear()
        self.operations = self._waiting_operations = 0
        for request in requests:
            request.answer(refusal(request.frame_id, code, message, routes=routes))

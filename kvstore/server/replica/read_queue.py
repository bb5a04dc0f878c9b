"""Queues one shard's reads and batches them into ReadIndex rounds.

One round confirms a read index for all reads that were waiting when it began. At most ROUNDS_MAX rounds are in flight;
later reads share the next one.

Invariant: a linearizable read joins only a round that begins after the read arrived (Raft thesis, section 6.4).
Invariant: a context is never reused, and a reply counts only in the term of its request.
Invariant: `operations` counts exactly the queued operations. If it leaked, admission control could refuse all reads
           forever, because no round would lower it.
Invariant: `fresh_at_ms` is the start of the newest served round. The applied state is at least that recent.
"""

from collections import deque
from dataclasses import dataclass

from kvstore.base.errors import Code
from kvstore.base.limits import PENDING_READS_MAX
from kvstore.base.shards import Route
from kvstore.server.replica.admission import Admission
from kvstore.server.replica.requests import ReadRequest, refusal
from raft import ProposalDropped, RawNode, ReadState, Role

ROUNDS_MAX = 2
ROUND_RETRY_MS = 1_000  # an unanswered round is then retried with a new context; a follower's takes two round trips


@dataclass(slots=True)
class Round:
    context: bytes
    term: int
    began_ms: int
    requests: list[ReadRequest]
    since_ms: int = 0  # arrival of the first request, boot clock; 0 = unknown
    operations: int = 0  # includes those of requests that have since expired
    served: int = 0  # requests already returned by `take_served`
    shared: bool = False  # relies only on a node-wide probe (multiraft/reads/shared_rounds)
    index: int = 0  # 0 until confirmed
    confirmed_ms: int = 0
    is_examined: bool = False  # for gets that need not wait for its index


class Reads:
    """The reads that wait at one replica."""

    __slots__ = (
        "_counter",
        "_prefix",
        "_retry_ms",
        "_waiting_operations",
        "admission",
        "confirmed",
        "fresh_at_ms",
        "need_timers",
        "operations",
        "rounds",
        "waiting",
    )

    def __init__(self, *, prefix: bytes, timeout_scale: float = 1.0) -> None:
        """`prefix` makes contexts unique across replicas and restarts."""
        self._prefix = prefix
        self._retry_ms = ROUND_RETRY_MS * timeout_scale
        self._counter = 0
        self.admission = Admission()
        self.operations = self._waiting_operations = 0
        self.need_timers = 0  # counts reads and rounds that need ticks; an increase postpones hibernation
        self.waiting: list[ReadRequest] = []
        self.rounds: dict[bytes, Round] = {}
        self.confirmed: deque[Round] = deque()  # waiting for their index to be applied
        self.fresh_at_ms = -1

    @property
    def can_begin(self) -> bool:
        """Whether reads are waiting and another round is allowed."""
        return bool(self.waiting) and len(self.rounds) < ROUNDS_MAX

    def waited_ms(self, now_ms: int) -> int:
        """The age of the oldest round that is not served yet. It stays after its reads have expired."""
        oldest = self.confirmed[0] if self.confirmed else next(iter(self.rounds.values()), None)
        return 0 if oldest is None else now_ms - oldest.began_ms

    def add(self, request: ReadRequest) -> bool:
        """Queue a read. Return False if the queue is full."""
        if len(self.waiting) >= PENDING_READS_MAX:
            return False
        self.waiting.append(request)
        self.operations += len(request.operations)
        self._waiting_operations += len(request.operations)
        return True

    def begin_round(self, raw: RawNode, now_ms: int) -> None:
        """Request a read index for all waiting reads."""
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
        """Move all waiting reads into a round that the caller confirms through `on_read_state`."""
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
        """Back up shared rounds with this group's own ReadIndex request. The first confirmation wins."""
        if raw.role != Role.LEADER:
            return  # `retry_lost` retries with the new leader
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
        """Whether a confirmed read can be served at this applied index."""
        return bool(self.confirmed) and self.confirmed[0].index <= applied

    def take_served(self, now_ms: int = 0) -> ReadRequest:
        """Return the next read to serve. Requires `may_serve`."""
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
        """Requeue the reads of rounds that timed out or belong to an earlier term."""
        for context, round_ in reversed(list(self.rounds.items())):  # leaves the oldest reads at the front
            if round_.term != raw.term or now_ms - round_.began_ms > self._retry_ms:
                del self.rounds[context]
                self._wait_again(round_)

    def _wait_again(self, round_: Round) -> None:
        """Requeue a round's reads. Expired ones are dropped and no longer counted."""
        requests = [request for request in round_.requests if request.reply is not None]
        operations = sum([len(request.operations) for request in requests])
        self.operations -= round_.operations - operations
        self._waiting_operations += operations
        self.waiting = requests + self.waiting

    def refuse_all(self, code: Code, message: str, routes: tuple[Route, ...] = ()) -> None:
        """Refuse all queued reads, confirmed or not. Refusing a read is always definite."""
        requests, self.waiting = self.waiting, []
        for round_ in (*self.rounds.values(), *self.confirmed):
            requests += round_.requests
        self.rounds.clear()
        self.confirmed.clear()
        self.operations = self._waiting_operations = 0
        for request in requests:
            request.answer(refusal(request.frame_id, code, message, routes=routes))

"""Writes of one shard between their arrival and their applied entry.

Staged writes of a turn of the loop become one entry (or a few, cut at ENTRY_BYTES_MAX and ENTRY_OPERATIONS_MAX). The
leader keeps what it decoded until the entry is applied, so that nothing is decoded twice.

Invariant: `proposed` is ordered by index, then by term, and an element leaves it only when an entry is applied at its
           index, or one of a later term anywhere, when a snapshot has passed it, or when the replica ends. One index
           may be there for several terms: a leader that was deposed, lost the end of its log and leads again uses
           indexes a second time, and until then nobody knows which one it will be (the old one may yet win from another
           log).
Invariant: a write is refused definitely only if it was never proposed, if another term's entry took its index, or if an
           entry of a later term was applied before it: terms never fall along a log, and each log that can still win
           has what was applied, so behind that nothing of an earlier term will ever be committed.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from kvstore.base.errors import Code
from kvstore.base.limits import ENTRY_BYTES_MAX, ENTRY_OPERATIONS_MAX, STAGED_BYTES_MAX
from kvstore.base.shards import Route
from kvstore.base.stream import Refused
from kvstore.replica.admission import Admission
from kvstore.replica.requests import AdminRequest, WriteRequest, refusal
from kvstore.state.command import AdminCommand, encode_payload
from raft import ProposalDropped, RawNode, UncommittedLimit

LOST = "the leadership changed before the write was committed"


@dataclass(slots=True)
class ProposedEntry:
    index: int
    term: int
    stamp: int
    requests: list[WriteRequest]
    proposed_at: float  # for the commit latency
    staged_ms: int = 0  # when the first of its frames arrived, boot clock; 0 = not known
    proposed_ms: int = 0  # boot clock
    durable_ms: int = 0  # when it was on the disk here; 0 = not yet
    operations: int = 0

    @property
    def admin(self) -> AdminCommand | None:
        """Set when the entry is one."""
        first = self.requests[0]
        return first.admin if isinstance(first, AdminRequest) else None


class Proposals:
    """The two queues of writes of one replica: staged (not in the log) and proposed (in it, not applied)."""

    __slots__ = ("_term", "admission", "operations", "proposed", "shed", "staged", "staged_bytes")

    def __init__(self) -> None:
        self.admission = Admission()
        self.operations = 0  # of both queues
        self.staged: list[WriteRequest] = []
        self.staged_bytes = 0
        self.proposed: deque[ProposedEntry] = deque()
        self._term = 0  # of the entry that was applied last: nothing in `proposed` is of an earlier one
        self.shed = 0  # commands refused because too much was proposed, ever; for a metric

    def stage(self, request: WriteRequest) -> bool:
        """Queue for the next entry; False when too much is waiting."""
        if self.staged_bytes + request.bytes > STAGED_BYTES_MAX:
            return False
        self.staged.append(request)
        self.staged_bytes += request.bytes
        self.operations += request.operations
        return True

    def has(self, request: WriteRequest) -> bool:
        """Whether it waits to be proposed, or for its entry to be applied."""
        return request in self.staged or any(request in entry.requests for entry in self.proposed)

    def waiting(self) -> list[WriteRequest]:
        """Writes that have no answer, the oldest first."""
        requests = [request for entry in self.proposed for request in entry.requests]
        return [one for one in requests + self.staged if one.reply is not None and not isinstance(one, AdminRequest)]

    def has_admin_command_until(self, index: int) -> bool:
        """Whether one of the proposed entries up to this index is a reshape."""
        for entry in self.proposed:
            if entry.index > index:
                break
            if entry.admin is not None:
                return True
        return False

    def propose(
        self, raw: RawNode, *, stamp: int, now: float, now_ms: int = 0, only_admin_commands: bool = False
    ) -> int:
        """Put everything staged into entries; how many entries it took. Refuses what the core does not take.
        `only_admin_commands`: writes stay where they are."""
        staged = self._take_staged()
        if only_admin_commands:
            for request in staged:
                if not isinstance(request, AdminRequest) and request.reply is not None:
                    self.stage(request)
            staged = [request for request in staged if isinstance(request, AdminRequest)]
        groups = _cut([request for request in staged if request.reply is not None])
        payloads = [encode_payload(stamp, [request.command for request in group]) for group in groups]
        if not payloads:
            return 0
        try:
            term, first_index = raw.propose_many(payloads)
        except UncommittedLimit:
            self.shed += sum([len(request.write.operations) for request in staged])
            _refuse(staged, Code.OVERLOADED, "too much is proposed and not committed yet")
            return 0
        except ProposalDropped as error:
            _refuse(staged, Code.NOT_LEADER, str(error))
            return 0
        overlaps = bool(self.proposed) and self.proposed[-1].index >= first_index
        for offset, group in enumerate(groups):
            for request in group:
                request.proposed = True
            operations = sum([request.operations for request in group])
            self.operations += operations
            self.proposed.append(
                ProposedEntry(
                    first_index + offset, term, stamp, group, now, group[0].arrived_ms, now_ms, operations=operations
                )
            )
        if overlaps:
            self.proposed = deque(sorted(self.proposed, key=lambda one: (one.index, one.term)))
        return len(groups)

    def on_durable(self, index: int, now_ms: int) -> None:
        """Everything up to there is on the disk here."""
        for entry in reversed(self.proposed):
            if entry.durable_ms:
                break
            if entry.index <= index:
                entry.durable_ms = now_ms

    def take(self, *, index: int, term: int) -> ProposedEntry | None:
        """The own proposal that this applied entry is, if it is one. Refuses those that it proves lost."""
        if term > self._term:
            self._term = term
            self._refuse_before(term)
        own: ProposedEntry | None = None
        while self.proposed and self.proposed[0].index <= index:
            head = self._pop()
            assert head.index == index, (head.index, index)  # entries are applied one by one; snapshots call skip_to
            if head.term == term:
                own = head
            else:
                _refuse(head.requests, Code.NOT_LEADER, LOST)
        return own

    def _refuse_before(self, term: int) -> None:
        """What was proposed in an earlier term, at whatever index."""
        entries, self.proposed = self.proposed, deque()
        for entry in entries:
            if entry.term >= term:
                self.proposed.append(entry)
            else:
                self.operations -= entry.operations
                _refuse(entry.requests, Code.NOT_LEADER, LOST)

    def skip_to(self, index: int) -> None:
        """A snapshot stands for the entries up to index: what became of proposals there is not known here."""
        while self.proposed and self.proposed[0].index <= index:
            for request in self._pop().requests:
                request.expire()

    def _pop(self) -> ProposedEntry:
        entry = self.proposed.popleft()
        self.operations -= entry.operations
        return entry

    def on_done(self, entry: ProposedEntry, now_ms: int) -> None:
        """It has been applied."""
        waited_ms = now_ms - (entry.staged_ms or entry.proposed_ms)
        self.admission.on_done(entry.operations, waited_ms=waited_ms, now_ms=now_ms)

    def put_back(self, entry: ProposedEntry) -> None:
        """The one taken last has not been applied."""
        self.operations += entry.operations
        self.proposed.appendleft(entry)

    def refuse_staged(self, code: Code, message: str) -> None:
        """A replica that does not lead proposes nothing; what only waits is refused definitely."""
        _refuse(self._take_staged(), code, message)

    def _take_staged(self) -> list[WriteRequest]:
        staged, self.staged, self.staged_bytes = self.staged, [], 0
        self.operations -= sum([request.operations for request in staged])
        return staged

    def give_up_sessions(self) -> None:
        """The leadership has been lost for long: what is in a session can be asked again elsewhere, and is done once
        whatever became of it. The others wait for the applied entry: for them only that tells."""
        for entry in self.proposed:
            for request in entry.requests:
                if request.write.write.session:
                    request.expire()

    def refuse_all(self, code: Code, message: str, routes: tuple[Route, ...]) -> None:
        """Nothing of what waits here, proposed or not, will ever be carried out."""
        proposed: list[WriteRequest] = []
        while self.proposed:
            proposed += self._pop().requests
        _refuse(proposed + self._take_staged(), code, message, routes)

    def abandon(self) -> None:
        """The replica ends here. Staged writes have no effect; of the proposed ones nobody here will ever know."""
        self.refuse_staged(Code.UNAVAILABLE, "the replica is going away")
        while self.proposed:
            for request in self._pop().requests:
                request.expire()


def _cut(requests: list[WriteRequest]) -> list[list[WriteRequest]]:
    """In order, in groups of about ENTRY_BYTES_MAX, and of ENTRY_OPERATIONS_MAX; a reshape is alone in its one."""
    groups: list[list[WriteRequest]] = []
    room = operations = 0
    for request in requests:
        alone = isinstance(request, AdminRequest)
        if alone or not groups or request.bytes > room or request.operations > operations:
            groups.append([])
            room, operations = ENTRY_BYTES_MAX, ENTRY_OPERATIONS_MAX
        groups[-1].append(request)
        room = 0 if alone else room - request.bytes
        operations -= request.operations
    return groups


def _refuse(requests: list[WriteRequest], code: Code, message: str, routes: tuple[Route, ...] = ()) -> None:
    for request in requests:
        answer: Refused = refusal(request.frame_id, code, message, definite=True, routes=routes)
        request.answer(answer)
        request.release()

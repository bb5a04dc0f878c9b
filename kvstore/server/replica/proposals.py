"""Tracks a shard's writes from their arrival until their entry is applied.

The writes staged in one iteration become one entry, or several if they exceed ENTRY_BYTES_MAX or ENTRY_OPERATIONS_MAX.
The leader keeps the decoded operations, so it need not decode the entry again.

Nothing can overtake an entry in the log, so writes stay staged while entries that cost PROPOSED_COST_MAX await their
apply. Lease renewals pass those writes, and reads do not wait for them. However many writes were admitted, both wait
for a few entries only.

Invariant: writes are proposed in the order of their arrival. Only lease renewals and the steps of a merge go ahead.
Invariant: `proposed` is sorted by (index, term). A proposal leaves it only when its index or any entry of a later term
           is applied, a snapshot covers it, or the replica stops. An index may occur with several terms: a re-elected
           leader reuses truncated indexes, and the old entry may still commit from another replica's log.
Invariant: a write is refused definitely only if it was never proposed, another term's entry took its index, or an entry
           of a later term was applied first. Terms never decrease along a log, so it can then never commit.
"""

from collections import deque
from collections.abc import Callable, Iterable

import msgspec

from kvstore.base.errors import Code
from kvstore.base.limits import ENTRY_BYTES_MAX, ENTRY_OPERATIONS_MAX
from kvstore.base.shards import Route
from kvstore.operations.leases import RenewLease
from kvstore.operations.traits import named_keys
from kvstore.server.replica.backlog import Backlog
from kvstore.server.replica.requests import AdminRequest, WriteRequest, refusal
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import RENEWAL, Pool
from kvstore.server.state.command import AdminCommand, Command, encode_payload
from kvstore.wire.stream import Refused
from raft import ProposalDropped, RawNode, UncommittedLimit

LOST = "the leadership changed before the write was committed"
PROPOSED_COST_MAX = 3 * ENTRY_OPERATIONS_MAX  # may be overshot; with two entries, bulk writes are a quarter slower


class ProposedEntry(msgspec.Struct, gc=False, eq=False):
    index: int
    term: int
    stamp: int
    requests: list[WriteRequest]
    proposed_at: float  # for the commit latency
    staged_ms: int = 0  # when the first of its frames arrived, boot clock; 0 = not known
    proposed_ms: int = 0  # boot clock
    durable_ms: int = 0  # when it became durable locally; 0 = not yet
    operations: int = 0
    cost: int = 0
    _keys: tuple[frozenset[bytes], bool] | None = None

    @property
    def arrived_ms(self) -> int:
        return self.staged_ms or self.proposed_ms

    @property
    def keys(self) -> frozenset[bytes] | None:
        """The user keys whose records it can change, or None if there may be others."""
        if self._keys is None:
            writes = [request.write.operations for request in self.requests]
            named, are_all = named_keys([one for operations in writes for one in operations])
            self._keys = frozenset(named), are_all and all(writes)  # admin and maintenance commands list no operations
        return self._keys[0] if self._keys[1] else None

    @property
    def admin(self) -> AdminCommand | None:
        """The entry's admin command, if it has one."""
        first = self.requests[0]
        return first.admin if type(first) is AdminRequest else None


class Proposals:
    """The two queues of writes of one replica: staged (not in the log) and proposed (in it, not applied)."""

    __slots__ = ("_has_renewals", "_proposed_cost", "_term", "backlog", "proposed", "shed", "staged", "staged_bytes")

    def __init__(self, node: Pool | None = None) -> None:
        self.backlog = Backlog(node or Memory().writes)  # of both queues
        self.staged: list[WriteRequest] = []
        self.staged_bytes = 0
        self.proposed: deque[ProposedEntry] = deque()
        self._proposed_cost = 0
        self._has_renewals = False  # staged since the last `take_due`
        self._term = 0  # of the last entry passed to `take`; `proposed` holds no earlier term
        self.shed = 0  # total operations refused by the limit on uncommitted entries

    def add(self, request: WriteRequest) -> None:
        """Queue a request for the next entry. The caller has asked `backlog` whether to admit it."""
        self.staged.append(request)
        self.staged_bytes += request.bytes
        self.backlog.add(request.lane, request.cost, request.bytes)
        if request.lane == RENEWAL:
            self._has_renewals = True

    @property
    def are_due(self) -> bool:
        """Whether a staged write may be proposed now."""
        return bool(self.staged) and (self._proposed_cost < PROPOSED_COST_MAX or self._has_renewals)

    def _uncount(self, requests: Iterable[WriteRequest]) -> None:
        for request in requests:
            self.backlog.add(request.lane, -request.cost, -request.bytes)

    @property
    def operations(self) -> int:
        """The number of operations in both queues."""
        return sum([one.operations for one in self.staged]) + sum([one.operations for one in self.proposed])

    def has(self, request: WriteRequest) -> bool:
        """Whether the request is staged, or proposed but not yet applied."""
        return request in self.staged or any(request in entry.requests for entry in self.proposed)

    def waiting(self) -> list[WriteRequest]:
        """Unanswered writes, oldest first."""
        requests = [request for entry in self.proposed for request in entry.requests]
        return [one for one in requests + self.staged if one.reply is not None and not isinstance(one, AdminRequest)]

    def has_admin_command_until(self, index: int) -> bool:
        """Whether any proposed entry up to `index` holds an admin command."""
        for entry in self.proposed:
            if entry.index > index:
                break
            if entry.admin is not None:
                return True
        return False

    def take_due(self, only: Callable[[WriteRequest], bool] | None = None) -> list[WriteRequest]:
        """Remove the staged requests that may be proposed now, and drop expired ones. Pass the result to `propose`."""
        staged, self.staged, self.staged_bytes, self._has_renewals = self.staged, [], 0, False
        due: list[WriteRequest] = []
        room = PROPOSED_COST_MAX - self._proposed_cost
        for request in staged:
            if request.reply is None:
                self._uncount((request,))
            elif only(request) if only else (room > 0 or _renews_leases(request)):
                due.append(request)
                room -= request.cost
            else:
                self.staged.append(request)
                self.staged_bytes += request.bytes
        return due

    def propose(self, due: list[WriteRequest], raw: RawNode, stamp: int, now: float, now_ms: int = 0) -> int:
        """Return the number of entries. An admin command gets one of its own. Requests that Raft drops are refused."""
        entries: list[ProposedEntry] = []
        payloads: list[bytes] = []
        commands: list[Command] = []  # of the last entry
        room = 0  # bytes left in it
        for request in due:
            cost, alone = request.cost, type(request) is AdminRequest
            if not commands or alone or request.bytes > room or entries[-1].cost + cost > ENTRY_OPERATIONS_MAX:
                if commands:
                    payloads.append(encode_payload(stamp, commands))
                entry = ProposedEntry(0, 0, stamp, [], now, request.arrived_ms, now_ms)
                entries.append(entry)
                commands, room = [], 0 if alone else ENTRY_BYTES_MAX
            commands.append(request.command if alone else request.write.write)
            entry.requests.append(request)
            entry.operations += request.operations
            entry.cost += cost
            room -= request.bytes
        if not commands:
            return 0
        payloads.append(encode_payload(stamp, commands))
        try:
            term, index = raw.propose_many(payloads)
        except (UncommittedLimit, ProposalDropped) as error:
            self._refuse_dropped(entries, error)
            return 0
        proposed = self.proposed
        overlaps = proposed[-1].index >= index if proposed else False
        for entry in entries:
            entry.index, entry.term = index, term
            index += 1
            for request in entry.requests:
                request.proposed = True
            proposed.append(entry)
            self._proposed_cost += entry.cost
        if overlaps:
            self.proposed = deque(sorted(proposed, key=lambda one: (one.index, one.term)))
        return len(entries)

    def _refuse_dropped(self, entries: list[ProposedEntry], error: Exception) -> None:
        requests = [request for entry in entries for request in entry.requests]
        self._uncount(requests)
        if isinstance(error, UncommittedLimit):
            self.shed += sum([len(request.write.operations) for request in requests])
            _refuse(requests, Code.OVERLOADED, "too many writes to this shard are waiting to be committed")
        else:
            _refuse(requests, Code.NOT_LEADER, str(error))

    def on_durable(self, index: int, now_ms: int) -> None:
        """Record when the entries up to `index` became durable locally."""
        for entry in reversed(self.proposed):
            if entry.durable_ms:
                break
            if entry.index <= index:
                entry.durable_ms = now_ms

    def peek(self, *, index: int, term: int) -> ProposedEntry | None:
        """The local proposal for the next entry to apply, unless an older one is in the way."""
        head = self.proposed[0] if self.proposed else None
        return head if head is not None and (head.index, head.term) == (index, term) else None

    def keys_between(self, after: int, upto: int, *, term: int) -> list[frozenset[bytes]] | None:
        """The keys that each entry in (after, upto] can change, or None if that is not known of them all.

        Invariant: if `upto` is a commit index of `term`, the proposals of that term are the entries in the log.
        """
        entries = [one for one in self.proposed if after < one.index <= upto and one.term == term]
        known = [keys for one in entries if (keys := one.keys) is not None]
        return known if len(known) == upto - after else None

    def take(self, *, index: int, term: int) -> ProposedEntry | None:
        """Remove and return the local proposal for an applied entry, if any. Refuse proposals that it supersedes."""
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
        """Refuse all proposals of earlier terms."""
        entries, self.proposed = self.proposed, deque()
        for entry in entries:
            if entry.term >= term:
                self.proposed.append(entry)
            else:
                self._uncount_entry(entry)
                _refuse(entry.requests, Code.NOT_LEADER, LOST)

    def skip_to(self, index: int) -> None:
        """A snapshot replaced the entries up to `index`, so the outcome of those proposals is unknown."""
        while self.proposed and self.proposed[0].index <= index:
            for request in self._pop().requests:
                request.expire()

    def _pop(self) -> ProposedEntry:
        entry = self.proposed.popleft()
        self._uncount_entry(entry)
        return entry

    def _uncount_entry(self, entry: ProposedEntry) -> None:
        self._proposed_cost -= entry.cost
        self._uncount(entry.requests)

    def put_back(self, entry: ProposedEntry) -> None:
        """Undo the last `take`, because the entry was not applied."""
        for request in entry.requests:
            self.backlog.add(request.lane, request.cost, request.bytes)
        self.proposed.appendleft(entry)
        self._proposed_cost += entry.cost

    def refuse_staged(self, code: Code, message: str) -> None:
        """Definitely refuse the requests that have not been proposed."""
        _refuse(self._take_staged(), code, message)

    def _take_staged(self) -> list[WriteRequest]:
        staged, self.staged, self.staged_bytes = self.staged, [], 0
        self._uncount(staged)
        return staged

    def give_up_sessions(self) -> None:
        """Time out writes that have a session, so that clients retry them at the new leader, which deduplicates them.
        Writes without a session cannot be retried safely and keep waiting for their entry."""
        for entry in self.proposed:
            for request in entry.requests:
                if request.write.write.session:
                    request.expire()

    def refuse_all(self, code: Code, message: str, routes: tuple[Route, ...]) -> None:
        """Definitely refuse every request. The caller guarantees that no proposed one will be executed."""
        proposed: list[WriteRequest] = []
        while self.proposed:
            proposed += self._pop().requests
        _refuse(proposed + self._take_staged(), code, message, routes)

    def abandon(self) -> None:
        """Refuse staged writes and report an unknown outcome for proposed ones."""
        self.refuse_staged(Code.UNAVAILABLE, "the replica is stopping")
        while self.proposed:
            for request in self._pop().requests:
                request.expire()


def is_admin_command(request: WriteRequest) -> bool:
    return type(request) is AdminRequest


def ignores_ttls(request: WriteRequest) -> bool:
    """Whether it may pass before overdue keys are deleted. The leader's own steps list no operations."""
    return not request.write.operations or _renews_leases(request)


def _renews_leases(request: WriteRequest) -> bool:
    """The lane's other operations may depend on a step that is staged before them, such as the shard's activation."""
    return request.lane == RENEWAL and all([type(one) is RenewLease for one in request.write.operations])


def _refuse(requests: list[WriteRequest], code: Code, message: str, routes: tuple[Route, ...] = ()) -> None:
    for request in requests:
        answer: Refused = refusal(request.frame_id, code, message, definite=True, routes=routes)
        request.answer(answer)
        request.release()

"""Checks Raft's safety properties at every step.

The checker keeps its own records instead of trusting replicas: `votes` and the disks hold what is durable, and
`committed` what any replica has committed. Each check takes constant time per entry, message or role change.

- Entries with the same index and term have the same data and previous term. Log matching follows by induction.
- An entry is first committed by the leader of its term. It must be durable on a quorum (both halves of a joint
  configuration) and present in every later leader's log.
- All replicas that commit an index have the same term there.

Paper: figure 3, 5.2, 5.4.2; thesis: 4.3, 6.4.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from jepsen.raft_sim.disk import Disk, LogImage
from jepsen.raft_sim.machine import MachineState
from jepsen.raft_sim.violation import Violation
from raft.raw_node import RawNode
from raft.types import ConfState, Entry, EntryKind, Message, MessageType, Role

_APPEND = MessageType.APPEND
_APPEND_REPLY = MessageType.APPEND_REPLY
_VOTE_REPLY = MessageType.VOTE_REPLY
_LEADER_ONLY = (
    MessageType.APPEND,
    MessageType.HEARTBEAT,
    MessageType.SNAPSHOT,
    MessageType.TIMEOUT_NOW,
    MessageType.SLEEP,
)


def quorum_holds(conf: ConfState, has: Callable[[int], bool]) -> bool:
    """Whether it holds for a majority of voters, in both halves if joint. Learners are ignored."""
    for half in (conf.voters, conf.voters_outgoing):
        if half and sum(map(has, half)) * 2 <= len(half):
            return False
    return bool(conf.voters)


class Observed(Protocol):
    """The replica state that the checker inspects."""

    id: int
    term: int
    durable_term: int
    commit: int
    disk: Disk
    view: LogImage
    machine: MachineState
    node: RawNode


class Checker:
    def __init__(
        self, founding: MachineState, founders: Sequence[int], newest_leader: Callable[[], Observed | None]
    ) -> None:
        self._newest_leader = newest_leader
        self.founding = founding
        self.leaders: dict[int, int] = {}  # term -> replica
        self.inherited: dict[int, int] = {}  # term -> leader appointed without an election
        self.votes: dict[tuple[int, int], int] = {}  # (replica, term) -> candidate, durable
        self.voted_with: dict[
            tuple[int, int], tuple[int, int]
        ] = {}  # (replica, term) -> (term, index) of its last log entry
        self.seen: dict[
            tuple[int, int], tuple[int, EntryKind, bytes]
        ] = {}  # (index, term) -> previous term, kind, bytes
        self.committed: list[int] = [founding.term] * (founding.index + 1)  # term at index
        self.committed_under: list[int] = [founding.term] * (founding.index + 1)  # term of the leader that committed it
        self.states: dict[int, MachineState] = {founding.index: founding}  # after applying index
        self.promised: dict[tuple[int, int], bytes] = {}  # (index, term) -> payload, as reported to the proposer
        self.refused: dict[bytes, str] = {}  # rejected payloads, which must never appear in the log
        self.disks: dict[int, Disk] = {}  # includes removed replicas
        self.lost: dict[int, LogImage] = {}  # a damaged replica's durable log before the damage
        self.marks: Counter[str] = Counter()  # coverage counters for this run

    @property
    def commit(self) -> int:
        """The highest commit index of any replica."""
        return len(self.committed) - 1

    # -- logs

    def on_append(self, replica: Observed, entries: Sequence[Entry]) -> None:
        """Called before entries are added to `replica.view`."""
        view = replica.view
        first = entries[0].index
        if first > view.last + 1:
            raise Violation("log-gap", f"{replica} writes {first} after {view.last}")
        if first <= replica.commit:
            raise Violation("commit-overwritten", f"{replica} writes at {first}, its commit index is {replica.commit}")
        if first <= view.last:
            self._check_replaced(replica, entries)
        previous = view.term(first - 1)
        seen = self.seen
        for entry in entries:
            known = seen.setdefault((entry.index, entry.term), (previous, entry.kind, entry.data))
            if known[0] != previous or known[2] != entry.data or known[1] != entry.kind:
                here = (previous, entry.kind, entry.data)
                raise Violation(
                    "log-matching", f"{replica} has {here} at {entry.index}/{entry.term}, elsewhere {known}"
                )
            if entry.term < previous:
                raise Violation("log-terms", f"{replica} writes term {entry.term} after {previous} at {entry.index}")
            previous = entry.term
            if entry.kind is EntryKind.CONF_CHANGE and replica.node.role is Role.LEADER:
                self._check_one_change(replica, entry, entries)

    def _check_one_change(self, replica: Observed, entry: Entry, entries: Sequence[Entry]) -> None:
        """Check that a leader proposes a configuration change only after applying all earlier ones (thesis, 4.1)."""
        view = replica.view
        older = view.entries[replica.machine.index - view.offset : entries[0].index - view.offset - 1]
        for other in (*older, *entries):
            if other.kind is EntryKind.CONF_CHANGE and replica.machine.index < other.index < entry.index:
                raise Violation(
                    "one-change", f"{replica} proposes a change at {entry.index}, {other.index} is not applied"
                )

    def _check_replaced(self, replica: Observed, entries: Sequence[Entry]) -> None:
        """Check that no committed entry is replaced or truncated."""
        self.marks["truncated"] += 1
        view = replica.view
        first = entries[0].index
        for index in range(first, min(view.last, self.commit) + 1):
            if view.term(index) != self.committed[index]:
                continue
            if index - first >= len(entries) or entries[index - first].term != self.committed[index]:
                raise Violation(
                    "committed-lost", f"{replica} drops {index}/{self.committed[index]}, which is committed"
                )

    def on_snapshot(self, replica: Observed, state: MachineState) -> None:
        if state.index <= replica.commit:
            raise Violation("snapshot-old", f"{replica} restores {state.index}, its commit index is {replica.commit}")
        self.check_state(replica, state)

    def check_state(self, replica: Observed, state: MachineState) -> None:
        known = self.states.get(state.index)
        if known != state:
            raise Violation("state-machine-safety", f"{replica} has state {state}, elsewhere {known}")

    # -- roles, terms, commit

    def on_leader(self, replica: Observed, term: int, conf: ConfState) -> None:
        """Check a replica the first time it is seen leading in a term."""
        name = replica.id
        known = self.leaders.setdefault(term, name)
        if known != name:
            raise Violation("one-leader", f"{replica} and {known} both lead in term {term}")
        votes = self.votes
        if self.inherited.get(term) == name:
            self.marks["inherited"] += 1
        elif not quorum_holds(conf, lambda voter: votes.get((voter, term)) == name):
            given = {voter: votes.get((voter, term)) for voter in (*conf.voters, *conf.voters_outgoing)}
            raise Violation("elected-by-quorum", f"{replica} leads in term {term}, durable votes are {given}, {conf}")
        self._check_voters_logs(replica, term, conf)
        index = self.commit
        while index > self.founding.index and self.committed_under[index] >= term:
            index -= 1
        if not replica.view.holds(index, self.committed[index]):
            has = replica.view.term(index)
            raise Violation(
                "leader-completeness",
                f"{replica} leads in {term}, has {index}/{has}, committed {self.committed[index]}",
            )
        self.marks["elections"] += 1

    def _check_voters_logs(self, replica: Observed, term: int, conf: ConfState) -> None:
        """Check that no voter elected a log behind its own, ignoring the new term's no-op."""
        view = replica.view
        last = view.last
        while last > view.offset and view.term(last) == term:
            last -= 1
        end = (view.term(last), last)
        for voter in (*conf.voters, *conf.voters_outgoing):
            has = self.voted_with.get((voter, term))
            if voter != replica.id and self.votes.get((voter, term)) == replica.id and has is not None and has > end:
                raise Violation(
                    "up-to-date", f"{replica} leads in {term} with a log up to {end}, {voter} voted with {has}"
                )

    def on_commit(self, replica: Observed, old: int, new: int, role: Role, term: int, conf: ConfState) -> None:
        """Check a replica whose commit index has moved from `old` to `new`."""
        if new < old:
            raise Violation("commit-monotone", f"{replica} goes back from {old} to {new}")
        view = replica.view
        if new > view.last:
            raise Violation("commit-beyond-log", f"{replica} commits {new}, its last index is {view.last}")
        committed = self.committed
        for index in range(max(old, view.offset) + 1, min(new, len(committed) - 1) + 1):
            if view.term(index) != committed[index]:
                raise Violation(
                    "committed-differs", f"{replica} commits {index}/{view.term(index)}, elsewhere {committed[index]}"
                )
        if new >= len(committed):
            self._on_first_commit(replica, new, role, term, conf)

    def _on_first_commit(self, replica: Observed, new: int, role: Role, term: int, conf: ConfState) -> None:
        view = replica.view
        if role != Role.LEADER:
            raise Violation("commit-by-leader", f"{replica} is the first to commit {new}, as {role.name}")
        if view.term(new) != term:
            raise Violation(
                "commit-own-term", f"{replica} leads in {term} and counts {new}/{view.term(new)} as committed"
            )
        disks = self.disks
        if not quorum_holds(conf, lambda voter: self._has_stored(voter, new, term)):
            lasts = {voter: disks[voter].log.last for voter in (*conf.voters, *conf.voters_outgoing) if voter in disks}
            raise Violation(
                "commit-on-quorum", f"{replica} commits {new}/{term}, durable last indexes are {lasts}, {conf}"
            )
        for index in range(len(self.committed), new + 1):
            self._on_new_committed(index, view.term(index), term)
        newest = self._newest_leader()
        if newest is not None and newest.term > term and not newest.view.holds(new, term):
            raise Violation(
                "leader-completeness", f"{replica} commits {new}/{term}, the newer leader {newest} lacks it"
            )

    def _has_stored(self, voter: int, index: int, term: int) -> bool:
        """Whether the entry is durable on the replica, or was before it lost records."""
        if voter not in self.disks:
            return False
        images = [self.disks[voter].log, *([self.lost[voter]] if voter in self.lost else [])]
        return any(image.last >= index and image.holds(index, term) for image in images)

    def _on_new_committed(self, index: int, term: int, under: int) -> None:
        if under < self.committed_under[-1]:
            raise Violation(
                "commit-by-old-leader", f"{index}/{term} committed in term {under} after {self.committed_under[-1]}"
            )
        self.committed.append(term)
        self.committed_under.append(under)
        data = self.seen[index, term][2]
        promised = self.promised.get((index, term), data)
        if promised != data:
            raise Violation("proposal-place", f"{promised!r} was assigned {index}/{term}, which holds {data!r}")
        if data and data in self.refused:
            raise Violation(
                "refused-committed", f"{data!r} was refused ({self.refused[data]}) and is committed at {index}"
            )

    # -- durability of what is sent to others

    def on_durable(self, replica: Observed) -> None:
        """Check a replica's disk after a Ready has become durable."""
        hard_state = replica.disk.hard_state
        if hard_state.term < replica.durable_term:
            raise Violation("term-monotone", f"{replica} stores term {hard_state.term} after {replica.durable_term}")
        replica.durable_term = hard_state.term
        if hard_state.vote:
            known = self.votes.setdefault((replica.id, hard_state.term), hard_state.vote)
            if known != hard_state.vote:
                raise Violation(
                    "one-vote", f"{replica} votes for {hard_state.vote} and {known} in term {hard_state.term}"
                )
        elif (replica.id, hard_state.term) in self.votes:
            raise Violation("one-vote", f"{replica} forgets its vote of term {hard_state.term}")

    def on_damage(self, replica: Observed, before: LogImage) -> None:
        """The disk lost records that may have been acknowledged."""
        self.marks["damages"] += 1
        self.lost[replica.id] = before

    def on_send(self, replica: Observed, message: Message) -> None:
        """Check that the state an outgoing message reports is durable."""
        kind = message.type
        if kind in _LEADER_ONLY:
            known = self.leaders.setdefault(message.term, replica.id)
            if known != replica.id:
                raise Violation("one-leader", f"{replica} and {known} both act as leader in term {message.term}")
            return
        if message.reject:
            return
        disk = replica.disk
        if kind is _VOTE_REPLY:
            if disk.hard_state.term > message.term:
                # Voted and advanced to a newer term in one iteration: the durable term also prevents a second vote.
                self.votes.setdefault((replica.id, message.term), message.to_id)
            if self.votes.get((replica.id, message.term)) != message.to_id:
                raise Violation(
                    "vote-durable", f"{replica} sends a vote for {message.to_id} in {message.term}, not stored"
                )
            if disk.hard_state.term == message.term:
                self.voted_with.setdefault((replica.id, message.term), (disk.log.term(disk.log.last), disk.log.last))
        elif kind is _APPEND_REPLY:
            if disk.hard_state.term < message.term:
                raise Violation(
                    "term-durable", f"{replica} acknowledges in term {message.term}, {disk.hard_state.term} is stored"
                )
            # A newer durable term voids the acknowledgement, and its entries may have replaced the acknowledged ones
            # within the same iteration.
            if disk.hard_state.term == message.term and disk.log.last < message.index:
                raise Violation("append-durable", f"{replica} acknowledges {message.index}, {disk.log.last} is stored")

    # -- applies and reads

    def on_apply(self, replica: Observed, entry: Entry, state: MachineState) -> None:
        index = entry.index
        if index >= len(self.committed) or self.committed[index] != entry.term:
            raise Violation(
                "applied-uncommitted", f"{replica} applies {index}/{entry.term}, which is not what is committed"
            )
        known = self.states.setdefault(index, state)
        if known is not state and known != state:
            raise Violation("state-machine-safety", f"{replica} reaches {state} by {entry}, elsewhere {known}")

    def check_read(self, replica: Observed, kind: str, index: int, floor: int) -> None:
        """Check a read at `index` against `floor`, the commit index when it was requested."""
        if index < floor:
            raise Violation(
                "stale-read", f"{replica} serves a {kind} read at {index}, {floor} was committed when it began"
            )

    def on_read(self, replica: Observed, kind: str, index: int, floor: int) -> None:
        """Check and count a read that is served at `index`."""
        self.check_read(replica, kind, index, floor)
        self.marks[kind + " reads"] += 1

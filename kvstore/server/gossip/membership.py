"""The membership state and its transitions: merge, suspicion, death, refutation, leave and expiry.

Invariant: until it expires, a node's record is the merge of all updates received. The exception is a DEAD state from
           push-pull, which may be outdated and is treated as a suspicion that the member can refute.
Invariant: this node refutes any report that it is suspect or dead. Once it leaves, it stays LEFT.
Invariant: each change is queued for broadcast and emitted as MemberChanged once, in order.
Invariant: a member first seen as dead or left is stored so that old updates cannot revive it. It is not
           forwarded, or nodes would keep reintroducing expired members to each other.

Source: SWIM, section 4.2; Lifeguard, sections 4.2 and 4.3; the push-pull exception follows memberlist.
"""

import heapq
import random
from collections.abc import Sequence

import msgspec

from kvstore.base.errors import Invalid
from kvstore.server.gossip.awareness import Awareness
from kvstore.server.gossip.broadcast import Broadcasts
from kvstore.server.gossip.counters import Counters
from kvstore.server.gossip.events import Claimed, Event, Forgotten, MemberChanged, NameConflict
from kvstore.server.gossip.member import INCARNATION_MAX, Member, MemberState, check, overrides
from kvstore.server.gossip.packet import MemberUpdate, encode_update
from kvstore.server.gossip.roster import Entry, Roster, mark
from kvstore.server.gossip.settings import GossipSettings
from kvstore.server.gossip.suspicion import Suspicion

HEAP_SLACK = 64
"""Extra stale entries tolerated before the heap of suspicion deadlines is rebuilt."""
RECENT_MAX = 8
"""Changes resent to a peer whose digest differs. A missed update is usually a recent one."""


class Membership:
    def __init__(
        self,
        me: Member,
        *,
        settings: GossipSettings,
        rng: random.Random,
        now: float,
        counters: Counters,
        awareness: Awareness,
    ) -> None:
        """Raises Invalid if peers would reject `me`."""
        problem = check(me)
        if problem is not None:
            raise Invalid(f"This node's member record is invalid: {problem}.")
        self.me = me
        self.my_id = bytes.fromhex(me.node)
        self.since = now
        self.leaving = me.state == MemberState.LEFT
        self.roster = Roster(rng)
        self.updates = Broadcasts()
        self._settings = settings
        self._counters = counters
        self._awareness = awareness
        self._events: list[Event] = []
        self._ends: list[tuple[float, str]] = []  # heap of (suspicion deadline, node); may hold stale entries
        self._suspected = 0  # entries with a suspicion
        self._conflicts: dict[tuple[str, str], None] = {}
        self._gone = 0
        self._recent: dict[str, None] = {me.node: None}  # nodes, the latest change last
        self.updates.put(me.node, encode_update(me))

    @property
    def members(self) -> int:
        """The number of alive or suspect members, including this node."""
        return self.roster.living + 1

    @property
    def digest(self) -> int:
        """Digest of live members and their incarnations. Nodes whose digests differ exchange `recent`."""
        return self.roster.digest if self.leaving else self.roster.digest ^ mark(self.me)

    def recent(self) -> list[msgspec.Raw]:
        """The current records of the most recently changed members, newest first."""
        members = [self.me if node == self.me.node else self._known(node) for node in reversed(self._recent)]
        return [encode_update(each) for each in members if each is not None]

    def take_events(self) -> list[Event]:
        events, self._events = self._events, []
        return events

    # --- remote updates

    def hear(self, update: MemberUpdate, now: float) -> None:
        """Merge an update from a packet."""
        if update.node == self.my_id:
            self._on_own_record(update.member())
            return
        member = update.member()
        entry = self.roster.get(member.node)
        accuser = update.accuser.hex() if update.state == MemberState.SUSPECT and len(update.accuser) == 16 else ""
        self._merge(entry, member, accuser, now, broadcast=True)

    def push_state(self) -> list[Member]:
        return [self.me, *(entry.member for entry in self.roster if not entry.first_seen_gone)]

    def pull_state(self, members: Sequence[Member], now: float) -> None:
        """Merge a peer's full state."""
        # Do not rebroadcast the first state received: the other members already have it.
        broadcast = len(self.roster) > 0
        for member in members[: self._settings.members_max]:
            problem = check(member)
            if problem is not None:
                self._counters.refuse("bad record")
            elif member.node == self.me.node:
                self._on_own_record(member)
            else:
                entry = self.roster.get(member.node)
                accuser = ""
                if entry is not None and member.state == MemberState.DEAD:
                    member = _with(member, state=MemberState.SUSPECT)
                if member.state == MemberState.SUSPECT:
                    accuser = self.me.node
                self._merge(entry, member, accuser, now, broadcast=broadcast)

    def _merge(self, entry: Entry | None, member: Member, accuser: str, now: float, *, broadcast: bool) -> None:
        if entry is not None:
            old = entry.member
            if member.state == MemberState.SUSPECT and member.rank == old.rank:
                self._confirm(entry, accuser)
            if not overrides(member, old):
                return
        if check(member) is not None:
            self._counters.refuse("bad record")
            return
        if entry is None and not self._make_room(member):
            return
        self._accept(entry, member, accuser, now, broadcast=broadcast)

    def _accept(self, entry: Entry | None, member: Member, accuser: str, now: float, *, broadcast: bool) -> None:
        old = entry.member if entry is not None else None
        entry = self.roster.put(member, now)
        entry.first_seen_gone = member.is_gone and (old is None or entry.first_seen_gone)
        self._gone += member.is_gone - (old is not None and old.is_gone)
        self._renew_suspicion(entry, old, accuser, now)
        if broadcast and not entry.first_seen_gone:
            self.updates.put(member.node, encode_update(member, accuser))
            self._note_recent(member.node)
        elif old is not None:
            self.updates.drop(member.node)
        self._emit(MemberChanged(old, member))
        if not member.is_gone:
            self._check_name_conflicts(member)

    def _known(self, node: str) -> Member | None:
        entry = self.roster.get(node)
        return None if entry is None else entry.member

    def _note_recent(self, node: str) -> None:
        self._recent.pop(node, None)
        self._recent[node] = None
        if len(self._recent) > RECENT_MAX:
            del self._recent[next(iter(self._recent))]

    # --- suspicion

    def suspect(self, node: str, *, incarnation: int, now: float) -> None:
        """This node's own probe of that incarnation failed."""
        entry = self.roster.get(node)
        if entry is None or entry.member.incarnation != incarnation:
            return
        if entry.member.state == MemberState.ALIVE:
            self._accept(entry, _with(entry.member, state=MemberState.SUSPECT), self.me.node, now, broadcast=True)
        elif entry.member.state == MemberState.SUSPECT:
            self._confirm(entry, self.me.node)

    def _renew_suspicion(self, entry: Entry, old: Member | None, accuser: str, now: float) -> None:
        """Start or clear the suspicion timer. A record of equal rank keeps the running timer."""
        suspect = entry.member.state == MemberState.SUSPECT
        if suspect and old is not None and old.rank == entry.member.rank:
            return
        self._suspected += suspect - (entry.suspicion is not None)
        entry.suspicion = None
        if suspect:
            self._counters.suspicions += 1
            entry.suspicion = Suspicion.begin(accuser, members=self.members, settings=self._settings, now=now)
            self._push_end(entry)

    def _confirm(self, entry: Entry, accuser: str) -> None:
        assert entry.suspicion is not None
        if accuser and entry.suspicion.confirm(accuser):
            self._push_end(entry)
            # The others should count this accuser, too.
            self.updates.put(entry.member.node, encode_update(entry.member, accuser))

    def next_end(self) -> float | None:
        """The earliest time at which a suspicion may expire."""
        return self._ends[0][0] if self._ends else None

    def expire(self, now: float) -> None:
        """Declare suspects dead if they did not refute in time."""
        while self._ends and self._ends[0][0] <= now:
            ends_at, node = heapq.heappop(self._ends)
            entry = self.roster.get(node)
            # Skip stale heap entries: the suspicion has ended or has a new deadline.
            if entry is None or entry.suspicion is None or entry.suspicion.ends_at != ends_at:
                continue
            self._counters.deaths += 1
            self._accept(entry, _with(entry.member, state=MemberState.DEAD), "", now, broadcast=True)

    def delay(self, seconds: float) -> None:
        """Extend suspicions by the length of a local pause, during which refutations could not be received."""
        for entry in self.roster:
            if entry.suspicion is not None:
                entry.suspicion.began += seconds
        self._rebuild_ends()

    def _push_end(self, entry: Entry) -> None:
        assert entry.suspicion is not None
        heapq.heappush(self._ends, (entry.suspicion.ends_at, entry.member.node))
        if len(self._ends) > HEAP_SLACK + 2 * self._suspected:
            self._rebuild_ends()

    def _rebuild_ends(self) -> None:
        self._ends = [
            (entry.suspicion.ends_at, entry.member.node) for entry in self.roster if entry.suspicion is not None
        ]
        heapq.heapify(self._ends)

    # --- this node itself

    def _on_own_record(self, update: Member) -> None:
        if not update.is_gone and (update.address != self.me.address or update.incarnation > self.me.incarnation):
            self._emit(Claimed(update.address))
        if not overrides(update, self.me):
            return
        if self.leaving:
            # A peer reports a higher incarnation. Adopt it so that our LEFT state wins.
            self._change_me(incarnation=update.incarnation)
            return
        if update.incarnation >= INCARNATION_MAX:
            self._counters.refuse("incarnation used up")
            return
        self._counters.refutations += 1
        if update.state in (MemberState.SUSPECT, MemberState.DEAD):
            self._awareness.shift(1)
        self._change_me(incarnation=update.incarnation + 1)

    def leave(self, now: float) -> None:
        if not self.leaving:
            self.leaving = True
            self.since = now
            self._change_me(state=MemberState.LEFT)

    def _change_me(self, *, incarnation: int | None = None, state: MemberState | None = None) -> None:
        self.me = _with(self.me, incarnation=incarnation, state=state)
        self.updates.put(self.me.node, encode_update(self.me))
        self._note_recent(self.me.node)

    # --- dead and left members

    def declare_left(self, node: str, now: float) -> None:
        """Mark a permanently removed node as LEFT. Unknown nodes are ignored."""
        entry = self.roster.get(node)
        if entry is not None and entry.member.state != MemberState.LEFT:
            self._accept(entry, _with(entry.member, state=MemberState.LEFT), "", now, broadcast=True)

    def forget(self, now: float) -> None:
        """Drop members that have been gone so long that no update about them can still circulate."""
        if self._gone == 0:
            return
        before = now - self._settings.forget_seconds
        for node in [e.member.node for e in self.roster if e.member.is_gone and e.since <= before]:
            self._drop(node)

    def _drop(self, node: str) -> None:
        self.roster.remove(node)
        self._gone -= 1
        self.updates.drop(node)
        self._conflicts = {pair: None for pair in self._conflicts if node not in pair}
        self._emit(Forgotten(node))

    def _make_room(self, newcomer: Member) -> bool:
        """Return whether the member fits. In a full roster, a live member evicts the one that is gone longest."""
        if len(self.roster) + 1 < self._settings.members_max:
            return True
        if newcomer.is_gone or self._gone == 0:
            self._counters.refuse("too many members")
            return False
        oldest = min((entry for entry in self.roster if entry.member.is_gone), key=lambda entry: entry.since)
        self._drop(oldest.member.node)
        return True

    # --- events

    def _check_name_conflicts(self, member: Member) -> None:
        others = self.roster.namesakes(member)
        if member.name == self.me.name and not self.me.is_gone:
            others.append(self.me)
        for other in others:
            one, two = sorted((member, other), key=lambda each: each.node)
            pair = (one.node, two.node)
            if pair in self._conflicts:
                continue
            if len(self._conflicts) >= self._settings.conflicts_max:
                self._counters.refuse("too many name conflicts")
                return
            self._conflicts[pair] = None
            self._emit(NameConflict(one, two))

    def _emit(self, event: Event) -> None:
        if len(self._events) >= self._settings.events_max:
            self._counters.refuse("too many events")
            return
        self._events.append(event)


def _with(member: Member, *, incarnation: int | None = None, state: MemberState | None = None) -> Member:
    return msgspec.structs.replace(
        member,
        incarnation=member.incarnation if incarnation is None else incarnation,
        state=member.state if state is None else state,
    )

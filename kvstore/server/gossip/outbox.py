"""Builds outgoing packets, filling each with member updates and then piggyback items.

Invariant: no packet exceeds `budget`.
Invariant: at most `outbox_max` packets are queued; further ones are dropped and counted.
"""

from collections.abc import Sequence

from msgspec import Raw

from kvstore.server.gossip.broadcast import Broadcasts
from kvstore.server.gossip.counters import Counters
from kvstore.server.gossip.packet import Body, encode, encode_body, room
from kvstore.server.gossip.payload import Piggyback
from kvstore.server.gossip.roster import Roster
from kvstore.server.gossip.settings import PACKET_BYTES_MIN, GossipSettings


class Outbox:
    def __init__(
        self,
        *,
        budget: int,
        updates: Broadcasts,
        piggyback: Piggyback,
        roster: Roster,
        counters: Counters,
        settings: GossipSettings,
    ) -> None:
        assert budget >= PACKET_BYTES_MIN
        self.budget = budget
        self._updates = updates
        self._piggyback = piggyback
        self._roster = roster
        self._counters = counters
        self._settings = settings
        self._ready: list[tuple[str, bytes]] = []

    def send(self, address: str, body: Body, *, first: Sequence[Raw] = (), fill: bool = True) -> None:
        """Queue a packet with as many `first` updates as fit (at least one). If `fill`, add pending broadcasts."""
        if self._is_full():
            return
        head = encode_body(body)
        left = room(head, self.budget)
        updates: list[Raw] = []
        for each in first:
            if len(each) > left:
                break
            updates.append(each)
            left -= len(each)
        assert updates or not first
        piggyback: list[Raw] = []
        if fill:
            members = self._roster.living + 1
            due = self._updates.take(left, limit=self._settings.retransmits(members))
            left -= sum(map(len, due))
            updates += due
            if self._piggyback.pending:
                piggyback = self._piggyback.take(left, members=members)
        self._put(address, encode(head, updates, piggyback))

    def send_payload(self, address: str, body: Body, items: list[Raw]) -> None:
        """Queue a packet with only these items, which must fit `payload_room`."""
        if not self._is_full():
            self._put(address, encode(encode_body(body), [], items))

    def payload_room(self, body: Body) -> int:
        return room(encode_body(body), self.budget)

    def take(self) -> list[tuple[str, bytes]]:
        ready, self._ready = self._ready, []
        return ready

    def _is_full(self) -> bool:
        if len(self._ready) < self._settings.outbox_max:
            return False
        self._counters.refuse("outbox full")
        return True

    def _put(self, address: str, payload: bytes) -> None:
        assert len(payload) <= self.budget
        self._ready.append((address, payload))
        self._counters.packets_sent += 1
        self._counters.bytes_sent += len(payload)

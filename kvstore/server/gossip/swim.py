"""The membership protocol: SWIM with Lifeguard, without sockets or clocks.

The driver calls `receive` for each packet and `tick` at `next_at`, and processes `take` after every call. `now` is
monotonic time in seconds. Packets may be lost, delayed, duplicated, forged or malformed.

One member is probed every `probe_seconds` (probe.py). Pending updates (broadcast.py) are piggybacked on all packets,
and also sent to `gossip_targets` random members immediately and then every `gossip_seconds`. The driver runs push-pull
with `push_pull_peer`, `push_state` and `pull_state`.

Invariant: members, relays, outgoing packets and events are bounded for any input.
Invariant: the same calls and seed give the same output: nothing iterates over a set or makes system calls.
Invariant: no packet exceeds the budget.

Source: SWIM (Das, Gupta, Motivala 2002); Lifeguard (Dadgar, Phillips, Currey 2017); memberlist's defaults.
"""

import random
from collections.abc import Sequence

from msgspec import Raw

from kvstore.server.gossip.awareness import Awareness
from kvstore.server.gossip.counters import Counters
from kvstore.server.gossip.events import (
    Event,
    Forgotten,
    MemberChanged,
    MemberView,
    NameConflict,
    Output,
    StreamProbe,
)
from kvstore.server.gossip.member import Member, MemberState
from kvstore.server.gossip.membership import Membership
from kvstore.server.gossip.outbox import Outbox
from kvstore.server.gossip.packet import (
    Ack,
    BadPacket,
    Gossip,
    Nack,
    Packet,
    Ping,
    PingRequest,
    Sync,
    decode,
    encode_update,
)
from kvstore.server.gossip.payload import Piggyback
from kvstore.server.gossip.payload_sync import PayloadSync
from kvstore.server.gossip.probe import Prober
from kvstore.server.gossip.roster import Entry
from kvstore.server.gossip.settings import PACKET_BYTES_MIN, GossipSettings
from kvstore.server.metrics import Histogram

__all__ = [
    "PACKET_BYTES_MIN",
    "Counters",
    "Event",
    "Forgotten",
    "MemberChanged",
    "MemberView",
    "NameConflict",
    "Output",
    "StreamProbe",
    "Swim",
]

PIGGYBACK_ITEM_BYTES = 96
"""Estimated item size, used to choose how many packets to send."""


class Swim:
    """One node's protocol state. Process the output of `take` after every other call."""

    def __init__(
        self, me: Member, *, settings: GossipSettings, rng: random.Random, now: float, piggyback: Piggyback, budget: int
    ) -> None:
        """`budget` is the maximum packet size. Raises Invalid if peers would reject `me`."""
        self.counters = Counters()
        self._settings = settings
        self._rng = rng
        self._piggyback = piggyback
        self._awareness = Awareness(settings.health_max)
        self._membership = Membership(
            me, settings=settings, rng=rng, now=now, counters=self.counters, awareness=self._awareness
        )
        self._roster = self._membership.roster
        self._outbox = Outbox(
            budget=budget,
            updates=self._membership.updates,
            piggyback=piggyback,
            roster=self._roster,
            counters=self.counters,
            settings=settings,
        )
        self._my_id = bytes.fromhex(me.node)
        self._prober = Prober(
            self._membership,
            outbox=self._outbox,
            piggyback=piggyback,
            awareness=self._awareness,
            counters=self.counters,
            settings=settings,
            rng=rng,
            now=now,
        )
        self._sync = PayloadSync(
            self._my_id,
            piggyback=piggyback,
            outbox=self._outbox,
            roster=self._roster,
            counters=self.counters,
            settings=settings,
        )
        self._ticked = now
        self._gossip_at = now  # earliest time of the next broadcast
        self._sweep_at = now + settings.sweep_seconds
        self._reconnect_at = now + settings.reconnect_seconds

    # --- queries

    @property
    def me(self) -> Member:
        return self._membership.me

    @property
    def health(self) -> int:
        """The local health score. 0 is healthy; higher values lengthen probe intervals and timeouts."""
        return self._awareness.score

    @property
    def waiting(self) -> int:
        """The number of member updates still being broadcast."""
        return len(self._membership.updates)

    def member(self, node: str) -> Member | None:
        if node == self.me.node:
            return self.me
        entry = self._roster.get(node)
        return None if entry is None else entry.member

    def round_trips(self, node: str) -> Histogram | None:
        entry = self._roster.get(node)
        return None if entry is None else entry.round_trips

    def view(self) -> list[MemberView]:
        """All members, starting with this node, whose own changes emit no events."""
        me = MemberView(self.me, self._membership.since, None, None)
        return [me, *(MemberView(each.member, each.since, each.heard, each.rtt) for each in self._roster)]

    # --- packets and time

    def receive(self, payload: bytes, source: str, now: float) -> None:
        """Handle a packet from `source` (HOST:PORT). Never raises: malformed packets are counted."""
        self.counters.packets_received += 1
        self.counters.bytes_received += len(payload)
        try:
            packet = decode(payload)
        except BadPacket as error:
            self.counters.refuse(str(error))
            return
        for update in packet.updates:
            self._membership.hear(update, now)
        if packet.piggyback:
            self._piggyback.receive(packet.piggyback, now)
        self._on_body(packet, source, now)

    def tick(self, now: float) -> None:
        # Ignore broadcast and suspicion deadlines here: a packet may just have moved them into the past.
        late_seconds = now - max(self._timers_at(), self._ticked)
        self._ticked = now
        if late_seconds > self._settings.late_seconds:
            self._wake(late_seconds)
        failed = self._prober.tick(now)
        if failed is not None:
            self._membership.suspect(failed.entry.member.node, incarnation=failed.incarnation, now=now)
        self._membership.expire(now)
        if now >= self._reconnect_at:
            self._reconnect_at = now + self._settings.reconnect_seconds
            self._reconnect()
        if now >= self._sweep_at:
            self._sweep_at = now + self._settings.sweep_seconds
            self._sweep(now)
        if self._has_broadcasts() and now >= self._gossip_at:
            self._gossip_at = now + self._settings.gossip_seconds
            self._gossip(now)

    def next_at(self) -> float:
        """When to call `tick` next. Any other call may make this earlier."""
        at = self._timers_at()
        end = self._membership.next_end()
        if end is not None and end < at:
            at = end
        return min(at, self._gossip_at) if self._has_broadcasts() else at

    def take(self) -> Output:
        return Output(self._outbox.take(), self._membership.take_events(), self._prober.take_streams())

    def stream_answer(self, ticket: int, ok: bool, now: float) -> None:
        """Report the result of a StreamProbe."""
        self._prober.stream_answer(ticket, ok)

    # --- push-pull

    def push_pull_peer(self) -> Member | None:
        """Pick the next push-pull peer: usually a live member, sometimes a dead one to heal partitions."""
        dead = self._dead()
        if dead and self._rng.random() < len(dead) / (len(dead) + self._roster.living + 1):
            return self._rng.choice(dead).member
        drawn = self._roster.sample(1, lambda entry: not entry.member.is_gone)
        return drawn[0].member if drawn else None

    def push_state(self) -> list[Member]:
        return self._membership.push_state()

    def pull_state(self, members: Sequence[Member], now: float) -> None:
        """Merge a peer's member list. Never raises: invalid records are counted."""
        self._membership.pull_state(members, now)

    # --- leaving

    def leave(self, now: float) -> None:
        """Announce a graceful departure. The node stops probing but still responds."""
        self._membership.leave(now)
        self._prober.stop()

    def left_spread(self) -> bool:
        """Whether the departure has been fully broadcast, or no live peer remains."""
        return self._membership.leaving and (self.me.node not in self._membership.updates or self._roster.living == 0)

    def declare_left(self, node: str, now: float) -> None:
        """Mark a permanently removed node as LEFT."""
        self._membership.declare_left(node, now)

    # --- packet handlers

    def _on_body(self, packet: Packet, source: str, now: float) -> None:
        body = packet.body
        if isinstance(body, Ping):
            self._on_ping(body, source, now)
        elif isinstance(body, Ack):
            self._on_ack(body, now)
        elif isinstance(body, PingRequest):
            self._prober.on_request(body, source, now)
        elif isinstance(body, Nack):
            self._prober.on_nack(body)
        elif isinstance(body, Sync):
            self._sync.on_sync(body, now)
        else:
            assert isinstance(body, Gossip)

    def _on_ping(self, body: Ping, source: str, now: float) -> None:
        if body.target != self._my_id:
            self.counters.refuse("misdirected")
            return
        node = body.sender.hex()
        entry = self._roster.get(node)
        first: list[Raw] = []
        if entry is not None:
            if entry.member.state in (MemberState.SUSPECT, MemberState.DEAD):
                first.append(encode_update(entry.member))  # the sender is alive, so let it refute
            if self._is_missing_updates(body.members):
                first += self._membership.recent()
        # Unknown senders get a bare ack, which prevents amplification towards a forged address.
        ack = Ack(body.ticket, self._my_id, self._piggyback.digest(), self._membership.digest)
        self._outbox.send(source, ack, first=first, fill=entry is not None)
        self._sync.on_digest(node, body.digest, now)

    def _on_ack(self, body: Ack, now: float) -> None:
        """Compare digests only for expected acks, so that unsolicited ones cannot trigger traffic."""
        probed = self._prober.on_ack(body, now)
        if probed is None or body.digest is None:
            return
        if self._is_missing_updates(body.members):
            self._outbox.send(probed.address, Gossip(), first=self._membership.recent())
        self._sync.on_digest(probed.node, body.digest, now)

    def _is_missing_updates(self, members: int) -> bool:
        """Whether to resend recent changes instead of waiting for push-pull.

        Digests normally differ during a broadcast. A difference after it means that an update was missed.
        """
        return members != self._membership.digest and len(self._membership.updates) == 0

    # --- timers

    def _timers_at(self) -> float:
        return min(self._prober.next_at(), self._reconnect_at, self._sweep_at)

    def _has_broadcasts(self) -> bool:
        return self._roster.living > 0 and (len(self._membership.updates) > 0 or self._piggyback.pending > 0)

    def _gossip(self, now: float) -> None:
        recent = now - self._settings.gossip_to_dead_seconds

        def accept(entry: Entry) -> bool:
            member = entry.member
            return not member.is_gone or (member.state == MemberState.DEAD and entry.since > recent)

        waiting = self._membership.updates.bytes_waiting + self._piggyback.pending * PIGGYBACK_ITEM_BYTES
        packets = min(-(-waiting // self._outbox.payload_room(Gossip())), self._settings.gossip_packets_max)
        for entry in self._roster.sample(self._settings.gossip_targets, accept):
            for _ in range(packets):
                if self._has_broadcasts():
                    self._outbox.send(entry.member.address, Gossip())

    def _reconnect(self) -> None:
        dead = self._dead()
        if dead and not self._membership.leaving:
            self._prober.ping(self._rng.choice(dead).member)

    def _sweep(self, now: float) -> None:
        self._membership.forget(now)
        self._sync.sweep(now)
        recent = now - self._settings.gossip_to_dead_seconds
        self._roster.prune_ring(lambda entry: entry.since > recent)

    def _wake(self, seconds: float) -> None:
        """Extend deadlines after a local pause, since responses may still be waiting in the socket."""
        self.counters.late_ticks += 1
        self._awareness.shift(1)
        self._prober.delay(seconds)
        self._membership.delay(seconds)

    def _dead(self) -> list[Entry]:
        return [entry for entry in self._roster if entry.member.state == MemberState.DEAD]

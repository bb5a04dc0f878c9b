"""One keyspace's use of the link to one node: its frames in flight, and its operations that wait to be sent.

Keyspaces have only the connection in common, so one that is slow or refused holds back no operation of another.

Invariant: `submit` is called only while the link is open and the share has room; other operations wait in `queued` or
           in `window`. Renewals have room of their own, and are sent before the frames that wait for the socket.
Invariant: the share is in its link's `backlog` exactly while it has queued operations.
"""

import asyncio
import random
from collections.abc import Callable, Iterable
from typing import Protocol

from kvstore.base.errors import Invalid
from kvstore.client.dispatch.held import Held
from kvstore.client.dispatch.pending import MUTATION, Pending
from kvstore.client.dispatch.window import Window
from kvstore.client.network.flights import Flight, FlightOwner, FlightTable
from kvstore.client.network.link import Link
from kvstore.wire.stream import HANDED_BACK, Gets, Mutate, Read, Refused, Results, Writes, Written, encode


class ShareOwner(FlightOwner, Protocol):
    """Called synchronously, on the loop. None of it may await."""

    def on_results(self, share: Share, flight: Flight, reply: Results | Written, now: float) -> None: ...
    def on_refused(self, share: Share, flight: Flight, reply: Refused) -> None: ...
    def on_stalled(self, share: Share, flight: Flight) -> None:
        """The rest of a partly answered frame is overdue, if it is still in flight."""

    def requeue(self, share: Share) -> None:
        """`share.queued` should be placed again: there is room, or the connection is slow to open."""


class Share:
    __slots__ = ("_loop", "clock", "flights", "held", "limits", "link", "outbox", "owner", "queued", "window")

    def __init__(self, link: Link, owner: ShareOwner, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        self.link = link
        self.clock, self.limits, self.outbox = link.clock, link.limits, link.outbox
        self.owner = owner
        self.queued: list[Pending] = []  # wait for the connection, or for room on it
        self.held = Held()
        self.window = Window(rng)
        self.flights = FlightTable(loop, self.held, self.window, owner, link.in_flight)
        self._loop = loop

    def enqueue(self, pendings: list[Pending]) -> None:
        self.queued += pendings
        self.link.backlog[self] = None
        self.link.wake()

    def replace_queued(self, pendings: Iterable[Pending] = ()) -> list[Pending]:
        """Return the queued operations, and keep `pendings` in their place."""
        taken, self.queued = self.queued, list(pendings)
        if not self.queued:
            self.link.backlog.pop(self, None)
        return taken

    def submit(
        self, flight: Flight, frame: Mutate | Read | Gets | Writes, *, alone: bool = False, urgent: bool = False
    ) -> None:
        """Assign the frame's id and track it as in flight. `outbox.push` sends it, unless it travels `alone`."""
        link = self.link
        frame.id = flight.id = number = next(self.outbox.ids)
        encoded = encode(frame)
        if link.silence.timer is None:  # saves a call for each frame
            link.silence.expect_answer()
        self.flights.add(flight, len(encoded))
        link.in_flight[number] = self
        if alone:
            self.outbox.send_alone(encoded)
        else:
            self.outbox.add(encoded, urgent=urgent)

    # -- the link's Sender
    def on_answer(self, reply: Results | Written, now: float) -> int:
        """Return the number of reads that it answered. Raises Invalid."""
        flight = self.flights.by_id[reply.id]
        if type(reply) is Written:
            self.clock.on_stamp(reply.stamp, now)
            if reply.positions is not None:
                self._on_part(flight, reply, reply.positions, now)
                return 0
        if (count := len(reply.results)) != len(flight.pendings):
            raise Invalid(f"{count} results for {len(flight.pendings)} operations")
        # Discard the flight last, so that its operations can still be found if the owner raises.
        self.owner.on_results(self, flight, reply, now)
        self.flights.discard(flight)
        return count if flight.mode != MUTATION else 0

    def _on_part(self, flight: Flight, reply: Written, positions: list[int], now: float) -> None:
        if len(reply.results) != len(positions):
            raise Invalid(f"{len(reply.results)} results for {len(positions)} positions")
        self.owner.on_results(self, flight.take(positions), reply, now)
        if not flight.pendings:
            self.flights.discard(flight)
        elif flight.fresh and reply.results.count(HANDED_BACK) < len(positions):  # hand-backs always come early
            self.flights.stop_holding(flight)
            self._loop.call_later(self.held.patience, self.owner.on_stalled, self, flight)

    def on_refused(self, reply: Refused) -> None:
        flight = self.flights.by_id[reply.id]
        self.owner.on_refused(self, flight, reply)
        self.flights.discard(flight)

    def requeue(self) -> None:
        self.owner.requeue(self)


class Shares(dict[Link, Share]):
    """A keyspace's shares, which are made on first use."""

    def __init__(self, make: Callable[[Link], Share]) -> None:
        self._make = make

    def __missing__(self, link: Link) -> Share:
        share = self[link] = self._make(link)
        return share

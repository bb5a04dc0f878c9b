"""One keyspace's frames of operations that a node has yet to answer.

Invariant: `bytes`, the window's use and the frames that held operations wait for count exactly the frames in `by_id`.
Invariant: a table without room has frames in flight, so it never waits for those of another keyspace.
"""

import asyncio
from typing import Any, Protocol

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import MIB
from kvstore.base.shards import Route
from kvstore.client.dispatch.held import Held, Key, key_of
from kvstore.client.dispatch.pending import Pending
from kvstore.client.dispatch.session import SeqBlock
from kvstore.client.dispatch.window import Window

FLIGHTS_MAX = 256  # frames in flight; well below the server's limit, since more would only be smaller
RENEWAL_FLIGHTS_MAX = 1_024  # further frames that only renewals may use
FLIGHT_BYTES_MAX = 16 * MIB
LINK_FLIGHTS_MAX = 2_048  # of all keyspaces; beyond that, each may have only one frame in flight


class Flight(msgspec.Struct, eq=False):
    """A frame in flight and its unanswered operations, in order."""

    pendings: list[Pending]
    route: Route | None  # None for Gets and Writes, which address a node
    mode: int
    earliest: float  # the first deadline among the operations that still wait
    block: SeqBlock | None  # set when all are mutations of this block
    fresh: bool = False  # a fast path frame, which others wait for (see held.py)
    id: int = 0  # given by its share of the link
    size: int = 0
    cost: int = 0  # what it uses of its share's window
    sent_at: float = 0.0  # loop time
    unanswered: dict[int, Pending] | None = None  # by position in the frame, after a partial reply

    @property
    def key(self) -> Key:
        return key_of(self.route, self.mode)

    def take(self, positions: list[int]) -> Flight:
        """Split off the operations that a partial reply answers. Raises Invalid, and then changes nothing."""
        unanswered = self.unanswered or dict(enumerate(self.pendings))
        if len(unanswered.keys() & positions) != len(positions):
            raise Invalid("a reply has unknown or repeated positions")
        taken = [unanswered.pop(position) for position in positions]
        self.unanswered, self.pendings = unanswered, list(unanswered.values())
        return Flight(taken, self.route, self.mode, self.earliest, self.block)


class FlightOwner(Protocol):
    def on_room(self) -> None:
        """A frame has ended while operations wait in the window."""

    def on_released(self, pendings: list[Pending], mode: int) -> None:
        """Held operations may now be sent (see held.py)."""


class FlightTable:
    def __init__(
        self, loop: asyncio.AbstractEventLoop, held: Held, window: Window, owner: FlightOwner, of_link: dict[int, Any]
    ) -> None:
        """`of_link` has the frames of all keyspaces, by id. A frame that is discarded here is removed from it."""
        self._of_link = of_link
        self.by_id: dict[int, Flight] = {}
        self.bytes = 0
        self._loop = loop
        self._held = held
        self._window = window
        self._owner = owner

    @property
    def has_room(self) -> bool:
        if not self.by_id:
            return True
        return len(self.by_id) < FLIGHTS_MAX and self.bytes < FLIGHT_BYTES_MAX and len(self._of_link) < LINK_FLIGHTS_MAX

    @property
    def has_room_for_renewals(self) -> bool:
        return len(self.by_id) < FLIGHTS_MAX + RENEWAL_FLIGHTS_MAX

    def add(self, flight: Flight, size: int) -> None:
        flight.size = size
        self.by_id[flight.id] = flight
        self.bytes += size
        if flight.fresh:
            flight.sent_at = self._loop.time()
            self._held.on_sent(flight.key)
        elif flight.cost:
            flight.sent_at = self._loop.time()
            self._window.on_sent(flight.cost)

    def discard(self, flight: Flight) -> None:
        """Stop tracking the frame. A late response is ignored."""
        del self.by_id[flight.id], self._of_link[flight.id]
        self.bytes -= flight.size
        if flight.fresh:
            self.stop_holding(flight)
        if flight.cost:
            self._window.on_back(flight.cost)
        if self._window.waiting:
            self._owner.on_room()

    def stop_holding(self, flight: Flight) -> None:
        """Newer operations no longer wait for this frame."""
        flight.fresh = False
        if released := self._held.on_back(flight.key, self._loop.time() - flight.sent_at):
            self._owner.on_released(released, flight.mode)

    def reset(self) -> tuple[list[Flight], list[Pending]]:
        """Remove and return all frames, and the unsent operations that waited for them."""
        flights = list(self.by_id.values())
        self.by_id.clear()
        self.bytes = 0
        return flights, self._held.reset() + self._window.reset()

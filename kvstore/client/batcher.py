"""Packs the operations of one event loop iteration into as few frames as possible.

New single-key mutations and linearizable gets take a fast path with their own lists. Retries, scans, batches and stale
reads go through `_sort`.

Invariant: a frame's operations share a shard, a mode and `issued_at`. A resent mutation keeps its sequence number and
           timestamp (see pending.py for the exception).
Invariant: frames respect the node's operation and byte limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

import msgspec

from kvstore.base.errors import Invalid, KVError, TooLarge
from kvstore.base.lease_operations import RenewLease
from kvstore.base.operations import Txn, encode
from kvstore.base.shards import Route
from kvstore.base.snapshot_operations import OfRange
from kvstore.base.stream import FRAME_ENVELOPE_BYTES, LINEARIZABLE, Mutate, Read
from kvstore.base.turns import TakeTurn
from kvstore.client.held import key_of
from kvstore.client.link import Flight, Link, timeout_ms
from kvstore.client.nodes import needs_forwarding
from kvstore.client.pending import MUTATION, UNSTAMPED, KeySet, Pending, is_extended
from kvstore.client.routes import RouteTable
from kvstore.client.session import SeqBlock, Session

ONE_SHARD_ONLY = "the keys are in different shards, and must stay within one shard until every node runs version 0.3"


class Placer(Protocol):
    """What the batcher asks of the dispatcher."""

    def place(self, route: Route, pendings: list[Pending], mode: int, now: float, *, fresh: bool) -> Link | None:
        """Return an open link with capacity, or None after queueing or parking the operations.

        `fresh` marks fast path operations, which may be held back and returned through `go_first`.
        """

    def on_sent(self, flight: Flight) -> None:
        """Track the deadline of a frame that was sent."""

    def on_unrouted(self, pendings: list[Pending]) -> None:
        """No route is known for them."""

    def fail(self, pending: Pending, error: KVError) -> None: ...
    def settle(self, pending: Pending) -> None:
        """Release the accounting of a finished operation."""


class Batcher:
    def __init__(
        self, *, loop: asyncio.AbstractEventLoop, routes: RouteTable, session: Session, placer: Placer
    ) -> None:
        self.mutations: list[Pending] = []  # never sent, one key each
        self.gets: list[Pending] = []  # never sent, linearizable
        self.others: list[Pending] = []
        self._released: dict[int, list[tuple[Route, list[Pending]]]] = {MUTATION: [], LINEARIZABLE: []}
        self.scheduled = False
        self.before_flush: Callable[[], None] | None = None
        self._submitted: dict[Link, None] = {}  # links to push at the end of this flush
        self._loop = loop
        self._routes = routes
        self._session = session
        self._placer = placer

    def schedule(self) -> None:
        """Flush in the next loop iteration, so that all callers woken in this one share frames."""
        if not self.scheduled:
            self.scheduled = True
            self._loop.call_soon(self.flush)

    def go_first(self, route: Route, pendings: list[Pending], mode: int) -> None:
        """Queue held-back operations ahead of newer ones for the same shard."""
        self._released[mode].append((route, pendings))
        # Wait one more iteration, to include the next operations of the callers that were just woken.
        self._loop.call_soon(self.schedule)

    def take_all(self) -> list[Pending]:
        """Empty the inbox (for closing)."""
        everything = self.mutations + self.gets + self.others
        self.mutations, self.gets, self.others = [], [], []
        for released in self._released.values():
            everything += [pending for _, pendings in released for pending in pendings]
            released.clear()
        return everything

    def flush(self) -> None:
        self.scheduled = False
        if self.before_flush is not None:
            self.before_flush()
        now = self._loop.time()
        if self.mutations or self._released[MUTATION]:
            mutations, self.mutations = self.mutations, []
            self._by_shard(mutations, MUTATION, now)
        if self.gets or self._released[LINEARIZABLE]:
            gets, self.gets = self.gets, []
            self._by_shard(gets, LINEARIZABLE, now)
        if self.others:
            others, self.others = self.others, []
            self._sort(others, now)
        submitted, self._submitted = self._submitted, {}
        for link in submitted:
            link.push()

    def _by_shard(self, pendings: list[Pending], mode: int, now: float) -> None:
        groups, astray = self._take_released(mode)
        pendings = astray + pendings
        only = self._routes.only
        if only is not None:
            _, first = groups.get(only.id, (only, []))
            self._send(only, first + pendings, mode, UNSTAMPED, now, fresh=True)
            return
        find = self._routes.find
        unrouted: list[Pending] = []
        for pending in pendings:
            route = find(pending.key)
            if route is None:
                unrouted.append(pending)
            elif (group := groups.get(route.id)) is not None:
                group[1].append(pending)
            else:
                groups[route.id] = (route, [pending])
        for route, group_pendings in groups.values():
            self._send(route, group_pendings, mode, UNSTAMPED, now, fresh=True)
        if unrouted:
            self._placer.on_unrouted(unrouted)

    def _take_released(self, mode: int) -> tuple[dict[int, tuple[Route, list[Pending]]], list[Pending]]:
        """Return the released operations by shard, and separately those whose shard has changed."""
        groups: dict[int, tuple[Route, list[Pending]]] = {}
        astray: list[Pending] = []
        for before, pendings in self._released[mode]:
            route = self._routes.get(before.id)
            if route is None or route.version != before.version:
                astray += pendings
            elif (group := groups.get(route.id)) is not None:
                group[1].extend(pendings)
            else:
                groups[route.id] = (route, pendings)
        self._released[mode].clear()
        return groups, astray

    def _sort(self, pendings: list[Pending], now: float) -> None:
        """The general path: group operations of any shape and mode, including retries."""
        groups: dict[tuple[int, int, int, object], tuple[Route, list[Pending]]] = {}
        unrouted: list[Pending] = []
        for pending in pendings:
            if pending.future.done():
                self._placer.settle(pending)
                continue
            shape = pending.shape
            route = self._routes.find(pending.key) if shape is None else shape.find(self._routes)
            if route is None:
                unrouted.append(pending)
                continue
            if shape is not None:
                shape.fit(pending.operation, route, uncertain=pending.uncertain)
                if type(shape) is KeySet and shape.spans:
                    self._send_spanning(route, pending, shape, now)
                    continue
            elif isinstance(pending.operation, (OfRange, TakeTurn)):  # the node carries it out, and needs it alone
                self._send(route, [pending], pending.mode, pending.issued_at, now)
                continue
            # Retries stay apart: their frame may have to be smaller, and a stale read falls back to the leader.
            # During an upgrade, an extended operation may be the reason why its whole frame was refused.
            apart = (pending.crowd_max, is_extended(pending.operation)) if pending.attempts else None
            # Renewals have their own frames, which locks, quotas and a full disk do not hold up.
            group_key = (route.id, pending.mode, pending.issued_at, (apart, type(pending.operation) is RenewLease))
            if (group := groups.get(group_key)) is not None:
                group[1].append(pending)
            else:
                groups[group_key] = (route, [pending])
        for (_, mode, issued_at, _), (route, group_pendings) in groups.items():
            self._send(route, group_pendings, mode, issued_at, now)
        if unrouted:
            self._placer.on_unrouted(unrouted)

    def _send_spanning(self, route: Route, pending: Pending, shape: KeySet, now: float) -> None:
        """An operation that spans shards travels alone, and the node coordinates its commit."""
        if (link := self._placer.place(route, [pending], MUTATION, now, fresh=False)) is None:
            return
        assert link.welcome is not None
        operation = pending.operation
        if type(operation) is Txn and not operation.age and shape.began is not None:
            operation.age = max(1, link.stamp_ms(now) - int((now - shape.began) * 1000))
        if link.welcome.history:
            self._frame(link, route, [pending], MUTATION, pending.issued_at, now, fresh=False)
        elif not pending.rechecked:  # the shards may have merged
            pending.rechecked = True
            self._placer.on_unrouted([pending])
        else:
            self._placer.fail(pending, Invalid(ONE_SHARD_ONLY))

    def _send(
        self, route: Route, pendings: list[Pending], mode: int, issued_at: int, now: float, *, fresh: bool = False
    ) -> None:
        """Send as many frames as needed. Each is placed separately: links fill up, and stale reads vary the node."""
        while (link := self._placer.place(route, pendings, mode, now, fresh=fresh)) is not None:
            scans = pendings[0].shape is not None
            size = link.frame_operations_max if mode == MUTATION else link.reads_max(scans=scans)
            if fresh and link.held.makes_two(key_of(route, mode), len(pendings)):
                size = min(size, (len(pendings) + 1) // 2)
            if pendings[0].crowd_max:
                size = min(size, pendings[0].crowd_max)
            if len(pendings) <= size:
                self._frame(link, route, pendings, mode, issued_at, now, fresh=fresh)
                return
            self._frame(link, route, pendings[:size], mode, issued_at, now, fresh=fresh)
            link.push()  # it need not wait until the others are encoded
            pendings = pendings[size:]

    def _frame(
        self, link: Link, route: Route, pendings: list[Pending], mode: int, issued_at: int, now: float, *, fresh: bool
    ) -> None:
        block = None
        if mode == MUTATION and issued_at == UNSTAMPED:
            issued_at = self._session.stamp_ms(route.id, now, link.stamp_ms(now))
            block = self._number(pendings, issued_at)
        bytes_max = link.request_bytes_max - FRAME_ENVELOPE_BYTES
        error: KVError | None = None
        try:
            encoded = encode([pending.operation for pending in pendings])
        except (TypeError, OverflowError) as reason:  # a caller's own Put or Cas may hold anything
            error = Invalid(f"the operation can't be sent: {reason}")
        else:
            if len(encoded) > bytes_max:
                error = TooLarge(f"the request is over the limit of {bytes_max} bytes")
        if error is not None:
            self._divide(error, link, route, pendings, mode, issued_at, now, fresh=fresh)
            return
        deadlines = [pending.deadline for pending in pendings]
        remaining_ms = timeout_ms(max(deadlines) - now, link.deadline_ms_max)
        operations = msgspec.Raw(encoded)
        frame: Mutate | Read
        if mode == MUTATION:
            session = self._session
            low = session.low()
            frame = Mutate(
                0, route.id, route.version, remaining_ms, session.id, low, issued_at, operations, route.keyspace
            )
        else:
            frame = Read(0, route.id, route.version, remaining_ms, mode, operations, route.keyspace)
        if route.leader != link.node:
            frame.forward = needs_forwarding(link, route, any_replica=mode >= 0 and pendings[0].attempts == 0)
        flight = Flight(pendings=pendings, route=route, mode=mode, earliest=min(deadlines), block=block, fresh=fresh)
        link.submit(flight, frame)
        self._submitted[link] = None
        self._placer.on_sent(flight)

    def _number(self, pendings: list[Pending], issued_at: int) -> SeqBlock | None:
        """Assign the timestamp and any missing sequence numbers. Returns the block if it covers all of `pendings`."""
        new = [pending for pending in pendings if pending.block is None]
        for pending in pendings:
            pending.issued_at = issued_at
        if not new:
            return None
        block = self._session.begin(len(new))
        seq = block.first
        for pending in new:
            pending.operation.seq = seq
            pending.block = block
            seq += 1
        return block if len(new) == len(pendings) else None

    def _divide(
        self,
        error: KVError,
        link: Link,
        route: Route,
        pendings: list[Pending],
        mode: int,
        issued_at: int,
        now: float,
        *,
        fresh: bool,
    ) -> None:
        """Halve an oversized or unencodable frame, keeping numbers and timestamps. A single operation fails."""
        if len(pendings) == 1:
            self._placer.fail(pendings[0], error)
            return
        middle = len(pendings) // 2
        self._frame(link, route, pendings[:middle], mode, issued_at, now, fresh=fresh)
        self._frame(link, route, pendings[middle:], mode, issued_at, now, fresh=fresh)

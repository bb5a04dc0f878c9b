"""Renews a client's leases in the background, with one timer and no tasks.

Times are rounded down to a grid, so that leases fall due together and their renewals share frames.

Invariant: a lease counts as lost before the store can expire it. The store counts from applying a renewal, and the
           client from before it first sent that renewal, on a clock that includes suspended time.
Invariant: a lost lease stays lost, and is not renewed again.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.base.errors import KVError
from kvstore.client.dispatch.pending import MUTATION
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.forks import process_key
from kvstore.operations.leases import RenewLease

RENEW_AFTER = 1 / 3  # of the TTL
TRUSTED = 0.95  # of the TTL; the rest allows for clock rates and late timers
GRID_STEPS = 32  # at least, per TTL
ATTEMPT_SECONDS_MIN = 1.0
ATTEMPT_SECONDS_MAX = 5.0
SLEEP_SECONDS_MAX = 1.0  # the loop's timers stop while the machine is suspended


class Holding:
    """The client's view of one lease."""

    def __init__(self, lease: int, ttl: float, sent: float, clock: Callable[[], float]) -> None:
        self.id = lease
        self.ttl = ttl
        self.sent = sent  # of the latest acknowledged grant or renewal
        self.age_elsewhere: Callable[[], float] | None = None  # see `Lease.count_renewals`
        self.step: float = 2.0 ** math.floor(math.log2(ttl / GRID_STEPS))
        self.due = 0.0
        self.request: asyncio.Future[Any] | None = None
        self.ended = asyncio.Event()
        self.process = process_key()
        self._clock = clock
        self._expired = False

    def on_grid(self, time: float) -> float:
        return time - time % self.step

    @property
    def expires(self) -> float:
        sent = self.sent if self.age_elsewhere is None else max(self.sent, self._clock() - self.age_elsewhere())
        return self.on_grid(sent + self.ttl * TRUSTED)

    @property
    def remaining(self) -> float:
        return 0.0 if self.lost else max(self.expires - self._clock(), 0.0)

    @property
    def lost(self) -> bool:
        """Safe on any thread, and correct even while the event loop is blocked."""
        now = self._clock()
        if now >= self.sent + self.ttl * TRUSTED - self.step and now >= self.expires:  # the first test costs less
            self._expired = True
        return self._expired or self.ended.is_set() or self.process != process_key()


class Renewer:
    def __init__(self, submitter: Submitter) -> None:
        self.submitter = submitter
        self._clock = submitter.runtime.boot_time
        self._holdings: dict[int, Holding] = {}
        self._due: dict[float, dict[int, Holding]] = {}  # each holding is in exactly one group
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf

    def add(self, holding: Holding) -> None:
        self.submitter.runtime.checked().streams[self] = None
        self._holdings[holding.id] = holding
        self._schedule(holding, holding.sent + holding.ttl * RENEW_AFTER)

    def drop(self, lease: int) -> None:
        """Stop renewing the lease, if this client holds it, and report it lost."""
        if (holding := self._holdings.pop(lease, None)) is None:
            return
        self._unschedule(holding)
        holding.ended.set()
        if holding.request is not None:
            holding.request.cancel()
        if not self._holdings:
            del self.submitter.dispatcher.streams[self]
            self._arm(math.inf)

    def end(self, error: KVError) -> None:
        for lease in list(self._holdings):
            self.drop(lease)

    def _schedule(self, holding: Holding, time: float) -> None:
        self._unschedule(holding)
        holding.due = min(holding.on_grid(time), holding.expires)
        self._due.setdefault(holding.due, {})[holding.id] = holding
        if holding.due < self._timer_due:
            self._arm(holding.due)

    def _unschedule(self, holding: Holding) -> None:
        group = self._due.get(holding.due, {})
        if group.pop(holding.id, None) is not None and not group:
            del self._due[holding.due]

    def _arm(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due = None, due
        if due < math.inf:
            delay = min(max(due - self._clock(), 0.001), SLEEP_SECONDS_MAX)
            self._timer = self.submitter.loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        now = self._clock()
        for due in sorted(due for due in self._due if due <= now):
            for holding in list(self._due[due].values()):
                if holding.lost:
                    self.drop(holding.id)
                else:
                    self._renew(holding, now)
        self._arm(min(self._due, default=math.inf))

    def _renew(self, holding: Holding, now: float) -> None:
        operation = RenewLease(0, holding.id)
        timeout = min(max(holding.ttl * RENEW_AFTER, ATTEMPT_SECONDS_MIN), ATTEMPT_SECONDS_MAX, holding.expires - now)
        try:
            holding.request = self.submitter.submit(operation, operation.key, MUTATION, None, timeout)
        except KVError:  # too many operations are pending
            self._schedule(holding, now + holding.step)
        else:
            holding.request.add_done_callback(partial(self._on_response, holding, now))
            self._schedule(holding, holding.expires)

    def _on_response(self, holding: Holding, sent: float, request: asyncio.Future[Any]) -> None:
        holding.request = None
        result = None if request.cancelled() or request.exception() else request.result()
        if holding.lost or result == 0:
            self.drop(holding.id)
        elif type(result) is int:
            holding.sent = max(holding.sent, sent)
            self._schedule(holding, sent + holding.ttl * RENEW_AFTER)
        else:
            self._schedule(holding, self._clock() + holding.step)

"""Holds new `transact` calls back while the commits of earlier ones wait for a node's window (see window.py).

Each commit that is answered starts one call, so reads are made shortly before their commit can be sent. Calls start in
order of arrival, but those that have used up much of their time go last. Under lasting overload every call would
otherwise start just before it gives up, and many commits would be in flight at their deadline.

Invariant: a call that has started holds nothing here, so a slow or nested function never blocks another.
Invariant: while calls wait, a timer runs. It starts ever more of them as long as no commit is waiting.
"""

import asyncio
import random
from collections import OrderedDict

from kvstore.client.dispatch.share import Shares

COMMITS_AHEAD = 32  # may wait for a window, so that it stays full while the next calls read
TICK_SECONDS = 0.02
LATE_SHARE = 0.3  # of the time left; a call that has waited longer goes last
PATIENCE_SHARES = 0.6, 0.8  # spread out, because thousands of calls giving up together would stall the loop


class Starts:
    def __init__(self, loop: asyncio.AbstractEventLoop, shares: Shares, rng: random.Random) -> None:
        self._loop = loop
        self._shares = shares
        self._rng = rng
        self._timely: OrderedDict[asyncio.Future[bool], float] = OrderedDict()  # with the time when each is late
        self._late: dict[asyncio.Future[bool], None] = {}
        self._ticks = False

    @property
    def must_wait(self) -> bool:
        return self._ticks or self._backlog() >= COMMITS_AHEAD

    async def wait(self, seconds_left: float) -> bool:
        """Whether the call may start. False if too little of its time would remain."""
        waiter: asyncio.Future[bool] = self._loop.create_future()
        self._timely[waiter] = self._loop.time() + LATE_SHARE * seconds_left
        self.hold_back()
        timer = self._loop.call_later(self._rng.uniform(*PATIENCE_SHARES) * seconds_left, _give_up, waiter)
        try:
            return await waiter
        finally:
            timer.cancel()
            self._timely.pop(waiter, None)
            self._late.pop(waiter, None)

    def hold_back(self) -> None:
        """Make new calls wait. Callers that were shed together would otherwise all start again together."""
        if not self._ticks:
            self._ticks = True
            self._loop.call_later(TICK_SECONDS, self._tick, 1)

    def on_commit_answered(self) -> None:
        if self._ticks and self._backlog() < COMMITS_AHEAD:
            self._start(1)

    def _backlog(self) -> int:
        return sum([share.window.commits for share in list(self._shares.values())])

    def _tick(self, count: int) -> None:
        if self._backlog():
            count = 0
        self._start(count)
        self._ticks = bool(self._timely or self._late)
        if self._ticks:
            self._loop.call_later(TICK_SECONDS, self._tick, count + 1)

    def _start(self, count: int) -> None:
        now = self._loop.time()
        while count and (self._timely or self._late):
            if self._timely:
                waiter, late_at = self._timely.popitem(last=False)
                if late_at < now:
                    self._late[waiter] = None
                    continue
            else:
                waiter, _ = self._late.popitem()  # the newest has the most time left
            if not waiter.done():
                waiter.set_result(True)
                count -= 1


def _give_up(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(False)

"""Pings a node that owes an answer, and reports when it stays silent.

Invariant: a connection with requests or watches is given up if it is silent for `seconds_max` despite a ping, so that
           a paused or partitioned node cannot hold operations until their deadline. It is not silent while a message
           is on its way, in either direction.
"""

import asyncio
from collections.abc import Callable, Sized

from kvstore.base.limits import MIB
from kvstore.client.connection import progress_at
from kvstore.client.network.dialling import DialHistory
from kvstore.client.network.outbox import FrameOutbox

PING_SECONDS = 0.5
PONG_SECONDS = 0.1  # beyond the time that connecting took; the client then asks other nodes who leads
SILENCE_SECONDS = 1.5  # unless another node reports a new leader first
SLOW_BYTES_PER_SECOND = 1 * MIB  # assumed for the frames in flight, behind which a ping waits


class SilenceMonitor:
    """Times are loop times."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        outbox: FrameOutbox,
        flights: Sized,
        dials: DialHistory,
        *,
        bytes_in_flight: Callable[[], int],
        expects_more: Callable[[], bool],
        on_quiet: Callable[[], None],
        on_silent: Callable[[str], None],
    ) -> None:
        """`expects_more`: whether the node owes anything but the answers to `flights`. `on_quiet`: `is_quiet` has
        lasted longer than a pong takes. `on_silent` gets the reason to give the connection up."""
        self.timer: asyncio.TimerHandle | None = None  # of the next check; None while no answer is expected
        self._loop = loop
        self._outbox = outbox
        self._flights = flights
        self._bytes_in_flight = bytes_in_flight
        self._dials = dials
        self._expects_more = expects_more
        self._on_quiet = on_quiet
        self._on_silent = on_silent
        self._check_at = 0.0
        self._pong_timer: asyncio.TimerHandle | None = None
        self._heard = 0.0  # the last message, or the first frame after an idle period
        self._pinged = False  # since then
        self._waits_aside = False  # a call waits on another connection to the node

    @property
    def is_quiet(self) -> bool:
        """Whether a call is waiting and a ping is unanswered. That ends after `seconds_max` at the latest."""
        return self._pinged and self._has_calls

    @property
    def _has_calls(self) -> bool:
        return bool(self._flights) or self._waits_aside

    def seconds_max(self) -> float:
        """The silence limit. It grows with the bytes in flight, which delay pings, and with each failure, in case a
        long round trip is the cause.
        """
        return SILENCE_SECONDS * (1 + self._dials.failures) + self._bytes_in_flight() / SLOW_BYTES_PER_SECOND

    def expect_answer(self) -> None:
        if self.timer is None:
            self.on_heard(self._loop.time())
            self._arm(self._heard)

    def on_heard(self, now: float) -> None:
        self._heard = now
        self._pinged = False

    def begin_wait_aside(self) -> None:
        """A call on another connection has waited for PING_SECONDS. Count it as in flight here, and check now."""
        self._check_at = self._loop.time()
        if self.timer is None:
            self._heard = self._check_at - PING_SECONDS
        self.stop()
        self._waits_aside, self._pinged = True, False
        self._check()

    def end_wait_aside(self) -> None:
        self._waits_aside = False

    def stop(self) -> None:
        if self._pong_timer is not None:
            self._pong_timer.cancel()
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def _arm(self, now: float) -> None:
        self._check_at = now + PING_SECONDS
        self.timer = self._loop.call_at(self._check_at, self._check)

    def _check(self) -> None:
        now = self._loop.time()
        late = now - self._check_at
        self.timer = None
        if not (self._has_calls or self._expects_more()):
            return
        if (moved_at := progress_at(self._outbox.connection)) > self._heard:
            self.on_heard(moved_at)
        silence = now - self._heard
        # If our own event loop stalled, responses may be waiting unread, so silence proves nothing.
        if self._pinged and silence >= self.seconds_max() and late < PING_SECONDS:
            self._on_silent(f"no response for {silence:.1f} s")
            return
        if silence >= PING_SECONDS * 0.9:
            if not self._pinged and self._has_calls:
                self._pong_timer = self._loop.call_later(PONG_SECONDS + self._dials.connect_seconds, self._check_pong)
            self._pinged = True
            self._outbox.ping()
        self._arm(now if self._pinged else self._heard)

    def _check_pong(self) -> None:
        if self.is_quiet and progress_at(self._outbox.connection) <= self._heard:
            self._on_quiet()

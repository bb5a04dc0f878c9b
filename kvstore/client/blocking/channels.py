"""The blocking streams of a `SyncClient`: at most one per node, opened under steady use and closed when idle.

Invariant: a channel is used only while the event loop's connection that preceded it stays open. The loop notices a node
           that went away between calls, so a write is not made uncertain by sending it there. That connection also
           judges a node that falls silent during a call.
Invariant: only the holder of `lock` uses or closes a registered stream. Nobody waits for the lock.
"""

import threading
from contextlib import suppress
from time import monotonic

from kvstore.client.blocking.blocking_stream import dial
from kvstore.client.connection import ConnectionLost
from kvstore.client.credentials import Credentials
from kvstore.client.dispatch.runtime import Runtime
from kvstore.client.network.link import Link

CALLS_BEFORE_DIAL = 8  # an occasional call does not pay for a second connection
IDLE_SECONDS = 5.0  # well below the node's heartbeat interval
REDIAL_SECONDS = 10.0


class Channel:
    def __init__(self, link: Link, credentials: Credentials, runtime: Runtime) -> None:
        """Connect to the link's address. Raises ConnectionLost."""
        self.link = link
        known = link.welcome
        assert known is not None
        self.stream, self.welcome = dial(link.address, credentials, runtime.keyspace)
        if (self.welcome.cluster, self.welcome.node) != (known.cluster, known.node):  # behind a load balancer
            self.stream.close()
            raise ConnectionLost("the address led to another node")
        self.stream.silence_max = link.silence.seconds_max
        self.stream.on_wait = lambda begins: runtime.post(
            link.begin_wait_aside if begins else link.silence.end_wait_aside
        )
        self.stream.is_given_up = lambda: link.welcome is not known or not link.is_open
        self.used_at = monotonic()
        self.clock_offset_ms = self.welcome.stamp - self.used_at * 1000

    def usable(self, now: float) -> bool:
        return not (self.stream.is_given_up() or self.stream.closed) and now - self.used_at < IDLE_SECONDS


class Channels:
    def __init__(self, runtime: Runtime, credentials: Credentials) -> None:
        self.lock = threading.Lock()
        self._runtime = runtime
        self._credentials = credentials
        self._open: dict[str, Channel] = {}  # by node name
        self._misses: dict[str, int] = {}  # calls without a channel, by node, since `_counting_since`
        self._counting_since = 0.0
        self._dialer: threading.Thread | None = None
        self._closed = False

    def find(self, node: str, now: float) -> Channel | None:
        """The caller holds the lock. Connects in the background, so that no call waits for a name lookup."""
        if (channel := self._open.get(node)) is not None:
            if channel.usable(now):
                channel.used_at = now
                return channel
            self._close_unusable()
        if now - self._counting_since > REDIAL_SECONDS:
            self._misses, self._counting_since = {}, now
        if self._dialer is None or not self._dialer.is_alive():
            # An address with USER:PASSWORD@ is an HTTP proxy, which never passes plain framing.
            nodes = self._runtime.dispatcher.nodes
            link = next((one for one in nodes if one.node == node and one.is_open and "@" not in one.address), None)
            if link is not None and node not in self._open:
                misses = self._misses[node] = self._misses.get(node, 0) + 1
                if misses == CALLS_BEFORE_DIAL:
                    self._dialer = threading.Thread(None, self._dial, "kvstore-dial", (node, link), daemon=True)
                    with suppress(RuntimeError):  # no more threads can be started
                        self._dialer.start()
        return None

    def release(self) -> None:
        self.lock.release()
        if self._closed:
            self._sweep()

    def close(self) -> None:
        """From any thread. If a call is in progress, it ends and closes the streams."""
        self._closed = True
        for channel in self._open.copy().values():
            channel.stream.interrupt()
        self._sweep()

    def _dial(self, node: str, link: Link) -> None:
        try:
            channel = self._open[node] = Channel(link, self._credentials, self._runtime)
        except ConnectionLost:
            return  # calls stay on the event loop, which reports connection errors
        self._misses.pop(node, None)
        self._runtime.post(lambda: self._close_when_idle(channel))
        if self._closed:
            self._sweep()

    def _close_when_idle(self, channel: Channel) -> None:
        if not channel.usable(monotonic()):
            self._sweep()
        if not channel.stream.closed:
            self._runtime.loop.call_later(IDLE_SECONDS / 2, self._close_when_idle, channel)

    def _sweep(self) -> None:
        if self._open and self.lock.acquire(blocking=False):
            try:
                self._close_unusable()
            finally:
                self.release()

    def _close_unusable(self) -> None:
        for node, channel in self._open.copy().items():
            if self._closed or not channel.usable(monotonic()):
                self._open.pop(node).stream.close()

"""Anti-entropy for piggyback items: compares buckets when a ping or ack carries a different digest.

Invariant: per peer, a comparison starts at most once per `sync_seconds` and is answered at most twice as often.
"""

from kvstore.server.gossip.counters import Counters
from kvstore.server.gossip.outbox import Outbox
from kvstore.server.gossip.packet import Gossip, Sync
from kvstore.server.gossip.payload import Piggyback
from kvstore.server.gossip.roster import Roster
from kvstore.server.gossip.settings import GossipSettings


class PayloadSync:
    def __init__(
        self,
        me: bytes,
        *,
        piggyback: Piggyback,
        outbox: Outbox,
        roster: Roster,
        counters: Counters,
        settings: GossipSettings,
    ) -> None:
        self._me = me
        self._piggyback = piggyback
        self._outbox = outbox
        self._roster = roster
        self._counters = counters
        self._settings = settings
        self._asked: dict[str, float] = {}  # last request time by node; bounded by the roster
        self._answered: dict[str, float] = {}
        self._last = float("-inf")

    def on_digest(self, node: str, digest: int, now: float) -> None:
        """Request a comparison if the member's digest differs from ours."""
        entry = self._roster.get(node)
        if (
            entry is None
            or digest == self._piggyback.digest()
            or _is_soon(self._asked, node, self._settings.sync_seconds, now)
        ):
            return
        # Digests are expected to differ while broadcasts are still spreading.
        if self._piggyback.pending and now < self._last + self._settings.sync_patience_seconds:
            return
        self._asked[node] = self._last = now
        self._counters.syncs_sent += 1
        self._outbox.send_payload(entry.member.address, Sync(self._me, self._piggyback.buckets()), [])

    def on_sync(self, body: Sync, now: float) -> None:
        node = body.sender.hex()
        entry = self._roster.get(node)
        if entry is None:
            self._counters.refuse("stranger")
            return
        # Use half the interval to tolerate network jitter.
        if _is_soon(self._answered, node, self._settings.sync_seconds / 2, now):
            self._counters.refuse("sync too soon")
            return
        self._answered[node] = now
        self._counters.syncs_answered += 1
        packets = self._piggyback.differing(
            body.buckets,
            bytes_max=self._outbox.payload_room(Gossip()),
            packets_max=self._settings.sync_packets_max,
        )
        for items in packets:
            self._outbox.send_payload(entry.member.address, Gossip(), items)

    def sweep(self, now: float) -> None:
        """Drop expired rate limit entries."""
        for times in (self._asked, self._answered):
            for node in [node for node in times if not _is_soon(times, node, self._settings.sync_seconds, now)]:
                del times[node]


def _is_soon(times: dict[str, float], node: str, seconds: float, now: float) -> bool:
    last = times.get(node)
    return last is not None and now < last + seconds

"""Spreads shard leadership as the piggybacked payload of gossip.

A leader announces itself once it has applied all earlier terms, and again when its shard or term changes. Receivers
forward new hints a limited number of times. Digest comparison repairs losses and queue overflows.

Invariant: the highest (shard version, term, conf) wins; see hint_table.
Invariant: hints about this node's former leaderships are stored, so that digests agree, but not broadcast.
Invariant: the table, the queue and each item are bounded, and remote input never raises.
"""

from collections.abc import Callable, Container, Sequence

from msgspec import Raw

from kvstore.server.gossip.hint import BadHint, Hint, decode, encode, is_sound, overrides
from kvstore.server.gossip.hint_digests import HintDigests
from kvstore.server.gossip.hint_queue import HintQueue
from kvstore.server.gossip.hint_table import HintTable
from kvstore.server.gossip.settings import GossipSettings

HINTS_MAX = 65_536
"""Hints for further shards are rejected and counted. A full table takes about 40 MiB with typical keys."""
QUEUE_MAX = 4_096
BULK_ITEMS = 64
"""Larger batches come from push-pull and are not forwarded, or a new node would rebroadcast what all others know."""


class LeaderHints:
    """Implements `payload.Piggyback`."""

    def __init__(
        self,
        node: str,
        *,
        settings: GossipSettings | None = None,
        hints_max: int = HINTS_MAX,
        queue_max: int = QUEUE_MAX,
    ) -> None:
        """`node`: the id of this node."""
        self._me = bytes.fromhex(node)
        assert len(self._me) == 16
        self._settings = settings or GossipSettings()
        self._hints_max = hints_max
        self._table = HintTable(overrides)
        self._digests = HintDigests()
        self._queue = HintQueue(queue_max)
        self._led: dict[int, Hint] = {}  # by shard, as last announced
        self.on_change: Callable[[Sequence[Hint]], None] = lambda _: None
        """Called with newly accepted hints, which supersede any that they overlap."""
        self._deleted: Container[int] = ()
        self.malformed = 0
        self.refused = 0  # because the table is full

    # -- queries

    def __len__(self) -> int:
        return len(self._table)

    def table(self) -> list[Hint]:
        """All current hints, in key order."""
        return list(self._table)

    def get(self, shard: int) -> Hint | None:
        return self._table.get(shard)

    def find(self, key: bytes) -> Hint | None:
        """The hint for the shard that holds the full key."""
        return self._table.find(key)

    def counts(self) -> dict[str, float]:
        """For metrics."""
        return {
            "held": len(self._table),
            "led": len(self._led),
            "waiting": len(self._queue),
            "dropped": self._queue.dropped,
            "malformed": self.malformed,
            "refused": self.refused,
        }

    def exclude(self, keyspaces: Container[int]) -> None:
        """Set the deleted keyspaces: drop their hints and accept no more."""
        self._deleted = keyspaces
        for hint in self.table():
            if hint.keyspace in keyspaces:
                self._table.drop(hint.id)
                self._digests.remove(hint.id)
                self._queue.drop(hint.id)

    # -- local leaderships

    def announce(self, led: Sequence[Hint]) -> None:
        """Set all shards that this node leads, and broadcast the changes since the last call."""
        before, self._led = self._led, {hint.id: hint for hint in led}
        changed = []
        for hint in self._led.values():
            old = before.get(hint.id)
            if old is hint or old == hint:
                continue
            assert hint.leader == self._me
            assert is_sound(hint)
            if self._merge(hint):
                self._broadcast(hint)
                changed.append(hint)
        for shard in before:
            if shard not in self._led:
                self._stop_broadcasting(shard)
        if changed:
            self.on_change(changed)

    def _stop_broadcasting(self, shard: int) -> None:
        hint = self._table.get(shard)
        if hint is not None and hint.leader == self._me:
            self._queue.drop(shard)

    # -- Piggyback

    @property
    def pending(self) -> int:
        return len(self._queue)

    def digest(self) -> int:
        return self._digests.all

    def take(self, bytes_max: int, *, members: int) -> list[Raw]:
        return self._queue.take(bytes_max, limit=self._settings.retransmits(members))

    def receive(self, items: Sequence[Raw], now: float) -> None:
        is_bulk = len(items) > BULK_ITEMS
        changed = []
        for item in items:
            try:
                hint = decode(item)
            except BadHint:
                self.malformed += 1
                continue
            if self._merge(hint):
                changed.append(hint)
                if not is_bulk and not self._is_stale_claim(hint):
                    self._broadcast(hint)
        if changed:
            self.on_change(changed)

    def buckets(self) -> bytes:
        return self._digests.parts()

    def differing(self, buckets: bytes, *, bytes_max: int, packets_max: int) -> list[list[Raw]]:
        return self._digests.differing(buckets, bytes_max=bytes_max, packets_max=packets_max)

    # -- internals

    def _merge(self, hint: Hint) -> bool:
        """Merge the hint and return whether it was accepted."""
        if hint.keyspace in self._deleted:
            return False
        if len(self._table) >= self._hints_max and self._table.get(hint.id) is None:
            self.refused += 1
            return False
        out = self._table.merge(hint)
        if out is None:
            return False
        for one in out:
            self._digests.remove(one.id)
            self._queue.drop(one.id)
        self._digests.add(hint.id, encode(hint))
        return True

    def _is_stale_claim(self, hint: Hint) -> bool:
        """Whether the hint names this node as leader of a shard or term that it does not currently lead."""
        if hint.leader != self._me:
            return False
        led = self._led.get(hint.id)
        return led is None or led.term != hint.term

    def _broadcast(self, hint: Hint) -> None:
        self._queue.put(hint.id, self._digests.encoded(hint.id))

"""The queue of hints to broadcast: least-sent first, then newest first.

Unlike member updates, the newest go first: after mass elections the queue is long and current leaders matter most.
Digest comparison repairs anything that waits too long.

Invariant: it holds at most one hint per shard. A newer hint replaces it and resets the send count.
Invariant: above `hints_max`, the oldest of the most-sent hints is dropped.

Source: SWIM, section 4.1.
"""

from msgspec import Raw

MISSES_MAX = 8
"""Stop filling a packet after this many hints did not fit, to avoid scanning a long queue."""


class HintQueue:
    def __init__(self, hints_max: int) -> None:
        assert hints_max > 0
        self._hints_max = hints_max
        self._tiers: list[dict[int, Raw]] = []  # indexed by send count; each by shard, newest last
        self._tier_of: dict[int, int] = {}
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._tier_of)

    def put(self, shard: int, hint: Raw) -> None:
        self.drop(shard)
        if len(self._tier_of) >= self._hints_max:
            tier = next(tier for tier in reversed(self._tiers) if tier)
            self.drop(next(iter(tier)))
            self.dropped += 1
        self._insert(shard, hint, 0)

    def drop(self, shard: int) -> None:
        tier = self._tier_of.pop(shard, None)
        if tier is not None:
            del self._tiers[tier][shard]

    def take(self, bytes_max: int, *, limit: int) -> list[Raw]:
        """Return the hints that fit and count them as sent. Drop those sent `limit` times."""
        picked = self._pick(bytes_max)
        for shard, hint in picked:
            tier = self._tier_of.pop(shard)
            del self._tiers[tier][shard]
            if tier + 1 < limit:
                self._insert(shard, hint, tier + 1)
        return [hint for _, hint in picked]

    def _pick(self, bytes_max: int) -> list[tuple[int, Raw]]:
        picked: list[tuple[int, Raw]] = []
        misses = 0
        for tier in self._tiers:
            for shard, hint in reversed(tier.items()):
                if len(hint) <= bytes_max:
                    picked.append((shard, hint))
                    bytes_max -= len(hint)
                    continue
                misses += 1
                if misses > MISSES_MAX:
                    return picked
        return picked

    def _insert(self, shard: int, hint: Raw, tier: int) -> None:
        while len(self._tiers) <= tier:
            self._tiers.append({})
        self._tiers[tier][shard] = hint
        self._tier_of[shard] = tier

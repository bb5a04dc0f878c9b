"""The queue of member updates to broadcast, least-sent first.

Invariant: it holds at most one update per node. A newer update replaces it and resets the send count.
Invariant: each update is sent at most `limit` times.

Source: SWIM, section 4.1.
"""

import msgspec

MISSES_MAX = 8
"""Stop filling a packet after this many updates did not fit, to avoid scanning a long queue."""


class Broadcasts:
    def __init__(self) -> None:
        self._tiers: list[dict[str, msgspec.Raw]] = []  # indexed by send count; oldest first in each tier
        self._tier_of: dict[str, int] = {}
        self.bytes_waiting = 0

    def __len__(self) -> int:
        return len(self._tier_of)

    def __contains__(self, node: str) -> bool:
        return node in self._tier_of

    def put(self, node: str, update: msgspec.Raw) -> None:
        self.drop(node)
        self._insert(node, update, 0)
        self.bytes_waiting += len(update)

    def drop(self, node: str) -> None:
        tier = self._tier_of.pop(node, None)
        if tier is not None:
            self.bytes_waiting -= len(self._tiers[tier].pop(node))

    def take(self, bytes_max: int, *, limit: int) -> list[msgspec.Raw]:
        """Return the updates that fit and count them as sent. Drop those sent `limit` times."""
        if not self._tier_of:
            return []
        picked = self._pick(bytes_max)
        for node, update in picked:
            tier = self._tier_of.pop(node)
            del self._tiers[tier][node]
            if tier + 1 < limit:
                self._insert(node, update, tier + 1)
            else:
                self.bytes_waiting -= len(update)
        assert self.bytes_waiting >= 0
        return [update for _, update in picked]

    def _pick(self, bytes_max: int) -> list[tuple[str, msgspec.Raw]]:
        picked: list[tuple[str, msgspec.Raw]] = []
        misses = 0
        for tier in self._tiers:
            for node, update in tier.items():
                if len(update) <= bytes_max:
                    picked.append((node, update))
                    bytes_max -= len(update)
                    continue
                misses += 1
                if misses > MISSES_MAX:
                    return picked
        return picked

    def _insert(self, node: str, update: msgspec.Raw, tier: int) -> None:
        while len(self._tiers) <= tier:
            self._tiers.append({})
        self._tiers[tier][node] = update
        self._tier_of[node] = tier

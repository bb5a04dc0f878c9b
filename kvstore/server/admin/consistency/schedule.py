"""When each shard on a node is next due for a consistency check. Pure; times are seconds on a monotonic clock."""

from collections.abc import Iterable
from dataclasses import dataclass

RETRY_SECONDS = 30.0
_GOLDEN_RATIO = 0.6180339887  # its multiples spread consecutive shard ids evenly over [0, 1)


@dataclass(slots=True)
class _Entry:
    due: float
    retry: float = RETRY_SECONDS


class Schedule:
    """Followers keep it too, so a change of leader neither delays nor repeats a check."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._entries: dict[int, _Entry] = {}

    def due(self, shards: Iterable[int], now: float) -> list[int]:
        """Those of `shards` that are due. Other shards are forgotten; new ones are spread over one interval."""
        self._entries = {
            shard: self._entries.get(shard) or _Entry(now + self._interval * (0.1 + 0.9 * (shard * _GOLDEN_RATIO % 1)))
            for shard in shards
        }
        return [shard for shard, entry in self._entries.items() if entry.due <= now]

    def record(self, shard: int, now: float, *, passed: bool, reset_backoff: bool = False) -> None:
        """A check that did not pass is repeated with exponential backoff, up to the interval."""
        if passed:
            self._entries[shard] = _Entry(now + self._interval)
            return
        entry = self._entries.get(shard)
        delay = min(RETRY_SECONDS if entry is None or reset_backoff else entry.retry, self._interval)
        self._entries[shard] = _Entry(now + delay, 2 * delay)

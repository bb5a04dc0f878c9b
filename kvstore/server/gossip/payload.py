"""The interface for application data piggybacked on gossip packets.

The core fills spare packet space with pending items, and each probe carries a digest of all items. Nodes whose digests
differ compare buckets and exchange those that differ. Changes spread immediately, and losses are repaired later.

Invariant: items may be lost, reordered or duplicated; merging is idempotent.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec


class Piggyback(Protocol):
    @property
    def pending(self) -> int:
        """Items that wait to be sent."""

    def digest(self) -> int:
        """An order-independent 64-bit digest of all items."""

    def take(self, bytes_max: int, *, members: int) -> list[msgspec.Raw]:
        """Return pending items within `bytes_max` and count them as sent. `members` sets the retransmit limit."""

    def receive(self, items: Sequence[msgspec.Raw], now: float) -> None:
        """Merge items. Never raises: malformed items are counted and skipped."""

    def buckets(self) -> bytes:
        """Bucket digests of at most packet.BUCKETS_BYTES_MAX bytes. The encoding may vary between calls."""

    def differing(self, buckets: bytes, *, bytes_max: int, packets_max: int) -> list[list[msgspec.Raw]]:
        """Return packets of items from buckets that differ from a peer's `buckets`, which may be malformed.

        If not all items fit, successive calls return different ones.
        """

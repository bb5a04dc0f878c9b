"""Incremental digests of the hint set: one overall, and one for each of PARTS buckets by shard id.

Nodes whose overall digests differ compare buckets and exchange those that differ. A large bucket may not fit one
response, so its newest changes go first, as the peer most likely lacks them. The rest follow round-robin.

Invariant: a digest is the XOR of one keyed hash per hint, so it is independent of order and process.
Invariant: updates take constant time, and responses have a bounded size.
"""

import struct
from collections import OrderedDict
from hashlib import blake2b

from msgspec import Raw

PARTS = 512
"""As many 16-bit digests as fit a packet. Smaller buckets mean fewer redundant hints are sent."""
_KEY = b"kvstore leader hint"  # domain separation
_PARTS = struct.Struct(f">B{PARTS}H")
PARTS_BYTES = _PARTS.size
_SHIFTS = 49  # positions of a 16-bit window in 64 bits


class _Part:
    """The hints whose shard ids are equal modulo PARTS."""

    __slots__ = ("digest", "hints")

    def __init__(self) -> None:
        self.digest = 0  # 64 bits
        self.hints: OrderedDict[int, Raw] = OrderedDict()  # by shard, in sending order


class HintDigests:
    def __init__(self) -> None:
        self._parts = [_Part() for _ in range(PARTS)]
        self.all = 0  # 64 bits
        self._asked = 0

    def add(self, shard: int, encoded: Raw) -> None:
        """Add a hint for a shard that has none."""
        part = self._parts[shard % PARTS]
        assert shard not in part.hints
        part.hints[shard] = encoded
        part.hints.move_to_end(shard, last=False)
        self._flip(part, encoded)

    def remove(self, shard: int) -> None:
        """Remove the shard's hint, which must exist."""
        part = self._parts[shard % PARTS]
        self._flip(part, part.hints.pop(shard))

    def encoded(self, shard: int) -> Raw:
        """The bytes of a hint that is held."""
        return self._parts[shard % PARTS].hints[shard]

    def parts(self) -> bytes:
        """Return a shift, followed by 16 bits of each bucket's digest at that shift.

        The shift changes on every call, so a collision does not persist.
        """
        self._asked += 1
        shift = self._asked % _SHIFTS
        return _PARTS.pack(shift, *[part.digest >> shift & 0xFFFF for part in self._parts])

    def differing(self, theirs: bytes, *, bytes_max: int, packets_max: int) -> list[list[Raw]]:
        """Return packets of hints from the buckets that differ, or none if `theirs` is malformed."""
        if len(theirs) != PARTS_BYTES:
            return []
        shift, *digests = _PARTS.unpack(theirs)
        pairs = zip(self._parts, digests, strict=True)
        going = [(part, len(part.hints)) for part, digest in pairs if part.digest >> shift & 0xFFFF != digest]
        packets: list[list[Raw]] = []
        left = 0
        while going:  # take one hint from each unfinished bucket
            going = [(part, count) for part, count in going if count]
            for position, (part, count) in enumerate(going):
                going[position] = (part, count - 1)
                shard, hint = next(iter(part.hints.items()))
                part.hints.move_to_end(shard)
                if len(hint) > bytes_max:
                    continue
                if len(hint) > left:
                    if len(packets) == packets_max:
                        part.hints.move_to_end(shard, last=False)
                        return packets
                    packets.append([])
                    left = bytes_max
                packets[-1].append(hint)
                left -= len(hint)
        return packets

    def _flip(self, part: _Part, encoded: Raw) -> None:
        value = int.from_bytes(blake2b(bytes(encoded), digest_size=8, key=_KEY).digest(), "big")
        part.digest ^= value
        self.all ^= value

"""The stored form of the inventory: blocks, and the commit record.

A block lists the keys of one range [low, high). The blocks' ranges follow each other without a gap, from the empty key
to the commit record's `listed_to`. A block is stored under its `high`, so that one seek finds it.

    header        the CRC-32 of fingerprints, low and high; then the offsets of these three and of the keys (4 each)
    checksums     4 bytes per key: see `checksum`
    fingerprints  4 bytes per key: a CRC-32 of the key, which a get searches without decoding the keys
    low, high
    keys          MessagePack, ascending
    crc           as on every record

Invariant: these layouts are stored on disk; changing one requires a new FORMAT_VERSION.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import repeat
from zlib import crc32

import msgspec

from kvstore.base.damage import LOG_FILE, STATE_FILE
from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.storage import records
from kvstore.storage.errors import FileDamaged
from kvstore.storage.keys import (
    COMMIT,
    COUNTS,
    DATA,
    INVENTORY,
    LOG_KEY_BYTES,
    LONG,
    NODE,
    SESSION,
    VALUE,
    LogKind,
    log_key,
)
from kvstore.storage.planes import without_plane

Pair = tuple[bytes, bytes]

END = b"\xff"  # above every stored key
BOUND_BYTES_MAX = 510  # LMDB's longest key, less the state's prefix
BLOCK_BYTES_MAX = 4_000  # one page
DIVIDED_KEYS_MIN = 16  # however long the keys are
FINGERPRINT_SEED = 1  # with 0, a fingerprint would be the checksum of an empty record
COMPACTED_ID = 1  # the transaction id of a compacted copy, whose commit record is the original's

HEADER = struct.Struct("<5I")
pack_crc = struct.Struct("<I").pack
_encode = msgspec.msgpack.Encoder().encode
_decode_keys = msgspec.msgpack.Decoder(list[bytes]).decode


@dataclass(frozen=True, slots=True)
class Layout:
    """Where one of the two environments keeps its inventory."""

    file: str
    prefix: bytes  # of the blocks' keys
    commit_key: bytes

    def owns(self, key: bytes) -> bool:
        return key.startswith(self.prefix) or key == self.commit_key

    @property
    def bounds(self) -> Pair:
        """[low, high) of the inventory's own keys."""
        return min(self.prefix, self.commit_key), max(prefix_end(self.prefix), self.commit_key + b"\0")

    def around(self, low: bytes, high: bytes) -> list[Pair]:
        """The parts of [low, high) in which the file's records lie."""
        own_low, own_high = self.bounds
        parts = (low, min(high, own_low)), (max(low, own_high), high if self is LOG_LAYOUT else b"")
        return [(start, end) for start, end in parts if start < end]

    def is_replicated(self, key: bytes) -> bool:
        """Whether another replica can supply the record. Votes, identities and images exist only here."""
        if self is LOG_LAYOUT:
            return len(key) == LOG_KEY_BYTES and key[8] == LogKind.ENTRY
        return key.startswith((COUNTS, VALUE, DATA, LONG, SESSION))

    def broken(self, text: object) -> FileDamaged:
        return FileDamaged(str(text), file=self.file)

    def differs(self, key: bytes, how: str) -> DamagedRecord:
        data_key = without_plane(key[len(DATA) :]) if self is STATE_LAYOUT and key.startswith(DATA) else None
        return DamagedRecord(f"the record {key!r} {how}", data_key=data_key, file=self.file)


# Releases without an inventory must find nothing but their own keys from group 1 on.
LOG_LAYOUT = Layout(LOG_FILE, log_key(NODE, LogKind.INVENTORY)[:9], log_key(NODE, LogKind.COMMIT))
STATE_LAYOUT = Layout(STATE_FILE, INVENTORY, COMMIT)


class Commit(msgspec.Struct, array_like=True, frozen=True):
    transaction: int  # LMDB's id of the transaction that wrote it
    listed_to: bytes  # END, unless records of an earlier release from here on still wait to be listed

    @classmethod
    def decode(cls, layout: Layout, raw: bytes | None) -> Commit | None:
        """None if the record is missing or damaged."""
        try:
            return None if raw is None else records.decode_struct(layout.commit_key, raw, cls)
        except DamagedRecord:
            return None

    def is_of(self, transaction: int) -> bool:
        return transaction in (self.transaction, COMPACTED_ID)


def is_sealed(key: bytes) -> bool:
    """Whether the record ends with a checksum over this key. Those of `long_keys` do not."""
    return len(key) <= BOUND_BYTES_MAX and not key.startswith(LONG)


def checksum(key: bytes, raw: bytes) -> bytes:
    """What the inventory keeps of a record: its own checksum, if that can be verified with this key.

    Otherwise a hash. A CRC would not do: over a record that ends with its own, it is the same for every value.
    """
    return raw[-4:].ljust(4, b"\0") if is_sealed(key) else blake2b(raw, digest_size=4).digest()


def difference(key: bytes, raw: bytes | None, listed: bytes | None) -> str | None:
    """How a stored record disagrees with its listed checksum, or None if it does not."""
    if raw is None:
        return None if listed is None else "is missing"
    if listed is None:
        return "is not in the inventory"
    return None if checksum(key, raw) == listed else "differs from the inventory"


class Block:
    """A decoded block."""

    __slots__ = ("changed", "checksums", "fingerprints", "high", "keys", "low", "shrunk")

    def __init__(
        self, low: bytes, high: bytes, keys: list[bytes], checksums: bytes | bytearray, fingerprints: bytes | bytearray
    ) -> None:
        self.low = low
        self.high = high
        self.keys = keys
        self.checksums = bytearray(checksums)
        self.fingerprints = bytearray(fingerprints)
        self.changed = self.shrunk = False

    @classmethod
    def empty(cls, low: bytes, high: bytes) -> Block:
        return cls(low, high, [], b"", b"")

    @classmethod
    def decode(cls, layout: Layout, key: bytes, raw: bytes) -> Block:
        """Raises FileDamaged."""
        if key.startswith(layout.prefix) and records.is_sound(key, raw):
            try:
                _, middle, low_at, high_at, keys_at = HEADER.unpack_from(raw)
                keys = _decode_keys(raw[keys_at : -records.CRC_BYTES])
            except struct.error, msgspec.DecodeError:
                pass
            else:
                return cls(
                    raw[low_at:high_at], raw[high_at:keys_at], keys, raw[HEADER.size : middle], raw[middle:low_at]
                )
        raise layout.broken("a block of the inventory is missing or does not match its checksum")

    def encode(self, layout: Layout) -> Iterator[Pair]:
        """The block's records: several, if it has outgrown a page."""
        keys = _encode(self.keys)
        size = len(keys) + 2 * len(self.checksums) + len(self.low) + len(self.high)
        if size > BLOCK_BYTES_MAX and len(self.keys) >= DIVIDED_KEYS_MIN:
            for part in self._divided(min(size // BLOCK_BYTES_MAX + 1, 2 * len(self.keys) // DIVIDED_KEYS_MIN)):
                yield from part.encode(layout)
            return
        middle = HEADER.size + len(self.checksums)
        low_at = middle + len(self.fingerprints)
        high_at = low_at + len(self.low)
        head = self.fingerprints + self.low + self.high
        header = HEADER.pack(crc32(head), middle, low_at, high_at, high_at + len(self.high))
        key = layout.prefix + self.high
        yield key, records.seal(key, b"".join((header, self.checksums, head, keys)))

    def _divided(self, parts: int) -> Iterator[Block]:
        keys, low, first = self.keys, self.low, 0
        for number in range(1, parts + 1):
            high = self.high if number == parts else keys[len(keys) * number // parts][:BOUND_BYTES_MAX]
            last = bisect_left(keys, high)
            span = slice(4 * first, 4 * last)
            yield Block(low, high, keys[first:last], self.checksums[span], self.fingerprints[span])
            low, first = high, last

    def checksum_of(self, key: bytes) -> bytes | None:
        at = bisect_left(self.keys, key)
        return self.checksum_at(at) if at < len(self.keys) and self.keys[at] == key else None

    def checksum_at(self, at: int) -> bytes:
        return bytes(self.checksums[4 * at : 4 * at + 4])

    def put(self, key: bytes, value: bytes) -> None:
        """`value` is the record's `checksum`."""
        keys = self.keys
        at = bisect_left(keys, key)
        offset = 4 * at
        if at < len(keys) and keys[at] == key:
            self.checksums[offset : offset + 4] = value
        else:
            keys.insert(at, key)
            self.checksums[offset:offset] = value
            self.fingerprints[offset:offset] = pack_crc(crc32(key, FINGERPRINT_SEED))
        self.changed = True

    def put_all(self, keys: list[bytes], values: list[bytes]) -> None:
        """`put` for ascending keys."""
        first, last = bisect_left(self.keys, keys[0]), bisect_right(self.keys, keys[-1])
        span = slice(4 * first, 4 * last)
        if first == last:
            self.keys[first:last] = keys
            self.fingerprints[span] = b"".join(map(pack_crc, map(crc32, keys, repeat(FINGERPRINT_SEED))))
        elif self.keys[first:last] != keys:
            for key, value in zip(keys, values, strict=True):
                self.put(key, value)
            return
        self.checksums[span] = b"".join(values)
        self.changed = True

    def remove_all(self, keys: list[bytes]) -> None:
        """`remove` for ascending keys."""
        first = bisect_left(self.keys, keys[0])
        if self.keys[first : (last := first + len(keys))] == keys:
            self._remove_span(first, last)
        else:
            for key in keys:
                self.remove(key)

    def remove(self, key: bytes) -> None:
        at = bisect_left(self.keys, key)
        if at < len(self.keys) and self.keys[at] == key:
            self._remove_span(at, at + 1)

    def _remove_span(self, first: int, last: int) -> None:
        del self.keys[first:last], self.checksums[4 * first : 4 * last], self.fingerprints[4 * first : 4 * last]
        self.changed = self.shrunk = True

    @property
    def is_small(self) -> bool:
        return 8 * len(self.keys) + sum(map(len, self.keys)) < BLOCK_BYTES_MAX // 4

    def absorb(self, following: Block) -> None:
        assert following.low == self.high
        self.high = following.high
        self.keys += following.keys
        self.checksums += following.checksums
        self.fingerprints += following.fingerprints

"""Remembers that a keyed request was executed, for the rest of its window, after its result was dropped early.

A session with a fingerprint stands for one request, such as a REST write with an Idempotency-Key. Its retry may have
a new `issued_at`, so the floor cannot recognise it. When such a session loses a result early, a hash of its id stays.

For example, a request with the key K is executed at 12:00, and its response is lost. The window is 10 minutes.

1. At 12:02 other callers fill the table of results. The shard evicts K's result, and keeps K's hash for 12:00's slot.
2. At 12:03 a retry arrives, issued after the floor. The shard finds no result but the hash, and answers RESULT_DROPPED.
3. From 12:11 the whole slot is older than the window, and is deleted. K would then count as a new request.

Hashes are kept in sorted blocks, one for each caller, time slot and bucket. A block is stored among the session
records, under an id that is shorter than any session's, so flushes and snapshots carry it.

Layout: the id is the slot (8 bytes, big-endian), the bucket (1) and a hash of the caller's name (6). The record is
the FORMAT byte, then the hashes (8 bytes each, little-endian).

Invariant: the blocks depend only on the log. The leader bounds them, by refusing new keys (replica/key_memory.py).
Invariant: a block is never modified, so flushes, state hashes and the halves of a split share it.
Invariant: a hash has 68 bits with its bucket, and is compared only with the same caller's. Among four million, a new
           key is mistaken for an executed one once in 7 * 10**13 requests.
"""

import struct
import sys
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from hashlib import blake2b

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import SESSION_BYTES

FORMAT = 2  # differs from a session's
SLOTS = 10
"""In one window. A slot expires as a whole, so a key may be remembered for a tenth longer."""
BUCKETS = 16  # keeps the blocks that an eviction rewrites below about 300 kB
HASH_BYTES = 8
BLOCK_BYTES = 200  # of memory, besides its hashes
_FORMAT_BYTE = bytes([FORMAT])
_ID = struct.Struct(">QB6s")
BLOCK_ID_BYTES = _ID.size
assert BLOCK_ID_BYTES < SESSION_BYTES

type Block = array[int]


class ExecutedKeys:
    __slots__ = ("_by_caller", "_changed", "_slot_ms", "_slots", "blocks", "size")

    def __init__(self, window_ms: int) -> None:
        self.blocks: dict[bytes, Block] = {}  # by id
        self.size = 0  # bytes of memory
        self._slot_ms = max(1, window_ms // SLOTS)
        self._slots: dict[int, list[bytes]] = {}  # the ids of each slot's blocks
        self._by_caller = Counter[bytes]()  # their part of `size`
        self._changed: dict[bytes, Block | None] = {}  # since take_changes; None = deleted

    def __contains__(self, session_id: bytes) -> bool:
        (bucket, number), caller = _hash(session_id), _caller(session_id)
        for slot in self._slots:
            if block := self.blocks.get(_ID.pack(slot, bucket, caller)):
                at = bisect_left(block, number)
                if at < len(block) and block[at] == number:
                    return True
        return False

    def size_of_caller(self, session_id: bytes) -> int:
        """The memory taken by the keys of the session's caller. Without authentication, all callers are one."""
        return self._by_caller[_caller(session_id)]

    def add(self, sessions: Iterable[tuple[bytes, int]]) -> None:
        """Remember sessions, given as (id, newest issued_at)."""
        new = defaultdict[bytes, list[int]](list)
        for session_id, issued_at in sessions:
            bucket, number = _hash(session_id)
            new[_ID.pack(issued_at // self._slot_ms, bucket, _caller(session_id))].append(number)
        for block_id, numbers in new.items():
            self._replace(block_id, _inserted(self.blocks.get(block_id, array("Q")), numbers))

    def absorb(self, other: ExecutedKeys) -> None:
        """Add the keys of another shard. The next flush stores them as this one's."""
        for block_id, theirs in other.blocks.items():
            ours = self.blocks.get(block_id)
            if ours is None:
                self._replace(block_id, theirs)
            elif ours != theirs:
                self._replace(block_id, array("Q", sorted({*ours, *theirs})))

    def expired_slots(self, stamp: int) -> list[int]:
        """The slots whose keys were all issued before the stamp."""
        return [slot for slot in self._slots if slot < stamp // self._slot_ms]

    def expire(self, stamp: int) -> None:
        for slot in self.expired_slots(stamp):
            for block_id in self._slots.pop(slot):
                self._count(block_id, -_size(self.blocks.pop(block_id)))
                self._changed[block_id] = None

    def _replace(self, block_id: bytes, block: Block) -> None:
        self._put(block_id, block)
        self._changed[block_id] = block

    def _put(self, block_id: bytes, block: Block) -> None:
        if (old := self.blocks.get(block_id)) is None:
            self._slots.setdefault(_ID.unpack(block_id)[0], []).append(block_id)
        self.blocks[block_id] = block
        self._count(block_id, _size(block) - (0 if old is None else _size(old)))

    def _count(self, block_id: bytes, size: int) -> None:
        caller = _ID.unpack(block_id)[2]
        self.size += size
        self._by_caller[caller] += size
        if not self._by_caller[caller]:
            del self._by_caller[caller]

    def take_changes(self) -> dict[bytes, Block | None]:
        changes, self._changed = self._changed, {}
        return changes

    def load(self, block_id: bytes, record: bytes) -> None:
        """Raises DamagedRecord."""
        if record[:1] != _FORMAT_BYTE:
            raise DamagedRecord(
                f"a block of executed keys has unknown format {record[:1].hex() or '(empty)'}; "
                f"this version reads format {FORMAT}"
            )
        if len(record) == 1 or len(record) % HASH_BYTES != 1:
            raise DamagedRecord(f"a block of executed keys has an invalid length: {len(record)} bytes")
        self._put(block_id, _little_endian(array("Q", record[1:])))


def encode_block(block: Block) -> bytes:
    return _FORMAT_BYTE + _little_endian(block).tobytes()


def _little_endian(block: Block) -> Block:
    """Converts in either direction."""
    if sys.byteorder == "big":
        block = block[:]
        block.byteswap()
    return block


def _hash(session_id: bytes) -> tuple[int, int]:
    digest = blake2b(session_id, digest_size=1 + HASH_BYTES).digest()
    return digest[0] % BUCKETS, int.from_bytes(digest[1:])


def _caller(session_id: bytes) -> bytes:
    """A private session id ends with its principal's name; see `command.OwnedWrite`."""
    return blake2b(session_id[SESSION_BYTES:], digest_size=6).digest()


def _size(block: Block) -> int:
    return BLOCK_BYTES + HASH_BYTES * len(block)


def _inserted(block: Block, numbers: list[int]) -> Block:
    """A copy with the numbers. Copying slices is many times faster than sorting a large block again."""
    result, start = array("Q"), 0
    for number in sorted(set(numbers)):
        at = bisect_left(block, number, start)
        result += block[start:at]
        if at == len(block) or block[at] != number:
            result.append(number)
        start = at
    return result + block[start:]

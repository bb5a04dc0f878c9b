"""Key layouts of both LMDB environments.

A log key is group (8) | kind (1) | index (8), big-endian, so a group's entries are adjacent and ordered. A state key
starts with one letter:

    b  start of a name (7)                the counts of the shared values with such names
    c  name (12)                          a shared value (`state.shared_values`)
    d  full key (keyspace and user key)   data; has no shard id, so splits and merges move nothing
    d  plane (1) | ...                    plane records and history blocks (`planes`)
    k  hash (32) | 0x00 | rest            the rest of a long key (`state.long_keys`)
    i  shard (8)                          the shard's flushed image
    s  shard (8) | session                stored results of one session
    x  shard (8)                          marks a range whose install or destruction is unfinished
    r  number (8)                         part of a flush run that is not yet moved into place
    m  name                               environment metadata
    y                                     the inventory's commit record
    z  end of a range                     a block of the inventory (`inventory`)

Invariant: these layouts are stored on disk; changing one requires a new FORMAT_VERSION.
Invariant: data keys sort by full key, and entries by index. Shared values sort before the records that name them.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from itertools import repeat

_LOG_KEY = struct.Struct(">QBQ")
LOG_KEY_FORMAT = _LOG_KEY.format
LOG_KEY_BYTES = _LOG_KEY.size
_U64 = struct.Struct(">Q")
_COUNTED_TOGETHER_BYTES = 7  # so the values of 256 consecutive revisions share a record of counts

NODE = 0
"""The group number reserved for the node's own records."""


class LogKind(IntEnum):
    NODE_IDENTITY = 1
    STAMP = 2  # the directory id, equal in both environments
    REPLICA_IDENTITY = 3
    HARD_STATE = 4
    START = 5  # (index, term) of the last compacted entry
    ENTRY = 6
    JOURNAL = 7  # under NODE: (journal epoch, number) of the last journal record applied to LMDB
    INVENTORY = 8  # under NODE, followed by the end of a range instead of an index
    COMMIT = 9  # under NODE: the inventory's commit record
    HORIZON = 10  # under NODE; see log/horizon


def log_key(group: int, kind: LogKind, index: int = 0) -> bytes:
    return _LOG_KEY.pack(group, kind, index)


def entry_keys(group: int, low: int, high: int) -> Iterator[bytes]:
    """The keys of the entries [low, high)."""
    return map(_LOG_KEY.pack, repeat(group), repeat(LogKind.ENTRY), range(low, high))


def parse_log_key(key: bytes | memoryview) -> tuple[int, int, int]:
    """(group, kind, index); the kind may be one that this version does not know."""
    group, kind, index = _LOG_KEY.unpack(key)
    return group, kind, index


COUNTS = b"b"
VALUE = b"c"
DATA = b"d"
LONG = b"k"
IMAGE = b"i"
SESSION = b"s"
INCOMPLETE = b"x"
RUN = b"r"
META = b"m"
COMMIT = b"y"
INVENTORY = b"z"

STAMP = META + b"stamp"


def counts_key(name: bytes) -> bytes:
    """The key of the record that counts this shared value."""
    return COUNTS + name[:_COUNTED_TOGETHER_BYTES]


def image_key(shard: int) -> bytes:
    return IMAGE + _U64.pack(shard)


def session_prefix(shard: int) -> bytes:
    return SESSION + _U64.pack(shard)


def incomplete_key(shard: int) -> bytes:
    return INCOMPLETE + _U64.pack(shard)


def run_key(number: int) -> bytes:
    return RUN + _U64.pack(number)


def shard_of(key: bytes) -> int:
    """The shard of an image, session or incomplete key."""
    (shard,) = _U64.unpack_from(key, 1)
    return int(shard)


def session_end(shard: int) -> bytes:
    """The exclusive upper bound of the shard's session keys."""
    return SESSION + _U64.pack(shard + 1)

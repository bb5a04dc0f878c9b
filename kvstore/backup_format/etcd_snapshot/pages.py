"""The layout of a bbolt file, and the names that etcd uses in it. bbolt's integers are little-endian.

    page      PAGE_HEADER | elements | their keys and values. It continues over `overflow` further pages
    meta      PAGE_HEADER | META | CHECKSUM of META. Pages 0 and 1; the valid one with the higher txid counts
    bucket    the value of a leaf element with BUCKET_ELEMENT: BUCKET_HEADER, then a leaf page if the root is 0

An element's `position` is the distance from the element to its key. A leaf's value follows its key.
"""

import struct

MAGIC = 0xED0CDAED
VERSION = 2
PAGE_BYTES = 4096  # of the files written here; a file states its own
NO_FREELIST = (1 << 64) - 1

BRANCH_PAGE = 0x01
LEAF_PAGE = 0x02
META_PAGE = 0x04
FREELIST_PAGE = 0x10
BUCKET_ELEMENT = 0x01

PAGE_HEADER = struct.Struct("<QHHI")  # id, flags, count, overflow
BRANCH_ELEMENT = struct.Struct("<IIQ")  # position, key size, child page
LEAF_ELEMENT = struct.Struct("<IIII")  # flags, position, key size, value size
BUCKET_HEADER = struct.Struct("<QQ")  # root page, sequence
META = struct.Struct("<IIIIQQQQQ")  # magic, version, page size, flags, root page, sequence, freelist, pages, txid
CHECKSUM = struct.Struct("<Q")

HASH_BYTES = 32  # the SHA-256 that ends a snapshot; a member's own file has none

KEY_BUCKET = b"key"  # REVISION, plus TOMBSTONE for a delete -> KeyValue
LEASE_BUCKET = b"lease"  # LEASE_ID -> Lease
META_BUCKET = b"meta"
SCHEDULED_COMPACTION = b"scheduledCompactRev"  # in META_BUCKET -> REVISION
FINISHED_COMPACTION = b"finishedCompactRev"

REVISION = struct.Struct(">QcQ")  # main, b"_", sub
TOMBSTONE = b"t"
LEASE_ID = struct.Struct(">q")


def checksum(meta: bytes) -> int:
    """64-bit FNV-1a."""
    value = 0xCBF29CE484222325
    for byte in meta:
        value = (value ^ byte) * 0x100000001B3 & (1 << 64) - 1
    return value

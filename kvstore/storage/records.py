"""Encodes stored records and verifies their checksums.

A record is its body followed by crc32(key || body), little-endian. The checksum covers the key to detect misplaced
records. It comes last so that verification needs no slicing: the CRC over body and checksum is a constant.

    entry      term (8) | kind (1) | data                      big-endian
    data       mod (8) | create (8) | version (8) | value      big-endian
    others     MessagePack

Invariant: a record that fails its checksum raises DamagedRecord and is never returned.
"""

import struct
from collections.abc import Container, Iterable, Sequence
from itertools import compress
from operator import itemgetter
from zlib import crc32

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations import Item
from kvstore.storage.keys import DATA, LOG_KEY_BYTES, LOG_KEY_FORMAT, LogKind
from kvstore.storage.planes import without_plane
from kvstore.storage.protocol import Record, ReplicaIdentity, ShardImage
from raft.types import Entry, EntryKind, HardState

CRC_BYTES = 4
_RESIDUE = 0x2144DF1C  # crc32 of anything followed by its own crc32
_ENTRY_HEAD = struct.Struct(">QB")
_DATA_HEAD = struct.Struct(">QQQ")
ENTRY_OVERHEAD_BYTES = _ENTRY_HEAD.size + CRC_BYTES
_DATA_HEAD_BYTES = _DATA_HEAD.size
_DATA_BYTES_MIN = _DATA_HEAD_BYTES + CRC_BYTES
_KINDS = tuple(EntryKind)
assert all(kind == position for position, kind in enumerate(_KINDS))

_ENTRY = int(LogKind.ENTRY)

_pack_key_and_entry = struct.Struct(LOG_KEY_FORMAT + _ENTRY_HEAD.format[1:]).pack
_pack_crc = struct.Struct("<I").pack
_unpack_entry = _ENTRY_HEAD.unpack_from
_pack_data = _DATA_HEAD.pack
_unpack_data = _DATA_HEAD.unpack_from
own_checksum = itemgetter(slice(-CRC_BYTES, None))


def seal(key: bytes, body: bytes) -> bytes:
    return body + crc32(body, crc32(key)).to_bytes(CRC_BYTES, "little")


def unseal(key: bytes, record: bytes) -> bytes:
    """The body. Raises DamagedRecord."""
    check(key, record)
    return record[:-CRC_BYTES]


def is_sound(key: bytes, record: bytes | memoryview) -> bool:
    return len(record) >= CRC_BYTES and crc32(record, crc32(key)) == _RESIDUE


def are_sound(keys: Iterable[bytes], raws: Iterable[bytes]) -> bool:
    """`is_sound` for each pair, without a call for each."""
    return set(map(crc32, raws, map(crc32, keys))) <= {_RESIDUE}


def check(key: bytes, record: bytes | memoryview) -> None:
    if not is_sound(key, record):
        raise DamagedRecord(f"the record {key!r} ({len(record)} bytes) does not match its checksum")


def check_all(keys: Sequence[bytes], raws: Sequence[bytes]) -> None:
    """`check` for each pair, without a call for each if they are sound."""
    if not are_sound(keys, raws):
        for key, raw in zip(keys, raws, strict=True):
            check(key, raw)


def encode_entry(group: int, entry: Entry) -> bytes:
    prefix = _pack_key_and_entry(group, _ENTRY, entry.index, entry.term, entry.kind)
    data = entry.data
    return b"".join((prefix[LOG_KEY_BYTES:], data, _pack_crc(crc32(data, crc32(prefix)))))


def decode_entry(key: bytes, record: bytes | memoryview, index: int) -> Entry:
    """Raises DamagedRecord."""
    check(key, record)
    if len(record) < ENTRY_OVERHEAD_BYTES:
        raise DamagedRecord(f"the log record {key!r} is too short")
    term, kind = _unpack_entry(record)
    if kind >= len(_KINDS):
        raise DamagedRecord(f"the log record {key!r} has the unknown kind {kind}")
    return Entry(term, index, _KINDS[kind], bytes(record[_ENTRY_HEAD.size : -CRC_BYTES]))


def entry_term(key: bytes, record: bytes | memoryview) -> int:
    """The term alone, without copying the data. Raises DamagedRecord."""
    check(key, record)
    return int(_unpack_entry(record)[0])


def encode_data(key: bytes, record: Record) -> bytes:
    head, value = _pack_data(record.mod_revision, record.create_revision, record.version), record.value
    return b"".join((head, value, _pack_crc(crc32(value, crc32(key + head)))))


def encode_each(keys: Iterable[bytes], found: Iterable[Record | None]) -> list[bytes | None]:
    """`encode_data`, without a call for each record."""
    return [
        None
        if one is None
        else (body := _pack_data(one.mod_revision, one.create_revision, one.version) + one.value)
        + _pack_crc(crc32(body, crc32(key)))
        for key, one in zip(keys, found, strict=True)
    ]


def decode_data(key: bytes, raw: bytes) -> Record:
    """`key` is the stored key. Raises DamagedRecord."""
    if crc32(raw, crc32(key)) != _RESIDUE or len(raw) < _DATA_BYTES_MIN:
        raise _damaged_data(key, raw)
    mod, create, version = _unpack_data(raw)
    return Record(raw[_DATA_HEAD_BYTES:-CRC_BYTES], mod, create, version)


def _damaged_data(key: bytes, raw: bytes) -> DamagedRecord:
    text = f"the data record {key!r} ({len(raw)} bytes) does not match its checksum"
    return DamagedRecord(text, data_key=without_plane(key[1:]))


def split_data(raw: bytes) -> tuple[int, int, int, bytes]:
    """The mod revision, create revision, version and value of a record that has passed `check`."""
    mod, create, version = _unpack_data(raw)
    return mod, create, version, raw[_DATA_HEAD_BYTES:-CRC_BYTES]


def data_value(raw: bytes) -> memoryview:
    """The value alone, neither copied nor verified."""
    return memoryview(raw)[_DATA_HEAD_BYTES:-CRC_BYTES]


def value_size(record_bytes: int) -> int:
    return record_bytes - _DATA_BYTES_MIN


def data_bytes(keys: Iterable[bytes], sizes: list[int]) -> int:
    """The size of the full keys and values, given the stored keys and the sizes of their records; 0 = there is none."""
    return sum(map(len, compress(keys, sizes))) + sum(sizes) - (len(DATA) + _DATA_BYTES_MIN) * sum(map(bool, sizes))


def decode_pairs(pairs: Iterable[tuple[bytes, bytes]], hidden: Container[bytes]) -> list[tuple[bytes, Record]]:
    """Decode stored pairs into (full key, record), skipping keys in `hidden`. Raises DamagedRecord."""
    decoded = []
    for stored, raw in pairs:  # `decode_data`, without a call for each record
        if (key := stored[1:]) not in hidden:
            if crc32(raw, crc32(stored)) != _RESIDUE or len(raw) < _DATA_BYTES_MIN:
                raise _damaged_data(stored, raw)
            mod, create, version = _unpack_data(raw)
            decoded.append((key, Record(raw[_DATA_HEAD_BYTES:-CRC_BYTES], mod, create, version)))
    return decoded


def decode_items(keys: Sequence[bytes], raws: Sequence[bytes]) -> list[Item]:
    """Stored records as items with user keys. Raises DamagedRecord."""
    if min(map(len, raws), default=_DATA_BYTES_MIN) < _DATA_BYTES_MIN or not are_sound(keys, raws):
        list(map(decode_data, keys, raws))  # which names the key
    return [
        Item(key[len(DATA) + KEYSPACE_PREFIX_BYTES :], raw[_DATA_HEAD_BYTES:-CRC_BYTES], mod, create, version)
        for key, raw, (mod, create, version) in zip(keys, raws, map(_unpack_data, raws), strict=True)
    ]


_encode = msgspec.msgpack.Encoder().encode


def encode_struct(key: bytes, value: object) -> bytes:
    return seal(key, _encode(value))


def decode_struct[T](key: bytes, raw: bytes, kind: type[T]) -> T:
    """Raises DamagedRecord."""
    try:
        return msgspec.msgpack.decode(unseal(key, raw), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"the record {key!r} is not a {kind.__name__}: {error}") from error


def decode_hard_state(key: bytes, raw: bytes) -> HardState:
    """Raises DamagedRecord."""
    return HardState(*decode_struct(key, raw, tuple[int, int, int]))


def decode_identity(key: bytes, raw: bytes) -> ReplicaIdentity:
    """Raises DamagedRecord."""
    return decode_struct(key, raw, ReplicaIdentity)


def decode_image(key: bytes, raw: bytes) -> ShardImage:
    """Raises DamagedRecord."""
    return decode_struct(key, raw, ShardImage)

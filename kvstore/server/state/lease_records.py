"""How leases are stored in planes. `home` is the full key of `lease_operations.home_key`.

    LEASES        home                  the Lease
    LEASES        home | key hash (16)  an entry of its key list: serial number (8) | user key
    LEASE_TIMERS  home                  its TTL, while it is alive
    LEASE_TIMERS  home | SWEEP          when its key list next needs the sweeper
    KEY_LEASES    full key              the key's lease (8) | revision (8)

Invariant: all but the last are in the key group `home`, so no split divides them.
"""

import hashlib
import struct

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations.leases import KeyLease, home_key
from kvstore.storage.planes import LEASES
from kvstore.storage.protocol import Record

SWEEP = b"!"
IMPORT_KEY = home_key(0) + b"import"  # in the LEASES plane, for etcd_import.py; no lease has the id 0
HOME_BYTES = KEYSPACE_PREFIX_BYTES + len(home_key(1))
_KEY_LEASE = struct.Struct(">qQ")


class Lease(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    id: int
    ttl_ms: int
    owner: str  # "" = imported, or granted without authentication
    ended: bool = False
    listed: int = 0  # entries of its key list
    swept: int = 0  # `listed` after the last sweep, or when an etcd lease ended
    graces: int = 0  # grace periods since the last renewal

    def encode(self) -> Record:
        return Record(msgspec.msgpack.encode(self), 1, 1, 1)

    @staticmethod
    def decode(record: Record) -> Lease:
        """Raises DamagedRecord."""
        try:
            return _leases.decode(record.value)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise DamagedRecord(f"a lease record cannot be decoded: {error}") from None


_leases = msgspec.msgpack.Decoder(Lease)


def is_lease_key(stored: bytes) -> bool:
    """Whether this key, which begins with the byte of the LEASES plane, holds a Lease."""
    return len(stored) == len(LEASES) + HOME_BYTES


def lease_id(timer_key: bytes) -> int:
    return int.from_bytes(bytes.fromhex(timer_key[HOME_BYTES - 17 : HOME_BYTES - 1].decode()), "big", signed=True)


def entry_key(home: bytes, key: bytes) -> bytes:
    """Hashed, because the user key may already have the maximum length."""
    return LEASES + home + hashlib.blake2b(key, digest_size=16).digest()


def entry_record(serial: int, key: bytes) -> Record:
    return Record(serial.to_bytes(8, "big") + key, 1, 1, 1)


def parse_entry(record: Record) -> tuple[int, bytes]:
    """(serial number, user key)"""
    return int.from_bytes(record.value[:8], "big"), record.value[8:]


def key_lease_record(lease: int, revision: int) -> Record:
    return Record(_KEY_LEASE.pack(lease, revision), 1, 1, 1)


def key_lease(record: Record) -> KeyLease:
    """Raises DamagedRecord."""
    if len(record.value) != _KEY_LEASE.size:
        raise DamagedRecord(f"a key's lease record has {len(record.value)} bytes instead of {_KEY_LEASE.size}")
    return KeyLease(*_KEY_LEASE.unpack(record.value))

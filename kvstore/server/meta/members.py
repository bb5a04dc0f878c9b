"""Member records in the system keyspace. Each name is one key, so it belongs to one node.

Invariant: a name stays bound to its node id until that node is removed or replaces itself (admin/members/replacement).
Invariant: a removed node's id is recorded permanently and may never rejoin, because its disk may hold old votes.
"""

import msgspec

from kvstore.base.limits import SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.operations import Item, Scan
from kvstore.server.state.shard import ShardState

REMOVED_PREFIX = b"removed/"
REMOVED_PREFIX_END = b"removed0"
PREFIX = b"members/"
PREFIX_END = b"members0"  # "0" follows "/" in ASCII


class MemberRecord(msgspec.Struct, frozen=True, array_like=True):
    """A member as stored in the meta group."""

    name: str
    node: str  # node id
    address: str
    labels: dict[str, str] = {}
    version: str = ""
    etcd_urls: dict[str, list[str]] = {}  # by `EtcdAddress.named`; empty while the cluster version is below 0.6.0


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A record with the revision at which it was written, for compare-and-set."""

    record: MemberRecord
    revision: int


class Records(msgspec.Struct, frozen=True, array_like=True):
    """A consistent snapshot of all membership records."""

    members: list[Member]  # by name
    removed: dict[str, str]  # permanently removed nodes: id -> last name

    def named(self, name: str) -> Member | None:
        return next((member for member in self.members if member.record.name == name), None)

    def on_host(self, host: str) -> list[Member]:
        """A member without a host label counts as a host of its own name."""
        return [one for one in self.members if (one.record.labels.get("host") or one.record.name) == host]


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(MemberRecord)


def member_key(name: str) -> bytes:
    return PREFIX + name.encode()


def encode_member(record: MemberRecord) -> bytes:
    return _encode(record)


def removed_key(node: str) -> bytes:
    return REMOVED_PREFIX + node.encode()


def read_records(state: ShardState) -> Records:
    """Read the records from the local meta replica."""
    members = [Member(_decoder.decode(item.value), item.mod_revision) for item in all_items(state, PREFIX, PREFIX_END)]
    removed = {
        item.key[len(REMOVED_PREFIX) :].decode(): item.value.decode()
        for item in all_items(state, REMOVED_PREFIX, REMOVED_PREFIX_END)
    }
    return Records(members, removed)


class RecordReader:
    """Caches the records until the meta group's state changes."""

    def __init__(self) -> None:
        self._state: ShardState | None = None
        self._revision = -1
        self._records = Records([], {})

    def read(self, state: ShardState) -> Records:
        if state is not self._state or state.revision != self._revision:
            self._records = read_records(state)  # first, so that a corrupt record raises on every call
            self._state, self._revision = state, state.revision
        return self._records


def all_items(state: ShardState, first: bytes, end: bytes) -> list[Item]:
    items: list[Item] = []
    start: bytes | None = first
    while start is not None:
        page = state.scan(Scan(0, start, end, SCAN_KEYS_MAX, SCAN_BYTES_MAX))
        items += page.items
        start = page.cursor
    return items

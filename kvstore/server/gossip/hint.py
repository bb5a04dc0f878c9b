"""Leader hints: their content, encoding and precedence.

Invariant: `overrides` is a strict total order: by shard version, then term, then conf. A leader applies all earlier
           terms before announcing itself, so none of these decreases. Further tie-breaks matter only for forged hints.
Invariant: the shard version covering a key rises with every split or merge, so later hints override all earlier ones
           that they overlap.
Invariant: an encoded hint has at most HINT_BYTES_MAX bytes and fits an empty packet. `decode` raises only BadHint.
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor, keyspace_prefix, keyspace_range

FULL_KEY_BYTES_MAX = KEYSPACE_PREFIX_BYTES + KEY_BYTES_MAX
HINT_BYTES_MAX = 1_200
"""Two keys of the greatest length and the numbers take 1,040; an empty packet has room for 1,300 with a signature."""
REPLICAS_MAX = 64

_Id = Annotated[bytes, Meta(min_length=16, max_length=16)]
_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Shard = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
_Keyspace = Annotated[int, Meta(ge=0, lt=(1 << 32) - 1)]
_Key = Annotated[bytes, Meta(max_length=FULL_KEY_BYTES_MAX)]
_Role = Annotated[int, Meta(ge=1, le=255)]


class BadHint(Exception):
    """An item that no node of this version would have sent."""


class Hint(Struct, array_like=True, frozen=True, gc=False):
    """A leader's announcement of its shard. Node ids are 16 raw bytes."""

    id: _Shard
    keyspace: _Keyspace
    start: _Key  # full key
    end: _Key  # full key, exclusive
    version: _Number
    conf: _Number
    term: _Number
    leader: _Id
    replicas: Annotated[tuple[tuple[_Id, _Number, _Role], ...], Meta(max_length=REPLICAS_MAX)] = ()
    """(node, replica id, role); empty where they would make the hint too long."""

    @property
    def rank(self) -> tuple[int, int, int]:
        """The precedence of this hint; the higher rank wins."""
        return self.version, self.term, self.conf

    @property
    def descriptor(self) -> ShardDescriptor:
        """Build a descriptor. It has no replicas if the hint omitted them."""
        return ShardDescriptor(
            id=self.id,
            keyspace=self.keyspace,
            start=self.start,
            end=self.end,
            version=self.version,
            conf=self.conf,
            replicas=tuple(Replica(node.hex(), replica_id, _role(role)) for node, replica_id, role in self.replicas),
        )

    def covers(self, key: bytes) -> bool:
        return self.start <= key < self.end


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Hint).decode


def make_hint(descriptor: ShardDescriptor, *, term: int, leader: str) -> Hint:
    """Build the hint for a shard that node id `leader` leads in `term`."""
    replicas = tuple((bytes.fromhex(one.node), one.replica_id, int(one.role)) for one in descriptor.replicas)
    hint = Hint(
        id=descriptor.id,
        keyspace=descriptor.keyspace,
        start=descriptor.start,
        end=descriptor.end,
        version=descriptor.version,
        conf=descriptor.conf,
        term=term,
        leader=bytes.fromhex(leader),
        replicas=replicas,
    )
    # Each replica takes at most 29 bytes, and the numeric fields at most 60.
    if len(hint.start) + len(hint.end) + 29 * len(replicas) + 70 <= HINT_BYTES_MAX and len(replicas) <= REPLICAS_MAX:
        return hint
    return msgspec.structs.replace(hint, replicas=())


def overrides(new: Hint, old: Hint) -> bool:
    """Whether `new` wins over a hint for the same shard or an overlapping range."""
    if new.rank != old.rank:
        return new.rank > old.rank
    return new != old and _content(new) > _content(old)


def encode(hint: Hint) -> Raw:
    """Encode canonically: every node produces the same bytes."""
    encoded = Raw(_encode(hint))
    assert len(encoded) <= HINT_BYTES_MAX
    return encoded


def decode(item: Raw) -> Hint:
    """Raises BadHint."""
    if len(item) > HINT_BYTES_MAX:
        raise BadHint("the leader hint is too long")
    try:
        hint = _decode(item)
    except msgspec.MsgspecError, ValueError, RecursionError:  # ValueError: invalid UTF-8
        raise BadHint("malformed") from None
    if not is_sound(hint):
        raise BadHint("the leader hint's range is not valid for its keyspace")
    return hint


def is_sound(hint: Hint) -> bool:
    """Whether the range is non-empty and within its keyspace. The decoder checks the field limits."""
    prefix = keyspace_prefix(hint.keyspace)
    if hint.start >= hint.end or not hint.start.startswith(prefix):
        return False
    return hint.end.startswith(prefix) or hint.end == keyspace_range(hint.keyspace)[1]


def _role(number: int) -> ReplicaRole:
    """Treat unknown roles from newer versions as learners."""
    return ReplicaRole.VOTER if number == ReplicaRole.VOTER else ReplicaRole.LEARNER


def _content(hint: Hint) -> tuple[object, ...]:
    return msgspec.structs.astuple(hint)

"""The packet encoding: MessagePack [version, [kind, ...], [member updates ...], [piggyback items ...]].

Every kind carries updates and items as space allows. Node ids are 16 raw bytes.

Invariant: `decode` raises only BadPacket, for any input.
Invariant: decoded fields are within the bounds declared here. Member records must still pass `member.check`.
Invariant: fields are added only at the end, with a default. Any other change needs a new PACKET_VERSION.
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.server.gossip.member import (
    ADDRESS_LENGTH_MAX,
    INCARNATION_MAX,
    LABELS_MAX,
    NAME_LENGTH_MAX,
    VERSION_LENGTH_MAX,
    Member,
    MemberState,
)

PACKET_VERSION = 1
OVERHEAD_BYTES = 6
"""The headers of the two arrays: at most 3 bytes each for up to 65,535 elements."""
BUCKETS_BYTES_MAX = 1_030

Id = Annotated[bytes, Meta(min_length=16, max_length=16)]
Ticket = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
_Accuser = Annotated[bytes, Meta(max_length=16)]
_Incarnation = Annotated[int, Meta(ge=0, le=INCARNATION_MAX)]
_Name = Annotated[str, Meta(max_length=NAME_LENGTH_MAX)]
_Address = Annotated[str, Meta(max_length=ADDRESS_LENGTH_MAX)]
_Labels = Annotated[dict[str, str], Meta(max_length=LABELS_MAX)]
_Version = Annotated[str, Meta(max_length=VERSION_LENGTH_MAX)]


class BadPacket(Exception):
    """An undecodable packet. The message is one of a few fixed reasons, used as a metric label."""


class MemberUpdate(Struct, array_like=True, frozen=True):
    """The wire form of a member record."""

    node: Id
    name: _Name
    address: _Address
    incarnation: _Incarnation
    state: MemberState
    labels: _Labels = {}
    version: _Version = ""
    accuser: _Accuser = b""  # the node whose probe failed; empty if none

    def member(self) -> Member:
        return Member(self.node.hex(), self.name, self.address, self.incarnation, self.state, self.labels, self.version)


class Ping(Struct, array_like=True, frozen=True, tag=1):
    ticket: Ticket
    sender: Id
    target: Id  # another node may have taken over the address
    digest: int  # of the sender's piggyback items
    members: int  # the sender's membership digest


class PingRequest(Struct, array_like=True, frozen=True, tag=2):
    """Asks a relay to ping the target. It has no address, so it cannot direct packets at a third party."""

    ticket: Ticket
    sender: Id
    target: Id


class Ack(Struct, array_like=True, frozen=True, tag=3):
    ticket: Ticket
    node: Id  # the probed node
    digest: int | None  # of its piggyback items; None from a relay
    members: int  # membership digest; 0 from a relay


class Nack(Struct, array_like=True, frozen=True, tag=4):
    """The relay is reachable but has no ack from the target yet."""

    ticket: Ticket
    sender: Id


class Gossip(Struct, array_like=True, frozen=True, tag=5):
    """Carries only member updates and piggyback items."""


class Sync(Struct, array_like=True, frozen=True, tag=6):
    """Sends bucket digests to request the items that differ."""

    sender: Id
    buckets: Annotated[bytes, Meta(max_length=BUCKETS_BYTES_MAX)]


Body = Ping | PingRequest | Ack | Nack | Gossip | Sync


class Packet(Struct, array_like=True, frozen=True):
    version: int
    body: Body
    updates: list[MemberUpdate]
    piggyback: list[Raw]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Packet)


def encode_update(member: Member, accuser: str = "") -> Raw:
    update = MemberUpdate(
        bytes.fromhex(member.node),
        member.name,
        member.address,
        member.incarnation,
        member.state,
        member.labels,
        member.version,
        bytes.fromhex(accuser),
    )
    return Raw(_encoder.encode(update))


def encode_body(body: Body) -> Raw:
    return Raw(_encoder.encode(body))


def room(body: Raw, budget: int) -> int:
    """Bytes left for updates and piggyback items after the body."""
    return budget - len(body) - 2 - OVERHEAD_BYTES


def encode(body: Raw, updates: list[Raw], piggyback: list[Raw]) -> bytes:
    return _encoder.encode((PACKET_VERSION, body, updates, piggyback))


def decode(payload: bytes) -> Packet:
    # Check the version first, so that an unsupported packet is not reported as malformed.
    if len(payload) < 2 or payload[0] & 0xF0 != 0x90:
        raise BadPacket("malformed")
    if payload[1] != PACKET_VERSION:
        raise BadPacket("version")
    try:
        return _decoder.decode(payload)
    except msgspec.MsgspecError, ValueError, RecursionError:  # ValueError: invalid UTF-8
        raise BadPacket("malformed") from None

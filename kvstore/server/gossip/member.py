"""Member records and the rule for merging two records of one node.

Invariant: only a node itself raises its incarnation. Its address, labels and version change only with the incarnation.
Invariant: `merged` takes the maximum by incarnation, state, then content (which differs only for forgeries or two
           processes with one incarnation). Nodes that receive the same updates agree, regardless of order and
           duplicates.
Invariant: a record that passes `check` fits a packet, including an accuser.

Source: SWIM (Das, Gupta, Motivala 2002), section 4.2.
"""

import re
from enum import IntEnum

import msgspec

INCARNATIONS_PER_BOOT = 1_000_000
"""Incarnation = durable boot count * this + refutations, so it rises on every restart without relying on a clock."""

INCARNATION_MAX = 2**53 - 1
"""The largest integer that every JSON parser represents exactly."""
NAME_LENGTH_MAX = 64
ADDRESS_LENGTH_MAX = 261  # a host name has up to 253 characters
VERSION_LENGTH_MAX = 64
LABELS_MAX = 16
LABEL_LENGTH_MAX = 64
RECORD_BYTES_MAX = 512
"""Limit on an encoded record. One fits any probe packet, and two fit 1,400 bytes."""

_NODE = re.compile(r"[0-9a-f]{32}")
_ADDRESS = re.compile(r"(?:\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9._-]+):([1-9][0-9]{0,4})")


class MemberState(IntEnum):
    """Within one incarnation, higher states override lower ones."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Member(msgspec.Struct, array_like=True, frozen=True):
    """The gossiped record of one node."""

    node: str  # NodeId, 32 hexadecimal digits
    name: str
    address: str  # HOST:PORT, of TCP and UDP
    incarnation: int
    state: MemberState = MemberState.ALIVE
    labels: dict[str, str] = {}
    version: str = ""

    @property
    def rank(self) -> tuple[int, MemberState]:
        """The precedence of this record; the higher rank wins."""
        return self.incarnation, self.state

    @property
    def is_gone(self) -> bool:
        return self.state >= MemberState.DEAD


def merged(one: Member, other: Member) -> Member:
    """Return the winner of two records of the same node."""
    assert one.node == other.node
    return other if overrides(other, one) else one


def overrides(new: Member, old: Member) -> bool:
    if new.incarnation != old.incarnation:
        return new.incarnation > old.incarnation
    if new.state != old.state:
        return new.state > old.state
    return new != old and _content(new) > _content(old)


def check(member: Member) -> str | None:
    """Return why the record is invalid, or None if it is valid."""
    if not _NODE.fullmatch(member.node):
        return "node id must be 32 hexadecimal digits"
    if not 1 <= len(member.name) <= NAME_LENGTH_MAX or not member.name.isprintable():
        return f"name must be 1 to {NAME_LENGTH_MAX} printable characters"
    if not is_address(member.address):
        return f"address must be HOST:PORT, at most {ADDRESS_LENGTH_MAX} characters"
    if not 0 <= member.incarnation <= INCARNATION_MAX:
        return "incarnation is out of range"
    if len(member.version) > VERSION_LENGTH_MAX or not member.version.isprintable():
        return f"version must be at most {VERSION_LENGTH_MAX} printable characters"
    if len(member.labels) > LABELS_MAX:
        return f"more than {LABELS_MAX} labels"
    for key, value in member.labels.items():
        if not 1 <= len(key) <= LABEL_LENGTH_MAX or len(value) > LABEL_LENGTH_MAX:
            return f"a label is longer than {LABEL_LENGTH_MAX} characters, or has no name"
        if not key.isprintable() or not value.isprintable():
            return "a label is not printable"
    if len(msgspec.msgpack.encode(member)) > RECORD_BYTES_MAX:
        return f"name, address, labels and version together exceed {RECORD_BYTES_MAX} bytes"
    return None


def is_address(text: str) -> bool:
    match = _ADDRESS.fullmatch(text) if len(text) <= ADDRESS_LENGTH_MAX else None
    return match is not None and int(match[1]) <= 0xFFFF


def _content(member: Member) -> tuple[str, str, str, list[tuple[str, str]]]:
    return member.name, member.address, member.version, sorted(member.labels.items())

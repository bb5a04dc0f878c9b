"""Large responses, kept as serialized pieces so that no step has to encode, copy or free a whole one.

Protobuf allows this: the concatenation of two serialized messages is their merge, which appends repeated fields.
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvstore.server.api.etcd.rpc import Message

_LENGTH_DELIMITED = 2
_ONE_BYTE = [bytes((number,)) for number in range(0x80)]
_CONTINUED = [bytes((number | 0x80,)) for number in range(0x80)]


class Composed(NamedTuple):
    """A handler may return or send this in place of a message."""

    head: Message  # every field but one
    field: str  # the name of that one
    parts: list[bytes] | list[Composed]  # messages of the head's type that hold only that field, or else its values

    def pieces(self) -> list[bytes]:
        """The serialized message."""
        pieces = [self.head.SerializeToString()]
        tag = field_tag(self.head, self.field)
        for part in self.parts:
            if isinstance(part, bytes):
                pieces.append(part)
            else:
                inner = part.pieces()
                pieces += [tag + varint(sum(map(len, inner))), *inner]
        return pieces

    def values(self) -> Iterator[Message | Composed]:
        """The values of `field`, parsed one part at a time."""
        for part in self.parts:
            if isinstance(part, bytes):
                yield from getattr(self.head.FromString(part), self.field)
            else:
                yield part

    def size(self) -> int:
        """The size of the serialized message, without a few bytes for each nested value."""
        return int(self.head.ByteSize()) + sum(
            [len(one) if isinstance(one, bytes) else one.size() for one in self.parts]
        )


def field_tag(kind: Message, field: str) -> bytes:
    """What precedes the length of each value of a field that holds messages."""
    return varint(kind.DESCRIPTOR.fields_by_name[field].number << 3 | _LENGTH_DELIMITED)


def varint(number: int) -> bytes:
    """Of a number that is not negative."""
    if number < 0x80:
        return _ONE_BYTE[number]
    if number < 0x4000:
        return _CONTINUED[number & 0x7F] + _ONE_BYTE[number >> 7]
    return _CONTINUED[number & 0x7F] + _CONTINUED[number >> 7 & 0x7F] + varint(number >> 14)

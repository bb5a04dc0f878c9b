"""Resume tokens: a Position with its cluster and keyspace, as URL-safe text.

A token is not a credential. The checksum detects damage, and access is checked whenever a watch opens.

Invariant: for any text, `decode_token` returns a valid position or raises InvalidResumeToken.
"""

import zlib
from hashlib import blake2b
from itertools import pairwise
from typing import Annotated

import msgspec

from kvstore.base.errors import InvalidResumeToken
from kvstore.base.limits import LONG_KEY_BYTES_MAX, MIB, POSITION_PIECES_MAX
from kvstore.base.position import UNLISTED, Position
from kvstore.base.url_base64 import from_url_base64, to_url_base64

TOKEN_CHARACTERS_MAX = 3 * MIB  # fits in one request
_FORMAT = "w1"  # starts with a letter, so that a token never looks like a command-line option

_Key = Annotated[bytes, msgspec.Meta(max_length=LONG_KEY_BYTES_MAX + 1)]
_Revision = Annotated[int, msgspec.Meta(ge=UNLISTED, le=(1 << 63) - 1)]
_Pieces = Annotated[list[tuple[_Key, _Revision]], msgspec.Meta(min_length=1, max_length=POSITION_PIECES_MAX)]
_decoder = msgspec.msgpack.Decoder(tuple[bytes, _Pieces, _Key])


def origin_of(cluster: str, keyspace: int) -> bytes:
    """Identifies one incarnation of a keyspace: numbers are never reused, and recovery changes the cluster id."""
    return blake2b(f"{cluster}/{keyspace}".encode(), digest_size=8).digest()


def encode_token(origin: bytes, position: Position) -> str:
    return _text(msgspec.msgpack.encode((origin, position.pieces(), position.end)))


def decode_token(token: str) -> tuple[bytes, Position]:
    """The token's origin and position. Raises InvalidResumeToken."""
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise InvalidResumeToken(f"a resume token has at most {TOKEN_CHARACTERS_MAX} characters")
    try:
        body = from_url_base64(token.removeprefix(_FORMAT))[:-4]
        if _text(body) == token:
            origin, pieces, end = _decoder.decode(body)
            bounds = [start for start, _ in pieces] + ([end] if end else [])
            if all(low < high for low, high in pairwise(bounds)):
                return origin, Position(pieces, end)
    except ValueError, msgspec.DecodeError:
        pass
    raise InvalidResumeToken("the resume token is malformed")


def resumed_position(token: str, origin: bytes, start: bytes, end: bytes) -> Position:
    """The position of a token that must belong to this keyspace and range. Raises InvalidResumeToken."""
    found, position = decode_token(token)
    if found != origin:
        raise InvalidResumeToken("the resume token belongs to another cluster or keyspace")
    if (position.start, position.end) != (start, end):
        raise InvalidResumeToken("the resume token belongs to a watch of another key range")
    return position


def _text(body: bytes) -> str:
    return _FORMAT + to_url_base64(body + zlib.crc32(body).to_bytes(4, "big"))

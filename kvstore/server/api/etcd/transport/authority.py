"""Replaces an invalid :authority before the HTTP/2 library sees it.

etcd's Go client can send a whole URL there. etcd ignores the field, but ngh2 resets the stream and has no option to
allow it. A connection is filtered only if its first request would be rejected.

Invariant: the replacement is never longer than the original. The decoder's HPACK table then evicts no entry earlier
           than the encoder's, and indexes count from the newest entry, so every index keeps its meaning.
"""

from collections.abc import Callable

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

_HEAD_BYTES = 9
_PAYLOAD_BYTES_MAX = 16_384
_HEADERS = 1
_PADDED_OR_PRIORITY = 0x28
_AUTHORITY_INDEX = 1
_REPLACEMENT = b"\x01-"


class AuthorityFilter:
    def __init__(self, is_valid: Callable[[bytes], bool]) -> None:
        """`is_valid` judges the connection's first HEADERS frame."""
        self.active = True
        self._is_valid = is_valid
        self._needed = False
        self._skip = len(PREFACE)
        self._partial = b""

    def feed(self, data: bytes) -> bytes:
        """Call only while `active`. Holds back at most one incomplete frame."""
        data = self._partial + data
        parts, copied, at = [], 0, self._skip
        while at + _HEAD_BYTES <= len(data):
            size = int.from_bytes(data[at : at + 3])
            end = at + _HEAD_BYTES + size
            if data[at + 3] == _HEADERS and size <= _PAYLOAD_BYTES_MAX:
                if end > len(data):
                    break
                if not self._needed and self._is_valid(data[at:end]):
                    self.active, self._partial = False, b""
                    return data
                self._needed = True
                if not data[at + 4] & _PADDED_OR_PRIORITY:
                    block = _replace(data[at + _HEAD_BYTES : end])
                    parts += [data[copied:at], len(block).to_bytes(3), data[at + 3 : at + _HEAD_BYTES], block]
                    copied = end
            at = end
        self._partial, self._skip = data[at:], max(at - len(data), 0)
        return b"".join([*parts, data[copied:at]])


def _replace(block: bytes) -> bytes:
    """Replace a literal :authority (RFC 7541, section 6). A malformed block is left for the library to reject."""
    at = 0
    try:
        for _ in range(6):  # two table size updates and four pseudo-headers
            first = block[at]
            if first & 0x80 or first & 0xE0 == 0x20:  # an indexed field, or a table size update
                _, at = _integer(block, at, 0x7F if first & 0x80 else 0x1F)
                continue
            name, value_at = _integer(block, at, 0x3F if first & 0x40 else 0x0F)
            if not name:
                value_at = sum(_integer(block, value_at, 0x7F))
            size, at = _integer(block, value_at, 0x7F)
            at += size
            if name == _AUTHORITY_INDEX and size and at <= len(block):
                return block[:value_at] + _REPLACEMENT + block[at:]
    except IndexError:
        pass
    return block


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """The value and the position after it. Raises IndexError."""
    value = block[at] & mask
    if value < mask:
        return value, at + 1
    for count in range(4):
        byte = block[at + 1 + count]
        value += (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + 2 + count
    raise IndexError("the integer is too long")

"""Bytes as text that needs no escaping in a URL, for cursors and tokens."""

import base64


def to_url_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data, padded=False).decode()


def from_url_base64(text: str | bytes) -> bytes:
    """Raises ValueError for a character outside the alphabet, which `urlsafe_b64decode` would drop or warn of."""
    return base64.b64decode(text, b"-_", padded=False, ignorechars=b"=\r\n")

"""Turns the bytes of a file that a person saved into text."""

from __future__ import annotations

import json
import re

BOM = "\ufeff"


def decode_text(data: bytes, errors: str = "strict") -> str:
    """UTF-8, UTF-16 or UTF-32, as text without a byte order mark (BOM) and with LF line ends. Raises ValueError."""
    encoding = json.detect_encoding(data)
    try:
        return re.sub(r"\r\r\n|\r\n?", "\n", data.decode(encoding, errors).lstrip(BOM))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise ValueError(f"line {line} is not valid {error.encoding.upper()}; save the file as UTF-8") from None

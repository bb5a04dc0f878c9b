"""Recognizes the type of a file that a person saved, and turns its bytes into text."""

import json
import re

BOM = "\ufeff"
COMPRESSORS = {"gz": "gzip", "bz2": "bzip2", "xz": "xz", "zst": "zstd", "lz4": "lz4"}  # the program for each type
HEAD_BYTES = 2_100  # enough to tell an Excel file from other Office files
_TYPES = (*COMPRESSORS, "zip", "xls")  # of other types, some begin like text: "BM" is a bitmap


def file_type(head: bytes) -> str:
    """The usual suffix of a compressed file, a ZIP archive or a spreadsheet that starts with `head`; otherwise ""."""
    import filetype

    found = filetype.match(head[:HEAD_BYTES], [kind for kind in filetype.types if kind.extension in _TYPES])
    return found.extension if found else ""


def decode_text(data: bytes, errors: str = "strict") -> str:
    """UTF-8, UTF-16 or UTF-32, as text without a byte order mark (BOM) and with LF line ends. Raises ValueError."""
    encoding = json.detect_encoding(data)
    try:
        return re.sub(r"\r\r\n|\r\n?", "\n", data.decode(encoding, errors).lstrip(BOM))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise ValueError(f"line {line} is not valid {error.encoding.upper()}; save the file as UTF-8") from None

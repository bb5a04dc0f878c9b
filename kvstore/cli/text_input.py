"""Turns input files into text: decompression, character encodings and line ends.

Invariant: an encoding is never guessed from letter frequencies. It is given, or one of the three that JSON allows.
Invariant: undecodable bytes become UNDECODABLE, which has no UTF-8 form and therefore cannot be stored by accident.
"""

import codecs
import importlib
import io
import json
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kvstore.base.decoding import COMPRESSORS, HEAD_BYTES, file_type
from kvstore.base.limits import KIB, MIB

UNDECODABLE = "\udcff"
RECORD_CHARS_MAX = 19 * MIB  # a value of 3 MiB takes 18 MiB when every byte is escaped
RECORD_PARTS_MAX = 100_000  # JSON values or CSV cells; once parsed, each takes up to 100 bytes however short it is
_SIGNATURE_BYTES = 20  # reaches the magic number of etcd's database; less than the shortest JSON record
_ERROR_HANDLER = "kvstore.undecodable"
_DECOMPRESSORS = {"gz": "gzip", "bz2": "bz2", "xz": "lzma"}  # the module for each type
_OTHER_TYPES = {
    "zip": "this is a ZIP archive or a spreadsheet; unpack it, or save it as CSV",
    "xls": "this is an Excel file; save it as CSV",
    "zst": "this is Zstandard data; use zstd -dc FILE | kvctl import -",
    "lz4": "this is LZ4 data; use lz4 -dc FILE | kvctl import -",
}
_OTHER_TARS = {  # by their first member
    b"piece-0": "this is a backup; use kvctl restore",
    b"meta.json\0": "this is a Consul snapshot; restore it in Consul, and use consul kv export | kvctl import -",
}


class UnreadableInput(ValueError):
    """Reading cannot continue past `line`."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


def _mark_undecodable(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return UNDECODABLE, error.end


codecs.register_error(_ERROR_HANDLER, _mark_undecodable)


def read_bounded(path: Path, limit: int) -> bytes:
    """Raises OSError, or ValueError if the file is larger than `limit`."""
    with path.open("rb") as file:
        data = file.read(limit + 1)
    if len(data) > limit:
        raise ValueError(f"the file is larger than {limit:,} bytes")
    return data


class _Peeked(io.RawIOBase):
    """A stream whose first bytes can be inspected, even if a pipe delivers them singly. Never closes its source."""

    def __init__(self, source: io.BufferedIOBase) -> None:
        self._source = source
        self.head = source.read1(HEAD_BYTES)
        self.head += source.read(max(0, _SIGNATURE_BYTES - len(self.head)))
        self.position = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self.head[self.position : self.position + len(buffer)] or self._source.read1(len(buffer))
        buffer[: len(data)] = data
        self.position += len(data)
        return len(data)


class TextInput:
    """The text of a possibly compressed stream, with line ends preserved. Reading raises UnreadableInput."""

    def __init__(self, source: io.BufferedIOBase, encoding: str | None = None) -> None:
        self._source = source
        self._encoding = encoding
        self._raw: _Peeked | None = None
        self._text: io.TextIOWrapper[Any] | None = None
        self._stream: _Peeked | None = None  # decompressed
        self._failure: UnreadableInput | None = None
        self.compression: str | None = None  # known after the first read
        self._peeked: deque[str] = deque()
        self._taken = 0  # characters of the first peeked line
        self._line = 1

    @property
    def position(self) -> int:
        """Bytes taken from the source, for the progress bar."""
        return self._raw.position if self._raw else 0

    @property
    def line(self) -> int:
        """One more than the line ends that have been read or peeked at."""
        return self._line

    def readline(self, limit: int | None = None) -> str:
        """The next line, or the next part of a very long one; empty at the end."""
        limit = limit or RECORD_CHARS_MAX
        if not self._peeked:
            return self._read(limit)
        part = self._peeked[0][self._taken : self._taken + limit]
        self._taken += len(part)
        if self._taken == len(self._peeked[0]):
            self._peeked.popleft()
            self._taken = 0
        return part

    def peek_line(self) -> str:
        """Looks one more line ahead; `readline` returns it later."""
        self._peeked.append(self._read(RECORD_CHARS_MAX))
        return self._peeked[-1]

    def head(self) -> bytes:
        """The first decompressed bytes, which stay unread. Empty after an error, which the next read raises."""
        try:
            return self._decompressed().head[:_SIGNATURE_BYTES]
        except Exception as error:
            self._failure = self._unreadable(error)
            return b""

    def unpacked(self) -> Iterator[bytes]:
        """The decompressed bytes, a MiB at a time, for input that is not text."""
        try:
            stream = io.BufferedReader(self._decompressed())
            while data := stream.read(MIB):
                yield data
        except Exception as error:
            raise self._unreadable(error) from None

    def _read(self, limit: int) -> str:
        try:
            if self._text is None:
                self._text = self._open()
            line = self._text.readline(limit)
        except Exception as error:
            raise self._unreadable(error) from None
        self._line += line.endswith(("\n", "\r"))
        return line

    def _unreadable(self, error: Exception) -> UnreadableInput:
        """Each decompressor and codec has its own exception classes."""
        if isinstance(error, UnreadableInput):
            return error
        cause = f"the {self.compression} data is truncated or corrupt" if self.compression else "cannot read"
        return UnreadableInput(self._line, f"{cause}: {error}")

    def _decompressed(self) -> _Peeked:
        if self._failure is not None:
            raise self._failure
        if self._stream is None:
            stream = self._raw = _Peeked(self._source)
            if (kind := file_type(stream.head)) in _DECOMPRESSORS:
                module = importlib.import_module(_DECOMPRESSORS[kind])  # Python can be built without bz2 and lzma
                self.compression = COMPRESSORS[kind]
                stream = _Peeked(module.open(io.BufferedReader(stream)))
            self._stream = stream
        return self._stream

    def _open(self) -> io.TextIOWrapper[Any]:
        stream = self._decompressed()
        tar = next((refusal for name, refusal in _OTHER_TARS.items() if stream.head.startswith(name)), None)
        if refusal := _OTHER_TYPES.get(file_type(stream.head), tar):
            raise UnreadableInput(1, refusal)
        encoding = self._encoding or json.detect_encoding(stream.head)
        return io.TextIOWrapper(io.BufferedReader(stream, 64 * KIB), encoding, _ERROR_HANDLER, newline="")

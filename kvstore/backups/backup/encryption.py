"""Encrypts the files of backups and archives, in chunks, with AES-256-GCM.

    file    MAGIC (8) | format (1) | key id (8) | the file's own random key, wrapped as in RFC 3394 (40) | chunk ...
    chunk   last (1) | length of the plaintext (4, big-endian) | ciphertext | tag (16)

A chunk's nonce is its number. Its tag also covers the file's header, the chunk's first two fields and the file's name.

Invariant: a file key encrypts one file, once, so no nonce repeats.
Invariant: `decrypt` yields only authenticated bytes, and ends without an error only after the last chunk.
Invariant: a KeyMismatch is not a BackupDamaged. Callers discard damaged files, and a wrong key must not cause that.
"""

import base64
import hmac
import re
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from kvstore.backup_format.frames import BackupDamaged
from kvstore.base.limits import KIB

MAGIC = b"\x89KVSENC\n"
FORMAT = 1
KEY_BYTES = 32
CHUNK_BYTES = 64 * KIB  # a merge holds one for each open file
KEY_FILE_BYTES_MAX = 64 * KIB

_HEADER = struct.Struct(">8sB8s40s")
_CHUNK = struct.Struct(">BI")
_NONCE_BYTES = 12
_TAG_BYTES = 16
_ENCODING_MARKS = re.compile(rb"\xef\xbb\xbf|\xff\xfe|\xfe\xff|\0")


class InvalidKeyFile(ValueError):
    """The key file is unreadable or malformed. The message never quotes its contents."""


class KeyMismatch(Exception):
    """A file does not go with the keys that were given. `code` and `hint` are for kvctl."""

    code: str
    hint: str


class KeyMissing(KeyMismatch):
    code = "KEY_MISSING"
    hint = "pass its key with --encryption-key-file"


class WrongKey(KeyMismatch):
    code = "WRONG_KEY"
    hint = "add that key to the key file, on a line of its own"


class NotEncrypted(KeyMismatch):
    code = "NOT_ENCRYPTED"
    hint = "if it was written without a key, omit --encryption-key-file; otherwise the file was replaced"


class Tampered(BackupDamaged):
    """An encrypted file fails authentication."""


class Truncated(BackupDamaged):
    """An encrypted file ends before its last chunk."""


class Keys:
    """The first key encrypts, and all of them decrypt."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        assert keys
        assert all(len(key) == KEY_BYTES for key in keys)
        self._keys = keys
        self._wrapping = {_derive(key, b"id")[:8].hex(): _derive(key, b"wrap") for key in keys}
        self.ids = tuple(self._wrapping)  # not secret

    @classmethod
    def load(cls, path: Path | str) -> Keys:
        """Read one key per line, in hex or base64. `#` starts a comment. Raises InvalidKeyFile."""
        try:
            with open(path, "rb") as file:
                data = file.read(KEY_FILE_BYTES_MAX + 1)
        except OSError as error:
            raise InvalidKeyFile(f"{path}: {error.strerror}") from None
        if len(data) > KEY_FILE_BYTES_MAX:
            raise InvalidKeyFile(f"{path} is larger than {KEY_FILE_BYTES_MAX:,} bytes")
        # Keys are ASCII, so this reads UTF-16 too, and files in different encodings that were concatenated.
        lines = _ENCODING_MARKS.sub(b"", data).splitlines()
        keys = []
        for number, line in enumerate(lines, 1):
            if text := line.decode("utf-8", "replace").partition("#")[0].strip():
                keys.append(_parse_key(text, f"{path}, line {number}"))
        if not keys:
            raise InvalidKeyFile(f"{path} holds no key")
        return cls(keys)

    def with_first(self, key_id: str) -> Keys:
        """The same keys, of which the given one encrypts."""
        return Keys(sorted(self._keys, key=lambda key: Keys([key]).ids[0] != key_id))

    def only_first(self) -> Keys:
        return Keys(self._keys[:1])

    def wrap(self, file_key: bytes) -> bytes:
        """The header of a file."""
        first = self.ids[0]
        return _HEADER.pack(MAGIC, FORMAT, bytes.fromhex(first), aes_key_wrap(self._wrapping[first], file_key))

    def unwrap(self, header: bytes, name: str) -> bytes:
        """The file key. All keys are tried, so that an altered id is not mistaken for a wrong key."""
        _, _, key_id, wrapped = _HEADER.unpack(header)
        for wrapping in self._wrapping.values():
            try:
                return aes_key_unwrap(wrapping, wrapped)
            except InvalidUnwrap:
                continue
        if key_id.hex() in self.ids:
            raise Tampered(f"{name} was altered: its encryption header fails authentication")
        raise WrongKey(f"{name} is encrypted with key {key_id.hex()}, but the key file holds {', '.join(self.ids)}")


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"kvstore backup key " + purpose, "sha256")


def _parse_key(text: str, where: str) -> bytes:
    if re.fullmatch(r"[0-9a-fA-F]{64}", text):
        return bytes.fromhex(text)
    if re.fullmatch(r"[0-9a-zA-Z+/_-]{43}=", text):
        return base64.b64decode(text.replace("-", "+").replace("_", "/"))
    raise InvalidKeyFile(f"{where}: expected a key of {KEY_BYTES} bytes, as 64 hex digits or 44 base64 characters")


class Encryptor:
    """Passes the file `name` to `write`: encrypted, or unchanged without `keys`. Buffers one chunk."""

    def __init__(self, write: Callable[[bytes], object], name: str, keys: Keys | None) -> None:
        self._write = write
        self._name = name.encode()
        self._cipher: AESGCM | None = None
        self._buffer = bytearray()
        self._number = 0
        if keys is not None:
            file_key = AESGCM.generate_key(8 * KEY_BYTES)
            self._cipher = AESGCM(file_key)
            self._header = keys.wrap(file_key)
            write(self._header)

    def write(self, data: bytes) -> None:
        if self._cipher is None:
            self._write(data)
            return
        self._buffer += data
        while len(self._buffer) > CHUNK_BYTES:
            self._emit(self._cipher, last=False)

    def finish(self) -> None:
        """Write the last chunk. Call it once."""
        if self._cipher is not None:
            self._emit(self._cipher, last=True)

    def _emit(self, cipher: AESGCM, *, last: bool) -> None:
        plain = bytes(self._buffer[:CHUNK_BYTES])
        del self._buffer[:CHUNK_BYTES]
        head = _CHUNK.pack(last, len(plain))
        nonce = self._number.to_bytes(_NONCE_BYTES)
        self._number += 1
        self._write(head + cipher.encrypt(nonce, plain, self._header + head + self._name))


def encrypt(data: bytes, name: str, keys: Keys | None) -> bytes:
    """A whole small file."""
    parts: list[bytes] = []
    encryptor = Encryptor(parts.append, name, keys)
    encryptor.write(data)
    encryptor.finish()
    return b"".join(parts)


class _Input:
    """Reads exact lengths from blocks of any size."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self.blocks = iter(blocks)
        self.buffer = bytearray()

    def peek(self, size: int) -> bytes:
        """Shorter than `size` only at the end."""
        while len(self.buffer) < size and (block := next(self.blocks, None)) is not None:
            self.buffer += block
        return bytes(self.buffer[:size])

    def take(self, size: int, name: str) -> bytes:
        data = self.peek(size)
        if len(data) < size:
            raise Truncated(f"{name} is truncated: its last encrypted chunk is missing or incomplete")
        del self.buffer[:size]
        return data


def key_id_of(blocks: Iterable[bytes]) -> str | None:
    """The id of the key that a file claims to need, unauthenticated. None if it has no encryption header."""
    header = _Input(blocks).peek(_HEADER.size)
    return _HEADER.unpack(header)[2].hex() if len(header) == _HEADER.size and header.startswith(MAGIC) else None


def decrypt(blocks: Iterable[bytes], name: str, keys: Keys | None) -> Iterator[bytes]:
    """Yield the plaintext of the file `name`, which must be encrypted exactly if there are `keys`.

    Raises KeyMismatch or BackupDamaged.
    """
    source = _Input(blocks)
    magic = source.peek(len(MAGIC))
    if keys is None:
        if magic == MAGIC:
            raise KeyMissing(f"{name} is encrypted, and no key was given")
        if source.buffer:
            yield bytes(source.buffer)
            source.buffer.clear()
        yield from source.blocks
    elif MAGIC.startswith(magic):
        yield from _decrypt_chunks(source, name, keys)
    else:
        raise NotEncrypted(f"{name} is not encrypted, but a key was given")


def _decrypt_chunks(source: _Input, name: str, keys: Keys) -> Iterator[bytes]:
    header = source.take(_HEADER.size, name)
    if header[len(MAGIC)] != FORMAT:
        raise BackupDamaged(f"{name} has encryption format {header[len(MAGIC)]}; this program reads {FORMAT}")
    cipher = AESGCM(keys.unwrap(header, name))
    number, last = 0, False
    while not last:
        head = source.take(_CHUNK.size, name)
        last, length = _CHUNK.unpack(head)
        try:
            if length > CHUNK_BYTES:
                raise InvalidTag
            sealed = source.take(length + _TAG_BYTES, name)
            plain = cipher.decrypt(number.to_bytes(_NONCE_BYTES), sealed, header + head + name.encode())
        except InvalidTag:
            raise Tampered(f"{name} was altered or renamed: chunk {number} fails authentication") from None
        if last and source.peek(1):
            raise Tampered(f"{name} was altered: data follows its last chunk")
        number += 1
        if plain:
            yield plain

"""Converts key, value and range arguments to bytes. Strings are encoded as UTF-8."""

from collections.abc import Iterable, Iterator, Mapping, Set
from types import EllipsisType

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import overlap, prefix_end
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.operations import check_key

Key = bytes | str
Value = bytes | str
Bound = Key | EllipsisType | None
"""A bound of a delete. None is an open bound, and `...` one that was not given, as in `delete_range("a")`."""
Pairs = Mapping[str, Value] | Mapping[bytes, Value] | Mapping[Key, Value] | Iterable[tuple[Key, Value]]
"""The argument of put_many. Mapping is invariant in its key type, hence three variants."""

_STRINGS = (str, bytes, bytearray, memoryview)


def to_bytes(text: bytes | str | bytearray | memoryview) -> bytes:
    """Raises TypeError for anything else: 1 as a key is a mistake, not b"1" or b"\\0"."""
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, (bytes, bytearray, memoryview)):  # a subclass of bytes could not be encoded
        return bytes(text)
    raise TypeError(f"a key or value must be bytes or str, not {type(text).__name__}")


def checked_key(key: Key) -> bytes:
    """Raises Invalid or TooLarge for a key that no keyspace accepts. The shard enforces its own, lower limit."""
    key = to_bytes(key)
    check_key(key)
    return key


def keys_of(keys: Iterable[Key]) -> Iterator[bytes]:
    """Raises TypeError for a single string, which would be read character by character."""
    if isinstance(keys, _STRINGS):
        raise TypeError(f"expected a list of keys, not one {type(keys).__name__}: write [key]")
    return map(to_bytes, keys)


def pairs_of(items: Pairs) -> Iterator[tuple[bytes, bytes]]:
    """Raises TypeError for anything but pairs, also for a string, dict or set of length 2, which would unpack."""
    expected = "expected {key: value} or [(key, value), ...]"
    if isinstance(items, _STRINGS):
        raise TypeError(f"{expected}, not one {type(items).__name__}")
    for pair in items.items() if isinstance(items, Mapping) else items:
        if type(pair) is not tuple and isinstance(pair, (*_STRINGS, Mapping, Set)):
            raise TypeError(f"{expected}, but an item is of type {type(pair).__name__}")
        key, value = pair
        yield to_bytes(key), to_bytes(value)


def range_after(
    bounds: tuple[bytes, bytes], after: Key | None, *, reverse: bool
) -> tuple[tuple[bytes, bytes] | None, bytes]:
    """The part of a range that a scan must read to continue after that key, if any, and the key to hide, or b"".

    A forward scan reads the key itself, because its successor is a byte longer and may exceed the key limit.
    """
    if after is None:
        return bounds, b""
    key = checked_key(after)
    return (overlap(*bounds, b"", key), b"") if reverse else (overlap(*bounds, key, b""), key)


def range_to_delete(prefix: Key | None, start: Bound, end: Bound, *, everything: bool) -> tuple[bytes, bytes]:
    """The range named by the arguments of `delete_range`. Only `everything` names every key."""
    if not isinstance(everything, bool):  # the string "false" is true
        raise TypeError(f"all must be True or False, not {everything!r}")
    first, last = None if start is ... else start, None if end is ... else end
    named = [to_bytes(one) for one in (prefix, first, last) if one is not None]
    if everything and named:
        raise Invalid("all=True cannot be combined with prefix, start or end")
    if not all(named):
        raise Invalid("a prefix or bound of a delete is empty: None is an open bound, and all=True deletes every key")
    if not everything and prefix is None and (not named or ... in (start, end)):
        raise Invalid("a delete-range needs prefix=, or start and end (one may be None), or all=True")
    return range_of(prefix, first, last)


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """[start, end) of all keys with the prefix; an end of b"" means no bound."""
    return prefix, prefix_end(prefix)


def range_of(prefix: Key | None, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """The range that a caller names by prefix or by bounds (none = no bound). Raises Invalid or TooLarge."""
    if prefix is not None:
        if start is not None or end is not None:
            raise Invalid("prefix= cannot be combined with start= or end=")
        first, last = prefix_range(to_bytes(prefix))
    else:
        first, last = b"" if start is None else to_bytes(start), b"" if end is None else to_bytes(end)
    if max(len(first), len(last)) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a bound of the range has more than {LONG_KEY_BYTES_MAX} bytes")
    if last and first > last:
        raise Invalid("the range's start is greater than its end")
    return first, last

"""Says what a caller may not do, and which grant would allow it.

Invariant: a message names only a keyspace that the caller named or has a grant on, and only keys of its request.
Invariant: keys are quoted, so that `without_keys` removes them for the audit log.
"""

from kvstore.base.errors import Forbidden
from kvstore.base.key_ranges import enclosing_prefix, key_after, prefix_end
from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.base.policy_document import Access
from kvstore.operations.traits import Need

NO_GRANT = "the caller has no grant for this operation"  # the same whether or not the keyspace exists
SHOWN_BYTES_MAX = 200  # of a key; a grant for that much of it covers it too
assert SHOWN_BYTES_MAX <= KEY_BYTES_MAX

_VERBS: dict[Access, str] = {"read": "read", "write": "write", "admin": "administer"}


def lacks_grant(keyspace: str | None, need: Need) -> Forbidden:
    """`keyspace` is None if the caller may not learn its name."""
    access, start, end = need
    if start is None:
        what, prefix = "any key of the keyspace", b""
    elif end is None or (start and end == key_after(start)):
        what, prefix = f"the key {_quoted(start)}", start[:SHOWN_BYTES_MAX]
    else:
        what, prefix = _range_text(start, end), enclosing_prefix(start[:SHOWN_BYTES_MAX], end)
    grant = f"{'KEYSPACE' if keyspace is None else keyspace[:64]}:{access}".encode(errors="replace")
    needed = f"the grant {_repr(grant + b':' + prefix)}, or a wider one" if prefix else f"the grant {_repr(grant)}"
    if start is None:
        needed += ", with or without a prefix"
    return Forbidden(f"the caller has no grant to {_VERBS[access]} {what}; it needs {needed}")


def _range_text(start: bytes, end: bytes) -> str:
    if end in (prefix_end(start), start or b"\0"):  # clients send the latter to ask about a prefix
        return f"all keys with the prefix {_quoted(start)}" if start else "the whole keyspace"
    return f"the whole range from {_quoted(start)} to {_quoted(end) if end else 'the end'}"


def _quoted(key: bytes) -> str:
    return _repr(key[:SHOWN_BYTES_MAX]) + ("..." if len(key) > SHOWN_BYTES_MAX else "")


def _repr(data: bytes) -> str:
    try:
        return repr(data.decode())
    except UnicodeDecodeError:
        return repr(data)

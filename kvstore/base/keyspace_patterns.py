"""Patterns of keyspace names, for grants and for workers. A pattern is a prefix followed by `*`.

Invariant: no pattern matches a keyspace that the system keeps for itself.
"""

from kvstore.base.ids import LOCK_KEYSPACE

WILDCARD = "*"


def is_pattern(text: str) -> bool:
    return text.endswith(WILDCARD)


def matches(name_or_pattern: str, name: str) -> bool:
    """If `name` is a pattern too: whether every keyspace that it matches is matched."""
    if not is_pattern(name_or_pattern):
        return name == name_or_pattern
    is_reserved = name == LOCK_KEYSPACE or name[:1] in ("", "_")  # no user can create a name such as `_system`
    return name.startswith(name_or_pattern[:-1]) and not is_reserved

"""Patterns of keyspace names, for grants and for workers. A pattern is a prefix followed by `*`.

Invariant: no pattern matches a keyspace that the system keeps for itself.
"""

from kvstore.base.ids import LOCK_KEYSPACE

WILDCARD = "*"


def is_pattern(text: str) -> bool:
    return text.endswith(WILDCARD)


def matches(name_or_pattern: str, name: str) -> bool:
    if not is_pattern(name_or_pattern):
        return name == name_or_pattern
    return name.startswith(name_or_pattern[:-1]) and name != LOCK_KEYSPACE

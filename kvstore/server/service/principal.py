"""A principal's role and grants, in a form that is cheap to check for every batch."""

from collections.abc import Sequence
from typing import get_args

from kvstore.base.key_ranges import prefix_end
from kvstore.operations import (
    Mutation,
    ReadOperation,
)
from kvstore.operations.traits import PUBLIC, kinds_with, needs
from kvstore.server.meta.policy import Access, Grant, Role
from kvstore.server.service.key_view import BLIND, KeyView

_LEVELS: tuple[Access, ...] = get_args(Access)
_RESTORES = kinds_with(lambda traits: traits.access == "admin")
_SUFFICES = {
    level: kinds_with(lambda traits, level=level: traits.access in _LEVELS[: _LEVELS.index(level) + 1])  # type: ignore[misc]
    for level in _LEVELS
}
"""The operations that a grant of each level on a whole keyspace always allows."""


def has_restore(operations: Sequence[Mutation | ReadOperation]) -> bool:
    return not _RESTORES.isdisjoint(map(type, operations))


class Principal:
    def __init__(self, name: str, role: Role = "", grants: Sequence[Grant] = ()) -> None:
        self.name = name
        self.role = role
        self.grants = grants
        prefixes: dict[tuple[str, Access], set[bytes]] = {}
        for grant in grants:
            for access in _LEVELS[: _LEVELS.index(grant.access) + 1]:
                prefixes.setdefault((grant.keyspace, access), set()).add(grant.prefix)
        self._prefixes = {key: tuple(sorted(found)) for key, found in prefixes.items()}  # b"" comes first
        self._views = {
            keyspace: KeyView.of(found) if found[0] else None
            for (keyspace, access), found in self._prefixes.items()
            if access == "read"
        }

    def view(self, keyspace: str) -> KeyView | None:
        """What it may see of the keyspace's keys and shard bounds. None means all."""
        return None if self.role == "admin" else self._views.get(keyspace, BLIND)

    def sees(self, keyspace: str) -> bool:
        """Whether it may know the keyspace's name."""
        return bool(self.role) or self.has_grant(keyspace, "read")

    def has_grant(self, keyspace: str, access: Access) -> bool:
        """Whether it has this access to any part of the keyspace."""
        return self.role == "admin" or (keyspace, access) in self._prefixes

    def prefixes(self, keyspace: str, access: Access) -> tuple[bytes, ...]:
        """The prefixes of the grants that give this access."""
        return self._prefixes.get((keyspace, access), ())

    def covers(self, keyspace: str, access: Access, start: bytes = b"", end: bytes = b"") -> bool:
        """Whether one grant contains all of [start, end). An empty `end` is unbounded."""
        if self.role == "admin":
            return True
        for prefix in self._prefixes.get((keyspace, access), ()):
            if start.startswith(prefix) and (not (limit := prefix_end(prefix)) or b"" < end <= limit):
                return True
        return False

    def allows(self, keyspace: str, operations: Sequence[Mutation | ReadOperation]) -> bool:
        """With a grant on the whole keyspace, no key is examined."""
        kinds = set(map(type, operations))
        for level in _LEVELS:
            if kinds <= _SUFFICES[level]:
                if self.covers(keyspace, level):
                    return True
                break
        if not kinds <= PUBLIC:
            return False
        for operation in operations:
            for level, start, end in needs(operation):
                if start is None:
                    allowed = self.has_grant(keyspace, level)
                elif end is None:
                    allowed = start.startswith(self._prefixes.get((keyspace, level), ()))
                else:
                    allowed = self.covers(keyspace, level, start, end)
                if not allowed:
                    return False
        return True


ROOT = Principal("root", "admin")
UNRESTRICTED = Principal("", "admin")
"""A caller without credentials where none are required, or a peer's own request."""

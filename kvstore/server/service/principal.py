"""A principal's role and grants, in a form that is cheap to check for every batch."""

from collections.abc import Iterable, Sequence
from typing import get_args

from kvstore.base.key_ranges import prefix_end
from kvstore.base.keyspace_patterns import is_pattern, matches
from kvstore.operations import (
    Mutation,
    ReadOperation,
)
from kvstore.operations.traits import PUBLIC, Need, kinds_with, needs
from kvstore.server.meta.policy import Access, Grant, Role
from kvstore.server.service.key_view import KeyView

_LEVELS: tuple[Access, ...] = get_args(Access)
_RESTORES = kinds_with(lambda traits: traits.access == "admin")
_SUFFICES = {
    level: kinds_with(lambda traits, level=level: traits.access in _LEVELS[: _LEVELS.index(level) + 1])  # type: ignore[misc]
    for level in _LEVELS
}
"""The operations that a grant of each level on a whole keyspace always allows."""


def has_restore(operations: Sequence[Mutation | ReadOperation]) -> bool:
    return not _RESTORES.isdisjoint(map(type, operations))


class _Rights:
    """What some grants allow in one keyspace."""

    __slots__ = ("prefixes", "view")

    def __init__(self, grants: Iterable[Grant]) -> None:
        found: dict[Access, set[bytes]] = {level: set() for level in _LEVELS}
        for grant in grants:
            for level in _LEVELS[: _LEVELS.index(grant.access) + 1]:
                found[level].add(grant.prefix)
        self.prefixes = {level: tuple(sorted(prefixes)) for level, prefixes in found.items()}  # b"" comes first
        self.view = None if b"" in found["read"] else KeyView.of(found["read"])


_NO_RIGHTS = _Rights(())


class Principal:
    """Invariant: it remembers nothing for each keyspace that it is asked about, since callers choose those names."""

    def __init__(self, name: str, role: Role = "", grants: Sequence[Grant] = ()) -> None:
        self.name = name
        self.role = role
        self.grants = grants
        patterns = [grant for grant in grants if is_pattern(grant.keyspace)]
        own: dict[str, list[Grant]] = {}
        for grant in grants:
            own.setdefault(grant.keyspace, []).append(grant)
        self._named = {
            keyspace: _Rights([*found, *(grant for grant in patterns if matches(grant.keyspace, keyspace))])
            for keyspace, found in own.items()
        }
        self._patterns = sorted(filter(is_pattern, own), key=len, reverse=True)

    def _matched(self, keyspace: str) -> _Rights:
        """For a keyspace that no grant names. The longest pattern that matches includes the rights of the others."""
        for pattern in self._patterns:
            if matches(pattern, keyspace):
                return self._named[pattern]
        return _NO_RIGHTS

    def view(self, keyspace: str) -> KeyView | None:
        """What it may see of the keyspace's keys and shard bounds. None means all."""
        return None if self.role == "admin" else (self._named.get(keyspace) or self._matched(keyspace)).view

    def sees(self, keyspace: str) -> bool:
        """Whether it may know the keyspace's name."""
        return bool(self.role) or self.has_grant(keyspace, "read")

    def has_grant(self, keyspace: str, access: Access) -> bool:
        """Whether it has this access to any part of the keyspace."""
        return self.role == "admin" or bool(self.prefixes(keyspace, access))

    def prefixes(self, keyspace: str, access: Access) -> tuple[bytes, ...]:
        """The prefixes of the grants that give this access."""
        return (self._named.get(keyspace) or self._matched(keyspace)).prefixes[access]

    def covers(self, keyspace: str, access: Access, start: bytes = b"", end: bytes = b"") -> bool:
        """Whether one grant contains all of [start, end). An empty `end` is unbounded."""
        if self.role == "admin":
            return True
        for prefix in self.prefixes(keyspace, access):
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
        return kinds <= PUBLIC and self.lacking(keyspace, operations) is None

    def lacking(self, keyspace: str, operations: Sequence[Mutation | ReadOperation]) -> Need | None:
        """The first need that no grant meets; one for a key or range, if there is any. They must be PUBLIC."""
        general = None
        for operation in operations:
            for need in needs(operation):
                level, start, end = need
                if start is None:
                    general = general if self.has_grant(keyspace, level) else need
                elif end is None:
                    if not start.startswith(self.prefixes(keyspace, level)):
                        return need
                elif not self.covers(keyspace, level, start, end):
                    return need
        return general


ROOT = Principal("root", "admin")
UNRESTRICTED = Principal("", "admin")
"""A caller without credentials where none are required, or a peer's own request."""

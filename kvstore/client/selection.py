"""The `keyspaces` argument of workers and consumer loops."""

import re
from collections.abc import Collection, Iterable

from kvstore.base.errors import Invalid
from kvstore.base.ids import NAME_PATTERN
from kvstore.base.keyspace_patterns import WILDCARD, is_pattern, matches


class KeyspaceSelection:
    """Names of keyspaces, and patterns such as "tenant-*". Raises Invalid if there is none, or one is malformed."""

    def __init__(self, keyspaces: str | Iterable[str]) -> None:
        self.wanted = list(dict.fromkeys([keyspaces] if isinstance(keyspaces, str) else keyspaces))
        if not self.wanted:
            raise Invalid("keyspaces is empty: give a name or a pattern, or omit it for the client's own keyspace")
        for one in self.wanted:
            if not isinstance(one, str):
                raise TypeError(f"a keyspace name must be a str, not {type(one).__name__}")
            if one != WILDCARD and not re.fullmatch(NAME_PATTERN, one.removesuffix(WILDCARD)):
                raise Invalid(f"{one[:80]!r} is neither a keyspace's name nor a pattern, which is a prefix and a *")

    def __str__(self) -> str:
        """Separated by commas. A single name ends in one, so that this is never a keyspace's name."""
        return ",".join(self.wanted) + ("" if len(self.wanted) > 1 or is_pattern(self.wanted[0]) else ",")

    def __contains__(self, name: str) -> bool:
        return any(matches(one, name) for one in self.wanted)

    def unmatched(self, found: Collection[str]) -> str:
        """A message about the first name or pattern that selects none of these keyspaces. Empty if there is none."""
        for one in self.wanted:
            if not any(matches(one, name) for name in found):
                kind = "no keyspace that matches" if is_pattern(one) else "no keyspace"
                return f"there is {kind} {one!r}, or the token has no grant on it"
        return ""

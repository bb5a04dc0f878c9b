"""The arguments of `children`, which become a walk of `operations.folders`."""

from dataclasses import replace
from operator import index
from typing import TypedDict

from kvstore.base.errors import Invalid
from kvstore.client.keys import Key, checked_key, range_of, to_bytes
from kvstore.operations.folders import Bounds, Level


class ChildOptions(TypedDict, total=False):
    """The arguments that `children` has in every view."""

    delimiter: Key
    after: Key | None
    limit: int | None
    reverse: bool


def plan(
    prefix: Key, *, delimiter: Key = b"/", after: Key | None = None, limit: int | None = None, reverse: bool = False
) -> tuple[Level, Bounds | None, int | None]:
    """The level, the range to list (None if it is empty) and the limit. Raises Invalid or TooLarge."""
    level = Level(prefix=to_bytes(prefix), delimiter=to_bytes(delimiter), reverse=bool(reverse))
    bounds, limit = range_of(level.prefix, None, None), None if limit is None else index(limit)
    if after is None:
        return level, bounds, limit
    after = checked_key(after)
    if not after.startswith(level.prefix):
        raise Invalid("after must begin with the prefix: pass the key of the last child")
    if level.reverse or level.folder_of(after):
        return level, level.beyond(after, bounds), limit
    # The key's successor is a byte longer, and the client does not know whether the keyspace accepts such a bound.
    return replace(level, hidden=after), (after, bounds[1]), limit

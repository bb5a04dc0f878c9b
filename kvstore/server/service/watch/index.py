"""Finds the groups whose range contains a changed key.

A range is filed under the longest prefix that all its keys share. A change costs one lookup per distinct prefix length,
and one for all single keys, however many watches there are.
"""

from collections.abc import Iterator
from itertools import takewhile
from operator import eq

from kvstore.base.key_ranges import key_after
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.operations import Change
from kvstore.server.service.watch.watcher import Group

Bucket = dict[Group, None]
"""The groups that are filed under one prefix."""


class RangeIndex:
    def __init__(self) -> None:
        self._tables: dict[int, dict[bytes, Bucket]] = {}  # by prefix length and prefix

    def add(self, group: Group) -> None:
        length, prefix = _place(group.start, group.end)
        self._tables.setdefault(length, {}).setdefault(prefix, {})[group] = None

    def remove(self, group: Group) -> None:
        length, prefix = _place(group.start, group.end)
        table = self._tables[length]
        del table[prefix][group]
        if not table[prefix]:
            del table[prefix]
            if not table:
                del self._tables[length]

    def match(self, changes: list[Change]) -> Iterator[list[tuple[Bucket, list[Change]]]]:
        """For each prefix length, the buckets with the changes under their prefix. The index may change in between."""
        for length, table in list(self._tables.items()):
            hits: dict[bytes, list[Change]] = {}
            for change in changes:
                if (prefix := change.key[:length]) in table:
                    hits.setdefault(prefix, []).append(change)
            yield [(table[prefix], candidates) for prefix, candidates in hits.items()]


def _place(start: bytes, end: bytes) -> tuple[int, bytes]:
    if end == key_after(start):
        return LONG_KEY_BYTES_MAX, start
    below_end = end[:-1] + bytes((end[-1] - 1,)) if end and end[-1] else end
    length = sum(1 for _ in takewhile(bool, map(eq, start, below_end)))
    return length, start[:length]

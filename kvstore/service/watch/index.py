"""Finds the groups whose range contains a changed key.

A range is filed under the longest prefix that all its keys share. A change costs one lookup per distinct prefix length,
and one for all single keys, however many watches there are.
"""

from __future__ import annotations

from collections.abc import Iterator
from os.path import commonprefix

from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.position import key_after
from kvstore.operations import Change
from kvstore.service.watch.deltas import between
from kvstore.service.watch.watcher import Group


class RangeIndex:
    def __init__(self) -> None:
        self._tables: dict[int, dict[bytes, list[Group]]] = {}  # by prefix length and prefix

    def add(self, group: Group) -> None:
        length, prefix = _place(group.start, group.end)
        self._tables.setdefault(length, {}).setdefault(prefix, []).append(group)

    def remove(self, group: Group) -> None:
        length, prefix = _place(group.start, group.end)
        table = self._tables[length]
        table[prefix].remove(group)
        if not table[prefix]:
            del table[prefix]
            if not table:
                del self._tables[length]

    def match(self, changes: list[Change]) -> Iterator[tuple[Group, list[Change]]]:
        """Each affected group, with its changes in their original order."""
        for length, table in self._tables.items():
            hits: dict[bytes, list[Change]] = {}
            for change in changes:
                if (prefix := change.key[:length]) in table:
                    hits.setdefault(prefix, []).append(change)
            for prefix, candidates in hits.items():
                for group in table[prefix]:
                    if found := between(candidates, group.start, group.end):
                        yield group, found


def _place(start: bytes, end: bytes) -> tuple[int, bytes]:
    if end == key_after(start):
        return LONG_KEY_BYTES_MAX, start
    below_end = end[:-1] + bytes((end[-1] - 1,)) if end and end[-1] else end
    prefix = commonprefix([start, below_end]) or b""  # noqa: RUF071 - keys, not paths
    return len(prefix), prefix

"""Applies the filters, order and limit of a Range.

Invariant: selecting from the selections of consecutive parts of a range gives the same items as selecting from the
           whole range, provided that the parts kept their values when sorted by value.
"""

from operator import attrgetter

from msgspec.structs import replace

from kvstore.operations.etcd import KeyValue, Range
from kvstore.operations.keys import Item


def in_key_order(read: Range) -> bool:
    """Whether the first keys of the range are the ones selected."""
    return read.sort == "key" and not read.descending and not any(read.filters or ())


def select[T: (Item, KeyValue)](read: Range, items: list[T]) -> tuple[list[T], bool]:
    """The selected items, and whether the limit left one out. Pass keys, or parts, in ascending key order."""
    if read.count_only:
        return [], False
    if read.filters is not None:
        min_mod, max_mod, min_create, max_create = read.filters
        items = [
            one
            for one in items
            if min_mod <= one.mod_revision <= (max_mod or one.mod_revision)
            and min_create <= one.create_revision <= (max_create or one.create_revision)
        ]
    if read.sort != "key" or read.descending:
        items = sorted(items, key=attrgetter(read.sort), reverse=read.descending)  # ties stay in key order
    more = 0 < read.limit < len(items)
    if more:
        items = items[: read.limit]
    return [replace(one, value=b"") for one in items] if read.keys_only else items, more

"""Compares the counts of a state file's shared values with the records that name them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from kvstore.storage import records, reduced
from kvstore.storage.keys import VALUE, count_key, value_key, value_name


def miscounted(stored: Mapping[bytes, bytes]) -> str | None:
    """Describe a value that is missing, unused or wrongly counted. `stored`: all records of an undamaged file."""
    named = Counter(name for key, raw in stored.items() if (one := reduced.parse(key, raw)) for name in one.names)
    counted = Counter({value_name(key): 0 for key in stored if key.startswith(VALUE)})
    for name in counted:
        if value_key(name) in stored:
            count = stored.get(count_key(name))
            counted[name] = 1 if count is None else records.decode_struct(count_key(name), count, int)
    for name in sorted({*named, *counted}):
        if named[name] != counted[name] or not named[name]:
            return f"the shared value {name.hex()} is named {named[name]} times, but its count is {counted[name]}"
    return None

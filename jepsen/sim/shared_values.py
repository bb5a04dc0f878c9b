"""Compares the counts of a state file's shared values with the records that name them."""

from collections import Counter
from collections.abc import Mapping

from kvstore.storage import records, reduced
from kvstore.storage.keys import COUNTS, VALUE


def miscounted(stored: Mapping[bytes, bytes]) -> str | None:
    """Describe a value that is missing, unused or wrongly counted. `stored`: all records of an undamaged file."""
    named = Counter(name for key, raw in stored.items() if (one := reduced.parse(key, raw)) for name in one.names)
    counted = Counter(key.removeprefix(VALUE) for key in stored if key.startswith(VALUE))
    for key in (key for key in stored if key.startswith(COUNTS)):
        for name, count in records.decode_struct(key, stored[key], dict[bytes, int]).items():
            counted[name] *= count
    for name in sorted({*named, *counted}):
        if named[name] != counted[name] or not named[name]:
            return f"the shared value {name.hex()} is named {named[name]} times, but its count is {counted[name]}"
    return None
